//! Members that rejoin: the initial member under a new id, a lagging one, and one whose disk was
//! rolled back.

use std::time::Duration;

use etcd_client::ConnectOptions;
use kijabi_common::tasks;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::embedded::reconfig::{
    Load, add_and_start, add_config, no_strict_checks, set_initial_cluster, written,
};
use kijabi_harness::files::copy_directory;
use kijabi_harness::poll::{TIMEOUT, eventually};
use kijabi_harness::web::metric;
use kijabi_server::{Config, Member};

/// Makes the log compact early.
pub(crate) fn short_log(config: &mut Config) {
    no_strict_checks(config);
    config.snapshot_entries = 50;
    config.snapshot_catch_up_entries = 10;
}

pub(crate) async fn put_many(cluster: &Cluster, via: usize, count: usize) {
    let mut client = cluster.client(via).await;
    for number in 0..count {
        client.put(format!("k{number}"), "v", None).await.unwrap();
    }
}

async fn remove(cluster: &mut Cluster, number: usize, via: usize) {
    let id = cluster.id(number).await;
    cluster.client(via).await.member_remove(id).await.unwrap();
    cluster.stop(number).await;
    std::fs::remove_dir_all(&cluster.configs[number].data_dir).unwrap();
}

/// Adds a member with the name and the address in this configuration, and starts it.
async fn join(cluster: &mut Cluster, number: usize, via: usize) {
    let urls = cluster.configs[number].listen_peer_urls.clone();
    let added = cluster.client(via).await.member_add(urls, None).await.unwrap();
    cluster.configs[number].initial_cluster_existing = true;
    set_initial_cluster(cluster, number, added.member_list());
    cluster.restart(number).await;
}

/// Checks by a leadership transfer, which only a voter can receive.
pub(crate) async fn assert_is_voter(cluster: &Cluster, number: usize) {
    let id = cluster.id(number).await;
    eventually("it leads", || async {
        let leader = cluster.leader().await;
        leader == number || cluster.client(leader).await.move_leader(id).await.is_ok()
    })
    .await;
}

async fn replace_initial_member(adjust: fn(&mut Config)) {
    let mut cluster = Cluster::start_with(1, adjust).await;
    // More than one AppendEntries request, so that a joiner has the initial membership for a while.
    put_many(&cluster, 0, 600).await;
    add_and_start(&mut cluster, 0, false).await;
    add_and_start(&mut cluster, 0, false).await;
    let load = Load::on(cluster.member(2).client_urls(), 1);
    // One of three, at its own address.
    remove(&mut cluster, 0, 2).await;
    join(&mut cluster, 0, 2).await;
    assert_is_voter(&cluster, 0).await;
    // From three to one, and back: at its own address, and at another one.
    remove(&mut cluster, 0, 2).await;
    remove(&mut cluster, 1, 2).await;
    join(&mut cluster, 0, 2).await;
    add_config(&mut cluster);
    join(&mut cluster, 3, 0).await;
    assert_is_voter(&cluster, 3).await;
    let acknowledged = load.finish().await;
    cluster.stop(2).await;
    cluster.leader().await;
    assert!(written(&cluster, 0).await.is_superset(&acknowledged));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_member_is_replaced_before_log_compaction() {
    replace_initial_member(no_strict_checks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_member_is_replaced_after_log_compaction() {
    replace_initial_member(short_log).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_catches_up_under_steady_writes_with_one_snapshot() {
    let mut cluster = Cluster::start_with(3, |config| {
        short_log(config);
        config.snapshot_entries = 20;
    })
    .await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    cluster.stop(lagging).await;
    let load = Load::on(cluster.member(leader).client_urls(), 4);
    // Make the snapshot slow to send.
    let mut client = cluster.client(leader).await;
    for number in 0..20 {
        client.put(format!("large{number}"), vec![b'x'; 1 << 20], None).await.unwrap();
    }
    put_many(&cluster, leader, 300).await;
    cluster.restart(lagging).await;
    let acknowledged = load.finish().await;
    assert!(written(&cluster, lagging).await.is_superset(&acknowledged));
    let installed = metric(cluster.member(lagging), "etcd_network_snapshot_receive_success").await;
    assert_eq!(installed, 1);
    cluster.shutdown().await;
}

/// Leaves a follower stopped, with a disk from before it acknowledged the keys `k0` to `k19`.
/// Returns the leader and that follower.
async fn roll_back(cluster: &mut Cluster) -> (usize, usize) {
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let (data, copy) = (cluster.configs[follower].data_dir.clone(), cluster.dir.path().join("old"));
    cluster.stop(follower).await;
    copy_directory(&data, &copy);
    cluster.restart(follower).await;
    put_many(cluster, follower, 20).await;
    cluster.stop(follower).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    (leader, follower)
}

/// Keeps a merely slow leader from being replaced.
fn long_election_timeout(config: &mut Config) {
    config.election_timeout = Duration::from_secs(2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_makes_no_quorum_with_an_unconfirmed_leader() {
    let mut cluster = Cluster::start_with(3, long_election_timeout).await;
    let (leader, follower) = roll_back(&mut cluster).await;
    cluster.stop((leader + 2) % 3).await;
    // The leader cannot rule out that these two have elected another leader.
    let starting = tasks::spawn("test", Member::start(cluster.configs[follower].clone()));
    assert_rejects_writes(&cluster, leader).await;
    assert!(!starting.is_finished());
    starting.abort();
    assert!(starting.await.is_err());
    cluster.shutdown().await;
}

pub(crate) async fn assert_rejects_writes(cluster: &Cluster, member: usize) {
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(3));
    let urls = cluster.member(member).client_urls();
    let mut client = etcd_client::Client::connect(urls, Some(options)).await.unwrap();
    assert!(client.put("unsafe", "v", None).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_catches_up_only_with_a_confirmed_leader() {
    let mut cluster = Cluster::start_with(3, long_election_timeout).await;
    let (leader, follower) = roll_back(&mut cluster).await;
    let third = (leader + 2) % 3;
    cluster.stop(third).await;
    // The leader cannot rule out that these two have elected another leader.
    let starting = tasks::spawn("test", Member::start(cluster.configs[follower].clone()));
    assert_rejects_writes(&cluster, leader).await;
    assert!(!starting.is_finished());
    cluster.restart(third).await;
    let started = tokio::time::timeout(TIMEOUT, starting).await.expect("it catches up");
    cluster.members[follower] = Some(started.unwrap().unwrap());
    assert_eq!(cluster.client(follower).await.get("k19", None).await.unwrap().count(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_catches_up_and_counts_again() {
    let mut cluster = Cluster::start(3).await;
    let (leader, follower) = roll_back(&mut cluster).await;
    cluster.restart(follower).await;
    assert_eq!(cluster.client(follower).await.get("k19", None).await.unwrap().count(), 1);
    cluster.stop(leader).await;
    cluster.leader().await;
    put_many(&cluster, follower, 1).await;
    cluster.shutdown().await;
}
