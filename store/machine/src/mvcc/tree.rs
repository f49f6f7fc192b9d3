//! A three-level counted B+tree of keys, which counts the keys of any range at any revision.
//!
//! Each node stores its number of live keys and the revision since which that set is unchanged. A
//! count at an older revision descends only into nodes where a key was created or deleted since;
//! updates do not affect it.

use std::ops::ControlFlow;

use kijabi_store_base::holds;

use super::key_index::{KeyIndex, PackedRow};
use super::key_range::KeyRange;
use super::sorted::{Keyed, SortedVec};

/// Maximum keys per leaf. Small in unit tests, so that small trees cover all shapes.
const LEAF_KEYS: usize = if cfg!(test) { 4 } else { 128 };
/// Maximum leaves per branch.
const BRANCH_LEAVES: usize = if cfg!(test) { 4 } else { 256 };

/// The tree. No leaf and no branch is ever empty.
#[derive(Debug, Default)]
pub(super) struct Tree {
    branches: Vec<Branch>,
    keys: usize,
    /// The size of the tombstones that deleting all live keys would write.
    deletion_bytes: u64,
    /// Cached positions of the most recently written keys, latest first. They may be stale.
    recent: [Position; 2],
}

#[derive(Debug)]
struct Branch {
    leaves: SortedVec<Leaf>,
    counts: LiveCount,
}

#[derive(Debug)]
struct Leaf {
    entries: SortedVec<KeyIndex>,
    counts: LiveCount,
    /// An upper bound on the mod revisions of its keys.
    max_revision: i64,
}

/// A node's count of live keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LiveCount {
    /// Number of live keys at the current revision.
    live: usize,
    /// An upper bound on the last revision that created or deleted one of the node's keys.
    stable_since: i64,
}

/// A key's position, or its insertion point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Position {
    branch: usize,
    leaf: usize,
    entry: usize,
}

// === impl LiveCount ===

impl LiveCount {
    fn update(&mut self, live: bool, revision: i64) {
        holds!(live || self.live > 0, "a deletion at {revision} among no live keys");
        self.live = if live { self.live + 1 } else { self.live.saturating_sub(1) };
        self.stable_since = self.stable_since.max(revision);
    }
}

impl Keyed for KeyIndex {
    fn key(&self) -> &[u8] {
        &self.key
    }
}

// === impl Leaf ===

impl Keyed for Leaf {
    fn key(&self) -> &[u8] {
        self.entries.first().map_or(&[], KeyIndex::key)
    }
}

impl Leaf {
    fn of(entries: Vec<KeyIndex>) -> Self {
        let counts = LiveCount {
            live: entries.iter().filter(|entry| entry.is_live()).count(),
            stable_since: entries.iter().map(KeyIndex::last_revision).max().unwrap_or(0),
        };
        Self { entries: SortedVec::new(entries), counts, max_revision: counts.stable_since }
    }

    /// Splits the entries from `at` on into a new leaf.
    fn split_from(old: &mut Self, at: usize) -> Self {
        let entries = old.entries.split_off(at);
        let live = entries.iter().filter(|entry| entry.is_live()).count();
        old.counts.live -= live;
        Self {
            entries,
            counts: LiveCount { live, stable_since: old.counts.stable_since },
            max_revision: old.max_revision,
        }
    }
}

// === impl Branch ===

impl Branch {
    fn of(leaves: SortedVec<Leaf>) -> Self {
        let counts = LiveCount {
            live: leaves.iter().map(|leaf| leaf.counts.live).sum(),
            stable_since: leaves.iter().map(|leaf| leaf.counts.stable_since).max().unwrap_or(0),
        };
        Self { leaves, counts }
    }

    fn first_key(&self) -> &[u8] {
        self.leaves.first().map_or(&[], Leaf::key)
    }
}

/// A tombstone repeats its key, beside the row's own key and framing.
fn tombstone_bytes(key: &[u8]) -> u64 {
    key.len() as u64 + 32
}

