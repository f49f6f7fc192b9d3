//! Key-value separation: large MVCC records are stored in a column family of their own.
//!
//! The key table then holds only the record's head (its metadata), so rebuilding the index at
//! startup does not read large values. All access to records must go through this module.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kijabi_machine::state::{StateError, Table, VisitPair, Wanted, is_large};
use kijabi_machine::{is_record_head, record_head};
use rocksdb::{ColumnFamily, DBRawIterator, ReadOptions, Snapshot, WriteBatch};

use super::State;
use crate::fault::{Fault, Kind};

/// The column family's name.
pub(super) const LARGE: &str = "large";

/// Options of a scan. Borrows the snapshot, because RocksDB's `ReadOptions` would not prevent a use
/// after its release.
#[derive(Clone, Copy)]
pub(super) struct ScanOptions<'a> {
    /// `None` reads the latest state.
    pub(super) snapshot: Option<&'a Snapshot<'a>>,
    pub(super) reuse: Reuse,
}

/// Whether the scanned blocks will be read again soon, and so belong in the block cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    Likely,
    Unlikely,
    /// A one-time bulk scan, which also uses readahead.
    Never,
}

/// Readahead of a bulk scan.
const READAHEAD_BYTES: usize = 1 << 20;
/// The same for a view, whose scans are done in steps. Each step reads this much of every level anew.
const VIEW_READAHEAD_BYTES: usize = 128 << 10;
/// Consecutive deleted rows at which lookups become cheaper than a scan.
const DEAD_ROWS_MAX: u64 = 64;

impl ScanOptions<'_> {
    pub(super) fn options(self, to: Option<&[u8]>) -> ReadOptions {
        let mut options = ReadOptions::default();
        if let Some(snapshot) = self.snapshot {
            options.set_snapshot(snapshot);
        }
        options.fill_cache(self.reuse == Reuse::Likely);
        if self.reuse == Reuse::Never {
            let bytes = self.snapshot.map_or(READAHEAD_BYTES, |_| VIEW_READAHEAD_BYTES);
            options.set_readahead_size(bytes);
        }
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        options
    }
}

impl State {
    fn large(&self) -> &ColumnFamily {
        self.family_by_name(LARGE)
    }

    /// The column family that holds the `wanted` rows.
    pub(super) fn family_for(&self, wanted: Wanted) -> &ColumnFamily {
        match wanted {
            Wanted::Heads => self.family(Table::Key),
            Wanted::Large => self.large(),
        }
    }

    pub(super) fn has_large(&self) -> bool {
        self.has_large.load(Ordering::Relaxed)
    }

    /// The head of a record that is about to be written, if the record belongs in [`LARGE`].
    pub(super) fn separate(&self, record: &[u8]) -> Option<Vec<u8>> {
        let head = is_large(record.len() as u64).then(|| record_head(record)).flatten()?;
        // Set before the record becomes visible, and thus before it can be deleted.
        self.has_large.store(true, Ordering::Relaxed);
        Some(head)
    }

    /// Writes a record. Rows are immutable: a key is never rewritten with a different record.
    pub(super) fn put_record(&self, writes: &mut WriteBatch, key: &[u8], record: &[u8]) {
        let keys = self.family(Table::Key);
        match self.separate(record) {
            Some(head) => {
                writes.put_cf(keys, key, head);
                writes.put_cf(self.large(), key, record);
            }
            None => writes.put_cf(keys, key, record),
        }
    }

    /// Deletes a record from both column families.
    pub(super) fn delete_record(&self, writes: &mut WriteBatch, key: &[u8]) {
        writes.delete_cf(self.family(Table::Key), key);
        if self.has_large() {
            writes.delete_cf(self.large(), key);
        }
    }

