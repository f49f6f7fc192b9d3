//! The `etcd_disk_*` metrics, and RocksDB's memory.
//!
//! The state is written without an fsync, since the WAL is durable. So the backend commit duration
//! is the time for which readers are blocked, not a sync.

use std::time::Duration;

use prometheus::{Histogram, IntGauge, Registry};

use super::{exponential, gauge, histogram};

#[derive(Debug)]
pub(crate) struct DiskMetrics {
    wal_fsync: Histogram,
    wal_written: IntGauge,
    commit: Histogram,
    defrag: Histogram,
    defrag_inflight: IntGauge,
    snapshot: Histogram,
    pub(crate) rocksdb_memory: IntGauge,
}

// === impl DiskMetrics ===

impl DiskMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let seconds = |name: &str, help: &str, buckets| {
            histogram(registry, &format!("etcd_disk_{name}_duration_seconds"), help, buckets)
        };
        Self {
            wal_fsync: seconds(
                "wal_fsync",
                "How long it takes to make a batch of the Raft log durable.",
                exponential(0.001, 2.0, 14),
            ),
            wal_written: gauge(
                registry,
                "etcd_disk_wal_write_bytes_total",
                "Bytes written to the Raft log.",
            ),
            commit: seconds(
                "backend_commit",
                "How long it takes to write what an entry changes.",
                exponential(0.001, 2.0, 14),
            ),
            defrag: seconds(
                "backend_defrag",
                "How long it takes to give back space.",
                exponential(0.1, 2.0, 13),
            ),
            defrag_inflight: gauge(
                registry,
                "etcd_disk_defrag_inflight",
                "Whether space is being given back.",
            ),
            snapshot: seconds(
                "backend_snapshot",
                "How long it takes to send a snapshot.",
                exponential(0.01, 2.0, 17),
            ),
            rocksdb_memory: gauge(
                registry,
                "kijabi_store_rocksdb_memory_bytes",
                "Memory in RocksDB's block cache, memtables and file readers.",
            ),
        }
    }

    /// Records a WAL sync.
    pub(crate) fn synced(&self, bytes: usize, took: Duration) {
        self.wal_fsync.observe(took.as_secs_f64());
        self.wal_written.add(bytes as i64);
    }

    /// Records the backend write of an entry.
    pub(crate) fn committed(&self, took: Duration) {
        self.commit.observe(took.as_secs_f64());
    }

    /// Records the start of a defragmentation.
    pub(crate) fn defragmenting(&self) {
        self.defrag_inflight.inc();
    }

    /// Records its end.
    pub(crate) fn defragmented(&self, took: Duration) {
        self.defrag_inflight.dec();
        self.defrag.observe(took.as_secs_f64());
    }

    /// Records a snapshot sent to a client.
    pub(crate) fn snapshot_sent(&self, took: Duration) {
        self.snapshot.observe(took.as_secs_f64());
    }
}