// === impl Tree ===

impl Tree {
    /// Bulk-loads a tree from entries sorted by key.
    pub(super) fn build(entries: impl Iterator<Item = KeyIndex>) -> Self {
        let (mut keys, mut deletion_bytes) = (0, 0);
        let counted = entries.inspect(|entry| {
            keys += 1;
            deletion_bytes += if entry.is_live() { tombstone_bytes(&entry.key) } else { 0 };
        });
        // Fill nodes to three quarters, so that the first inserts do not split every leaf.
        let leaves = in_chunks(counted, LEAF_KEYS / 4 * 3).map(Leaf::of);
        let branches =
            in_chunks(leaves, BRANCH_LEAVES / 4 * 3).map(SortedVec::new).map(Branch::of).collect();
        Self { branches, keys, deletion_bytes, ..Self::default() }
    }

    /// Concatenates trees whose key ranges are in ascending order.
    pub(super) fn of(trees: Vec<Self>) -> Self {
        let keys = trees.iter().map(Self::len).sum();
        let deletion_bytes = trees.iter().map(Self::deletion_bytes).sum();
        let branches = trees.into_iter().flat_map(|tree| tree.branches).collect();
        Self { branches, keys, deletion_bytes, ..Self::default() }
    }

    /// Number of keys, including deleted ones.
    pub(super) fn len(&self) -> usize {
        self.keys
    }

    pub(super) fn deletion_bytes(&self) -> u64 {
        self.deletion_bytes
    }

