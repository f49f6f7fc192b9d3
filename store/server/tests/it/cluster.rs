//! An in-process cluster of three: every member serves reads and writes, and any one may fail.

use etcd_client::{GetOptions, PutOptions};
use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::eventually;

use crate::raw_call;
use crate::rejoin::short_log;

#[tokio::test(flavor = "multi_thread")]
async fn every_member_takes_writes_and_reads_what_the_others_wrote() {
    let cluster = Cluster::start(3).await;
    let mut revisions = Vec::new();
    for writer in 0..3 {
        let mut client = cluster.client(writer).await;
        let put = client.put(format!("k{writer}"), "v", None).await.unwrap();
        revisions.push(put.header().unwrap().revision());
        // A write is applied locally before it is acknowledged.
        let serializable = GetOptions::new().with_serializable();
        let local = client.get(format!("k{writer}"), Some(serializable)).await.unwrap();
        assert_eq!(local.count(), 1, "member {writer}");
        for reader in 0..3 {
            let read = cluster.client(reader).await.get(format!("k{writer}"), None).await.unwrap();
            assert_eq!(read.count(), 1, "written on {writer}, read on {reader}");
        }
    }
    assert_eq!(revisions, [2, 3, 4]);
    let mut ids = Vec::new();
    for number in 0..3 {
        let status = cluster.client(number).await.status().await.unwrap();
        ids.push(status.header().unwrap().member_id());
        assert_ne!(status.leader(), 0);
    }
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 3, "each answers in its own name");
    let members = cluster.client(0).await.member_list().await.unwrap();
    let mut listed: Vec<u64> = members.members().iter().map(|member| member.id()).collect();
    listed.sort_unstable();
    assert_eq!(listed, ids);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_and_catches_up_later() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    for number in 0..20 {
        let mut client = cluster.client(follower).await;
        client.put(format!("k{number}"), "before", None).await.unwrap();
    }
    cluster.stop(leader).await;
    for number in 20..40 {
        let mut client = cluster.client(follower).await;
        client.put(format!("k{number}"), "after", None).await.unwrap();
    }
    assert_ne!(cluster.leader().await, leader);
    cluster.restart(leader).await;
    let mut client = cluster.client(leader).await;
    let all = client.get("k", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert_eq!(all.count(), 40);
    let mut hashes = Vec::new();
    for number in 0..3 {
        // A linearizable read first, so that the hash covers all writes.
        cluster.client(number).await.get("k", None).await.unwrap();
        hashes.push(cluster.client(number).await.hash_kv(0).await.unwrap().hash());
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::start_with(3, short_log).await;
    let lagging = (cluster.leader().await + 1) % 3;
    cluster.stop(lagging).await;
    let writer = cluster.running()[0];
    let mut client = cluster.client(writer).await;
    for number in 0..300 {
        client.put(format!("k{:03}", number % 100), format!("v{number}"), None).await.unwrap();
    }
    cluster.restart(lagging).await;
    let mut late = cluster.client(lagging).await;
    let all = late.get("k", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert_eq!(all.kvs().len(), 100);
    assert_eq!(all.kvs()[99].value_str().unwrap(), "v299");
    let put = late.put("k", "after", None).await.unwrap();
    assert_eq!(put.header().unwrap().revision(), 302);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_work_through_a_follower() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut client = cluster.client(follower).await;
    let lease = client.lease_grant(100, None).await.unwrap().id();
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl(), 100);
    let remaining = client.lease_time_to_live(lease, None).await.unwrap();
    assert_eq!(remaining.granted_ttl(), 100);
    assert!(remaining.ttl() > 90, "{remaining:?}");
    let unknown = client.lease_keep_alive(12345).await.unwrap_err();
    assert!(unknown.to_string().contains("lease not found"), "{unknown}");
    let short = client.lease_grant(2, None).await.unwrap().id();
    let options = PutOptions::new().with_lease(short);
    client.put("short", "x", Some(options)).await.unwrap();
    eventually("the lease expires", async || {
        client.clone().get("short", None).await.unwrap().count() == 0
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_granted_at_a_follower_is_known_to_the_leader_at_once() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.client((cluster.leader().await + 1) % 3).await;
    let clients = (0..16).map(|_| {
        let mut client = follower.clone();
        async move {
            for round in 0..20 {
                let lease = client.lease_grant(100, None).await.unwrap().id();
                if round % 2 == 0 {
                    drop(client.lease_keep_alive(lease).await.unwrap());
                } else {
                    assert!(client.lease_time_to_live(lease, None).await.unwrap().ttl() > 0);
                }
            }
        }
    });
    futures::future::join_all(clients).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_does_not_bootstrap_again() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(1).await;
    std::fs::remove_dir_all(&cluster.configs[1].data_dir).unwrap();
    let config = cluster.configs[1].clone();
    let Err(error) = kijabi_server::Member::start(config).await else { panic!("it started") };
    assert!(error.to_string().contains("has already been bootstrapped"), "{error}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_on_request_and_at_shutdown() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut ids = Vec::new();
    for number in 0..3 {
        ids.push(cluster.id(number).await);
    }
    let target = (leader + 1) % 3;
    let rejected = cluster.client(target).await.move_leader(ids[leader]).await.unwrap_err();
    assert!(rejected.to_string().contains("etcdserver: not leader"), "{rejected}");
    let rejected = cluster.client(leader).await.move_leader(12345).await.unwrap_err();
    assert!(rejected.to_string().contains("etcdserver: bad leader transferee"), "{rejected}");
    cluster.client(leader).await.move_leader(ids[target]).await.unwrap();
    assert_eq!(cluster.leader().await, target);

    // Writes continue while the leader stops, and none that was acknowledged is lost.
    let writer = (target + 1) % 3;
    let mut client = cluster.client(writer).await;
    let term = client.status().await.unwrap().raft_term();
    let writing = kijabi_common::tasks::spawn("writing", async move {
        for number in 0..200 {
            client.put(format!("k{number:03}"), "v", None).await.unwrap();
        }
    });
    cluster.stop(target).await;
    assert_ne!(cluster.leader().await, target);
    writing.await.unwrap();
    let mut client = cluster.client(writer).await;
    let options = GetOptions::new().with_prefix().with_count_only();
    assert_eq!(client.get("k", Some(options)).await.unwrap().count(), 200);
    assert!(client.status().await.unwrap().raft_term() > term);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_serializable_reads_work_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.client(leader).await.put("k", "v", None).await.unwrap();
    let others: Vec<usize> = (0..3).filter(|number| *number != leader).collect();
    for other in others {
        cluster.stop(other).await;
    }
    let mut client = cluster.client(leader).await;
    eventually("the leader notices that it is alone", async || {
        client.clone().status().await.unwrap().leader() == 0
    })
    .await;
    // A serializable read needs no quorum.
    let serializable = GetOptions::new().with_serializable();
    assert_eq!(client.get("k", Some(serializable)).await.unwrap().count(), 1);
    let error = client.put("k", "w", None).await.unwrap_err().to_string();
    assert!(error.contains("etcdserver: request timed out"), "{error}");
    let error = client.get("k", None).await.unwrap_err().to_string();
    assert!(error.contains("etcdserver: request timed out"), "{error}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_url_rejects_non_members() {
    use kijabi_proto::peer::peer_client::PeerClient;
    use kijabi_proto::peer::{AppendRequest, DigestRequest, SnapshotPart, Vote, VoteRequest};

    let cluster = Cluster::start(3).await;
    cluster.client(0).await.put("k", "v", None).await.unwrap();
    let status = cluster.client(0).await.status().await.unwrap();
    let header = status.header().unwrap();
    let (id, term) = (header.member_id(), status.raft_term());
    let cluster_id = format!("{:x}", header.cluster_id());
    let url = cluster.configs[0].listen_peer_urls[0].clone();
    let mut client = PeerClient::connect(url.clone()).await.unwrap();
    let target = format!("{id:x}");
    for (case, cluster, sender, target, text) in [
        ("cluster", "abc", "1", target.as_str(), "cluster ID mismatch"),
        ("target", cluster_id.as_str(), "1", "77", "not the member with that ID"),
        ("sender", cluster_id.as_str(), "", target.as_str(), "not another member"),
        ("stranger", cluster_id.as_str(), "1", target.as_str(), "not a member of the cluster"),
    ] {
        let request = peer_request([cluster, sender, target], DigestRequest::default());
        let rejected = client.digest(request).await.unwrap_err();
        assert!(rejected.message().contains(text), "{case}: {rejected}");
    }
    let non_member = [cluster_id.as_str(), "1", target.as_str()];
    let mut of_0_4 = peer_request(non_member, AppendRequest::default());
    of_0_4.metadata_mut().remove("x-kijabi-disk-full");
    assert!(client.heartbeat(of_0_4).await.unwrap_err().message().contains("release is too old"));
    // Votes, heartbeats and snapshots from a non-member have no effect.
    let vote = Vote { term: term + 10, member_id: 1, committed: false };
    let leader_vote = Some(Vote { committed: true, ..vote });
    let request = VoteRequest { vote: Some(vote), last: None, leadership_transfer: true };
    assert!(client.vote(peer_request(non_member, request)).await.is_err());
    let heartbeat = AppendRequest { vote: leader_vote, ..Default::default() };
    assert!(client.heartbeat(peer_request(non_member, heartbeat)).await.is_err());
    let parts = futures::stream::iter([SnapshotPart::default()]);
    assert!(client.snapshot(peer_request(non_member, parts)).await.is_err());
    let after = cluster.client(0).await.status().await.unwrap();
    assert!(after.raft_term() < term + 10, "the stranger's term was taken");
    cluster.client(0).await.put("k", "w", None).await.unwrap();
    cluster.shutdown().await;
}

/// The headers of a peer request with the ids of the cluster, the sender and the target.
fn peer_headers([cluster, sender, target]: [&str; 3]) -> [(&'static str, &str); 5] {
    [
        ("x-etcd-cluster-id", cluster),
        ("x-server-from", sender),
        ("x-raft-to", target),
        ("x-kijabi-history", "x-x-x"),
        ("x-kijabi-disk-full", "0"),
    ]
}

pub(crate) fn peer_request<T>(ids: [&str; 3], message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    for (name, value) in peer_headers(ids) {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    request
}

/// Malformed requests are rejected even with a valid member id, and change neither the term nor the
/// data.
#[tokio::test(flavor = "multi_thread")]
async fn peer_url_rejects_malformed_messages() {
    use kijabi_proto::peer::peer_client::PeerClient;
    use kijabi_proto::peer::snapshot_part::Part;
    use kijabi_proto::peer::{SnapshotHead, SnapshotPart, Vote};

    let cluster = Cluster::start(3).await;
    cluster.client(0).await.put("k", "v", None).await.unwrap();
    let other = cluster.id(1).await;
    let status = cluster.client(0).await.status().await.unwrap();
    let (header, term) = (status.header().unwrap(), status.raft_term());
    let ids = [header.cluster_id(), other, header.member_id()].map(|id| format!("{id:x}"));
    let ids = ids.each_ref().map(String::as_str);
    let url = cluster.configs[0].listen_peer_urls[0].clone();
    for method in ["Append", "Heartbeat", "Snapshot", "Vote", "Digest", "Reads", "Propose"] {
        // The first bytes of a message that claims to have 4 GiB.
        let message = [&[0, 0xff, 0xff, 0xff, 0xff][..], &[0x0a; 100]].concat();
        let path = format!("{url}/kijabi.peer.v1.Peer/{method}");
        let (status, text) = raw_call::call(&path, &peer_headers(ids), message).await;
        // The AppendEntries stream just closes.
        if method != "Append" {
            assert_eq!(status, "11", "{method}: {text}");
            assert!(text.contains("decoded message length too large"), "{method}: {text}");
        }
    }
    let mut client = PeerClient::connect(url).await.unwrap();
    let head = |vote| SnapshotHead { vote: Some(vote), meta: b"\x01nonsense".as_slice().into() };
    let vote = Vote { term: term + 10, member_id: other, committed: true };
    for (case, parts) in [
        ("nothing", vec![]),
        ("data first", vec![SnapshotPart { part: Some(Part::Data(vec![7; 100].into())) }]),
        ("nonsense", vec![SnapshotPart { part: Some(Part::Head(head(vote))) }]),
        (
            "another one's vote",
            vec![SnapshotPart { part: Some(Part::Head(head(Vote { member_id: 1, ..vote }))) }],
        ),
    ] {
        let request = peer_request(ids, futures::stream::iter(parts));
        assert!(client.snapshot(request).await.is_err(), "{case}");
    }
    let after = cluster.client(0).await.status().await.unwrap();
    assert!(after.raft_term() < term + 10, "its term was taken");
    assert_eq!(cluster.client(0).await.get("k", None).await.unwrap().count(), 1);
    cluster.client(0).await.put("k", "w", None).await.unwrap();
    cluster.shutdown().await;
}
