//! The disk space that RocksDB's background work needs beside the state's files.

use std::sync::atomic::Ordering::Relaxed;

use kijabi_machine::state::{StateError, Table};

use super::State;
use super::options::{FILE_BYTES, JOB_BYTES_MAX, MEMTABLES_MAX};
use super::sizing::SIZES;

const MEMTABLE_BYTES: &str = "rocksdb.cur-size-all-mem-tables";

/// Upper estimates in bytes. They assume that nothing can be compressed.
#[derive(Clone, Copy, Debug)]
pub struct WorkSpace {
    /// For a flush of the memtables.
    pub flush: u64,
    /// For the output of all compactions that can run at once.
    pub jobs: u64,
    /// For the output of the largest of them.
    pub job: u64,
}

impl WorkSpace {
    /// What the memtables of a state can hold before its writer waits for a flush.
    pub fn flush_bytes_max() -> u64 {
        MEMTABLES_MAX as u64 * SIZES.write_buffer_bytes as u64
    }
}

impl State {
    /// What must stay free, so that no flush or compaction meets a full disk.
    pub fn work_space(&self) -> Result<WorkSpace, StateError> {
        // Both are too high: the counter misses RocksDB's own flushes, and memtables grow in blocks.
        let flush = self.unflushed.load(Relaxed).min(self.sum(MEMTABLE_BYTES)?);
        // It gives a quarter of its threads to flushes, and at least one.
        let compactions = SIZES.background_jobs - (SIZES.background_jobs / 4).max(1);
        let all = self.size()? + flush;
        // Flushed files pile up while compactions are stopped, and one job may then take them all.
        let job = JOB_BYTES_MAX.max(self.level_0_bytes()? + 2 * FILE_BYTES);
        let jobs = job + (compactions as u64 - 1) * JOB_BYTES_MAX;
        Ok(WorkSpace { flush, jobs: all.min(jobs), job: all.min(job) })
    }

    /// The flushed files that no compaction has taken yet, to the nearest MiB.
    pub(super) fn level_0_bytes(&self) -> Result<u64, StateError> {
        let bytes = self.families().map(|family| {
            let table = self.db.property_value_cf(family, "rocksdb.levelstats");
            let table = table.map_err(|error| self.record_rocksdb_error(error))?;
            // Below two lines of headings, each level has its number, its files and their MiB.
            let mib = table
                .and_then(|it| it.lines().nth(2)?.split_whitespace().nth(2)?.parse::<u64>().ok());
            mib.map(|it| it << 20)
                .ok_or_else(|| StateError("the size of a level is unknown".into()))
        });
        bytes.sum()
    }

    /// The values of one table in its files and memtables, including overwritten ones.
    pub fn uncompressed_bytes(&self, table: Table) -> Result<u64, StateError> {
        let family = self.family(table);
        let failed = |error| self.record_rocksdb_error(error);
        // First, so that a flush in between counts twice instead of never.
        let unflushed = self.db.property_int_value_cf(family, MEMTABLE_BYTES).map_err(failed)?;
        let files = self.db.property_value_cf(family, "rocksdb.aggregated-table-properties");
        let files = files.map_err(failed)?.unwrap_or_default();
        let flushed = files.split("; ").find_map(|it| it.strip_prefix("raw value size="));
        let flushed = flushed.and_then(|it| it.parse::<u64>().ok());
        let flushed = flushed.ok_or_else(|| StateError("the size of a table is unknown".into()))?;
        Ok(flushed + unflushed.unwrap_or(0))
    }

    /// The output that running flushes and compactions have written so far.
    pub fn unfinished_bytes(&self) -> u64 {
        let files = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
        let bytes: u64 = tables.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        self.size().map_or(0, |finished| bytes.saturating_sub(finished))
    }
}