    /// Reads a row's record. `large` is a hint for which column family to try first.
    pub(super) fn get_record_with(
        &self,
        key: &[u8],
        large: bool,
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StateError> {
        if large && let Some(record) = self.get_from(self.large(), key, options)? {
            return Ok(Some(record));
        }
        match self.get_from(self.family(Table::Key), key, options)? {
            // Without a snapshot, the record may have been deleted concurrently.
            Some(head) if is_record_head(&head) => self.get_from(self.large(), key, options),
            found => Ok(found),
        }
    }

    /// Multi-gets records and visits them in the order of `keys`. Each key has a hint whether its
    /// record is large.
    pub(super) fn visit_records_with(
        &self,
        keys: &[(Vec<u8>, bool)],
        options: &ReadOptions,
        visit: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StateError> {
        let get = |family, large: bool| {
            let keys = keys.iter().filter(|key| key.1 == large).map(|(key, _)| key);
            self.db.batched_multi_get_cf_opt(family, keys, false, options).into_iter()
        };
        let mut small = get(self.family(Table::Key), false);
        let mut large = get(self.large(), true);
        for (key, is_large) in keys {
            let found = if *is_large { large.next() } else { small.next() };
            match found.transpose().map_err(|error| self.record_rocksdb_error(error))?.flatten() {
                Some(record) if !is_record_head(&record) => visit(Some(&record)),
                // A miss or a head may mean that the hint was wrong.
                None if !is_large => visit(None),
                _ => visit(self.get_record_with(key, !is_large, options)?.as_deref()),
            }
        }
        Ok(())
    }

    /// See [`kijabi_machine::state::StateView::scan_nearby`].
    pub(super) fn scan_nearby_at(
        &self,
        snapshot: Option<&Snapshot<'_>>,
        (from, to): (&[u8], &[u8]),
        visit: &mut VisitPair<'_>,
    ) {
        let mut options = ScanOptions { snapshot, reuse: Reuse::Unlikely }.options(Some(to));
        options.set_max_skippable_internal_keys(DEAD_ROWS_MAX);
        let mut rows = self.db.raw_iterator_cf_opt(self.family(Table::Key), options);
        rows.seek(from);
        while rows.item().is_some_and(|(key, record)| visit(key, record).is_continue()) {
            rows.next();
        }
    }

    /// Visits the records of a range. Without a snapshot, large records must not be deleted
    /// concurrently.
    pub(super) fn scan_records(
        &self,
        (from, to): (&[u8], Option<&[u8]>),
        scan: ScanOptions<'_>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let mut large: Option<DBRawIterator<'_>> = None;
        let mut failure = None;
        self.scan_family(self.family(Table::Key), (from, to), scan, &mut |key, value| {
            if !is_record_head(value) {
                return visit(key, value);
            }
            let records = large
                .get_or_insert_with(|| self.db.raw_iterator_cf_opt(self.large(), scan.options(to)));
            match record_at(self, records, key) {
                Ok(record) => visit(key, record),
                Err(error) => {
                    failure = Some(error);
                    ControlFlow::Break(())
                }
            }
        })?;
        failure.map_or(Ok(()), Err)
    }
}

/// Advances the iterator to `key`, trying the next position before a seek.
fn record_at<'a>(
    state: &State,
    records: &'a mut DBRawIterator<'_>,
    key: &[u8],
) -> Result<&'a [u8], StateError> {
    if records.valid() {
        records.next();
    }
    if records.key() != Some(key) {
        records.seek(key);
    }
    records.status().map_err(|error| state.record_rocksdb_error(error))?;
    match records.item() {
        Some((found, record)) if found == key => Ok(record),
        _ => {
            let what = format!("the record of the row {key:?} is missing");
            Err(state.record(Fault::new(Kind::Corrupt, what)))
        }
    }
}

