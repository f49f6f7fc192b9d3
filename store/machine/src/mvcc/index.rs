//! The in-memory index from keys to revisions, like etcd's `treeIndex`. Values stay in the backend.
//!
//! The index is updated before the rows are written and has no rollback, so a failure after an
//! update is fatal.

use std::ops::ControlFlow;

use kijabi_store_base::holds;

pub(crate) use super::key_index::Current;
use super::key_index::{Compacted, KeyIndex, PackedRow};
use super::key_range::KeyRange;
use super::row::Row;
use super::tree::Tree;

/// All keys and their revisions.
#[derive(Debug, Default)]
pub(crate) struct Index {
    tree: Tree,
    /// Total size of the indexed rows: their keys and records.
    bytes: u64,
}

/// The rows that a compaction step dropped, and the key to resume from (`None` at the end).
#[derive(Debug)]
pub(crate) struct IndexCompaction {
    pub(crate) dropped: Vec<Row>,
    pub(crate) next: Option<Box<[u8]>>,
}

impl Index {
    /// Wraps a tree whose rows total `bytes`.
    pub(super) fn of(tree: Tree, bytes: u64) -> Self {
        Self { tree, bytes }
    }

    /// Number of keys, including deleted keys that still have history.
    pub(crate) fn len(&self) -> usize {
        self.tree.len()
    }

    pub(crate) fn deletion_bytes(&self) -> u64 {
        self.tree.deletion_bytes()
    }

    /// Bytes of the rows of all readable revisions.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn audit(&self) {
        let bytes = self.tree.audit();
        holds!(bytes == self.bytes, "the quota counts {} of {bytes} bytes", self.bytes);
    }

    /// The key's current metadata; `None` if it is not live.
    pub(crate) fn current(&self, key: &[u8]) -> Option<Current> {
        self.tree.get(key)?.current()
    }

    /// The size of a live key's record.
    pub(crate) fn record_bytes(&self, key: &[u8]) -> Option<u64> {
        self.tree.get(key)?.packed_at(i64::MAX).map(PackedRow::record_bytes)
    }

    /// Like [`Index::current`], but caches the position for the following [`Index::record`].
    pub(crate) fn get_for_update(&mut self, key: &[u8]) -> Option<Current> {
        self.tree.get_for_update(key)?.current()
    }

    /// Records a change. Rows must come in revision order. A tombstone's `created` and `version`
    /// are ignored.
    pub(crate) fn record(
        &mut self,
        key: &[u8],
        row: Row,
        record_bytes: usize,
        created: i64,
        version: i64,
    ) {
        let packed = PackedRow::new(row, record_bytes);
        self.bytes += packed.bytes();
        self.tree.record(key, packed, created, version);
    }

    /// How many keys of `range` existed at `revision`.
    pub(crate) fn count_at(&self, range: KeyRange<'_>, revision: i64) -> usize {
        self.tree.count(range, revision)
    }

    /// Visits the rows of the keys of `range` that existed at `revision`, with the sizes of their
    /// records, in key order, until `visit` breaks.
    pub(crate) fn visit_at(
        &self,
        range: KeyRange<'_>,
        revision: i64,
        mut visit: impl FnMut(Row, u64) -> ControlFlow<()>,
    ) {
        self.tree.visit_live(range, revision, |entry| match entry.packed_at(revision) {
            Some(packed) => visit(packed.row(), packed.record_bytes()),
            None => ControlFlow::Continue(()),
        });
    }

    /// Visits the rows of the keys live at `revision`, scanning at most `keys_max` keys starting at
    /// `from`. Returns the key to resume from, or `None` at the end.
    pub(crate) fn visit_part_at(
        &self,
        revision: i64,
        from: &[u8],
        keys_max: usize,
        mut visit: impl FnMut(Row),
    ) -> Option<Box<[u8]>> {
        let (mut scanned, mut next) = (0, None);
        self.tree.visit_live(KeyRange::Between { from, to: None }, revision, |entry| {
            if scanned == keys_max {
                next = Some(entry.key.clone());
                return ControlFlow::Break(());
            }
            scanned += 1;
            entry.row_at(revision).into_iter().for_each(&mut visit);
            ControlFlow::Continue(())
        });
        next
    }

    /// Visits the keys in `range`, including some not live at `revision`, until `visit` breaks.
    pub(super) fn visit_entries<'a>(
        &'a self,
        range: KeyRange<'_>,
        revision: i64,
        visit: impl FnMut(&'a KeyIndex) -> ControlFlow<()>,
    ) {
        self.tree.visit_live(range, revision, visit);
    }

    /// Visits only the keys in `range` that changed at or after `revision`.
    pub(super) fn visit_changed<'a>(
        &'a self,
        range: KeyRange<'_>,
        revision: i64,
        mut visit: impl FnMut(&'a KeyIndex) -> ControlFlow<()>,
    ) {
        self.tree.visit_since(range, revision, |entry| {
            if entry.last_revision() >= revision { visit(entry) } else { ControlFlow::Continue(()) }
        });
    }

    /// Visits the live keys in `range`, in key order.
    pub(crate) fn visit_current(&self, range: KeyRange<'_>, mut visit: impl FnMut(&[u8], Current)) {
        self.tree.visit_live(range, i64::MAX, |entry| {
            if let Some(current) = entry.current() {
                visit(&entry.key, current);
            }
            ControlFlow::Continue(())
        });
    }

    /// The row of `key` at `revision`, if the key existed then.
    pub(crate) fn row_at(&self, key: &[u8], revision: i64) -> Option<Row> {
        self.tree.get(key)?.row_at(revision)
    }

    /// Runs one step of a compaction at `revision`, starting at key `from`. Drops at most
    /// `rows_max` rows and scans at most `keys_max` keys.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        from: &[u8],
        rows_max: usize,
        keys_max: usize,
    ) -> IndexCompaction {
        let mut dropped = Vec::new();
        let mut removed_keys: Vec<Box<[u8]>> = Vec::new();
        let mut next = None;
        for (scanned, entry) in self.tree.entries_from(from).enumerate() {
            if scanned >= keys_max || dropped.len() >= rows_max {
                next = Some(entry.key.clone());
                break;
            }
            match entry.compact(revision, rows_max - dropped.len(), &mut dropped) {
                Compacted::Partial => {
                    next = Some(entry.key.clone());
                    break;
                }
                Compacted::KeyRemoved => removed_keys.push(entry.key.clone()),
                Compacted::Complete => {}
            }
        }
        for key in removed_keys {
            self.tree.remove(&key);
        }
        self.bytes -= dropped.iter().map(|packed| packed.bytes()).sum::<u64>();
        IndexCompaction { dropped: dropped.into_iter().map(PackedRow::row).collect(), next }
    }
}
