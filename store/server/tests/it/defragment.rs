//! Compaction and defragmentation free disk space while clients write.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use etcd_client::CompactionOptions;
use kijabi_common::tasks;
use kijabi_harness::embedded::{config, start};
use kijabi_harness::files;
use kijabi_server::Config;

const KEYS: u64 = 200;
const VALUE_BYTES: usize = 8 << 10;

/// An incompressible value.
fn value(mut seed: u64) -> Vec<u8> {
    let mut value = Vec::with_capacity(VALUE_BYTES);
    while value.len() < VALUE_BYTES {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        value.extend((seed >> 11).to_le_bytes());
    }
    value
}

/// The total size of the files in `dir`.
fn on_disk(dir: &Path) -> u64 {
    // Obsolete files may be deleted during the walk.
    let found = files::walk(dir).into_iter().flat_map(std::fs::metadata);
    found.filter(std::fs::Metadata::is_file).map(|file| file.len()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_revisions_leave_the_disk_while_clients_write() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    // Forces a Raft snapshot, which must not keep the files.
    let config = Config { snapshot_entries: 1_000, ..config(dir.path()) };
    let (member, mut client) = start(config).await;
    for number in 0..10 * KEYS {
        client.put(format!("k{:04}", number % KEYS), value(number), None).await.unwrap();
    }
    client.defragment().await.unwrap();
    let full = on_disk(&data.join("member/snap"));
    assert!(full > 10 * KEYS * VALUE_BYTES as u64, "{full} bytes are less than what was written");

    let (writes, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let writer = tasks::spawn("writer", {
        let (mut client, writes, stop) = (client.clone(), Arc::clone(&writes), Arc::clone(&stop));
        async move {
            while !stop.load(Ordering::Relaxed) {
                client.put("written meanwhile", "x", None).await.unwrap();
                writes.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let revision = client.get("k0000", None).await.unwrap().header().unwrap().revision();
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await.unwrap();
    client.defragment().await.unwrap();
    let defragmented = on_disk(&data.join("member/snap"));
    assert!(
        defragmented < full / 4,
        "{defragmented} bytes are left of {full}, {KEYS} values in them"
    );
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    assert!(writes.load(Ordering::Relaxed) > 0);
    let status = client.status().await.unwrap();
    assert!(status.db_size() < i64::try_from(full / 4).unwrap(), "{}", status.db_size());
    for number in 0..KEYS {
        let kept = client.get(format!("k{number:04}"), None).await.unwrap();
        assert_eq!(kept.kvs()[0].value(), value(9 * KEYS + number));
    }
    member.shutdown().await;
}
