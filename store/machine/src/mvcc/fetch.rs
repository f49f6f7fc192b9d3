//! Fetches MVCC records from the cache, or from the backend by range scans or point lookups.
//!
//! Rows are requested in key order but stored in revision order. Keys that were written together
//! are adjacent on disk, where one scan is cheaper than a lookup for each.

use std::ops::ControlFlow;

use bytes::Bytes;
use kijabi_proto::mvccpb::KeyValue;

use super::cache::RecordCache;
use super::head::is_record_head;
use super::row::Row;
use super::store::decode;
use crate::error::Error;
use crate::state::{StateError, StateView, Wanted};

/// Minimum rows in a run for a scan to pay off.
const RUN_ROWS_MIN: usize = 16;
/// Maximum rows in a run, so that an abandoned scan leaves few to be looked up.
const RUN_ROWS_MAX: usize = 1_024;
/// Maximum revision gap between consecutive rows of a run.
const RUN_GAP_MAX: i64 = 32;
/// A scan is abandoned once its skipped bytes exceed the cost of the saved lookups by this much.
const SKIPPED_BYTES_MAX: usize = 64 << 10;
/// Fixed cost of skipping a row, in bytes.
const SKIP_COST_BYTES: usize = 128;
/// Cost of a point lookup, in skipped bytes.
const LOOKUP_COST_BYTES: usize = 3 << 10;
/// Rows per multi-get.
const LOOKUP_ROWS: usize = 64;
/// Bytes that a miss adds to the cache, for a get and for a list. The first record costs as much to
/// read as dozens that follow it.
const READAHEAD_BYTES: (usize, usize) = (4 << 10, 16 << 10);
/// Revisions that such a scan may span.
const READAHEAD_REVISIONS_MAX: i64 = 4_096;

/// The backend, behind the cache.
#[derive(Clone, Copy)]
pub(super) struct Records<'a> {
    pub(super) view: &'a dyn StateView,
    pub(super) cache: &'a RecordCache,
    /// Whether misses are added to the cache.
    pub(super) fills: bool,
}

