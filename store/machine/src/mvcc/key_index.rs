//! The revision history of one key, like etcd's `keyIndex`.
//!
//! The history is one flat list; etcd's generations are the runs between tombstones. Create
//! revision and version are kept for the latest generation only, so reads at older revisions take
//! them from the stored record.

use std::collections::VecDeque;

use kijabi_store_base::holds;

use super::row::{Hint, Row};
use crate::state::is_large;

/// A [`Row`] and the size of its record, packed into 16 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PackedRow {
    pub(super) main: i64,
    sub: u32,
    /// The top bit is the tombstone flag; the rest is the record's size.
    bytes: u32,
}

const TOMBSTONE: u32 = 1 << 31;

impl PackedRow {
    pub(super) fn new(row: Row, record_bytes: usize) -> Self {
        let flag = if row.tombstone { TOMBSTONE } else { 0 };
        let size = u32::try_from(record_bytes).unwrap_or(u32::MAX).min(TOMBSTONE - 1);
        Self { main: row.main, sub: row.sub, bytes: flag | size }
    }

    pub(super) fn row(self) -> Row {
        let large = Hint(is_large(self.record_bytes()));
        Row { main: self.main, sub: self.sub, tombstone: self.is_tombstone(), large }
    }

    pub(super) fn is_tombstone(self) -> bool {
        self.bytes & TOMBSTONE != 0
    }

    /// Bytes of the record.
    pub(super) fn record_bytes(self) -> u64 {
        u64::from(self.bytes & !TOMBSTONE)
    }

    /// Bytes of the row's key and of its record.
    pub(super) fn bytes(self) -> u64 {
        self.row().key_bytes() as u64 + self.record_bytes()
    }
}

/// A key and its revisions, of which there is at least one. The history is boxed, because most keys
/// have none after a compaction.
#[derive(Debug)]
pub(super) struct KeyIndex {
    pub(super) key: Box<[u8]>,
    last: PackedRow,
    history: Option<Box<KeyHistory>>,
}

/// The older revisions, oldest first, and the metadata of a key that was modified after its
/// creation.
#[derive(Debug)]
struct KeyHistory {
    /// A deque, because each step of a compaction removes from the front.
    older: VecDeque<PackedRow>,
    created: i64,
    version: i64,
}

/// The current metadata of a live key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Current {
    /// Its mod revision.
    pub(crate) row: Row,
    /// Its create revision.
    pub(crate) created: i64,
    /// Its version: the number of puts in this generation.
    pub(crate) version: i64,
}

/// The result of compacting one key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Compacted {
    /// The row limit was reached.
    Partial,
    /// All superseded revisions were dropped.
    Complete,
    /// No revision remains, so the key must leave the index.
    KeyRemoved,
}

// === impl KeyIndex ===

impl KeyIndex {
    pub(super) fn new(key: &[u8], last: PackedRow, created: i64, version: i64) -> Self {
        let mut entry = Self { key: key.into(), last, history: None };
        entry.set_generation(created, version);
        entry
    }

    /// Sets the create revision and version. Both are implicit if the last change created the key.
    fn set_generation(&mut self, created: i64, version: i64) {
        match &mut self.history {
            Some(history) => {
                history.created = created;
                history.version = version;
            }
            None if (created, version) == (self.last.main, 1) => {}
            None => {
                self.history =
                    Some(Box::new(KeyHistory { older: VecDeque::new(), created, version }));
            }
        }
    }

    /// Appends a revision.
    pub(super) fn push(&mut self, last: PackedRow, created: i64, version: i64) {
        let history = self.history.get_or_insert_with(|| {
            Box::new(KeyHistory { older: VecDeque::with_capacity(1), created, version })
        });
        history.older.push_back(self.last);
        self.last = last;
        self.set_generation(created, version);
    }

    /// Appends the later revisions of the same key.
    pub(super) fn append(&mut self, later: Self) {
        let (created, version) = later.created_and_version();
        let before = self.last;
        let history = self.history.get_or_insert_with(|| {
            Box::new(KeyHistory { older: VecDeque::with_capacity(1), created, version })
        });
        history.older.push_back(before);
        if let Some(later) = later.history {
            history.older.extend(later.older);
        }
        self.last = later.last;
        self.set_generation(created, version);
    }

    /// Checks the order that lookups by revision rely on, and returns the bytes of its rows.
    pub(super) fn audit(&self) -> u64 {
        let rows = || self.older().into_iter().flatten().chain([&self.last]);
        holds!(rows().is_sorted_by_key(|it| (it.main, it.sub)), "rows up to {:?}", self.last);
        rows().map(|it| it.bytes()).sum()
    }

