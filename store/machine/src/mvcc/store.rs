//! The MVCC store's state: the in-memory key index, the backend, and an overlay of rows not yet
//! written.
//!
//! The current revision is persisted explicitly. It must not be derived from the last row, which
//! compaction may delete (etcd#17780).

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kijabi_proto::mvccpb::KeyValue;
use kijabi_store_base::limits::EVENT_PREVIOUS_BYTES_MAX;
use kijabi_store_base::{holds, invariant};
use prost::Message as _;

use super::cache::RecordCache;
use super::compact::Compaction;
use super::fetch::{Records, visit_records};
use super::index::{Current, Index};
use super::key_range::KeyRange;
use super::restore::{self, RestoredIndex};
use super::row::Row;
use crate::meta;
use crate::state::{StateError, StateReader, StateView};

/// The MVCC key-value store.
pub(crate) struct Mvcc {
    pub(super) state: Arc<dyn StateReader>,
    pub(super) cache: Arc<RecordCache>,
    pub(super) index: Index,
    /// Invariant (REV-1): grows by one per mutating command.
    pub(super) revision: i64,
    pub(super) compaction: Compaction,
    /// Rows of the entry being applied, in order. They are not yet in the backend.
    pub(super) overlay: Vec<(Row, Bytes)>,
    /// Puts and deletions of the entry being applied.
    pub(super) changes: usize,
    /// Budget for `prev_kv` in the events of one entry.
    prev_kv_bytes_max: usize,
    /// The remaining budget of the entry being applied.
    pub(super) prev_kv_bytes_left: usize,
}

/// Overlay capacity retained between entries.
const OVERLAY_ROWS_KEPT: usize = 4096;

/// Reads records by their rows.
pub(crate) trait RecordSource {
    /// The records of `rows`, in their order.
    fn records(&self, rows: &[Row]) -> Result<Vec<Option<Bytes>>, StateError>;
}

impl RecordSource for &dyn StateView {
    fn records(&self, rows: &[Row]) -> Result<Vec<Option<Bytes>>, StateError> {
        let mut records = vec![None; rows.len()];
        visit_records(*self, rows.iter().copied(), &mut |at, record| {
            records[at] = record.map(Bytes::copy_from_slice);
        })?;
        Ok(records)
    }
}

impl RecordSource for Records<'_> {
    fn records(&self, rows: &[Row]) -> Result<Vec<Option<Bytes>>, StateError> {
        if let [row] = rows {
            return Ok(vec![self.get(*row)?]);
        }
        let mut records = vec![None; rows.len()];
        self.visit(rows.iter().copied(), &mut |at, record| {
            records[at] = record.map(Bytes::copy_from_slice);
        })?;
        Ok(records)
    }
}

impl RecordSource for Mvcc {
    fn records(&self, rows: &[Row]) -> Result<Vec<Option<Bytes>>, StateError> {
        let state = self.stored();
        if self.overlay.is_empty() {
            return state.records(rows);
        }
        let mut records: Vec<Option<Bytes>> =
            rows.iter().map(|row| self.in_overlay(*row)).collect();
        let (positions, missing): (Vec<usize>, Vec<Row>) =
            rows.iter().enumerate().filter(|(at, _)| records[*at].is_none()).unzip();
        for (position, record) in positions.into_iter().zip(state.records(&missing)?) {
            records[position] = record;
        }
        Ok(records)
    }
}

/// Decodes a stored record; key and value stay slices of it.
pub(super) fn decode(record: Bytes) -> Result<KeyValue, StateError> {
    KeyValue::decode(record).map_err(|error| StateError(format!("record of a key: {error}")))
}

impl Mvcc {
    /// Restores the index. Calls `attach` for each key that currently has a lease.
    pub(crate) fn open(
        state: Arc<dyn StateReader>,
        mut attach: impl FnMut(&[u8], i64),
    ) -> Result<Self, StateError> {
        let compaction = Compaction::open(&*state)?;
        let stored = meta::read_i64(&*state, meta::REVISION)?.unwrap_or(1);
        let RestoredIndex { index, leases, newest } = restore::restore_index(&*state, stored)?;
        for (key, lease) in leases {
            attach(&key, lease);
        }
        let revision = stored.max(newest).max(compaction.scheduled());
        let overlay = Vec::new();
        let prev_kv_bytes_max = EVENT_PREVIOUS_BYTES_MAX;
        let prev_kv_bytes_left = prev_kv_bytes_max;
        Ok(Self {
            cache: Arc::new(RecordCache::new(state.cache_bytes_max())),
            state,
            index,
            revision,
            compaction,
            overlay,
            changes: 0,
            prev_kv_bytes_max,
            prev_kv_bytes_left,
        })
    }

