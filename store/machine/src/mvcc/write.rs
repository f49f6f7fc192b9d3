//! The MVCC write transaction: turns one command's puts and deletes into rows, index updates, watch
//! events and lease attachments at one new revision.
//!
//! Index updates cannot be rolled back, so the command must be validated first. Only a backend read
//! may fail here.

use std::sync::Arc;

use bytes::Bytes;
use kijabi_proto::mvccpb::{Event, KeyValue, event::EventType};
use kijabi_store_base::check;
use prost::{Message as _, encoding};

use super::history::delete_event;
use super::key_range::KeyRange;
use super::row::Row;
use super::store::{Mvcc, decode};
use crate::id::LeaseId;
use crate::lease::Leases;
use crate::outcome::RevisionEvents;
use crate::state::{StateBatch, StateError, Table};

/// Commands, or changes of keys, between two pauses.
pub(crate) const STEPS_PER_PAUSE: usize = 64;

/// What a transaction writes to. It borrows for one step at a time, so that it can pause for readers.
pub(crate) trait Target {
    fn mvcc(&self) -> &Mvcc;
    fn mvcc_mut(&mut self) -> &mut Mvcc;
    fn leases(&self) -> &Leases;
    fn leases_mut(&mut self) -> &mut Leases;
    fn pause(&mut self);
}

/// The write transaction of one command.
pub(crate) struct WriteTxn<'a> {
    pub(crate) machine: &'a mut dyn Target,
    batch: &'a mut StateBatch,
    events: Vec<Event>,
    previous_left_out: bool,
}

/// The result of a range deletion.
#[derive(Debug)]
pub(crate) struct Deleted {
    /// Number of deleted keys.
    pub(crate) count: usize,
    /// Their previous values, if requested.
    pub(crate) previous: Vec<KeyValue>,
}

impl<'a> WriteTxn<'a> {
    /// Starts a transaction that writes to `batch`.
    pub(crate) fn begin(machine: &'a mut dyn Target, batch: &'a mut StateBatch) -> Self {
        Self { machine, batch, events: Vec::new(), previous_left_out: false }
    }

    /// Whether anything was written. From then on the command must not fail.
    pub(crate) fn has_changed(&self) -> bool {
        !self.events.is_empty()
    }

    /// The revision a read inside the command sees: the new one after the first change.
    pub(crate) fn revision(&self) -> i64 {
        self.machine.mvcc().revision + i64::from(!self.events.is_empty())
    }

    /// The revision of this transaction's writes.
    pub(crate) fn next_revision(&self) -> i64 {
        self.machine.mvcc().revision + 1
    }

    /// Admits readers if work on `range` may take long.
    pub(crate) fn pause_before(&mut self, range: KeyRange<'_>) {
        if !matches!(range, KeyRange::One(_)) {
            self.machine.pause();
        }
    }

    /// The key's current value.
    pub(crate) fn current(&self, key: &[u8]) -> Result<Option<KeyValue>, StateError> {
        self.machine
            .mvcc()
            .index
            .current(key)
            .map(|current| self.machine.mvcc().record(current.row))
            .transpose()
    }

