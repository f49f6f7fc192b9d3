//! A cache's current objects and its event window, which change atomically (CACHE-1).
//!
//! An undecodable object is never treated as absent: reads that would include it fail, and no watch
//! passes the change that wrote it.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use kijabi_common::clock::{self, Instant};

use super::frames::Frames;
use super::node_index::NodeIndex;
use super::window::Window;
use super::{Entry, Selection, Snapshot};
use crate::backend::storage::{Revision, StoreError};

/// One change of one object.
#[derive(Debug)]
pub(crate) struct Event {
    /// The revision of the change.
    pub(crate) revision: Revision,
    /// The object after it; `None` after a removal.
    pub(crate) now: Option<Arc<Entry>>,
    /// The object before it; `None` for a new one.
    pub(crate) before: Option<Arc<Entry>>,
    /// Cached serializations.
    pub(super) frames: Frames,
    gone: OnceLock<Arc<Entry>>,
    pub(super) at: Instant,
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    /// The object is new to the watcher.
    Added,
    /// The watcher knows it; it changed.
    Modified,
    /// It is gone, or left the selection.
    Deleted,
}

impl EventKind {
    /// The event's `type` field.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

impl Event {
    pub(super) fn new(
        revision: Revision,
        now: Option<Arc<Entry>>,
        before: Option<Arc<Entry>>,
    ) -> Self {
        let (frames, gone) = (Frames::default(), OnceLock::new());
        Self { revision, now, before, frames, gone, at: clock::now() }
    }

    /// The event as a watcher of `selection` sees it. Leaving the selection is a deletion.
    pub(crate) fn seen_by(&self, selection: &Selection) -> Option<(EventKind, Arc<Entry>)> {
        let now = self.now.as_ref().filter(|entry| selection.matches(entry));
        let before = self.before.as_ref().filter(|entry| selection.matches(entry));
        match (before, now) {
            (None, None) => None,
            (None, Some(now)) => Some((EventKind::Added, Arc::clone(now))),
            (Some(_), Some(now)) => Some((EventKind::Modified, Arc::clone(now))),
            // The last known state under the version of its removal, encoded once for all.
            (Some(before), None) => {
                let gone = self.gone.get_or_init(|| Arc::new(before.at(self.revision)));
                Some((EventKind::Deleted, Arc::clone(gone)))
            }
        }
    }

    /// The size of the object that a watcher receives.
    pub(super) fn object_bytes(&self) -> usize {
        let shown = self.now.as_ref().or(self.before.as_ref());
        shown.map_or(0, |entry| entry.encoded.bytes().len())
    }

    /// The memory that the event retains beyond the current objects.
    pub(super) fn bytes(&self) -> usize {
        let before = self.before.as_ref().map_or(0, |entry| entry.encoded.bytes().len());
        // A deletion holds a second copy, with the deletion's resourceVersion.
        if self.now.is_none() { before * 2 } else { before }
    }
}

/// A decoded change from the store.
#[derive(Debug)]
pub(super) struct Delta {
    pub(super) revision: Revision,
    pub(super) place: Box<str>,
    /// The new object, `None` after a deletion, or the decoding error.
    pub(super) now: Result<Option<Arc<Entry>>, StoreError>,
}

/// The window no longer covers a watch's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TooOld {
    /// The oldest revision a watch may start after.
    pub(super) floor: Revision,
}

#[derive(Debug, Default)]
pub(super) struct State {
    objects: BTreeMap<Box<str>, Arc<Entry>>,
    by_node: NodeIndex,
    /// Objects that exist but cannot be decoded.
    unreadable: BTreeMap<Box<str>, StoreError>,
    /// When such an object was last replaced or removed.
    readable_since: Revision,
    window: Window,
    floor: Revision,
    revision: Revision,
    /// Incremented by each relist; 0 before the first list.
    generation: u64,
}