    /// Checks the order and the summaries that searches and counts rely on, and returns the bytes
    /// of all rows.
    pub(super) fn audit(&self) -> u64 {
        for Branch { leaves, counts } in &self.branches {
            let live: usize = leaves.iter().map(|leaf| leaf.counts.live).sum();
            holds!(!leaves.is_empty() && counts.live == live, "{counts:?} of {live} live keys");
        }
        let leaves = || self.branches.iter().flat_map(|branch| branch.leaves.iter());
        for Leaf { entries, counts, max_revision } in leaves() {
            let live = entries.iter().filter(|entry| entry.is_live()).count();
            let newest = entries.iter().map(KeyIndex::last_revision).max();
            holds!(counts.live == live, "{counts:?} of {live} live keys");
            holds!(newest.is_some_and(|it| it <= *max_revision), "{newest:?}, {max_revision}");
        }
        let entries = || leaves().flat_map(|leaf| leaf.entries.iter());
        holds!(entries().is_sorted_by(|a, b| a.key < b.key), "keys are out of order");
        holds!(entries().count() == self.keys, "{} keys are counted", self.keys);
        let live = entries().filter(|entry| entry.is_live());
        let bytes: u64 = live.map(|entry| tombstone_bytes(&entry.key)).sum();
        holds!(bytes == self.deletion_bytes, "tombstones would take {bytes} bytes");
        entries().map(KeyIndex::audit).sum()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyIndex> {
        self.at(self.locate(key).ok()?)
    }

    /// Like [`Tree::get`], but caches the position for the write that follows.
    pub(super) fn get_for_update(&mut self, key: &[u8]) -> Option<&KeyIndex> {
        let position = self.locate_for_update(key).ok()?;
        self.at(position)
    }

    fn at(&self, position: Position) -> Option<&KeyIndex> {
        self.branches.get(position.branch)?.leaves.get(position.leaf)?.entries.get(position.entry)
    }

    /// Tries the cached positions first: a write looks up its key twice, and some hot keys occur in
    /// every transaction.
    fn locate_for_update(&mut self, key: &[u8]) -> Result<Position, Position> {
        let is_hit =
            |position: &Position| self.at(*position).is_some_and(|entry| *entry.key == *key);
        let position = self.recent.into_iter().find(is_hit).map_or_else(|| self.locate(key), Ok)?;
        if position != self.recent[0] {
            self.recent = [position, self.recent[0]];
        }
        Ok(position)
    }

    /// Records a change of a key, which may be new.
    pub(super) fn record(&mut self, key: &[u8], packed: PackedRow, created: i64, version: i64) {
        let position = match self.locate_for_update(key) {
            Ok(position) => {
                let leaf = &mut self.branches[position.branch].leaves.items_mut()[position.leaf];
                leaf.max_revision = leaf.max_revision.max(packed.main);
                let entry = &mut leaf.entries.items_mut()[position.entry];
                let was_live = entry.is_live();
                holds!(entry.last_revision() <= packed.main, "{packed:?} comes after a later row");
                entry.push(packed, created, version);
                if was_live == entry.is_live() {
                    return;
                }
                position
            }
            Err(position) => {
                let position = self.insert(position, KeyIndex::new(key, packed, created, version));
                let leaf = &mut self.branches[position.branch].leaves.items_mut()[position.leaf];
                leaf.max_revision = leaf.max_revision.max(packed.main);
                if packed.is_tombstone() {
                    return;
                }
                position
            }
        };
        self.deletion_bytes = if packed.is_tombstone() {
            self.deletion_bytes.saturating_sub(tombstone_bytes(key))
        } else {
            self.deletion_bytes + tombstone_bytes(key)
        };
        let branch = &mut self.branches[position.branch];
        branch.counts.update(!packed.is_tombstone(), packed.main);
        branch.leaves.items_mut()[position.leaf].counts.update(!packed.is_tombstone(), packed.main);
    }

    /// Visits the entries of `range` in key order until `visit` breaks. Skips leaves that are known
    /// to have no live key at `revision`.
    pub(super) fn visit_live<'a>(
        &'a self,
        range: KeyRange<'_>,
        revision: i64,
        visit: impl FnMut(&'a KeyIndex) -> ControlFlow<()>,
    ) {
        self.visit_leaves(
            range,
            |it| it.counts.live > 0 || it.counts.stable_since > revision,
            visit,
        );
    }

    /// Like [`Tree::visit_live`], but skips leaves with no change at or after `revision`.
    pub(super) fn visit_since<'a>(
        &'a self,
        range: KeyRange<'_>,
        revision: i64,
        visit: impl FnMut(&'a KeyIndex) -> ControlFlow<()>,
    ) {
        self.visit_leaves(range, |leaf| leaf.max_revision >= revision, visit);
    }

    fn visit_leaves<'a>(
        &'a self,
        range: KeyRange<'_>,
        is_wanted: impl Fn(&Leaf) -> bool,
        mut visit: impl FnMut(&'a KeyIndex) -> ControlFlow<()>,
    ) {
        let (from, to) = match range {
            KeyRange::One(key) => {
                // One key is looked up once, not as a range.
                let _ = self.get(key).map(visit);
                return;
            }
            KeyRange::Between { .. } if range.is_empty() => return,
            KeyRange::Between { from, to } => (from, to),
        };
        for slice in self.slices(from, to).filter(|slice| is_wanted(slice.leaf)) {
            if slice.entries().iter().try_for_each(&mut visit).is_break() {
                return;
            }
        }
    }

    /// How many keys of `range` existed at `revision`.
    pub(super) fn count(&self, range: KeyRange<'_>, revision: i64) -> usize {
        let (from, to) = match range {
            KeyRange::One(key) => {
                return self.get(key).is_some_and(|e| e.row_at(revision).is_some()).into();
            }
            KeyRange::Between { .. } if range.is_empty() => return 0,
            KeyRange::Between { from, to } => (from, to),
        };
        let (start, end) = self.span(from, to);
        // Fully covered branches with a stable count need no visit to their leaves.
        let middle = start.branch + 1..end.branch;
        let is_stable = |branch: &Branch| branch.counts.stable_since <= revision;
        let inner: usize = self
            .branches
            .get(middle.clone())
            .unwrap_or_default()
            .iter()
            .filter(|branch| is_stable(branch))
            .map(|branch| branch.counts.live)
            .sum();
        let counted = |at: usize| middle.contains(&at) && is_stable(&self.branches[at]);
        let outer: usize = self
            .slices_between(start, end)
            .filter(|slice| !counted(slice.branch))
            .map(|slice| slice.count(revision))
            .sum();
        inner + outer
    }

    /// Iterates mutably over the entries starting at `from`. The caller must not change their
    /// liveness.
    pub(super) fn entries_from(&mut self, from: &[u8]) -> impl Iterator<Item = &mut KeyIndex> {
        let start = self.lower_bound(from);
        let branches = self.branches.iter_mut().enumerate().skip(start.branch);
        branches.flat_map(move |(at, branch)| {
            let first = if at == start.branch { start.leaf } else { 0 };
            let leaves = branch.leaves.items_mut().iter_mut().enumerate().skip(first);
            leaves.flat_map(move |(leaf_at, leaf)| {
                let is_start = (at, leaf_at) == (start.branch, start.leaf);
                leaf.entries.items_mut().iter_mut().skip(if is_start { start.entry } else { 0 })
            })
        })
    }

    /// Removes a deleted key.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let Ok(position) = self.locate(key) else { return };
        let branch = &mut self.branches[position.branch];
        let leaf = &mut branch.leaves.items_mut()[position.leaf];
        let entry = leaf.entries.remove(position.entry);
        holds!(!entry.is_live(), "a live key leaves the index");
        self.keys -= 1;
        let small = leaf.entries.len() < LEAF_KEYS / 4;
        if position.entry == 0 && !leaf.entries.is_empty() {
            branch.leaves.rekey(position.leaf);
        }
        if small {
            Self::merge(branch, position.leaf);
        }
        if branch.leaves.is_empty() {
            self.branches.remove(position.branch);
        }
    }

