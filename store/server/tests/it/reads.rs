//! What confirms a linearizable read, and how many messages that takes.

use kijabi_common::clock;
use kijabi_harness::clients::grpc;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::embedded::reconfig::{add_and_start, no_strict_checks};
use kijabi_harness::poll::eventually;
use kijabi_harness::web::metric;
use kijabi_proto::peer::peer_client::PeerClient;
use kijabi_proto::peer::{Confirmation, LogId, ReadRequest, ReadResponse};

use crate::cluster::peer_request;

/// Sends one request on the stream of reads, in the name of `sender`.
async fn ask(cluster: &Cluster, sender: u64, target: usize, request: ReadRequest) -> ReadResponse {
    let status = cluster.client(target).await.status().await.unwrap();
    let header = status.header().unwrap();
    let ids = [header.cluster_id(), sender, header.member_id()].map(|id| format!("{id:x}"));
    let request =
        peer_request(ids.each_ref().map(String::as_str), futures::stream::iter([request]));
    let channel = grpc(&cluster.configs[target].listen_peer_urls[0]).await.channel();
    let responses = PeerClient::new(channel).reads(request).await;
    responses.unwrap().into_inner().message().await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_voter_in_the_leaders_term_with_its_whole_log_confirms_its_own_read() {
    let mut cluster = Cluster::start_with(3, no_strict_checks).await;
    let learner = add_and_start(&mut cluster, 0, true).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (leader_id, follower_id) = (cluster.id(leader).await, cluster.id(follower).await);
    cluster.stop(other).await;
    cluster.client(leader).await.put("k", "v", None).await.unwrap();
    let own =
        ask(&cluster, leader_id, follower, ReadRequest::default()).await.confirmation.unwrap();
    cluster.stop(follower).await;

    let index = async |sender, confirmation| {
        let request = ReadRequest { round: 0, wants_index: true, confirmation };
        ask(&cluster, sender, leader, request).await.index
    };
    assert_eq!(index(follower_id, Some(own)).await, own.last.map(|last| last.index));
    let rolled_back = own.last.map(|last| LogId { index: last.index - 1, ..last });
    for (case, sender, confirmation) in [
        ("none", follower_id, None),
        ("a later term", follower_id, Some(Confirmation { term: own.term + 1, ..own })),
        ("a lost entry", follower_id, Some(Confirmation { last: rolled_back, ..own })),
        ("a learner", learner, Some(own)),
    ] {
        assert_eq!(index(sender, confirmation).await, None, "{case}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn among_five_voters_a_follower_needs_a_third_and_any_will_do() {
    let mut cluster = Cluster::start(5).await;
    let leader = cluster.leader().await;
    let [follower, a, b, c] = [1, 2, 3, 4].map(|step| (leader + step) % 5);
    let mut client = cluster.client(follower).await;
    client.put("k", "v", None).await.unwrap();
    for stopped in [a, b] {
        cluster.stop(stopped).await;
        assert_eq!(client.get("k", None).await.unwrap().count(), 1);
    }
    cluster.stop(c).await;
    client.get("k", None).await.unwrap_err();
    cluster.restart(a).await;
    eventually("three voters confirm a read again", async || {
        client.clone().get("k", None).await.is_ok()
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_on_a_follower_of_three_send_no_heartbeats() {
    const HEARTBEATS: &str = "etcd_network_peer_round_trip_time_seconds_count";
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client((leader + 1) % 3).await;
    client.put("k", "v", None).await.unwrap();
    let (started, before) = (clock::now(), metric(cluster.member(leader), HEARTBEATS).await);
    for _ in 0..200 {
        assert_eq!(client.get("k", None).await.unwrap().count(), 1);
    }
    let heartbeats = metric(cluster.member(leader), HEARTBEATS).await - before;
    let intervals = started.elapsed().div_duration_f64(cluster.configs[0].heartbeat_interval);
    assert!(heartbeats as f64 <= 2.0 * (intervals + 5.0), "{heartbeats} in {intervals} intervals");
    cluster.shutdown().await;
}
