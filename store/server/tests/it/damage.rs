//! Corruption that needs no repair, or that cannot be repaired.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use etcd_client::PutOptions;
use kijabi_common::rng;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::eventually;
use kijabi_server::backup::{self, Salvaged};

use crate::repair::{KEYS, assert_keeps_writing, file, keys, put_large};

pub(crate) fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    rng::fill(&mut value);
    value
}

/// Flips a bit in the middle of `value`. Doing it again undoes it.
fn flip(path: &Path, value: &[u8]) {
    let (bytes, before) = (fs::read(path).unwrap(), &value[value.len() / 2..][..16]);
    let at = bytes.windows(16).position(|it| it == before).unwrap() + 16;
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
}

/// Damages an entry of `member` that is no longer in memory, and returns its segment.
async fn damage_an_old_entry(cluster: &Cluster, member: usize) -> std::path::PathBuf {
    let (mut client, old) = (cluster.client(member).await, random_bytes(100));
    client.put("k", old.clone(), None).await.unwrap();
    for _ in 0..6 {
        client.put("k", vec![0; 1_000_000], None).await.unwrap();
    }
    let segment = cluster.configs[member].data_dir.join("member/wal/0000000000000001.wal");
    flip(&segment, &old);
    segment
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_entry_that_is_applied_costs_neither_the_quorum_nor_the_next_start() {
    let mut cluster = Cluster::start_with(3, |config| {
        (config.corrupt_check_interval, config.wal_file_bytes) = (Duration::from_secs(1), 8 << 20);
    })
    .await;
    cluster.stop(2).await;
    let segment = damage_an_old_entry(&cluster, 0).await;
    eventually("the segment is gone", || async { !segment.exists() }).await;
    cluster.restart_all().await;
    assert_eq!(keys(&cluster, 0).await, Some(1));
    assert!(!cluster.configs[0].data_dir.join("member.damaged.1").exists());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_read_what_a_follower_lacks_sends_a_snapshot() {
    let mut cluster = Cluster::start_with(3, |config| config.wal_file_bytes = 8 << 20).await;
    cluster.stop(2).await;
    let leader = cluster.leader().await;
    damage_an_old_entry(&cluster, leader).await;
    cluster.stop(1 - leader).await;
    cluster.restart(2).await;
    assert_eq!(keys(&cluster, 2).await, Some(1));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_all_members_damaged_keeps_serving_and_recovers() {
    let mut cluster = Cluster::start(2).await;
    put_large(&mut cluster, 0).await;
    cluster.restart(0).await;
    let value = cluster.client(1).await.get("k60", None).await.unwrap().kvs()[0].value().to_vec();
    cluster.restart_all().await;
    let tables = [0, 1].map(|member| file(&cluster.configs[member], ".sst"));
    for (member, table) in tables.iter().enumerate() {
        flip(table, &value);
        assert_eq!(keys(&cluster, member).await, None);
    }
    let damaged = || (0..2).filter(|it| cluster.member(*it).troubles().is_damaged).count();
    eventually("both know", || async { damaged() == 2 }).await;
    assert_keeps_writing(&cluster, 0).await;
    for table in &tables {
        flip(table, &value);
    }
    eventually("both are sound", || async { damaged() == 0 }).await;
    assert_eq!(keys(&cluster, 0).await, Some(KEYS));
    cluster.shutdown().await;
}

/// The only member, stopped, with 50 values of which number 20 and 40 are damaged.
async fn damaged_single_member(value_bytes: usize) -> Cluster {
    let mut cluster = Cluster::start_with(1, |config| config.wal_file_bytes = 1 << 20).await;
    let values: Vec<_> = (0..50).map(|_| random_bytes(value_bytes)).collect();
    let mut client = cluster.client(0).await;
    for (number, value) in values.iter().enumerate() {
        client.put(format!("k{number}"), value.clone(), None).await.unwrap();
    }
    cluster.stop(0).await;
    assert!(salvage(&cluster).is_none(), "it is whole");
    for number in [20, 40] {
        flip(&file(&cluster.configs[0], ".sst"), &values[number]);
    }
    cluster
}

fn salvage(cluster: &Cluster) -> Option<Salvaged> {
    backup::salvage(&cluster.configs[0].data_dir, None, &cluster.dir.path().join("rest.db"))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_exports_what_is_readable_and_names_the_lost_keys() {
    let mut cluster = damaged_single_member(6_000).await;
    cluster.restart(0).await;
    let previous = Some(PutOptions::new().with_prev_key());
    cluster.client(0).await.put("k20", "mended", previous).await.unwrap_err();
    cluster.member(0).wait().await.unwrap_err();
    let salvaged = salvage(&cluster).unwrap();
    assert_eq!(salvaged.lost_keys, ["k40"]);
    assert_eq!((salvaged.saved.status.total_key, salvaged.lost_revisions), (49, vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_reports_the_revisions_of_a_lost_block() {
    let salvaged = salvage(&damaged_single_member(1_000).await).unwrap();
    let lost: Vec<i64> = salvaged.lost_revisions.into_iter().flatten().collect();
    assert!(lost.contains(&22) && lost.contains(&42) && lost.len() <= 12, "{lost:?}");
    let kept = salvaged.saved.status.total_key;
    assert!((50 - lost.len()..=48).contains(&kept), "{kept} keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_ends_before_the_state_allows_an_export_and_a_forced_start() {
    for length in [0, 20_000] {
        let mut cluster = Cluster::start_with(1, |config| config.wal_file_bytes = 1 << 20).await;
        let mut client = cluster.client(0).await;
        for number in 0..10 {
            client.put(format!("k{number}"), random_bytes(6_000), None).await.unwrap();
        }
        cluster.stop(0).await;
        let log = std::fs::File::options().write(true).open(file(&cluster.configs[0], ".wal"));
        log.unwrap().set_len(length).unwrap();
        assert_eq!(salvage(&cluster).unwrap().saved.status.total_key, 10);
        cluster.configs[0].force_new_cluster = true;
        cluster.restart(0).await;
        assert_eq!(keys(&cluster, 0).await, Some(10));
        cluster.shutdown().await;
    }
}
