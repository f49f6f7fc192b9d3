//! One watch on a cache: what was there, then what changes, by a cursor into the window.
//!
//! Owns: the cursor and the end of a watch. Must not know: how events are written. The snapshot and the
//! cursor are taken under one lock, together with the place among those who are told of changes, so
//! nothing falls between the first events and the later ones. A watcher that is not told has nothing to
//! look for, however far the others' changes take the window.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::interest::{Alarm, Place};
use super::{Entry, Event, EventKind, Form, Selection, WatchCache};
use crate::backend::storage::{Revision, StoreError};
use crate::base::limits::WATCH_BATCH_EVENTS_MAX;
use crate::base::status::ApiError;

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// With the objects there are, as added, then their changes.
    Existing,
    /// With changes from now on.
    Now,
    /// With the changes after a revision.
    After(Revision),
}

/// One event as a watcher sees it.
#[derive(Clone, Debug)]
pub struct WatchedEvent {
    /// What happened.
    pub kind: EventKind,
    /// The object after it, or the last known one.
    pub entry: Arc<Entry>,
    /// What all watchers share of it; nothing for an object that was there before the watch.
    event: Option<Arc<Event>>,
}

/// What comes next on a watch.
#[derive(Debug)]
pub enum WatchItem {
    /// Events, at least one.
    Events(Vec<WatchedEvent>),
    /// The objects that were there have all been told.
    InitialEnd,
    /// The wanted changes are no longer known, or the watcher was too slow.
    Failed(ApiError),
    /// The cache was filled anew; the client must watch again.
    Ended,
}

/// An open watch.
#[derive(Debug)]
pub struct Watcher {
    cache: Arc<WatchCache>,
    selection: Selection,
    initial: Option<std::vec::IntoIter<Arc<Entry>>>,
    cursor: Revision,
    /// Whether there may be changes after the cursor that the alarm does not tell of.
    behind: bool,
    generation: u64,
    alarm: Arc<Alarm>,
    place: Place,
}

impl WatchedEvent {
    /// Whether something has happened; otherwise the object was there before the watch.
    pub fn is_change(&self) -> bool {
        self.event.is_some()
    }

    /// The object before a change after which it is still selected.
    pub fn modified_from(&self) -> Option<&Arc<Entry>> {
        let event = self.event.as_ref().filter(|_| self.kind == EventKind::Modified)?;
        event.before.as_ref()
    }

    /// The event as it is sent in this form; `write` makes it unless another watcher has.
    pub fn frame(&self, form: &Form, write: impl FnOnce() -> Bytes) -> Bytes {
        match &self.event {
            Some(event) => event.frames.get(self.kind, form, write),
            None => write(),
        }
    }
}

impl Watcher {
    pub(super) fn open(
        cache: Arc<WatchCache>,
        start: Start,
        selection: Selection,
    ) -> Result<Self, StoreError> {
        let alarm = Arc::default();
        let state = cache.state.read();
        let (initial, cursor) = match start {
            Start::After(revision) => (None, revision),
            Start::Now => (None, state.revision()),
            Start::Existing => {
                let snapshot = state.snapshot(&selection)?;
                (Some(snapshot.entries.into_iter()), snapshot.revision)
            }
        };
        let (mut behind, mut generation) = (cursor < state.revision(), state.generation());
        if cache.is_closed.load(Ordering::Relaxed) {
            // Nothing will come any more: it ends with the first look.
            (behind, generation) = (true, 0);
        }
        let place = cache.interest.lock().add(&selection, &alarm);
        drop(state);
        cache.watchers.fetch_add(1, Ordering::Relaxed);
        Ok(Self { cache, selection, initial, cursor, behind, generation, alarm, place })
    }

    /// Everything up to here was delivered; `None` while the objects that were there are.
    pub fn revision(&mut self) -> Option<Revision> {
        if self.initial.is_some() {
            return None;
        }
        let state = self.cache.state.read();
        if !self.behind && state.generation() == self.generation {
            // Under this lock nothing has changed that the alarm does not know.
            let missed = self.alarm.missed().map(|missed| Revision(missed.0 - 1));
            self.cursor = self.cursor.max(missed.unwrap_or(state.revision()));
        }
        Some(self.cursor)
    }

    /// Whether the last batch left objects or changes to be delivered.
    pub fn has_backlog(&self) -> bool {
        self.initial.is_some() || self.behind
    }

    /// Asks how far the watch is complete, for a later bookmark.
    pub fn request_progress(&self) {
        self.cache.request_progress();
    }

    /// The next events; waits until there are some. May be dropped and called again at any time.
    pub async fn next(&mut self) -> WatchItem {
        if let Some(initial) = self.initial.as_mut() {
            let added = |entry| WatchedEvent { kind: EventKind::Added, entry, event: None };
            let batch: Vec<_> = initial.take(WATCH_BATCH_EVENTS_MAX).map(added).collect();
            if !batch.is_empty() {
                return WatchItem::Events(batch);
            }
            self.initial = None;
            return WatchItem::InitialEnd;
        }
        loop {
            if !self.behind {
                self.alarm.told().await;
            }
            match self.advance() {
                Err(end) => return end,
                Ok(events) if !events.is_empty() => return WatchItem::Events(events),
                Ok(_) => {}
            }
        }
    }

    /// Moves the cursor on by one batch; an error is the end of the watch.
    fn advance(&mut self) -> Result<Vec<WatchedEvent>, WatchItem> {
        let events = {
            let state = self.cache.state.read();
            if state.generation() != self.generation {
                return Err(WatchItem::Ended);
            }
            if let Some(missed) = self.alarm.take_missed()
                && !self.behind
            {
                // Nothing before it is for this watcher.
                self.cursor = self.cursor.max(Revision(missed.0 - 1));
            }
            let found = state.since(self.cursor, WATCH_BATCH_EVENTS_MAX, &self.selection);
            let (events, reached) = found.map_err(|too_old| {
                let text = format!("too old resource version: {} ({})", self.cursor, too_old.floor);
                WatchItem::Failed(ApiError::expired(text))
            })?;
            self.behind = reached < state.revision();
            self.cursor = reached;
            events
        };
        let seen = events.into_iter().filter_map(|event| {
            let (kind, entry) = event.seen_by(&self.selection)?;
            Some(WatchedEvent { kind, entry, event: Some(event) })
        });
        Ok(seen.collect())
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.cache.interest.lock().remove(&self.place);
        self.cache.watchers.fetch_sub(1, Ordering::Relaxed);
    }
}
