//! Remaining TTLs survive leader changes and restarts. A renewed lease never expires, and an
//! abandoned one expires however often the leader changes.

use std::time::Duration;

use etcd_client::{Client, PutOptions};
use kijabi_common::{clock, tasks};
use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::eventually;
use kijabi_server::Member;

const TTL: i64 = 60;

/// A lease's remaining TTL, with retries.
async fn remaining_ttl(client: &mut Client, lease: i64) -> i64 {
    eventually("its TTL", async || client.lease_time_to_live(lease, None).await).await.ttl()
}

async fn wait_for_ttl(client: &Client, lease: i64, seconds: i64) {
    eventually("time passes", async || remaining_ttl(&mut client.clone(), lease).await <= seconds)
        .await;
}

/// The TTL has dropped by no more than the time since `renewed`, and is less than `below`.
async fn assert_remaining(client: &mut Client, lease: i64, renewed: clock::Instant, below: i64) {
    let remaining = remaining_ttl(client, lease).await;
    // Both are rounded down.
    let least = TTL - renewed.elapsed().as_secs() as i64 - 2;
    assert!((least..below).contains(&remaining), "{remaining} s are left, not {least}..{below}");
}

async fn grant_with_key(client: &mut Client, ttl: i64, key: &str) -> i64 {
    let lease = client.lease_grant(ttl, None).await.unwrap().id();
    client.put(key, "x", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    lease
}

/// Transfers leadership to the next member; returns whether it succeeded.
async fn transfer_leadership(cluster: &Cluster, ids: &[u64]) -> bool {
    let leader = cluster.leader().await;
    let target = ids[(leader + 1) % ids.len()];
    cluster.client(leader).await.move_leader(target).await.is_ok()
}

async fn ids(cluster: &Cluster) -> Vec<u64> {
    futures::future::join_all(cluster.running().into_iter().map(|number| cluster.id(number))).await
}

/// LEASE-1.
#[tokio::test(flavor = "multi_thread")]
async fn new_leader_keeps_remaining_ttls() {
    let mut cluster = Cluster::start(3).await;
    let ids = ids(&cluster).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client((leader + 1) % 3).await;
    let granted = clock::now();
    let lease = client.lease_grant(TTL, None).await.unwrap().id();
    let kept = client.lease_grant(TTL, None).await.unwrap().id();
    wait_for_ttl(&client, lease, TTL - 5).await;
    let renewed = clock::now();
    let (mut keeper, mut responses) = client.lease_keep_alive(kept).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl(), TTL);
    assert!(transfer_leadership(&cluster, &ids).await);
    // The remaining TTL, plus at most a new leader's extension.
    assert_remaining(&mut client, lease, granted, TTL - 2).await;
    assert_remaining(&mut client, kept, renewed, 2 * TTL).await;
    // The same holds on a restarted member, and on a former leader.
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let other = cluster.leader().await;
    let mut client = cluster.client(other).await;
    assert_remaining(&mut client, lease, granted, TTL - 2).await;
    cluster.restart(leader).await;
    cluster.client(other).await.move_leader(ids[leader]).await.unwrap();
    let mut client = cluster.client(leader).await;
    assert_remaining(&mut client, lease, granted, TTL - 1).await;
    cluster.shutdown().await;
}

/// LEASE-1.
#[tokio::test(flavor = "multi_thread")]
async fn full_restart_keeps_remaining_ttls() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size).await;
        let mut client = cluster.client(0).await;
        let granted = clock::now();
        let lease = client.lease_grant(TTL, None).await.unwrap().id();
        wait_for_ttl(&client, lease, TTL - 7).await;
        for number in 0..size {
            cluster.stop(number).await;
        }
        cluster.start_stopped(Member::start).await;
        let mut client = cluster.client(0).await;
        assert_remaining(&mut client, lease, granted, TTL - 2).await;
        cluster.shutdown().await;
    }
}

/// etcd#9888. Leaders change about every second.
#[tokio::test(flavor = "multi_thread")]
async fn only_abandoned_leases_expire_under_frequent_leader_changes() {
    let cluster = Cluster::start(3).await;
    let ids = ids(&cluster).await;
    let mut client = cluster.client(0).await;
    let kept = grant_with_key(&mut client, 5, "kept").await;
    let granted = clock::now();
    grant_with_key(&mut client, 4, "left").await;
    let keeper = tasks::spawn("keeper", {
        let client = client.clone();
        async move { keep_alive(client, kept).await }
    });
    let mut changes = 0;
    while client.get("left", None).await.unwrap().count() == 1 {
        changes += i32::from(transfer_leadership(&cluster, &ids).await);
        assert!(changes < 30, "it does not end");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let lived = granted.elapsed();
    assert!(changes > 0 && lived.as_secs() >= 4, "it ended after {lived:?} and {changes} changes");
    assert_eq!(client.get("kept", None).await.unwrap().count(), 1, "it was kept alive");
    keeper.abort();
    let gone = || {
        let mut client = client.clone();
        async move { client.get("kept", None).await.unwrap().count() == 0 }
    };
    eventually("nobody keeps it any more", gone).await;
    cluster.shutdown().await;
}

/// Renews a lease until the task is aborted.
async fn keep_alive(mut client: Client, lease: i64) {
    loop {
        let Ok((mut keeper, mut responses)) = client.lease_keep_alive(lease).await else {
            continue;
        };
        while keeper.keep_alive().await.is_ok() {
            match responses.message().await {
                Ok(Some(response)) => assert_eq!(response.ttl(), 5, "the lease ended"),
                _ => break,
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_leases_are_renewed_together() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let mut leases = Vec::new();
    for _ in 0..64 {
        leases.push(client.lease_grant(TTL, None).await.unwrap().id());
    }
    let before = client.status().await.unwrap().raft_index();
    let keeping = leases.iter().map(|lease| {
        let mut client = client.clone();
        async move {
            let (mut keeper, mut responses) = client.lease_keep_alive(*lease).await.unwrap();
            for _ in 0..20 {
                keeper.keep_alive().await.unwrap();
                assert_eq!(responses.message().await.unwrap().unwrap().ttl(), TTL);
            }
        }
    });
    futures::future::join_all(keeping).await;
    let entries = client.status().await.unwrap().raft_index() - before;
    assert!(entries < 64 * 20 / 2, "{entries} entries for {} renewals", 64 * 20);
    cluster.shutdown().await;
}
