//! The NOSPACE alarm, and the size of the Raft log.

use std::time::Duration;

use etcd_client::{AlarmAction, AlarmType};
use kijabi_disk::space;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::eventually;

use crate::damage::random_bytes;
use crate::repair::keys;

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_still_compacting_raises_no_alarm() {
    let cluster = Cluster::start_with(1, |config| {
        config.quota_bytes = 4 * MIB;
        (config.compaction_batch_limit, config.compaction_pause) = (1, Duration::from_millis(30));
    })
    .await;
    let mut client = cluster.client(0).await;
    for _ in 0..40 {
        client.put("k", vec![0; 100_000], None).await.unwrap();
    }
    client.compact(41, None).await.unwrap();
    client.put("k", vec![0; 1_400_000], None).await.unwrap();
    assert!(
        client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms().is_empty()
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alarm_ends_with_its_cause_unless_a_client_raised_it() {
    let by_client = Cluster::start(1).await;
    by_client.client(0).await.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
    let mut cluster = Cluster::start_with(1, |config| config.quota_bytes = MIB).await;
    cluster.client(0).await.put("k", vec![0; 1_000_000], None).await.unwrap();
    cluster.client(0).await.put("k", vec![0; 1_000_000], None).await.unwrap_err();
    cluster.configs[0].quota_bytes = 4 * MIB;
    cluster.restart_all().await;
    eventually("a write", || async { cluster.client(0).await.put("k", "v", None).await.is_ok() })
        .await;
    by_client.client(0).await.put("k", "v", None).await.unwrap_err();
    tokio::join!(cluster.shutdown(), by_client.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn log_of_large_entries_stays_bounded_while_a_member_is_down() {
    let mut cluster = Cluster::start_with(3, |config| {
        (config.quota_bytes, config.wal_file_bytes) = (8 * MIB, MIB);
    })
    .await;
    cluster.stop(2).await;
    let (mut client, value) = (cluster.client(0).await, random_bytes(100_000));
    for _ in 0..200 {
        let put = client.put("k", value.clone(), None).await.unwrap();
        client.compact(put.header().unwrap().revision(), None).await.unwrap();
    }
    for config in &cluster.configs {
        let log = config.data_dir.join("member/wal");
        eventually("a short log", || async { space::used(&log).unwrap() <= 6 * MIB }).await;
    }
    cluster.restart(2).await;
    assert_eq!(keys(&cluster, 2).await, Some(1));
    cluster.shutdown().await;
}
