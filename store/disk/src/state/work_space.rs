//! The disk space that RocksDB's background work needs beside the state's files.

use std::sync::atomic::Ordering::Relaxed;

use kijabi_machine::state::{StateError, Table};

use super::State;
use super::options::JOB_BYTES_MAX;
use super::sizing::SIZES;

const MEMTABLE_BYTES: &str = "rocksdb.cur-size-all-mem-tables";

/// Upper estimates in bytes. They assume that nothing can be compressed.
#[derive(Clone, Copy, Debug)]
pub struct WorkSpace {
    /// For a flush of the memtables.
    pub flush: u64,
    /// For the output of all compactions that can run at once.
    pub jobs: u64,
}

impl WorkSpace {
    /// The output of one compaction.
    pub const JOB_BYTES_MAX: u64 = JOB_BYTES_MAX;
}

impl State {
    /// What must stay free, so that no flush or compaction meets a full disk.
    pub fn work_space(&self) -> Result<WorkSpace, StateError> {
        // Both are too high: the counter misses RocksDB's own flushes, and memtables grow in blocks.
        let flush = self.unflushed.load(Relaxed).min(self.sum(MEMTABLE_BYTES)?);
        // It gives a quarter of its threads to flushes, and at least one.
        let compactions = SIZES.background_jobs - (SIZES.background_jobs / 4).max(1);
        Ok(WorkSpace {
            flush,
            jobs: (self.size()? + flush).min(compactions as u64 * JOB_BYTES_MAX),
        })
    }

    /// What one table takes in its files and memtables.
    pub fn table_bytes(&self, table: Table) -> Result<u64, StateError> {
        let bytes = |property: &str| {
            let value = self.db.property_int_value_cf(self.family(table), property);
            value.map(Option::unwrap_or_default).map_err(|error| self.record_rocksdb_error(error))
        };
        Ok(bytes("rocksdb.live-sst-files-size")? + bytes(MEMTABLE_BYTES)?)
    }

    /// The output that running flushes and compactions have written so far.
    pub fn unfinished_bytes(&self) -> u64 {
        let files = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
        let bytes: u64 = tables.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        self.size().map_or(0, |finished| bytes.saturating_sub(finished))
    }
}
