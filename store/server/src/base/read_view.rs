//! Point-in-time views of the state for slow readers: ranges, watchers, backups and followers.
//!
//! Compaction does not affect a view, so the rows that it deletes stay on the disk. When space is
//! scarce such views are ended, and their next read fails.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use kijabi_common::clock::{self, Instant};
use kijabi_machine::state::{StateError, StateReader, StateView, Table, VisitPair, Wanted};

use super::sync::{Mutex, RwLock};

type View<'a> = Option<Box<dyn StateView + Send + Sync + 'a>>;

self_cell::self_cell! {
    struct OwnedView {
        owner: Arc<dyn StateReader>,
        #[covariant]
        dependent: View,
    }
}

/// `None` once the view was ended.
type Slot = RwLock<Option<OwnedView>>;

/// An owned snapshot of the backend.
pub(crate) struct Snapshot(Arc<Slot>);

/// The open views of a member.
#[derive(Default)]
pub(crate) struct Views(Mutex<Vec<OpenView>>);

struct OpenView {
    slot: Weak<Slot>,
    taken: Instant,
    /// Whether it has rows that the state no longer needs.
    is_outdated: bool,
}

// === impl Views ===

impl Views {
    pub(crate) fn take(&self, state: Arc<dyn StateReader>) -> Snapshot {
        let (snapshot, mut open) = (Snapshot::take(state), self.0.lock());
        if open.len() == open.capacity() {
            open.retain(|view| view.slot.strong_count() > 0);
        }
        let slot = Arc::downgrade(&snapshot.0);
        open.push(OpenView { slot, taken: clock::now(), is_outdated: false });
        snapshot
    }

    /// Called when a compaction has deleted rows, and when the state is replaced.
    pub(crate) fn mark_outdated(&self) {
        self.0.lock().iter_mut().for_each(|view| view.is_outdated = true);
    }

    pub(crate) fn has_outdated(&self) -> bool {
        self.0.lock().iter().any(|view| view.is_outdated && view.slot.strong_count() > 0)
    }

    /// Ends the outdated views that are at least `age` old, and returns their number. One that is
    /// being read is left for the next call.
    pub(crate) fn end_outdated(&self, age: Duration) -> usize {
        let mut ended = Vec::new();
        self.0.lock().retain(|view| {
            let Some(slot) = view.slot.upgrade() else { return false };
            let is_due = view.is_outdated && view.taken.elapsed() >= age;
            let Some(mut slot) = is_due.then(|| slot.try_write()).flatten() else { return true };
            // Dropped outside the lock: the last view of a replaced state closes and deletes it.
            ended.push(slot.take());
            false
        });
        ended.len()
    }
}

// === impl Snapshot ===

impl Snapshot {
    /// A view that is never ended. A running member uses [`Views::take`].
    pub(crate) fn take(state: Arc<dyn StateReader>) -> Self {
        Self(Arc::new(RwLock::new(Some(OwnedView::new(state, |state| state.snapshot())))))
    }

    pub(crate) fn view(&self) -> &dyn StateView {
        self
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&dyn StateView) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let slot = self.0.read();
        let ended = || StateError("the view was ended, because the disk is low on space".into());
        let owned = slot.as_ref().ok_or_else(ended)?;
        match owned.borrow_dependent() {
            Some(view) => read(&**view),
            None => read(&**owned.borrow_owner()),
        }
    }
}

impl StateView for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.read(|view| view.get(table, key))
    }

    fn get_record(&self, key: &[u8], large: bool) -> Result<Option<Bytes>, StateError> {
        self.read(|view| view.get_record(key, large))
    }

    fn visit_records(
        &self,
        keys: &[(Vec<u8>, bool)],
        visit: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StateError> {
        self.read(|view| view.visit_records(keys, visit))
    }

    fn scan_rows(
        &self,
        wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.read(|view| view.scan_rows(wanted, from, to, visit))
    }

    fn scan_in_bulk(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.read(|view| view.scan_in_bulk(from, to, visit))
    }

    fn scan_nearby(&self, from: &[u8], to: &[u8], visit: &mut VisitPair<'_>) {
        // The rows that it misses are looked up, which reports the error.
        let _ = self.read(|view| {
            view.scan_nearby(from, to, visit);
            Ok(())
        });
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.read(|view| view.scan(table, from, to, visit))
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use kijabi_disk::state::State;

    use super::*;

    #[test]
    fn only_outdated_views_are_ended_and_they_release_the_state() {
        let directory = tempfile::tempdir().unwrap();
        let (state, views) = (Arc::new(State::open(directory.path()).unwrap()), Views::default());
        let old = views.take(state.clone());
        views.mark_outdated();
        let new = views.take(state.clone());
        assert_eq!(views.end_outdated(Duration::from_secs(600)), 0, "it is too young");
        assert!(views.has_outdated());
        assert_eq!(views.end_outdated(Duration::ZERO), 1);
        assert!(old.get(Table::Meta, b"k").is_err() && new.get(Table::Meta, b"k").is_ok());
        assert!(!views.has_outdated());
        assert_eq!(Arc::strong_count(&state), 2);
    }
}