    /// Puts a key. Returns its previous value, which may be omitted unless `want_prev` is set.
    pub(crate) fn put(
        &mut self,
        key: &Bytes,
        value: Bytes,
        lease: LeaseId,
        want_prev: bool,
    ) -> Result<Option<KeyValue>, StateError> {
        let current = self.machine.mvcc_mut().index.get_for_update(key);
        let cached = current.and_then(|current| self.machine.mvcc().cache.remove(current.row));
        let was_cached = cached.is_some();
        let previous = match current {
            Some(current) => self.previous(current.row, cached, want_prev, Mvcc::record_once)?,
            None => None,
        };
        let row = self.next_row(false);
        let (created, version) =
            current.map_or((row.main, 1), |current| (current.created, current.version + 1));
        let kv = KeyValue {
            key: key.clone(),
            create_revision: created,
            mod_revision: row.main,
            version,
            value,
            lease: lease.0,
        };
        let record = Bytes::from(kv.encode_to_vec());
        self.machine.mvcc_mut().index.record(key, row, record.len(), created, version);
        let cache = &self.machine.mvcc().cache;
        // A key that is only created may never be written again, so it takes no room yet.
        if let Some(current) = current.filter(|_| previous.is_some()) {
            cache.insert_written(row, &record, (!was_cached).then_some(current.row));
        } else if was_cached {
            cache.insert(row, &record);
        }
        let kv = slice_from_record(&record, &kv);
        self.store(row, record);
        self.machine.leases_mut().attach(key, lease);
        let prev_kv = match previous.clone() {
            Some(previous) => self.before_command(previous)?,
            None => None,
        };
        self.push_event(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv });
        Ok(previous)
    }

    /// Deletes the keys in `range`. With `want_prev`, returns their previous values in key order.
    pub(crate) fn delete_range(
        &mut self,
        range: KeyRange<'_>,
        want_prev: bool,
    ) -> Result<Deleted, StateError> {
        self.pause_before(range);
        let mut keys = Vec::new();
        self.machine.mvcc().index.visit_current(range, |key, current| {
            keys.push((Bytes::copy_from_slice(key), current.row));
        });
        let mut deleted = Deleted { count: keys.len(), previous: Vec::new() };
        for (key, row) in keys {
            let cached = self.machine.mvcc().cache.remove(row);
            // Keys that are deleted together often share the backend's blocks.
            let previous = self.previous(row, cached, want_prev, Mvcc::record)?;
            self.delete(key, previous.clone())?;
            deleted.previous.extend(previous.filter(|_| want_prev));
        }
        Ok(deleted)
    }

    fn delete(&mut self, key: Bytes, previous: Option<KeyValue>) -> Result<(), StateError> {
        let row = self.next_row(true);
        let record = KeyValue { key: key.clone(), ..Default::default() };
        let record = Bytes::from(record.encode_to_vec());
        self.machine.mvcc_mut().index.record(&key, row, record.len(), 0, 0);
        // Tombstones are never read during apply, so they skip the overlay.
        self.batch.put(Table::Key, row.key(), record);
        self.machine.leases_mut().attach(&key, LeaseId::NONE);
        let prev_kv = match previous {
            Some(previous) => self.before_command(previous)?,
            None => None,
        };
        self.push_event(Event { prev_kv, ..delete_event(key, row.main) });
        Ok(())
    }

    /// Reads a value that is about to be replaced. Unless the client requested it, it is read only
    /// within the entry's `prev_kv` budget; watchers can fetch the rest from history.
    fn previous(
        &mut self,
        row: Row,
        cached: Option<Bytes>,
        want_prev: bool,
        read: fn(&Mvcc, Row) -> Result<KeyValue, StateError>,
    ) -> Result<Option<KeyValue>, StateError> {
        if !want_prev && self.machine.mvcc().prev_kv_bytes_left == 0 {
            self.previous_left_out = true;
            return Ok(None);
        }
        if row.large.0 && cached.is_none() {
            self.machine.pause();
        }
        let previous = cached.map_or_else(|| read(self.machine.mvcc(), row), decode)?;
        let bytes = previous.key.len() + previous.value.len();
        self.machine.mvcc_mut().prev_kv_bytes_left =
            self.machine.mvcc().prev_kv_bytes_left.saturating_sub(bytes);
        Ok(Some(previous))
    }

    /// The event's `prev_kv`: the value before the whole command, even if the command changes the
    /// key twice.
    fn before_command(&self, previous: KeyValue) -> Result<Option<KeyValue>, StateError> {
        if previous.mod_revision < self.next_revision() {
            return Ok(Some(previous));
        }
        let row = self.machine.mvcc().index.row_at(&previous.key, self.machine.mvcc().revision);
        row.map(|row| self.machine.mvcc().record(row)).transpose()
    }

    /// Avoids spare capacity: most commands have one or two events, and these are retained for
    /// watchers.
    fn push_event(&mut self, event: Event) {
        if self.events.len() < 2 {
            self.events.reserve_exact(1);
        }
        self.events.push(event);
        self.machine.mvcc_mut().changes += 1;
        if self.machine.mvcc().changes.is_multiple_of(STEPS_PER_PAUSE) {
            self.machine.pause();
        }
    }

    fn next_row(&self, tombstone: bool) -> Row {
        let sub = u32::try_from(self.events.len()).expect("a command changes far fewer keys");
        Row::new(self.next_revision(), sub, tombstone)
    }

    fn store(&mut self, row: Row, record: Bytes) {
        self.machine.mvcc_mut().overlay.push((row, record.clone()));
        self.batch.put(Table::Key, row.key(), record);
    }

    /// Commits the transaction. If it wrote anything, increments the revision and returns the
    /// events.
    pub(crate) fn end(self) -> Option<Arc<RevisionEvents>> {
        if self.events.is_empty() {
            return None;
        }
        let revision = self.next_revision();
        check!(
            Rev1,
            self.events.iter().all(|e| e.kv.as_ref().is_some_and(|kv| kv.mod_revision == revision)),
            "an event is not of revision {revision}"
        );
        self.machine.mvcc_mut().revision = revision;
        let Self { events, previous_left_out, .. } = self;
        Some(Arc::new(RevisionEvents { revision, events, previous_left_out }))
    }
}

/// Rebuilds `kv` from slices of its record, so that the event does not keep the request's buffer
/// alive.
fn slice_from_record(record: &Bytes, kv: &KeyValue) -> KeyValue {
    // The key is the first field, and only the lease follows the value. Empty fields are omitted.
    let key_end = if kv.key.is_empty() { 0 } else { encoding::bytes::encoded_len(1, &kv.key) };
    let lease_bytes = if kv.lease == 0 { 0 } else { encoding::int64::encoded_len(6, &kv.lease) };
    let before = |end: usize, field: &Bytes| record.slice(end - field.len()..end);
    let value = before(record.len() - lease_bytes, &kv.value);
    KeyValue { key: before(key_end, &kv.key), value, ..*kv }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_the_key_and_value_of_its_record() {
        let lengths = [0, 1, 127, 128, 20_000];
        for (key, value) in lengths.into_iter().flat_map(|key| lengths.map(|value| (key, value))) {
            for lease in [0, 1, -1, i64::MAX] {
                let (key, value) = (vec![b'k'; key].into(), vec![b'v'; value].into());
                let kv = KeyValue {
                    key,
                    value,
                    lease,
                    create_revision: 1,
                    mod_revision: 300,
                    version: 2,
                };
                assert_eq!(slice_from_record(&kv.encode_to_vec().into(), &kv), kv);
            }
        }
    }
}
