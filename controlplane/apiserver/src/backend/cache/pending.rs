//! This server's own writes, from their encoding until the store's watch delivers them.
//!
//! The feed takes the entry from here instead of decoding the same bytes again, and the next update
//! of the object starts from it instead of a version that is known to conflict. Admission reads them,
//! too. Clients never see these entries.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::Entry;
use crate::backend::storage::Revision;
use crate::base::limits::{PENDING_WRITE_BYTES_MAX, PENDING_WRITES_MAX};

/// An object on its way to the store.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    /// At revision 0.
    draft: Entry,
    written: OnceLock<Arc<Entry>>,
}

impl PendingWrite {
    pub(super) fn new(draft: Entry) -> Arc<Self> {
        Arc::new(Self { draft, written: OnceLock::new() })
    }

    /// The bytes to store.
    pub(crate) fn stored(&self) -> Vec<u8> {
        self.draft.encoded.stored().concat()
    }

    /// Records that the store has these bytes at `revision`, and returns the entry.
    pub(crate) fn commit(&self, revision: Revision) -> Arc<Entry> {
        let entry = || Arc::new(self.draft.at(revision));
        // Another request may have written the same bytes.
        let first = self.written.get_or_init(entry);
        if first.revision == revision { first.clone() } else { entry() }
    }

    fn is(&self, place: &str, stored: &[u8]) -> bool {
        *self.draft.place == *place && {
            let [head, tail] = self.draft.encoded.stored();
            stored.strip_prefix(head) == Some(tail)
        }
    }
}

/// Oldest first.
#[derive(Debug, Default)]
pub(super) struct PendingWrites(Mutex<VecDeque<Arc<PendingWrite>>>);

impl PendingWrites {
    pub(super) fn add(&self, draft: Entry) -> Arc<PendingWrite> {
        let write = PendingWrite::new(draft);
        if write.draft.encoded.bytes().len() <= PENDING_WRITE_BYTES_MAX {
            let mut writes = self.0.lock();
            if writes.len() == PENDING_WRITES_MAX {
                writes.pop_front();
            }
            writes.push_back(write.clone());
        }
        write
    }

    /// The write of exactly these bytes. It stays until the cache has it, so that it is always in one
    /// of the two.
    pub(super) fn find(&self, place: &str, stored: &[u8]) -> Option<Arc<PendingWrite>> {
        self.0.lock().iter().find(|write| write.is(place, stored)).cloned()
    }

    /// The last committed write of an object.
    pub(super) fn latest(&self, place: &str) -> Option<Arc<Entry>> {
        let writes = self.0.lock();
        let mut committed = writes.iter().rev().filter_map(|write| write.written.get());
        committed.find(|entry| *entry.place == *place).cloned()
    }

    /// Forgets the writes that failed, and those that a cache at `revision` has passed.
    pub(super) fn prune(&self, revision: Revision) {
        self.0.lock().retain(|write| match write.written.get() {
            Some(entry) => entry.revision > revision,
            None => Arc::strong_count(write) > 1,
        });
    }
}

#[cfg(test)]
mod tests {
    use kijabi_kinds::catalogue;
    use serde_json::json;

    use super::*;

    fn draft(value: &str) -> Entry {
        let object = json!({"metadata": {"name": "x"}, "data": {"a": value}});
        Entry::new(catalogue::lookup("", "v1", "configmaps").unwrap(), "n/x", Revision(0), &object)
    }

    #[test]
    fn the_loser_of_a_race_never_stands_in_for_the_winner() {
        let pending = PendingWrites::default();
        let [lost, won] = ["lost", "won"].map(|value| pending.add(draft(value)));
        assert_eq!(pending.latest("n/x"), None);
        let entry = won.commit(Revision(7));
        assert_eq!(pending.latest("n/x").unwrap().object()["data"]["a"], "won");
        assert!(pending.find("n/y", &won.stored()).is_none());
        assert_eq!(pending.find("n/x", &won.stored()).unwrap().commit(Revision(7)), entry);
        assert_eq!(pending.latest("n/x"), Some(entry), "the cache does not have it yet");
        assert_eq!(won.commit(Revision(9)).object()["metadata"]["resourceVersion"], "9");
        drop(lost);
        pending.prune(Revision(7));
        assert!(pending.0.lock().is_empty());
    }
}
