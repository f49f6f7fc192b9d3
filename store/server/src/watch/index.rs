//! Finds the watches of one stream that some revisions touch, without a look at the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use kijabi_machine::KeyRange;

use crate::hub::encoded::Encoded;
use crate::hub::interest::{ByRange, Wanted};

/// A stream with fewer watches tries each of them, and keeps no index.
pub(super) const INDEXED_WATCHES_MIN: usize = 8;

#[derive(Default)]
pub(super) struct Index {
    groups: ByRange<Group>,
    lookups: u64,
}

/// The watches of one range.
#[derive(Default)]
struct Group {
    ids: BTreeSet<i64>,
    /// The last lookup that found it, and its place in that one's [`Touched::revisions`].
    lookup: u64,
    place: usize,
}

#[derive(Default)]
pub(super) struct Touched {
    /// In the order of their ids, each with its place in `revisions`.
    pub(super) watches: Vec<(i64, usize)>,
    /// For each range, the revisions that change a key of it.
    pub(super) revisions: Vec<Vec<Arc<Encoded>>>,
}

impl Index {
    pub(super) fn add(&mut self, id: i64, range: KeyRange<'_>) {
        if let Some(wanted) = Wanted::of(range) {
            self.groups.entry(wanted).ids.insert(id);
        }
    }

    pub(super) fn remove(&mut self, id: i64, range: KeyRange<'_>) {
        if let Some(wanted) = Wanted::of(range) {
            self.groups.remove_if(&wanted, |group| group.ids.remove(&id) && group.ids.is_empty());
        }
    }

    pub(super) fn touched(&mut self, revisions: &[Arc<Encoded>]) -> Touched {
        self.lookups += 1;
        let mut touched = Touched::default();
        for revision in revisions {
            for kv in revision.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.groups.visit(&kv.key, |group| {
                    if group.lookup != self.lookups {
                        (group.lookup, group.place) = (self.lookups, touched.revisions.len());
                        touched.watches.extend(group.ids.iter().map(|id| (*id, group.place)));
                        touched.revisions.push(Vec::new());
                    }
                    let own = &mut touched.revisions[group.place];
                    if own.last().is_none_or(|last| last.revision != revision.revision) {
                        own.push(Arc::clone(revision));
                    }
                });
            }
        }
        touched.watches.sort_unstable();
        touched
    }
}