impl State {
    /// The state after a list at `revision`.
    pub(super) fn listed(listed: Vec<Delta>, revision: Revision) -> Self {
        let mut state = Self { floor: revision, revision, ..Self::default() };
        for Delta { place, now, .. } in listed {
            match now {
                Ok(Some(entry)) => {
                    state.by_node.update(None, Some(&entry));
                    state.objects.insert(place, entry);
                }
                Ok(None) => {}
                Err(error) => drop(state.unreadable.insert(place, error)),
            }
        }
        state
    }

    /// Applies changes and advances to `revision`.
    pub(super) fn apply(&mut self, deltas: Vec<Delta>, revision: Revision) {
        self.window.pack();
        for Delta { revision, place, now } in deltas {
            if self.unreadable.remove(&place).is_some() {
                self.readable_since = revision;
            }
            let now = match now {
                Ok(now) => now,
                Err(error) => {
                    self.by_node.update(self.objects.remove(&place).as_deref(), None);
                    self.unreadable.insert(place, error);
                    self.cut_off(revision);
                    continue;
                }
            };
            let before = match &now {
                Some(now) => self.objects.insert(place, Arc::clone(now)),
                None => self.objects.remove(&place),
            };
            self.by_node.update(before.as_deref(), now.as_deref());
            self.window.push(Event::new(revision, now, before));
        }
        self.revision = self.revision.max(revision);
        // Progress notifications also arrive when idle, so a burst's events expire on time.
        self.floor = self.window.shrink(clock::now()).unwrap_or(self.floor);
    }

    /// Terminates watches from before `at`, whose change cannot be delivered.
    fn cut_off(&mut self, at: Revision) {
        self.window = Window::default();
        self.floor = at;
    }

    /// Installs the result of a relist.
    pub(super) fn replace(&mut self, fresh: Self) {
        *self = Self { generation: self.generation + 1, ..fresh };
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// The newest revision that has left the window. A watch can start after it.
    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    pub(super) fn window(&self) -> &Window {
        &self.window
    }

    /// The current objects, if the window can rewind them to revision `at`.
    pub(super) fn rewindable_to(&self, at: Revision) -> Option<&BTreeMap<Box<str>, Arc<Entry>>> {
        let known = self.floor.max(self.readable_since)..=self.revision;
        (self.unreadable.is_empty() && known.contains(&at)).then_some(&self.objects)
    }

    /// All decodable objects with their keys.
    pub(super) fn readable(&self) -> impl Iterator<Item = (&str, &Entry)> {
        self.objects.iter().map(|(place, entry)| (place.as_ref(), entry.as_ref()))
    }

    pub(super) fn len(&self) -> usize {
        self.objects.len()
    }

    pub(super) fn window_len(&self) -> usize {
        self.window.len()
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn get(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, StoreError> {
        let place = super::place(namespace, name);
        match self.unreadable.get(place.as_str()) {
            Some(error) => Err(error.clone()),
            None => Ok(self.objects.get(place.as_str()).cloned()),
        }
    }

    pub(super) fn snapshot(&self, selection: &Selection) -> Result<Snapshot, StoreError> {
        let revision = self.revision;
        if let (false, Some(name)) = (selection.namespace.is_empty(), selection.name()) {
            let one = self.get(&selection.namespace, name)?;
            let entries = one.into_iter().filter(|entry| selection.matches(entry)).collect();
            return Ok(Snapshot { entries, revision });
        }
        // The selectors cannot be evaluated on an undecodable object.
        if let Some((_, error)) = within(&self.unreadable, &selection.namespace).next() {
            return Err(error.clone());
        }
        let is_selected = |entry: &&Arc<Entry>| selection.matches(entry);
        let entries = if let Some(places) = self.by_node.candidates(selection) {
            places
                .filter_map(|place| self.objects.get(place))
                .filter(is_selected)
                .cloned()
                .collect()
        } else {
            let all = within(&self.objects, &selection.namespace).map(|(_, entry)| entry);
            all.filter(is_selected).cloned().collect()
        };
        Ok(Snapshot { entries, revision })
    }

    /// Scans about `limit` events after `cursor`, never splitting a revision. Returns those that
    /// `selection` may match, and the revision reached.
    pub(super) fn since(
        &self,
        cursor: Revision,
        limit: usize,
        selection: &Selection,
    ) -> Result<(Vec<Arc<Event>>, Revision), TooOld> {
        if cursor < self.floor {
            return Err(TooOld { floor: self.floor });
        }
        let (events, reached) = self.window.since(cursor, limit, selection);
        Ok((events, reached.unwrap_or(self.revision.max(cursor))))
    }
}

/// The entries of one namespace, or all.
fn within<'a, T>(
    all: &'a BTreeMap<Box<str>, T>,
    namespace: &str,
) -> btree_map::Range<'a, Box<str>, T> {
    if namespace.is_empty() {
        return all.range::<str, _>(..);
    }
    // `0` is the character after the slash.
    let (from, to) = (format!("{namespace}/"), format!("{namespace}0"));
    all.range::<str, _>((Bound::Included(from.as_str()), Bound::Excluded(to.as_str())))
}

#[cfg(test)]
mod tests {
    use kijabi_model::selector::LabelSelector;

