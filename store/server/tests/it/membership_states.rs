//! The cluster stays available with members that are down, never started, or were replaced.

use std::time::Duration;

use etcd_client::MemberAddOptions;
use kijabi_common::clock;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::embedded::reconfig::{add_and_start, list_members, no_strict_checks};
use kijabi_harness::poll::TIMEOUT;
use kijabi_harness::web;

/// A URL without a listener.
const DEAD_URL: &str = "http://127.0.0.1:1";

/// Short, so that a lost quorum shows quickly.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(200);

/// Writes for longer than a leader would need to notice a lost quorum.
async fn assert_keeps_writing(cluster: &Cluster, number: usize) {
    let mut client = cluster.client(number).await;
    let deadline = clock::now() + 5 * ELECTION_TIMEOUT;
    while clock::now() < deadline {
        client.put("k", "v", None).await.unwrap();
        tokio::time::sleep(ELECTION_TIMEOUT / 10).await;
    }
    let (_, health) = web::get(cluster.member(number), "/health").await;
    assert!(health.contains(r#""health":"true""#), "{health}");
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_stays_available_after_adding_one_that_never_starts() {
    let mut cluster = Cluster::start_with(1, |config| {
        config.election_timeout = ELECTION_TIMEOUT;
        config.heartbeat_interval = ELECTION_TIMEOUT / 10;
    })
    .await;
    for is_learner in [true, false] {
        let mut client = cluster.client(0).await;
        let options = MemberAddOptions::new();
        let options = if is_learner { options.with_is_learner() } else { options };
        let added = client.member_add([DEAD_URL], Some(options)).await.unwrap();
        assert_keeps_writing(&cluster, 0).await;
        cluster.restart_all().await;
        assert_keeps_writing(&cluster, 0).await;
        let mut client = cluster.client(0).await;
        client.member_remove(added.member().unwrap().id()).await.unwrap();
        assert_eq!(list_members(&cluster, 0).await.len(), 1);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_three_without_a_pause() {
    let mut cluster = Cluster::start(1).await;
    add_and_start(&mut cluster, 0, false).await;
    add_and_start(&mut cluster, 0, false).await;
    // A member that serves is a voter, so any one may stop.
    cluster.stop(0).await;
    cluster.client(1).await.put("k", "v", None).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_one_of_four_down_another_one_is_added_and_the_leader_removed() {
    let mut cluster = Cluster::start(4).await;
    // In a newly bootstrapped cluster, no member has been connected long enough for the strict
    // checks.
    cluster.restart_all().await;
    let down = (cluster.leader().await + 1) % 4;
    let down_id = cluster.id(down).await;
    cluster.stop(down).await;
    let mut client = cluster.client((down + 1) % 4).await;
    for is_learner in [true, false] {
        let options = MemberAddOptions::new();
        let options = if is_learner { options.with_is_learner() } else { options };
        let added = client.member_add([DEAD_URL], Some(options)).await.unwrap();
        client.member_remove(added.member().unwrap().id()).await.unwrap();
    }
    client.member_remove(down_id).await.unwrap();
    // Removing the leader succeeds at the first attempt, through a follower and through itself.
    for (remaining, through_itself) in [(2, false), (1, true)] {
        let leader = cluster.leader().await;
        let leader_id = cluster.id(leader).await;
        let other = cluster.running().into_iter().find(|number| *number != leader).unwrap();
        let mut client = cluster.client(other).await;
        let via = if through_itself { leader } else { other };
        let after = cluster.client(via).await.member_remove(leader_id).await.unwrap();
        assert_eq!(after.members().len(), remaining);
        let removed = cluster.members[leader].take().unwrap();
        tokio::time::timeout(TIMEOUT, removed.wait()).await.expect("it stops").unwrap();
        client.put("k", "v", None).await.unwrap();
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grown_cluster_keeps_catch_up_entries() {
    let mut cluster = Cluster::start_with(1, |config| config.snapshot_entries = 50).await;
    add_and_start(&mut cluster, 0, false).await;
    let id = add_and_start(&mut cluster, 0, false).await;
    let snapshots = async |cluster: &Cluster| {
        let (_, output) = web::get(cluster.member(0), "/metrics").await;
        let to = format!("To=\"{id:x}\"");
        let sent = output.lines().find(|line| {
            line.starts_with("etcd_network_snapshot_send_success") && line.contains(&to)
        });
        sent.map(str::to_owned)
    };
    let before = snapshots(&cluster).await;
    cluster.stop(2).await;
    crate::rejoin::put_many(&cluster, 0, 300).await;
    cluster.restart(2).await;
    assert_eq!(cluster.leader().await, 0);
    assert_eq!(snapshots(&cluster).await, before, "a few entries were enough");
    cluster.shutdown().await;
}

/// A member was down while all its known peers were replaced. Its vote is needed to elect the
/// leader that could tell it about them.
#[tokio::test(flavor = "multi_thread")]
async fn member_votes_for_a_candidate_missing_from_its_membership() {
    let mut cluster = Cluster::start_with(3, no_strict_checks).await;
    let mut client = cluster.client(0).await;
    client.put("k", "v", None).await.unwrap();
    cluster.stop(2).await;
    for (replaced, via) in [(1, 0), (0, 3)] {
        add_and_start(&mut cluster, 0, false).await;
        let id = cluster.id(replaced).await;
        cluster.client(via).await.member_remove(id).await.unwrap();
        let removed = cluster.members[replaced].take().unwrap();
        tokio::time::timeout(TIMEOUT, removed.wait()).await.expect("it stops").unwrap();
    }
    // The voters are 2, 3 and 4, and 2 has never heard of 4.
    cluster.stop(3).await;
    cluster.restart(2).await;
    cluster.client(2).await.put("k", "w", None).await.unwrap();
    assert_eq!(cluster.client(4).await.get("k", None).await.unwrap().kvs()[0].value(), b"w");
    cluster.shutdown().await;
}