impl Records<'_> {
    /// Like [`visit_records`].
    pub(super) fn visit(
        self,
        rows: impl Iterator<Item = Row>,
        visit: &mut dyn FnMut(usize, Option<&[u8]>),
    ) -> Result<(), StateError> {
        let mut is_missing = |&(row, at): &(Row, usize)| {
            self.cache.get(row, |record| visit(at, Some(record))).is_none()
        };
        let mut missing: Vec<_> = rows.zip(0..).filter(&mut is_missing).collect();
        if self.reads_ahead() {
            missing.sort_unstable();
            missing.retain(|it| {
                is_missing(it) && {
                    self.fill(it.0, READAHEAD_BYTES.1);
                    is_missing(it)
                }
            });
        }
        visit_records(self.view, missing.iter().map(|it| it.0), &mut |at, record| {
            self.keep(missing[at].0, record);
            visit(missing[at].1, record);
        })
    }

    pub(super) fn get(self, row: Row) -> Result<Option<Bytes>, StateError> {
        let cached = || self.cache.get(row, Bytes::copy_from_slice);
        let record = cached().or_else(|| {
            self.fill(row, READAHEAD_BYTES.0);
            cached()
        });
        if record.is_some() {
            return Ok(record);
        }
        self.view.get_record(&row.key(), row.large.0).inspect(|it| self.keep(row, it.as_deref()))
    }

    fn keep(self, row: Row, record: Option<&[u8]>) {
        if let Some(record) = record.filter(|_| self.fills) {
            self.cache.insert(row, record);
        }
    }

    /// Readahead pays only once clients have read many records. It may bring superseded ones, so
    /// half of the cache is left for records that were asked for.
    fn reads_ahead(self) -> bool {
        let bytes_max = self.cache.bytes_max;
        self.fills && (bytes_max / 128..bytes_max / 2).contains(&self.cache.bytes())
    }

    /// Caches the record of `row` and those after it.
    fn fill(self, row: Row, mut bytes_left: usize) {
        if row.large.0 || !self.reads_ahead() {
            return;
        }
        let end = Row::first_key_of(row.main.saturating_add(READAHEAD_REVISIONS_MAX));
        self.view.scan_nearby(&row.key(), &end, &mut |key, record| {
            bytes_left = bytes_left.saturating_sub(record.len() + SKIP_COST_BYTES);
            let found = Row::parse(key).filter(|row| !row.tombstone && !is_record_head(record));
            if found.is_none_or(|row| self.cache.insert(row, record)) && bytes_left > 0 {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
    }
}

/// Visits the records of `rows` in any order, each with its position in `rows`. A missing record is
/// `None`.
pub(super) fn visit_records(
    view: &dyn StateView,
    rows: impl Iterator<Item = Row>,
    visit: &mut dyn FnMut(usize, Option<&[u8]>),
) -> Result<(), StateError> {
    let mut sorted: Vec<(Row, usize)> = rows.zip(0..).collect();
    sorted.sort_unstable_by_key(|(row, _)| (row.main, row.sub));
    let mut remaining = Vec::new();
    let runs = sorted.chunk_by(|before, after| after.0.main - before.0.main <= RUN_GAP_MAX);
    for run in runs.flat_map(|run| run.chunks(RUN_ROWS_MAX)) {
        let mut done = 0;
        if run.len() >= RUN_ROWS_MIN {
            scan_run(view, run, &mut |at, record| {
                remaining.extend_from_slice(&run[done..at]);
                visit(run[at].1, Some(record));
                done = at + 1;
            })?;
        }
        remaining.extend_from_slice(&run[done..]);
    }
    for rows in remaining.chunks(LOOKUP_ROWS) {
        let keys: Vec<_> = rows.iter().map(|(row, _)| (row.key(), row.large.0)).collect();
        let mut at = 0;
        view.visit_records(&keys, &mut |record| {
            visit(rows[at].1, record);
            at += 1;
        })?;
    }
    Ok(())
}

/// Like [`visit_records`], but a missing record is [`Error::Compacted`]. Stops visiting at the
/// first error.
pub(super) fn visit_present(
    records: Records<'_>,
    rows: impl Iterator<Item = Row>,
    mut visit: impl FnMut(usize, &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut result = Ok(());
    records.visit(rows, &mut |position, record| {
        if result.is_ok() {
            result = record.ok_or(Error::Compacted).and_then(|record| visit(position, record));
        }
    })?;
    result
}

/// Like [`visit_present`], with decoded records.
pub(super) fn visit_pairs(
    records: Records<'_>,
    rows: impl Iterator<Item = Row>,
    mut visit: impl FnMut(usize, KeyValue),
) -> Result<(), Error> {
    visit_present(records, rows, |position, record| {
        visit(position, decode(Bytes::copy_from_slice(record))?);
        Ok(())
    })
}

/// Visits the records of sorted `rows`, with their positions, in one range scan. Stops early if the
/// scan becomes too costly.
fn scan_run(
    view: &dyn StateView,
    rows: &[(Row, usize)],
    visit: &mut dyn FnMut(usize, &[u8]),
) -> Result<(), StateError> {
    let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Ok(()) };
    let (from, mut to) = (first.0.key(), last.0.key());
    // The smallest key after the last row.
    to.push(0);
    let (mut at, mut failed) = (0, None);
    let (mut saved, mut skipped) = (0, 0);
    let mut on_row = |key: &[u8], record: &[u8]| {
        let Some(found) = Row::parse(key) else {
            failed = Some(StateError(format!("not a row's key: {key:?}")));
            return ControlFlow::Break(());
        };
        while rows.get(at).is_some_and(|wanted| wanted.0 < found) {
            at += 1;
        }
        if rows.get(at).is_some_and(|wanted| wanted.0 == found) && !is_record_head(record) {
            saved += LOOKUP_COST_BYTES;
            visit(at, record);
            return ControlFlow::Continue(());
        }
        skipped += record.len() + SKIP_COST_BYTES;
        if skipped > saved + SKIPPED_BYTES_MAX {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    if rows.iter().all(|(row, _)| row.large.0) {
        view.scan_rows(Wanted::Large, &from, Some(&to), &mut on_row)?;
    } else {
        view.scan_nearby(&from, &to, &mut on_row);
    }
    failed.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::state::{MemoryState, StateBatch, Table, VisitPair};

    /// Counts how records are read.
    #[derive(Default)]
    struct Counting {
        state: MemoryState,
        lookups: Cell<usize>,
        scanned: Cell<usize>,
    }

    impl StateView for Counting {
        fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
            self.lookups.set(self.lookups.get() + 1);
            self.state.get(table, key)
        }

        fn scan(
            &self,
            table: Table,
            from: &[u8],
            to: Option<&[u8]>,
            visit: &mut VisitPair<'_>,
        ) -> Result<(), StateError> {
            self.state.scan(table, from, to, &mut |key, record| {
                self.scanned.set(self.scanned.get() + 1);
                visit(key, record)
            })
        }
    }

    impl Counting {
        fn with_rows(rows: impl Iterator<Item = Row>, record: impl Fn(Row) -> Vec<u8>) -> Self {
            let this = Self::default();
            let mut batch = StateBatch::default();
            rows.for_each(|row| batch.put(Table::Key, row.key(), record(row)));
            this.state.write(&batch);
            this
        }

        /// Returns the records, the number of lookups and the number of rows scanned.
        fn fetch(&self, rows: &[Row]) -> (Vec<Option<Vec<u8>>>, usize, usize) {
            let mut records = vec![Some(Vec::new()); rows.len()];
            let mut keep =
                |at: usize, record: Option<&[u8]>| records[at] = record.map(<[u8]>::to_vec);
            visit_records(self, rows.iter().copied(), &mut keep).unwrap();
            (records, self.lookups.take(), self.scanned.take())
        }
    }

    fn row(main: i64, sub: u32) -> Row {
        Row::new(main, sub, false)
    }

    fn label(row: Row) -> Vec<u8> {
        format!("{}.{}", row.main, row.sub).into_bytes()
    }

    fn expected(rows: &[Row]) -> Vec<Option<Vec<u8>>> {
        rows.iter().map(|row| Some(label(*row))).collect()
    }

    #[test]
    fn lists_of_scattered_rows_read_the_backend_once() {
        let state = Counting::with_rows((0..10_000).map(|main| row(main, 0)), label);
        let records = Records { view: &state, cache: &RecordCache::new(4 << 20), fills: true };
        for list in (0..100).chain(0..100) {
            let rows: Vec<Row> = (0..100).map(|at| row(at * 37 % 100 * 100 + list, 0)).collect();
            let mut found = vec![None; 100];
            let mut keep =
                |at: usize, record: Option<&[u8]>| found[at] = record.map(<[u8]>::to_vec);
            records.visit(rows.iter().copied(), &mut keep).unwrap();
            assert_eq!(found, expected(&rows));
        }
        assert!(
            state.lookups.get() <= 400 && state.scanned.get() < 10_200,
            "{:?}",
            (&state.lookups, &state.scanned)
        );
    }

    #[test]
    fn a_cold_or_half_full_cache_is_filled_without_readahead() {
        for cached in [0, 2_000] {
            let state = Counting::with_rows((0..10_000).map(|main| row(main, 0)), label);
            let records = Records { view: &state, cache: &RecordCache::new(4 << 20), fills: true };
            assert!((0..cached).all(|main| records.cache.insert(row(main, 1), &[0; 1_000])));
            for _ in 0..2 {
                records.visit((0..100).map(|at| row(at * 100, 0)), &mut |_, _| {}).unwrap();
            }
            assert_eq!((state.lookups.get(), state.scanned.get()), (100, 0));
        }
    }

    #[test]
    fn adjacent_rows_are_read_in_one_scan() {
        let state = Counting::with_rows((1..=200).map(|main| row(main, 0)), label);
        let rows: Vec<Row> = (20..120).filter(|main| main % 3 > 0).map(|at| row(at, 0)).collect();
        assert_eq!(state.fetch(&rows), (expected(&rows), 0, 100));
        let mixed: Vec<Row> = (0..100).map(|at| row(1 + at * 37 % 100, 0)).collect();
        assert_eq!(state.fetch(&mixed), (expected(&mixed), 0, 100));
    }

    #[test]
    fn sparse_or_few_rows_use_point_lookups() {
        let state = Counting::with_rows((1..=4_000).map(|main| row(main, 0)), label);
        let far: Vec<Row> = (0..100).map(|at| row(1 + at * 40, 0)).collect();
        assert_eq!(state.fetch(&far), (expected(&far), 100, 0));
        let few: Vec<Row> = (0..15).map(|at| row(1 + at, 0)).collect();
        assert_eq!(state.fetch(&few), (expected(&few), 15, 0));
        let both: Vec<Row> = far[50..].iter().chain(&few).chain(&[row(16, 0)]).copied().collect();
        assert_eq!(state.fetch(&both), (expected(&both), 50, 16));
        assert_eq!(state.fetch(&[]), (vec![], 0, 0));
    }

    #[test]
    fn missing_rows_are_reported_at_their_position() {
        let state = Counting::with_rows((1..=50).map(|main| row(main * 2, 0)), label);
        let rows: Vec<Row> = (0..=102).map(|main| row(main, 0)).collect();
        let exists = |row: &Row| row.main > 0 && row.main <= 100 && row.main % 2 == 0;
        let expected: Vec<_> = rows.iter().map(|row| exists(row).then(|| label(*row))).collect();
        assert_eq!(state.fetch(&rows).0, expected);
        let reversed: Vec<Row> = rows.iter().rev().copied().collect();
        let expected: Vec<_> = expected.into_iter().rev().collect();
        assert_eq!(state.fetch(&reversed).0, expected);
    }

    /// Asserts that the scan stops within `scanned_max` rows and lookups fetch the rest, in either
    /// order.
    #[track_caller]
    fn assert_falls_back(
        state: &Counting,
        rows: &[Row],
        expected: &[Option<Vec<u8>>],
        scanned_max: usize,
    ) {
        let reversed: Vec<Row> = rows.iter().rev().copied().collect();
        let expected_reversed: Vec<_> = expected.iter().rev().cloned().collect();
        for (rows, expected) in [(rows, expected), (&reversed, &expected_reversed)] {
            let (records, lookups, scanned) = state.fetch(rows);
            assert!(records == expected, "the records of the rows, in their order");
            assert!(lookups > 0 && scanned < scanned_max, "{lookups} searched, {scanned} walked");
        }
    }

    #[test]
    fn scan_is_abandoned_after_skipping_too_many_rows() {
        // Transactions of a thousand changes each, of which one is requested.
        let all = (1..=20).flat_map(|main| (0..1000).map(move |sub| row(main, sub)));
        let state = Counting::with_rows(all, label);
        let rows: Vec<Row> = (1..=20).map(|main| row(main, 500)).collect();
        assert_falls_back(&state, &rows, &expected(&rows), 600);
    }

    #[test]
    fn scan_is_abandoned_after_skipping_too_many_bytes() {
        let record = |row: Row| if row.main % 4 == 0 { label(row) } else { vec![0; 40_000] };
        let state = Counting::with_rows((1..=400).map(|main| row(main, 0)), record);
        let rows: Vec<Row> = (1..=100).map(|at| row(at * 4, 0)).collect();
        assert_falls_back(&state, &rows, &expected(&rows), 5);
    }
}
