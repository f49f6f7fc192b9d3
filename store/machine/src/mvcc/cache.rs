//! A cache of the small records that clients read, and of those that the next overwrite will need
//! as its previous value. Rows are immutable, so an entry is never stale.
//!
//! A full cache admits no reader's record until unused entries are evicted. Sweeps over a larger
//! store thus keep their hits, and pay for no insertions.

use std::ops::DerefMut;
use std::sync::PoisonError;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use hashbrown::HashTable;

use super::row::Row;
use crate::digest::mix;
use crate::state::is_large;
use crate::sync::{AtomicBool, AtomicUsize, RwLock};

/// Few in unit tests, so that their rows meet.
const SHARDS: usize = if cfg!(test) { 2 } else { 64 };
/// An entry's share of its table, and the allocator's rounding.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// A larger record would displace too many others.
const WRITTEN_RECORD_BYTES_MAX: usize = 256 << 10;
/// The buckets in which a write looks for entries to displace.
const DISPLACED_MAX: usize = 8;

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
    /// Whether it was written since the last eviction.
    is_fresh: bool,
    record: Bytes,
}

fn hash(main: i64, sub: u32) -> u64 {
    mix(main.cast_unsigned() ^ (u64::from(sub) << 40))
}

impl Entry {
    fn new(row: Row, record: Bytes, is_fresh: bool) -> Self {
        Self { main: row.main, sub: row.sub, is_used: false.into(), is_fresh, record }
    }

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
        !is_large(record.len() as u64)
            && self.add(row, || Entry::new(row, Bytes::copy_from_slice(record), false))
    }

    /// Keeps a record for the next overwrite of its key. `missed` is the row that it replaces, if
    /// that was not cached and so has left no room.
    pub(super) fn insert_written(&self, row: Row, record: &Bytes, missed: Option<Row>) {
        if record.len() <= WRITTEN_RECORD_BYTES_MAX
            && missed.is_none_or(|missed| self.make_room(missed))
        {
            self.add(row, || Entry::new(row, record.clone(), true));
        }
    }

    /// Whether the successor of `missed` may enter. The last quarter of the cache is left to readers,
    /// so from there on it must displace entries that no client reads.
    ///
    /// Those must be older than `missed`: their keys have waited longer for an overwrite than this one
    /// did. Busy keys thus replace idle ones, but keys that take turns do not chase each other out.
    fn make_room(&self, missed: Row) -> bool {
        if self.bytes() < self.bytes_max / 4 * 3 {
            return true;
        }
        let (shard, hash) = self.shard(missed);
        let mut table = shard.write();
        let (buckets, mut freed) = (table.num_buckets(), 0);
        let first = hash as usize % buckets;
        for bucket in first..first + DISPLACED_MAX {
            if let Ok(entry) = table.get_bucket_entry(bucket % buckets)
                && entry.get().main < missed.main
                && !entry.get().is_used.load(Relaxed)
            {
                freed += entry.remove().0.bytes();
            }
        }
        self.bytes.fetch_sub(freed, Relaxed);
        freed > 0
    }

    fn add(&self, row: Row, entry: impl FnOnce() -> Entry) -> bool {
        if self.bytes() >= self.bytes_max {
            return false;
        }
        let (shard, hash) = self.shard(row);
        let mut table = shard.write();
        if table.find(hash, |entry| entry.is(row)).is_some() {
            return false;
        }
        let entry = entry();
        self.bytes.fetch_add(entry.bytes(), Relaxed);
        table.insert_unique(hash, entry, Entry::hash);
        true
    }

    /// Returns the record, if it was cached.
    pub(super) fn remove(&self, row: Row) -> Option<Bytes> {
        let (shard, hash) = self.shard(row);
        let mut table = shard.write();
        let (entry, _) = table.find_entry(hash, |entry| entry.is(row)).ok()?.remove();
        self.bytes.fetch_sub(entry.bytes(), Relaxed);
        Some(entry.record)
    }

    /// Evicts the records that were neither read nor kept for an overwrite since the previous call.
    pub(super) fn evict_unused(&self) {
        for shard in &self.shards {
            let mut table = shard.write();
            let unused = table.extract_if(|entry| {
                let was_fresh = std::mem::take(&mut entry.is_fresh);
                !std::mem::take(entry.is_used.get_mut()) && !was_fresh
            });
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
        /// The same while a watcher wants the previous value.
        Watched(u32),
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
                if records.cache.remove(row(at)).is_some() {
                    records.cache.insert(row(at + 1), &record(at + 1));
                }
            }
            Step::Watched(at) => {
                let previous = records.cache.remove(row(at));
                let missed = previous.is_none().then(|| row(at));
                assert!(previous.is_none_or(|previous| previous == record(at)));
                records.cache.insert_written(row(at + 1), &record(at + 1).into(), missed);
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
        for write in [Step::Overwrite(0), Step::Watched(0)] {
            let steps = move || vec![vec![Step::Get(0)], vec![Step::Get(0), write]];
            exhaustive(2, move || check(steps())).unwrap();
        }
    }

    #[test]
    fn a_get_and_a_write_that_displaces_its_row_may_meet_anywhere() {
        // The first four leave no room for the last, which is newer than all of them.
        let writes = || [0, 8, 3, 2, 7].map(Step::Watched).to_vec();
        exhaustive(2, move || check(vec![vec![Step::Get(0), Step::Get(4)], writes()])).unwrap();
    }

    #[test]
    fn readers_beside_overwrites_and_evictions_get_their_own_records() {
        let explored = seeded(300, |seed| {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut step = |_| match rng.random_range(0..10) {
                0 => Step::Evict,
                1 => Step::List,
                2 => Step::Overwrite(rng.random_range(0..ROWS)),
                3..6 => Step::Watched(rng.random_range(0..ROWS)),
                _ => Step::Get(rng.random_range(0..ROWS)),
            };
            check((0..4).map(|_| (0..5).map(&mut step).collect()).collect());
        });
        explored.unwrap();
    }

    #[test]
    fn a_full_cache_admits_records_again_once_unused_ones_are_evicted() {
        let (cache, row) =
            (RecordCache::new(3 * (20 + ENTRY_OVERHEAD_BYTES)), |sub| Row::new(7, sub, false));
        let insert = |sub| cache.insert(row(sub), &[sub as u8; 20]);
        assert_eq!([0, 0, 1, 2, 3].map(insert), [true, false, true, true, false]);
        assert_eq!(cache.get(row(1), |record| record[0]), Some(1));
        cache.evict_unused();
        assert_eq!([1, 3].map(insert), [false, true]);
        assert_eq!([2, 3].map(|sub| cache.remove(row(sub)).is_some()), [false, true]);
        cache.evict_unused();
        assert_eq!(cache.bytes(), 0);
    }
}