    use super::*;
    use crate::base::limits::{CACHE_WINDOW_AGE_MAX, CACHE_WINDOW_EVENTS_MAX};

    fn entry(place: &str, revision: i64, label: &str) -> Arc<Entry> {
        let object = serde_json::json!({"metadata": {"labels": {"l": label}, "name": "x"}});
        let kind = kijabi_kinds::catalogue::lookup("", "v1", "configmaps").unwrap();
        Arc::new(Entry::new(kind, place, Revision(revision), &object))
    }

    fn delta(place: &str, revision: i64) -> Delta {
        let now = Ok(Some(entry(place, revision, "x")));
        Delta { revision: Revision(revision), place: place.into(), now }
    }

    fn put(state: &mut State, place: &str, revision: i64, label: &str) {
        let now = Ok(Some(entry(place, revision, label)));
        let delta = Delta { revision: Revision(revision), place: place.into(), now };
        state.apply(vec![delta], Revision(revision));
    }

    fn remove(state: &mut State, place: &str, revision: i64) {
        let delta = Delta { revision: Revision(revision), place: place.into(), now: Ok(None) };
        state.apply(vec![delta], Revision(revision));
    }

    fn told(state: &State, cursor: i64, selector: &str) -> Vec<String> {
        let selection =
            Selection { labels: LabelSelector::parse(selector).unwrap(), ..Selection::default() };
        let (events, _) = state.since(Revision(cursor), 100, &Selection::default()).unwrap();
        let seen = events.iter().filter_map(|event| event.seen_by(&selection));
        seen.map(|(kind, entry)| format!("{} {} {}", kind.as_str(), entry.place, entry.revision))
            .collect()
    }

    #[test]
    fn entering_and_leaving_a_selection_look_like_adding_and_deleting() {
        let mut state = State::listed(vec![delta("g/a", 3)], Revision(5));
        put(&mut state, "g/a", 6, "y");
        put(&mut state, "g/a", 7, "y");
        put(&mut state, "g/a", 8, "x");
        remove(&mut state, "g/a", 9);
        assert_eq!(told(&state, 5, "l=y"), ["ADDED g/a 6", "MODIFIED g/a 7", "DELETED g/a 8"]);
        assert_eq!(told(&state, 5, "l=x"), ["DELETED g/a 6", "ADDED g/a 8", "DELETED g/a 9"]);
        assert_eq!(told(&state, 7, "l=x"), ["ADDED g/a 8", "DELETED g/a 9"]);
        assert!(told(&state, 9, "").is_empty());
    }

    #[test]
    fn a_deletion_shows_the_last_state_under_the_version_of_the_deletion() {
        let mut state = State::listed(vec![delta("g/a", 3)], Revision(5));
        remove(&mut state, "g/a", 9);
        let (events, reached) = state.since(Revision(5), 10, &Selection::default()).unwrap();
        let (kind, gone) = events[0].seen_by(&Selection::default()).unwrap();
        assert_eq!((kind, reached), (EventKind::Deleted, Revision(9)));
        assert_eq!(gone.object()["metadata"]["resourceVersion"], "9");
        assert_eq!(gone.object()["metadata"]["labels"]["l"], "x");
    }

