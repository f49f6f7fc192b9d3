//! A cache of the small records that clients read. Rows are immutable, so an entry is never stale.
//!
//! A full cache admits nothing until unused entries are evicted. Sweeps over a larger store thus
//! keep their hits, and pay for no insertions.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

use hashbrown::HashTable;

use super::row::Row;
use crate::digest::mix;
use crate::state::is_large;

const SHARDS: usize = 64;
/// An entry's share of its table, and the allocator's rounding.
const ENTRY_OVERHEAD_BYTES: usize = 80;

pub(super) struct RecordCache {
    shards: [Shard; SHARDS],
    bytes: AtomicUsize,
    pub(super) bytes_max: usize,
}

/// Aligned, so that two locks share no cache line.
#[derive(Default)]
#[repr(align(64))]
struct Shard(RwLock<HashTable<Entry>>);

struct Entry {
    main: i64,
    sub: u32,
    /// Whether it was read since the last eviction.
    is_used: AtomicBool,
    record: Box<[u8]>,
}

fn hash(main: i64, sub: u32) -> u64 {
    mix(main.cast_unsigned() ^ (u64::from(sub) << 40))
}

impl Entry {
    fn is(&self, row: Row) -> bool {
        (self.main, self.sub) == (row.main, row.sub)
    }

    fn hash(&self) -> u64 {
        hash(self.main, self.sub)
    }

    fn bytes(&self) -> usize {
        self.record.len() + ENTRY_OVERHEAD_BYTES
    }
}

impl Shard {
    fn write(&self) -> RwLockWriteGuard<'_, HashTable<Entry>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RecordCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { shards: std::array::from_fn(|_| Shard::default()), bytes: 0.into(), bytes_max }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn shard(&self, row: Row) -> (&Shard, u64) {
        let hash = hash(row.main, row.sub);
        // The table uses the lowest and the highest bits.
        (&self.shards[(hash >> 32) as usize % SHARDS], hash)
    }

    /// Passes the record to `read`, if it is cached.
    pub(super) fn get<T>(&self, row: Row, read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let (shard, hash) = self.shard(row);
        let table = shard.0.read().unwrap_or_else(PoisonError::into_inner);
        let entry = table.find(hash, |entry| entry.is(row))?;
        if !entry.is_used.load(Relaxed) {
            entry.is_used.store(true, Relaxed);
        }
        Some(read(&entry.record))
    }

    /// Returns false if the record is large or already cached, or if the cache is full.
    pub(super) fn insert(&self, row: Row, record: &[u8]) -> bool {
        if is_large(record.len() as u64) || self.bytes() >= self.bytes_max {
            return false;
        }
        let (shard, hash) = self.shard(row);
        let mut table = shard.write();
        if table.find(hash, |entry| entry.is(row)).is_some() {
            return false;
        }
        let entry =
            Entry { main: row.main, sub: row.sub, is_used: false.into(), record: record.into() };
        self.bytes.fetch_add(entry.bytes(), Relaxed);
        table.insert_unique(hash, entry, Entry::hash);
        true
    }

    /// Returns whether the row was cached.
    pub(super) fn remove(&self, row: Row) -> bool {
        let (shard, hash) = self.shard(row);
        let mut table = shard.write();
        let Ok(entry) = table.find_entry(hash, |entry| entry.is(row)) else { return false };
        self.bytes.fetch_sub(entry.remove().0.bytes(), Relaxed);
        true
    }

    /// Evicts the records that were not read since the previous call.
    pub(super) fn evict_unused(&self) {
        for shard in &self.shards {
            let mut table = shard.write();
            let unused = table.extract_if(|entry| !std::mem::take(entry.is_used.get_mut()));
            self.bytes.fetch_sub(unused.map(|entry| entry.bytes()).sum(), Relaxed);
            table.shrink_to_fit(Entry::hash);
        }
    }
}

impl std::fmt::Debug for RecordCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordCache").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_admits_records_again_once_unused_ones_are_evicted() {
        let (cache, row) = (RecordCache::new(300), |sub| Row::new(7, sub, false));
        let insert = |sub| cache.insert(row(sub), &[sub as u8; 20]);
        assert_eq!([0, 0, 1, 2, 3].map(insert), [true, false, true, true, false]);
        assert_eq!(cache.get(row(1), |record| record[0]), Some(1));
        cache.evict_unused();
        assert_eq!([1, 3].map(insert), [false, true]);
        assert_eq!([2, 3].map(|sub| cache.remove(row(sub))), [false, true]);
        cache.evict_unused();
        assert_eq!(cache.bytes(), 0);
    }
}