#[cfg(test)]
mod tests {
    use kijabi_machine::state::{MemoryState, StateBatch, StateReader as _, StateView};
    use kijabi_machine::{HistoryLimit, Row, read_history};
    use kijabi_proto::mvccpb::KeyValue;
    use kijabi_store_base::limits;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn scanned(view: &dyn StateView, from: &[u8], to: Option<&[u8]>) -> Pairs {
        let mut pairs = Vec::new();
        view.scan(Table::Key, from, to, &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
        pairs
    }

    fn row(main: i64) -> Vec<u8> {
        Row::first_key_of(main)
    }

    fn record(main: i64, value_bytes: usize) -> Bytes {
        let kv = KeyValue {
            key: format!("key {main}").into(),
            mod_revision: main,
            value: vec![main as u8; value_bytes].into(),
            ..KeyValue::default()
        };
        kv.encode_to_vec().into()
    }

    fn assert_matches_model(state: &State, model: &MemoryState, from: i64, to: i64) {
        let (from, to) = (row(from), row(to));
        let bounds: [(&[u8], Option<&[u8]>); 3] = [(b"", None), (&from, None), (&from, Some(&to))];
        for (from, to) in bounds {
            let expected = scanned(model, from, to);
            assert_eq!(scanned(state, from, to), expected);
            assert_eq!(scanned(&state.view(), from, to), expected);
        }
        // Results must not depend on the size hint.
        for hint in [|_| false, |_| true, |main| main % 3 == 0] {
            let keys: Vec<(Vec<u8>, bool)> =
                (0..40).rev().map(|main| (row(main), hint(main))).collect();
            let expected = visited(model, &keys);
            assert_eq!(visited(state, &keys), expected);
            assert_eq!(visited(&state.view(), &keys), expected);
            for ((key, large), expected) in keys.iter().zip(expected) {
                let record = state.get_record(key, *large).unwrap();
                assert_eq!(record.map(Vec::from), expected);
                assert_eq!(state.get(Table::Key, key).unwrap().map(Vec::from), expected);
            }
        }
    }

    fn visited(view: &dyn StateView, keys: &[(Vec<u8>, bool)]) -> Vec<Option<Vec<u8>>> {
        let mut records = Vec::new();
        view.visit_records(keys, &mut |record| records.push(record.map(<[u8]>::to_vec))).unwrap();
        records
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

        /// After any puts and deletes, reads match a model without key-value separation.
        #[test]
        fn large_records_are_read_like_all_others(
            changes in proptest::collection::vec((any::<bool>(), 0..12_usize, any::<bool>(), 0..30_i64), 1..30),
            bounds in (0..30_i64, 0..30_i64),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let mut state = State::open(dir.path()).unwrap();
            let model = MemoryState::default();
            for (main, (deletes, kilobytes, reopens, deleted)) in (1_i64..).zip(changes) {
                let mut batch = StateBatch::default();
                batch.put(Table::Key, row(main), record(main, kilobytes << 10));
                if deletes {
                    batch.delete(Table::Key, row(deleted));
                }
                state.write(&batch).unwrap();
                model.write(&batch);
                if reopens && main % 7 == 0 {
                    state.flush().unwrap();
                    drop(state);
                    state = State::open(dir.path()).unwrap();
                }
            }
            assert_matches_model(&state, &model, bounds.0, bounds.1);
            let mut heads = 0;
            state.scan_rows(Wanted::Heads, b"", None, &mut |_, head| {
                heads += 1;
                assert!(head.len() < limits::STATE_LARGE_RECORD_BYTES);
                ControlFlow::Continue(())
            }).unwrap();
            prop_assert_eq!(heads, scanned(&model, b"", None).len());
        }
    }

    #[test]
    fn history_includes_matching_large_records() {
        let dir = tempfile::tempdir().unwrap();
        let (state, model) = (State::open(dir.path()).unwrap(), MemoryState::default());
        let mut batch = StateBatch::default();
        (1..=20).for_each(|main| {
            batch.put(Table::Key, row(main), record(main, 5000 * (main as usize % 2)));
        });
        state.write(&batch).unwrap();
        model.write(&batch);
        for bytes_max in [1, 20_000, usize::MAX] {
            let limit = HistoryLimit { revisions_max: 15, bytes_max };
            let read = |view: &dyn StateView| {
                let wanted = |key: &[u8]| key != b"key 3" && key != b"key 4";
                let history = read_history(view, 2, 19, limit, &wanted).unwrap();
                format!("{history:?}")
            };
            assert_eq!(read(&state), read(&model));
        }
    }

    #[test]
    fn a_deleted_record_leaves_nothing_but_a_view_still_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let state = State::open(dir.path()).unwrap();
        let mut batch = StateBatch::default();
        (1..=3).for_each(|main| batch.put(Table::Key, row(main), record(main, 10_000)));
        state.write(&batch).unwrap();
        state.with_view(&mut |view| {
            let mut deletion = StateBatch::default();
            (1..=3).for_each(|main| deletion.delete(Table::Key, row(main)));
            state.write(&deletion).unwrap();
            let records: Vec<_> = scanned(view, b"", None).into_iter().map(|pair| pair.1).collect();
            assert_eq!(records, [1, 2, 3].map(|main| record(main, 10_000)));
        });
        assert_eq!(scanned(&state, b"", None), []);
        assert!(!state.has_any(LARGE).unwrap());
    }

    /// Data directories written before key-value separation have large records inline.
    #[test]
    fn inline_large_records_are_still_readable() {
        let dir = tempfile::tempdir().unwrap();
        let (state, model) = (State::open(dir.path()).unwrap(), MemoryState::default());
        for main in 1..=20 {
            let mut batch = StateBatch::default();
            batch.put(Table::Key, row(main), record(main, 10_000));
            model.write(&batch);
            if main % 2 == 0 {
                state.write(&batch).unwrap();
            } else {
                let keys = state.family(Table::Key);
                state.db.put_cf(keys, row(main), record(main, 10_000)).unwrap();
            }
        }
        assert_matches_model(&state, &model, 3, 17);
        let mut deletion = StateBatch::default();
        (1..=20).for_each(|main| deletion.delete(Table::Key, row(main)));
        state.write(&deletion).unwrap();
        assert_eq!(scanned(&state, b"", None), []);
    }

    #[test]
    fn a_head_without_its_record_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let state = State::open(dir.path()).unwrap();
        let mut batch = StateBatch::default();
        batch.put(Table::Key, row(1), record(1, 10_000));
        state.write(&batch).unwrap();
        state.db.delete_cf(state.large(), row(1)).unwrap();
        let scan = state.scan(Table::Key, b"", None, &mut |_, _| ControlFlow::Continue(()));
        assert!(scan.unwrap_err().to_string().ends_with("is missing"));
        assert_eq!(state.get(Table::Key, &row(1)).unwrap(), None);
        let limit = HistoryLimit { revisions_max: 10, bytes_max: 1 << 20 };
        let history = || read_history(&state, 1, 1, limit, &|_| true);
        assert!(history().unwrap_err().to_string().ends_with("which has a head"));
        // Not an error if a concurrent compaction may have removed the record.
        let mut compaction = StateBatch::default();
        compaction.put(Table::Meta, b"compact_scheduled".to_vec(), 1_i64.to_be_bytes().to_vec());
        state.write(&compaction).unwrap();
        assert!(history().unwrap().revisions.is_empty());
    }
}