    /// The lengths of its records, oldest first.
    pub(super) fn record_sizes(&self) -> impl Iterator<Item = u64> {
        self.older().into_iter().flatten().chain([&self.last]).map(|it| it.record_bytes())
    }

    /// The revision of its last change.
    pub(super) fn last_revision(&self) -> i64 {
        self.last.main
    }

    pub(super) fn is_live(&self) -> bool {
        !self.last.is_tombstone()
    }

    pub(super) fn current(&self) -> Option<Current> {
        let (created, version) = self.created_and_version();
        self.is_live().then_some(Current { row: self.last.row(), created, version })
    }

    fn created_and_version(&self) -> (i64, i64) {
        match &self.history {
            Some(history) => (history.created, history.version),
            None => (self.last.main, 1),
        }
    }

    fn older(&self) -> Option<&VecDeque<PackedRow>> {
        self.history.as_ref().map(|history| &history.older)
    }

    /// The revisions of its changes from `from` on, oldest first.
    pub(super) fn revisions_from(&self, from: i64) -> impl Iterator<Item = i64> {
        let last = (self.last.main >= from).then_some(&self.last);
        let older = last.and(self.older());
        let older = older.map(|all| all.range(all.partition_point(|packed| packed.main < from)..));
        older.into_iter().flatten().chain(last).map(|packed| packed.main)
    }

    /// The last change at or before `revision`, if it was not a deletion.
    pub(super) fn row_at(&self, revision: i64) -> Option<Row> {
        self.packed_at(revision).map(PackedRow::row)
    }

    /// Like [`KeyIndex::row_at`], with the record's size.
    pub(super) fn packed_at(&self, revision: i64) -> Option<PackedRow> {
        let found = if self.last.main <= revision {
            self.last
        } else {
            let older = self.older()?;
            let upto = older.partition_point(|packed| packed.main <= revision);
            *older.get(upto.checked_sub(1)?)?
        };
        (!found.is_tombstone()).then_some(found)
    }

    /// Drops what a compaction at `revision` makes unreadable, at most `max` rows into `dropped`.
    ///
    /// The last change at or before `revision` stays, unless it is a tombstone older than
    /// `revision`. A tombstone at `revision` itself stays: a watch may start there (etcd#19179).
    pub(super) fn compact(
        &mut self,
        revision: i64,
        max: usize,
        dropped: &mut Vec<PackedRow>,
    ) -> Compacted {
        let last_readable = self.last.main <= revision;
        if let Some(history) = &mut self.history {
            let older = &mut history.older;
            let mut superseded = older.partition_point(|packed| packed.main <= revision);
            if !last_readable && superseded > 0 {
                // The newest row at or before `revision` is in `older`; it may have to stay.
                let packed = older[superseded - 1];
                if !packed.is_tombstone() || packed.main == revision {
                    superseded -= 1;
                }
            }
            let count = superseded.min(max);
            dropped.extend(older.drain(..count));
            if count < superseded {
                return Compacted::Partial;
            }
            if older.capacity() > 2 * older.len() {
                older.shrink_to_fit();
            }
            if older.is_empty() && (history.created, history.version) == (self.last.main, 1) {
                self.history = None;
            }
        }
        if last_readable && self.last.is_tombstone() && self.last.main < revision {
            dropped.push(self.last);
            return Compacted::KeyRemoved;
        }
        Compacted::Complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards the memory per key. The key's bytes and its share of a tree leaf come on top.
    #[test]
    fn key_index_is_forty_bytes() {
        assert_eq!((size_of::<PackedRow>(), size_of::<KeyIndex>()), (16, 40));
    }

    #[test]
    fn a_compaction_step_does_not_move_the_remaining_history() {
        let row = |main| PackedRow::new(Row::new(main, 0, false), 1);
        let mut key = KeyIndex::new(b"k", row(1), 1, 1);
        (2..=1_000).for_each(|main| key.push(row(main), 1, main));
        let place = |key: &KeyIndex| key.older().unwrap().back().map(std::ptr::from_ref);
        let before = place(&key);
        assert_eq!(key.compact(900, 10, &mut Vec::new()), Compacted::Partial);
        assert_eq!(place(&key), before);
        // These wrap around the end of the buffer.
        (1_001..=1_030).for_each(|main| key.push(row(main), 1, main));
        assert!(key.revisions_from(0).eq(11..=1_030));
        assert_eq!(key.row_at(1_028), Some(row(1_028).row()));
    }

    #[test]
    fn packed_row_round_trips() {
        for (tombstone, bytes) in [(false, 0), (true, 70), (false, (1 << 31) - 1)] {
            let row = Row::new(7, 3, tombstone);
            let packed = PackedRow::new(row, bytes);
            assert_eq!((packed.row(), packed.bytes()), (row, (row.key().len() + bytes) as u64));
        }
    }
}
