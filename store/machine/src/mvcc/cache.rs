//! A cache of the small records that clients read. Rows are immutable, so an entry is never stale.
//!
//! A full cache admits nothing until unused entries are evicted. Sweeps over a larger store thus
//! keep their hits, and pay for no insertions.

use std::ops::DerefMut;
use std::sync::PoisonError;
use std::sync::atomic::Ordering::Relaxed;

use hashbrown::HashTable;

use super::row::Row;
use crate::digest::mix;
use crate::state::is_large;
use crate::sync::{AtomicBool, AtomicUsize, RwLock};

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
    fn write(&self) -> impl DerefMut<Target = HashTable<Entry>> {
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
    use std::sync::Arc;

    use kijabi_interleave::{Job, exhaustive, seeded, together};
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::mvcc::fetch::Records;
    use crate::state::{MemoryState, StateBatch, Table};

    const ROWS: u32 = 9;
    const RECORD_BYTES: usize = 8;
    const ENTRY_BYTES: usize = RECORD_BYTES + ENTRY_OVERHEAD_BYTES;
    /// It reads ahead while it has one or two entries, and is full with five.
    const BYTES_MAX: usize = 5 * ENTRY_BYTES;

    #[derive(Clone, Copy)]
    enum Step {
        Get(u32),
        List,
        /// Replaces a row by the next, as a put does.
        Overwrite(u32),
        Evict,
    }

    /// Rows that share main and sub revisions.
    fn row(number: u32) -> Row {
        Row::new(i64::from(number / 3 % 3) + 2, number % 3, false)
    }

    fn record(number: u32) -> Vec<u8> {
        format!("record {}", number % ROWS).into()
    }

    fn run(step: Step, records: Records<'_>) {
        match step {
            Step::Get(at) => assert_eq!(records.get(row(at)).unwrap().unwrap(), record(at)),
            Step::List => {
                let mut got = Vec::new();
                let visited = records.visit((0..ROWS).map(row), &mut |at, found| {
                    got.push((at as u32, found.unwrap().to_vec()));
                });
                visited.unwrap();
                got.sort();
                assert_eq!(got, (0..ROWS).map(|at| (at, record(at))).collect::<Vec<_>>());
            }
            Step::Overwrite(at) => {
                if records.cache.remove(row(at)) {
                    records.cache.insert(row(at + 1), &record(at + 1));
                }
            }
            Step::Evict => records.cache.evict_unused(),
        }
    }

    /// Each thread gets the records of its rows, and the cache counts each entry once.
    fn check(threads: Vec<Vec<Step>>) {
        let (state, mut batch) = (MemoryState::default(), StateBatch::default());
        (0..ROWS).for_each(|at| batch.put(Table::Key, row(at).key(), record(at)));
        state.write(&batch);
        let shared = Arc::new((state, RecordCache::new(BYTES_MAX)));
        // Each thread may have seen room for one more entry.
        let bytes_max = BYTES_MAX + threads.len() * ENTRY_BYTES;
        let job = |steps: Vec<Step>| -> Job {
            let shared = Arc::clone(&shared);
            Box::new(move || {
                for step in steps {
                    run(step, Records { view: &shared.0, cache: &shared.1, fills: true });
                    assert!(shared.1.bytes() < bytes_max);
                }
            })
        };
        together(threads.into_iter().map(job).collect());
        let cached = (0..ROWS).filter_map(|at| shared.1.get(row(at), |_| ENTRY_BYTES));
        assert_eq!(shared.1.bytes(), cached.sum::<usize>());
    }

    #[test]
    fn a_get_and_an_overwrite_of_its_row_may_meet_anywhere() {
        let steps = || vec![vec![Step::Get(0)], vec![Step::Get(0), Step::Overwrite(0)]];
        exhaustive(2, move || check(steps())).unwrap();
    }

    #[test]
    fn readers_beside_overwrites_and_evictions_get_their_own_records() {
        let explored = seeded(300, |seed| {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut step = |_| match rng.random_range(0..10) {
                0 => Step::Evict,
                1 => Step::List,
                2..5 => Step::Overwrite(rng.random_range(0..ROWS)),
                _ => Step::Get(rng.random_range(0..ROWS)),
            };
            check((0..4).map(|_| (0..5).map(&mut step).collect()).collect());
        });
        explored.unwrap();
    }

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
