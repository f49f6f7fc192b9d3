//! Restores the key index at startup: scans revision ranges of the backend in parallel, then merges
//! key ranges in parallel.
//!
//! The ranges are scanned independently, so processing a row must not depend on earlier rows.

use std::num::NonZero;
use std::ops::ControlFlow;
use std::thread;

use super::head::parse_change;
use super::index::Index;
use super::load::{IndexShard, Leases, RunBuilder, SortedRuns};
use super::parts::{read_in_parts, run_parallel};
use super::row::Row;
use crate::state::{StateError, StateReader, Wanted};

/// More threads would only contend for the disk.
const THREADS_MAX: usize = 8;

/// The result of [`restore_index`].
pub(super) struct RestoredIndex {
    pub(super) index: Index,
    /// The keys that currently have a lease.
    pub(super) leases: Leases,
    /// The highest revision found; 0 if there are no rows.
    pub(super) newest: i64,
}

/// The sorted runs of one revision range, and its highest revision.
type Part = (SortedRuns, i64);

/// Builds the index from all rows in the backend. `last` is an estimate of the highest revision.
pub(super) fn restore_index(
    state: &dyn StateReader,
    last: i64,
) -> Result<RestoredIndex, StateError> {
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    let (loaded, newest) = load(state, last, threads)?;
    let merge = |range: SortedRuns| move || range.merge();
    let shards = run_parallel(loaded.partition(threads).into_iter().map(merge))?;
    let (index, leases) = IndexShard::index(shards);
    Ok(RestoredIndex { index, leases, newest })
}

/// Reads all rows.
fn load(state: &dyn StateReader, last: i64, threads: usize) -> Result<Part, StateError> {
    let estimate = |from: &[u8], to: &[u8]| state.estimated_bytes(Wanted::Heads, from, to);
    let read = |from, to, builder: &mut RunBuilder| load_part(state, from, to, builder);
    let parts = read_in_parts(last, threads, estimate, read)?;
    let (mut all, mut newest) = (SortedRuns::default(), 0);
    for (part, last) in parts {
        all.append(part);
        newest = newest.max(last);
    }
    Ok((all, newest))
}

/// Scans the rows of revisions `from..to`.
fn load_part(
    state: &dyn StateReader,
    from: i64,
    to: Option<i64>,
    builder: &mut RunBuilder,
) -> Result<Part, StateError> {
    let (mut newest, mut failed) = (0, None);
    let (from, to) = (Row::first_key_of(from), to.map(Row::first_key_of));
    state.scan_through(&from, to.as_deref(), &mut |key, record| {
        let change = Row::parse(key).and_then(|row| parse_change(row, record));
        let Some(change) = change else {
            failed = Some(StateError(format!("the row {key:?} cannot be read")));
            return ControlFlow::Break(());
        };
        newest = change.row.main;
        builder.record(&change);
        ControlFlow::Continue(())
    })?;
    match failed {
        Some(error) => Err(error),
        None => Ok((builder.finish(), newest)),
    }
}