    /// Merges an underfull leaf with the next one, or removes it if it is empty.
    fn merge(branch: &mut Branch, at: usize) {
        let small = branch.leaves[at].entries.len();
        if small == 0 {
            branch.leaves.remove(at);
            return;
        }
        let fits = |next: &Leaf| small + next.entries.len() <= LEAF_KEYS / 4 * 3;
        if branch.leaves.get(at + 1).is_some_and(fits) {
            let next = branch.leaves.remove(at + 1);
            let leaf = &mut branch.leaves.items_mut()[at];
            leaf.entries.append(next.entries);
            leaf.max_revision = leaf.max_revision.max(next.max_revision);
            leaf.counts.live += next.counts.live;
            leaf.counts.stable_since = leaf.counts.stable_since.max(next.counts.stable_since);
        }
    }

    /// The position of `key`, or its insertion point as `Err`.
    fn locate(&self, key: &[u8]) -> Result<Position, Position> {
        let before = |first: &[u8]| first <= key;
        let at = self.branches.partition_point(|branch| before(branch.first_key()));
        let branch = at.saturating_sub(1);
        let Some(found) = self.branches.get(branch) else {
            return Err(Position { branch: 0, leaf: 0, entry: 0 });
        };
        let leaf = found.leaves.search(key).unwrap_or_else(|after| after.saturating_sub(1));
        match found.leaves[leaf].entries.search(key) {
            Ok(entry) => Ok(Position { branch, leaf, entry }),
            Err(entry) => Err(Position { branch, leaf, entry }),
        }
    }

    /// The position of the first key at or after `key`, which may be the end of a leaf.
    fn lower_bound(&self, key: &[u8]) -> Position {
        self.locate(key).unwrap_or_else(|position| position)
    }

    fn span(&self, from: &[u8], to: Option<&[u8]>) -> (Position, Position) {
        let end = Position { branch: self.branches.len(), leaf: 0, entry: 0 };
        (self.lower_bound(from), to.map_or(end, |to| self.lower_bound(to)))
    }

