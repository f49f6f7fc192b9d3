//! The disk space that RocksDB's background work needs beside the state's files.

use std::sync::atomic::Ordering::Relaxed;

use kijabi_machine::state::StateError;

use super::State;
use super::options::JOB_BYTES_MAX;
use super::sizing::SIZES;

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
        let unflushed =
            self.unflushed.load(Relaxed).min(self.sum("rocksdb.cur-size-all-mem-tables")?);
        // A second set of memtables fills during a flush.
        let flush = unflushed.min(2 * SIZES.write_buffer_bytes as u64);
        // It gives a quarter of its threads to flushes, and at least one.
        let compactions = SIZES.background_jobs - (SIZES.background_jobs / 4).max(1);
        Ok(WorkSpace {
            flush,
            jobs: (self.size()? + flush).min(compactions as u64 * JOB_BYTES_MAX),
        })
    }

    /// The output that running flushes and compactions have written so far.
    pub fn unfinished_bytes(&self) -> u64 {
        let files = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
        let bytes: u64 = tables.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        self.size().map_or(0, |finished| bytes.saturating_sub(finished))
    }
}