    /// The current revision.
    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    /// How many keys the index holds.
    pub(crate) fn key_count(&self) -> usize {
        self.index.len()
    }

    pub(crate) fn deletion_bytes(&self) -> u64 {
        self.index.deletion_bytes()
    }

    pub(crate) fn record_bytes(&self, key: &[u8]) -> Option<u64> {
        self.index.record_bytes(key)
    }

    /// How many keys exist now.
    pub(crate) fn live_key_count(&self) -> usize {
        self.index.count_at(KeyRange::of(b"\0", b"\0"), self.revision)
    }

    /// See [`Index::visit_part_at`].
    pub(crate) fn visit_part_at(
        &self,
        revision: i64,
        from: &[u8],
        keys_max: usize,
        visit: impl FnMut(Row),
    ) -> Option<Box<[u8]>> {
        self.index.visit_part_at(revision, from, keys_max, visit)
    }

    /// Bytes of all rows that are not compacted away.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.index.bytes()
    }

    /// The backend.
    pub(crate) fn state(&self) -> Arc<dyn StateReader> {
        Arc::clone(&self.state)
    }

    /// Finishes an entry and clears the overlay, whose rows the caller is about to write.
    pub(crate) fn end_entry(&mut self) {
        let (compacted, revision) = (self.compaction.scheduled(), self.revision);
        holds!(compacted <= revision, "compacted at {compacted} of {revision}");
        if invariant::audits() {
            holds!(self.overlay.is_sorted_by_key(|it| it.0), "the rows up to {revision}");
            self.index.audit();
        }
        self.changes = 0;
        self.overlay.clear();
        self.overlay.shrink_to(OVERLAY_ROWS_KEPT);
        self.prev_kv_bytes_left = self.prev_kv_bytes_max;
    }

    /// Sets whether later entries' events include `prev_kv` for watchers. If not, a watcher that
    /// needs it reads it from history.
    pub(crate) fn tell_previous(&mut self, enabled: bool) {
        self.prev_kv_bytes_max = if enabled { EVENT_PREVIOUS_BYTES_MAX } else { 0 };
        self.prev_kv_bytes_left = self.prev_kv_bytes_max;
    }

    /// Whether the key is live.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.index.current(key).is_some()
    }

    /// The create revision and the version of a live key.
    pub(crate) fn generation(&self, key: &[u8]) -> Option<(i64, i64)> {
        self.index.current(key).map(|current| (current.created, current.version))
    }

    /// Visits the keys in `range` that were live at `revision`, until `visit` breaks. The index has
    /// the metadata of those that have not changed since.
    pub(crate) fn visit_live(
        &self,
        range: KeyRange<'_>,
        revision: i64,
        mut visit: impl FnMut(&[u8], Row, Option<Current>) -> ControlFlow<()>,
    ) {
        self.index.visit_entries(range, revision, |entry| match entry.row_at(revision) {
            Some(row) => visit(&entry.key, row, entry.current().filter(|it| it.row == row)),
            None => ControlFlow::Continue(()),
        });
    }

    /// See [`crate::Machine::cache_eviction`].
    pub(crate) fn cache_eviction(&self) -> impl FnOnce() + use<> {
        let cache = Arc::clone(&self.cache);
        move || cache.evict_unused()
    }

    fn stored(&self) -> Records<'_> {
        Records { view: &*self.state, cache: &self.cache, fills: false }
    }

    fn in_overlay(&self, row: Row) -> Option<Bytes> {
        let at = self.overlay.binary_search_by_key(&row, |(row, _)| *row).ok()?;
        Some(self.overlay[at].1.clone())
    }

    /// Reads and decodes one record.
    pub(crate) fn record(&self, row: Row) -> Result<KeyValue, StateError> {
        self.record_from(row, || self.stored().get(row))
    }

    /// The same for a record that clients may ask for again, which is therefore cached.
    pub(crate) fn record_for_client(&self, row: Row) -> Result<KeyValue, StateError> {
        self.record_from(row, || Records { fills: true, ..self.stored() }.get(row))
    }

    /// The same for a record that is being overwritten, and was not in the cache.
    pub(super) fn record_once(&self, row: Row) -> Result<KeyValue, StateError> {
        self.record_from(row, || self.state.get_record_once(&row.key(), row.large.0))
    }

    fn record_from(
        &self,
        row: Row,
        read: impl FnOnce() -> Result<Option<Bytes>, StateError>,
    ) -> Result<KeyValue, StateError> {
        if let Some(record) = self.in_overlay(row) {
            return decode(record);
        }
        match read()? {
            Some(record) => decode(record),
            None => Err(StateError(format!("no record of {row:?}, which the index names"))),
        }
    }
}
