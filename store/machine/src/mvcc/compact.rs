//! MVCC compaction: old revisions become unreadable at once and are then deleted in bounded steps,
//! which the caller drives.
//!
//! After a restart the deletion starts over. That is safe, because the index is rebuilt from the
//! remaining rows.

use super::store::Mvcc;
use crate::error::Error;
use crate::meta;
use crate::outcome::{CompactStep, CompactionBegun};
use crate::state::{StateBatch, StateError, StateReader, Table};

/// No compaction yet.
const NEVER: i64 = -1;
/// Keys that a step scans per row it may delete, which bounds steps that find nothing to delete.
const KEYS_PER_ROW: usize = 16;

/// The progress of compaction.
#[derive(Debug)]
pub(super) struct Compaction {
    scheduled: i64,
    finished: i64,
    /// Whether the next pass resumes one that a restart interrupted.
    interrupted: bool,
    pass: Option<Pass>,
}

/// One pass over the whole key index, with its cursor.
#[derive(Debug)]
struct Pass {
    revision: i64,
    next: Box<[u8]>,
}

impl Compaction {
    pub(super) fn open(state: &dyn StateReader) -> Result<Self, StateError> {
        let scheduled = meta::read_i64(state, meta::COMPACT_SCHEDULED)?.unwrap_or(NEVER);
        let finished = meta::read_i64(state, meta::COMPACT_FINISHED)?.unwrap_or(NEVER);
        Ok(Self { scheduled, finished, interrupted: finished < scheduled, pass: None })
    }

    pub(super) fn scheduled(&self) -> i64 {
        self.scheduled
    }
}

impl Mvcc {
    /// The scheduled compact revision, which is itself still readable.
    pub(crate) fn compacted_revision(&self) -> i64 {
        self.compaction.scheduled
    }

    /// The finished compact revision: all rows superseded by then are deleted.
    pub(crate) fn compaction_finished(&self) -> i64 {
        self.compaction.finished
    }

    /// Makes everything before `revision` unreadable.
    pub(crate) fn schedule_compaction(
        &mut self,
        revision: i64,
        batch: &mut StateBatch,
    ) -> Result<(), Error> {
        if revision <= self.compaction.scheduled {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        self.compaction.scheduled = revision;
        meta::put_i64(batch, meta::COMPACT_SCHEDULED, revision);
        Ok(())
    }

    /// Jumps to a higher revision and compacts it, so that no watch resumes across the jump.
    pub(crate) fn raise_revision(&mut self, revision: i64, batch: &mut StateBatch) {
        (self.revision, self.compaction.scheduled) = (revision, revision);
        meta::put_i64(batch, meta::COMPACT_SCHEDULED, revision);
    }

    /// Starts the next pass, if one is scheduled and none is running.
    pub(crate) fn begin_compaction(&mut self) -> Option<CompactionBegun> {
        let Compaction { scheduled, finished, interrupted, pass } = &mut self.compaction;
        if finished >= scheduled || pass.is_some() {
            return None;
        }
        *pass = Some(Pass { revision: *scheduled, next: Box::default() });
        let resumed = std::mem::take(interrupted);
        Some(CompactionBegun { after: *finished, revision: *scheduled, resumed })
    }

    /// Removes at most `rows_max` superseded rows.
    pub(crate) fn compact_step(&mut self, rows_max: usize) -> Option<CompactStep> {
        let Compaction { scheduled, finished, interrupted, pass } = &mut self.compaction;
        if finished >= scheduled {
            return None;
        }
        *interrupted = false;
        let pass = pass.get_or_insert_with(|| Pass { revision: *scheduled, next: Box::default() });
        let mut step = self.index.compact(
            pass.revision,
            &pass.next,
            rows_max,
            rows_max.saturating_mul(KEYS_PER_ROW),
        );
        let mut state = StateBatch::default();
        // The backend inserts ascending keys faster.
        step.dropped.sort_unstable();
        for row in step.dropped {
            state.delete(Table::Key, row.key());
        }
        if let Some(next) = step.next {
            pass.next = next;
            return Some(CompactStep { state, done: false });
        }
        *finished = pass.revision;
        meta::put_i64(&mut state, meta::COMPACT_FINISHED, *finished);
        let done = finished >= scheduled;
        self.compaction.pass = None;
        Some(CompactStep { state, done })
    }
}
