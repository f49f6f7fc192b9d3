//! The writes of a batch, which it can read back before they go to the database.
//!
//! They share one buffer, which the batches of a burst reuse: fresh memory costs a page fault for
//! every other object.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use rocksdb::WriteBatch;

use crate::limits::{BURST_BATCH_BYTES, PENDING_KEPT_BYTES_MAX};

/// Upper bound of a write batch's overhead per entry.
const ENTRY_BYTES: usize = 16;

/// The last write of each key.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    bytes: Vec<u8>,
    writes: Vec<Write>,
    /// Indexes of `writes`, by their keys.
    places: HashTable<usize>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Write {
    hash: u64,
    key: Range<usize>,
    /// `None` removes the key.
    value: Option<Range<usize>>,
}

impl Pending {
    /// Sets `key` to what `encode` appends, and returns the length of that.
    pub(crate) fn put(&mut self, key: &[u8], encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let start = self.bytes.len();
        encode(&mut self.bytes);
        let value = start..self.bytes.len();
        self.set(key, Some(value.clone()));
        value.len()
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        self.set(key, None);
    }

    fn set(&mut self, key: &[u8], value: Option<Range<usize>>) {
        let Self { bytes, writes, places, hasher } = self;
        let hash = hasher.hash_one(key);
        let is_it = |at: &usize| bytes[writes[*at].key.clone()] == *key;
        match places.entry(hash, is_it, |at| writes[*at].hash) {
            Entry::Occupied(place) => writes[*place.get()].value = value,
            Entry::Vacant(place) => {
                place.insert(writes.len());
                writes.push(Write { hash, key: bytes.len()..bytes.len() + key.len(), value });
                bytes.extend_from_slice(key);
            }
        }
    }

    #[allow(clippy::option_option, reason = "a key that is not written, and one that is removed")]
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let is_it = |at: &usize| self.bytes[self.writes[*at].key.clone()] == *key;
        let at = self.places.find(self.hasher.hash_one(key), is_it)?;
        Some(self.writes[*at].value.clone().map(|value| &self.bytes[value]))
    }

    /// Drains the writes in key order, which RocksDB inserts faster.
    pub(crate) fn take(&mut self) -> WriteBatch {
        let Self { bytes, writes, .. } = self;
        let mut batch = WriteBatch::with_capacity_bytes(bytes.len() + writes.len() * ENTRY_BYTES);
        writes.sort_unstable_by_key(|write| &bytes[write.key.clone()]);
        for Write { key, value, .. } in &*writes {
            match value {
                Some(value) => batch.put(&bytes[key.clone()], &bytes[value.clone()]),
                None => batch.delete(&bytes[key.clone()]),
            }
        }
        if !(BURST_BATCH_BYTES..=PENDING_KEPT_BYTES_MAX).contains(&bytes.len()) {
            *self = Self::default();
        }
        self.clear();
        batch
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.writes.clear();
        self.places.clear();
    }
}