    fn slices<'a>(&'a self, from: &[u8], to: Option<&[u8]>) -> impl Iterator<Item = LeafSlice<'a>> {
        let (start, end) = self.span(from, to);
        self.slices_between(start, end)
    }

    /// The leaf slices between two positions.
    fn slices_between(
        &self,
        start: Position,
        end: Position,
    ) -> impl Iterator<Item = LeafSlice<'_>> {
        let branches = self.branches.iter().enumerate().skip(start.branch);
        branches.take_while(move |(at, _)| *at <= end.branch).flat_map(move |(at, branch)| {
            let first = if at == start.branch { start.leaf } else { 0 };
            let leaves = branch.leaves.iter().enumerate().skip(first);
            let last = if at == end.branch { end.leaf } else { usize::MAX };
            leaves.take_while(move |(leaf_at, _)| *leaf_at <= last).map(move |(leaf_at, leaf)| {
                let is = |position: Position| (at, leaf_at) == (position.branch, position.leaf);
                let from = if is(start) { start.entry } else { 0 };
                let to = if is(end) { end.entry } else { leaf.entries.len() };
                LeafSlice { branch: at, leaf, from, to }
            })
        })
    }

    fn insert(&mut self, mut position: Position, entry: KeyIndex) -> Position {
        self.keys += 1;
        if self.branches.is_empty() {
            let leaf = Leaf {
                entries: SortedVec::new(vec![entry]),
                counts: LiveCount::default(),
                max_revision: 0,
            };
            self.branches.push(Branch::of(SortedVec::new(vec![leaf])));
            return position;
        }
        let leaves = &mut self.branches[position.branch].leaves;
        if leaves[position.leaf].entries.len() == LEAF_KEYS {
            // Sequential inserts leave full leaves behind; other inserts split in half.
            let at = if position.entry == LEAF_KEYS { LEAF_KEYS } else { LEAF_KEYS / 2 };
            let mut right = Leaf::split_from(&mut leaves.items_mut()[position.leaf], at);
            if position.entry >= at {
                right.entries.insert(position.entry - at, entry);
                position =
                    Position { leaf: position.leaf + 1, entry: position.entry - at, ..position };
                leaves.insert(position.leaf, right);
                return self.split_branch(position);
            }
            leaves.insert(position.leaf + 1, right);
        }
        leaves.items_mut()[position.leaf].entries.insert(position.entry, entry);
        if position.entry == 0 {
            leaves.rekey(position.leaf);
        }
        self.split_branch(position)
    }

    /// Splits the branch if it is overfull, and returns the adjusted `position`.
    fn split_branch(&mut self, position: Position) -> Position {
        let branch = &mut self.branches[position.branch];
        let count = branch.leaves.len();
        if count <= BRANCH_LEAVES {
            return position;
        }
        let at = if position.leaf + 1 == count { count - 1 } else { count / 2 };
        let right = Branch::of(branch.leaves.split_off(at));
        branch.counts.live -= right.counts.live;
        self.branches.insert(position.branch + 1, right);
        match position.leaf.checked_sub(at) {
            Some(leaf) => Position { branch: position.branch + 1, leaf, ..position },
            None => position,
        }
    }
}

/// Groups items into vectors of `length`. The last may be shorter.
fn in_chunks<T>(mut rest: impl Iterator<Item = T>, length: usize) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(length);
        chunk.extend(rest.by_ref().take(length));
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// The part of a leaf that lies within a range.
struct LeafSlice<'a> {
    branch: usize,
    leaf: &'a Leaf,
    from: usize,
    to: usize,
}