    #[test]
    fn the_window_is_bounded_and_says_when_it_is_too_short() {
        let mut state = State::listed(Vec::new(), Revision(10));
        assert_eq!(
            state.since(Revision(9), 1, &Selection::default()).unwrap_err(),
            TooOld { floor: Revision(10) }
        );
        let most = CACHE_WINDOW_EVENTS_MAX as i64;
        for revision in 11..=11 + most {
            put(&mut state, "g/a", revision, "x");
        }
        assert_eq!(state.window.len(), CACHE_WINDOW_EVENTS_MAX);
        assert_eq!(
            state.since(Revision(10), 1, &Selection::default()).unwrap_err(),
            TooOld { floor: Revision(11) }
        );
        assert_eq!(
            state.since(Revision(11), usize::MAX, &Selection::default()).unwrap().0.len(),
            CACHE_WINDOW_EVENTS_MAX
        );
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_burst_leaves_in_the_window_goes_with_time() {
        let mut state = State::default();
        for revision in 1..100 {
            put(&mut state, "g/a", revision, "x");
        }
        remove(&mut state, "g/a", 100);
        tokio::time::advance(CACHE_WINDOW_AGE_MAX).await;
        state.apply(Vec::new(), Revision(101));
        assert_eq!(state.window_len(), 100);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        state.apply(Vec::new(), Revision(102));
        assert_eq!((state.len(), state.window_len()), (0, 0));
        assert_eq!(
            state.since(Revision(99), 1, &Selection::default()).unwrap_err(),
            TooOld { floor: Revision(100) }
        );
        assert!(state.since(Revision(100), 1, &Selection::default()).unwrap().0.is_empty());
    }

    #[test]
    fn a_revision_is_never_cut_in_two() {
        let mut state = State::listed(Vec::new(), Revision(1));
        let all = ["g/a", "g/b", "g/c"].map(|place| delta(place, 2));
        state.apply(all.into(), Revision(2));
        put(&mut state, "g/d", 3, "x");
        let (events, reached) = state.since(Revision(1), 1, &Selection::default()).unwrap();
        assert_eq!((events.len(), reached), (3, Revision(2)));
    }

    #[test]
    fn a_snapshot_is_of_one_namespace_and_in_key_order() {
        let mut state = State::default();
        for (revision, place) in [(2, "b/x"), (3, "a/y"), (4, "a/x"), (5, "a-b/z")] {
            put(&mut state, place, revision, "x");
        }
        let places = |namespace: &str| {
            let snapshot = state.snapshot(&Selection::all_in(namespace)).unwrap();
            snapshot.entries.iter().map(|e| e.place.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(places("a"), ["a/x", "a/y"]);
        assert_eq!(places(""), ["a-b/z", "a/x", "a/y", "b/x"]);
    }

    #[test]
    fn a_corrupt_object_fails_reads_and_is_not_reported_as_deleted() {
        let mut state = State::listed(vec![delta("a/x", 3), delta("b/x", 4)], Revision(5));
        let why = StoreError::Corrupt { key: "/registry/pods/a/x".into(), why: "bad".into() };
        let broken = Delta { revision: Revision(6), place: "a/x".into(), now: Err(why.clone()) };
        state.apply(vec![broken], Revision(6));
        let list = |state: &State, namespace: &str| {
            state.snapshot(&Selection::all_in(namespace)).map(|all| all.entries.len())
        };
        assert_eq!((list(&state, ""), list(&state, "a")), (Err(why.clone()), Err(why.clone())));
        assert_eq!((list(&state, "b"), state.get("a", "x")), (Ok(1), Err(why)));
        // No deletion is reported.
        assert_eq!(
            state.since(Revision(5), 9, &Selection::default()).unwrap_err(),
            TooOld { floor: Revision(6) }
        );
        assert!(state.since(Revision(6), 9, &Selection::default()).unwrap().0.is_empty());
        put(&mut state, "a/x", 7, "x");
        assert_eq!((list(&state, ""), told(&state, 6, "")), (Ok(2), vec!["ADDED a/x 7".into()]));
    }
}
