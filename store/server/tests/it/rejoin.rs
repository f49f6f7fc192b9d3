//! Members that come back: a founder under a new id, one far behind, one whose disk was rolled back.

use std::time::Duration;

use etcd_client::ConnectOptions;
use http::Method;
use kijabi_base::tasks;
use kijabi_server::{Config, Member};

use crate::support::growth::{Load, add_config, grow, id_of, lenient, name_all, written};
use crate::support::process::copy_directory;
use crate::support::{Cluster, PATIENCE, eventually};
use crate::web;

/// A log that soon loses its beginning.
pub(crate) fn short_log(config: &mut Config) {
    lenient(config);
    config.snapshot_entries = 50;
    config.snapshot_catch_up_entries = 10;
}

pub(crate) async fn put_many(cluster: &Cluster, through: usize, count: usize) {
    let mut client = cluster.client(through).await;
    for number in 0..count {
        client.put(format!("k{number}"), "v", None).await.unwrap();
    }
}

pub(crate) async fn restart(cluster: &mut Cluster, number: usize) {
    tokio::time::timeout(PATIENCE, cluster.restart(number)).await.expect("it becomes ready");
}

async fn remove(cluster: &mut Cluster, number: usize, through: usize) {
    let id = id_of(cluster, number).await;
    cluster.client(through).await.member_remove(id).await.unwrap();
    cluster.stop(number).await;
    std::fs::remove_dir_all(&cluster.configs[number].data_dir).unwrap();
}

/// Adds a member with the name and the address in this configuration, and starts it.
async fn join(cluster: &mut Cluster, number: usize, through: usize) {
    let urls = cluster.configs[number].listen_peer_urls.clone();
    let added = cluster.client(through).await.member_add(urls, None).await.unwrap();
    cluster.configs[number].initial_cluster_existing = true;
    name_all(cluster, number, added.member_list());
    restart(cluster, number).await;
}

/// Only a voter can be given the lead.
pub(crate) async fn assert_votes(cluster: &Cluster, number: usize) {
    let id = id_of(cluster, number).await;
    eventually("it leads", || async {
        let leader = cluster.leader().await;
        leader == number || cluster.client(leader).await.move_leader(id).await.is_ok()
    })
    .await;
}

async fn founder_is_replaced(adjust: fn(&mut Config)) {
    let mut cluster = Cluster::start_with(1, adjust).await;
    // More than one message of entries, so that a joiner holds the founder's membership for a while.
    put_many(&cluster, 0, 600).await;
    grow(&mut cluster, 0, false).await;
    grow(&mut cluster, 0, false).await;
    let load = Load::on(cluster.member(2).client_urls(), 1);
    // One of three, at its own address.
    remove(&mut cluster, 0, 2).await;
    join(&mut cluster, 0, 2).await;
    assert_votes(&cluster, 0).await;
    // From three to one, and back: at its own address, and at another one.
    remove(&mut cluster, 0, 2).await;
    remove(&mut cluster, 1, 2).await;
    join(&mut cluster, 0, 2).await;
    add_config(&mut cluster);
    join(&mut cluster, 3, 0).await;
    assert_votes(&cluster, 3).await;
    let acknowledged = load.end().await;
    cluster.stop(2).await;
    cluster.leader().await;
    assert!(written(&cluster, 0).await.is_superset(&acknowledged));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_founder_is_replaced_while_the_log_has_its_beginning() {
    founder_is_replaced(lenient).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_founder_is_replaced_after_snapshots() {
    founder_is_replaced(short_log).await;
}

/// The sum of a member's metrics whose names begin so.
pub(crate) async fn metric(member: &Member, name: &str) -> u64 {
    let shown = web::read(web::send(member, web::empty(Method::GET, "/metrics")).await).await.2;
    let lines = shown.lines().filter(|line| line.starts_with(name));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_catches_up_under_steady_writes_with_one_snapshot() {
    let mut cluster = Cluster::start_with(3, |config| {
        short_log(config);
        config.snapshot_entries = 20;
    })
    .await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.stop(behind).await;
    let load = Load::on(cluster.member(leader).client_urls(), 4);
    // A snapshot that takes its time.
    let mut client = cluster.client(leader).await;
    for number in 0..20 {
        client.put(format!("large{number}"), vec![b'x'; 1 << 20], None).await.unwrap();
    }
    put_many(&cluster, leader, 300).await;
    restart(&mut cluster, behind).await;
    let acknowledged = load.end().await;
    assert!(written(&cluster, behind).await.is_superset(&acknowledged));
    let installed = metric(cluster.member(behind), "etcd_network_snapshot_receive_success").await;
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
    restart(cluster, follower).await;
    put_many(cluster, follower, 20).await;
    cluster.stop(follower).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    (leader, follower)
}

/// Nobody takes over from a leader that is merely slow.
fn patient(config: &mut Config) {
    config.election_timeout = Duration::from_secs(2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_makes_no_quorum_with_an_unconfirmed_leader() {
    let mut cluster = Cluster::start_with(3, patient).await;
    let (leader, follower) = roll_back(&mut cluster).await;
    cluster.stop((leader + 2) % 3).await;
    // For all the leader can tell, these two have elected another one since.
    let starting = tasks::spawn("test", Member::start(cluster.configs[follower].clone()));
    assert_takes_no_write(&cluster, leader).await;
    assert!(!starting.is_finished());
    starting.abort();
    assert!(starting.await.is_err());
    cluster.shutdown().await;
}

pub(crate) async fn assert_takes_no_write(cluster: &Cluster, member: usize) {
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(3));
    let urls = cluster.member(member).client_urls();
    let mut client = etcd_client::Client::connect(urls, Some(options)).await.unwrap();
    assert!(client.put("unsafe", "v", None).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_catches_up_only_with_a_confirmed_leader() {
    let mut cluster = Cluster::start_with(3, patient).await;
    let (leader, follower) = roll_back(&mut cluster).await;
    let third = (leader + 2) % 3;
    cluster.stop(third).await;
    // For all the leader can tell, these two have elected another one since.
    let starting = tasks::spawn("test", Member::start(cluster.configs[follower].clone()));
    assert_takes_no_write(&cluster, leader).await;
    assert!(!starting.is_finished());
    restart(&mut cluster, third).await;
    let started = tokio::time::timeout(PATIENCE, starting).await.expect("it catches up");
    cluster.members[follower] = Some(started.unwrap().unwrap());
    assert_eq!(cluster.client(follower).await.get("k19", None).await.unwrap().count(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_catches_up_and_counts_again() {
    let mut cluster = Cluster::start(3).await;
    let (leader, follower) = roll_back(&mut cluster).await;
    restart(&mut cluster, follower).await;
    assert_eq!(cluster.client(follower).await.get("k19", None).await.unwrap().count(), 1);
    cluster.stop(leader).await;
    cluster.leader().await;
    put_many(&cluster, follower, 1).await;
    cluster.shutdown().await;
}