impl<'a> LeafSlice<'a> {
    fn entries(&self) -> &'a [KeyIndex] {
        self.leaf.entries.get(self.from..self.to).unwrap_or_default()
    }

    fn count(&self, revision: i64) -> usize {
        let entries = self.entries();
        if entries.len() == self.leaf.entries.len() && self.leaf.counts.stable_since <= revision {
            return self.leaf.counts.live;
        }
        entries.iter().filter(|entry| entry.row_at(revision).is_some()).count()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::row::Row;
    use super::*;

    /// One change: a key, and whether it is deleted.
    fn changes() -> impl Strategy<Value = Vec<(u8, bool)>> {
        proptest::collection::vec((0..120_u8, prop::bool::weighted(0.35)), 1..400)
    }

    fn apply(tree: &mut Tree, key: u8, revision: i64, tombstone: bool) {
        let row = Row::new(revision, 0, tombstone);
        tree.record(&[key], PackedRow::new(row, 1), revision, 1);
    }

    impl Tree {
        fn check(&self) {
            let mut keys: Vec<&[u8]> = Vec::new();
            for branch in &self.branches {
                assert!((1..=BRANCH_LEAVES).contains(&branch.leaves.len()));
                let of = |leaf: &Leaf| leaf.entries.iter().filter(|entry| entry.is_live()).count();
                assert_eq!(branch.counts.live, branch.leaves.iter().map(of).sum::<usize>());
                for leaf in branch.leaves.iter() {
                    assert!((1..=LEAF_KEYS).contains(&leaf.entries.len()));
                    assert_eq!(leaf.counts.live, of(leaf));
                    assert!(leaf.counts.stable_since <= branch.counts.stable_since);
                    keys.extend(leaf.entries.iter().map(|entry| &*entry.key));
                }
            }
            assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "{keys:?}");
            assert_eq!(keys.len(), self.keys);
            assert!(keys.iter().all(|key| self.get(key).is_some_and(|it| *it.key == **key)));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        /// Counts at every revision match a naive model, also after keys are removed.
        #[test]
        fn counts_agree_with_a_plain_map(changes in changes(), from in 0..120_u8, to in 0..130_u8) {
            let mut tree = Tree::default();
            let mut states: Vec<BTreeMap<u8, bool>> = vec![BTreeMap::new()];
            for (key, deleted) in changes {
                let revision = states.len() as i64;
                let mut state = states.last().unwrap().clone();
                let live = state.get(&key).copied();
                if deleted && live != Some(true) {
                    // Removing a deleted key does not affect later counts.
                    if live == Some(false) {
                        tree.remove(&[key]);
                        for state in &mut states {
                            state.remove(&key);
                        }
                        tree.check();
                    }
                    continue;
                }
                apply(&mut tree, key, revision, deleted);
                tree.check();
                state.insert(key, !deleted);
                states.push(state);
            }
            for (revision, state) in states.iter().enumerate() {
                let ranges = [
                    (KeyRange::Between { from: &[from], to: Some(&[to]) }, from..to),
                    (KeyRange::Between { from: &[from], to: None }, from..255),
                ];
                for (range, keys) in ranges {
                    let expected =
                        state.iter().filter(|(key, live)| **live && keys.contains(key)).count();
                    prop_assert_eq!(tree.count(range, revision as i64), expected);
                    let mut visited = Vec::new();
                    tree.visit_leaves(range, |_| true, |entry| {
                        if entry.row_at(revision as i64).is_some() {
                            visited.push(entry.key[0]);
                        }
                        ControlFlow::Continue(())
                    });
                    prop_assert_eq!(visited.len(), expected);
                }
                let one = tree.count(KeyRange::One(&[from]), revision as i64);
                prop_assert_eq!(one == 1, state.get(&from) == Some(&true));
            }
        }
    }

    #[test]
    fn sequential_inserts_fill_leaves() {
        let mut tree = Tree::default();
        for key in 0..=200 {
            apply(&mut tree, key, i64::from(key) + 1, false);
        }
        tree.check();
        let leaves: usize = tree.branches.iter().map(|branch| branch.leaves.len()).sum();
        assert!(leaves <= 201_usize.div_ceil(LEAF_KEYS), "{leaves}");
        for from in 0..=200 {
            assert!(tree.entries_from(&[from]).map(|it| it.key[0]).eq(from..=200), "{from}");
        }
        for key in 0..=200 {
            apply(&mut tree, key, 300 + i64::from(key), true);
        }
        for key in 0..=200 {
            tree.remove(&[key]);
            tree.check();
        }
        assert!(tree.branches.is_empty());
    }
}
