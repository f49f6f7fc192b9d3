//! One watch on a cache: the initial objects, then events from a cursor into the window.
//!
//! The snapshot, the cursor and the registration are taken under one lock, so no event falls
//! between them. A watcher that was not notified has missed nothing, however far the window has
//! moved.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kijabi_common::clock;

use super::watcher_index::{Notifier, Registration};
use super::{Entry, Event, EventKind, Form, Selection, WatchCache, take_batch};
use crate::backend::storage::{Revision, StoreError};
use crate::base::limits::{BOOKMARK_PROGRESS_PAUSE, LIST_PIECE_BYTES, WATCH_BATCH_EVENTS_MAX};
use crate::base::status::ApiError;

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// With an ADDED event for each existing object.
    Existing,
    /// With changes from now on.
    Now,
    /// With the changes after a revision.
    After(Revision),
}

/// One event as a watcher sees it.
#[derive(Clone, Debug)]
pub(crate) struct WatchedEvent {
    /// The event type.
    pub(crate) kind: EventKind,
    /// The object after it, or the last known one.
    pub(crate) entry: Arc<Entry>,
    /// The shared event, or `None` for an initial object.
    event: Option<Arc<Event>>,
}

/// The next item of a watch.
#[derive(Debug)]
pub(crate) enum WatchItem {
    /// Events, at least one.
    Events(Vec<WatchedEvent>),
    /// All initial events have been delivered.
    InitialEnd,
    /// The wanted changes are no longer known, or the watcher was too slow.
    Failed(ApiError),
    /// The cache has relisted, so the client must watch again.
    Ended,
}

/// An open watch.
#[derive(Debug)]
pub(crate) struct Watcher {
    cache: Arc<WatchCache>,
    selection: Selection,
    initial: Option<std::vec::IntoIter<Arc<Entry>>>,
    cursor: Revision,
    /// Whether events may follow the cursor even without a notification.
    behind: bool,
    generation: u64,
    notifier: Arc<Notifier>,
    registration: Registration,
}

impl WatchedEvent {
    /// False for an initial event.
    pub(crate) fn is_change(&self) -> bool {
        self.event.is_some()
    }

    /// The object before a change after which it is still selected.
    pub(crate) fn modified_from(&self) -> Option<&Arc<Entry>> {
        let event = self.event.as_ref().filter(|_| self.kind == EventKind::Modified)?;
        event.before.as_ref()
    }

    /// The serialized event. `write` is called unless another watcher has cached this encoding.
    pub(crate) fn frame(&self, form: &Form, write: impl FnOnce() -> Bytes) -> Bytes {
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
        let notifier = Arc::default();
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
            // Makes the first poll end the watch.
            (behind, generation) = (true, 0);
        }
        let registration = cache.watcher_index.lock().add(&selection, &notifier);
        drop(state);
        cache.watchers.fetch_add(1, Ordering::Relaxed);
        Ok(Self { cache, selection, initial, cursor, behind, generation, notifier, registration })
    }

    /// The revision up to which events were delivered, or `None` during the initial events.
    pub(crate) fn revision(&mut self) -> Option<Revision> {
        if self.initial.is_some() {
            return None;
        }
        let state = self.cache.state.read();
        if !self.behind && state.generation() == self.generation {
            // Under this lock, every relevant change has been notified.
            let missed = self.notifier.missed().map(|missed| Revision(missed.0 - 1));
            self.cursor = self.cursor.max(missed.unwrap_or(state.revision()));
        }
        Some(self.cursor)
    }

    /// Whether the last batch left objects or changes to be delivered.
    pub(crate) fn has_backlog(&self) -> bool {
        self.initial.is_some() || self.behind
    }

    /// Requests a progress notification, for a later bookmark, unless another watcher just has.
    pub(crate) fn request_progress(&self) {
        let mut asked = self.cache.progress_asked.lock();
        if asked.is_none_or(|asked| asked.elapsed() >= BOOKMARK_PROGRESS_PAUSE) {
            *asked = Some(clock::now());
            self.cache.request_progress();
        }
    }

    /// Waits for the next events. Cancel safe.
    pub(crate) async fn next(&mut self) -> WatchItem {
        if let Some(initial) = self.initial.as_mut() {
            let added = |entry| WatchedEvent { kind: EventKind::Added, entry, event: None };
            let batch: Vec<_> =
                take_batch(initial, LIST_PIECE_BYTES).into_iter().map(added).collect();
            if !batch.is_empty() {
                return WatchItem::Events(batch);
            }
            self.initial = None;
            return WatchItem::InitialEnd;
        }
        loop {
            if !self.behind {
                self.notifier.notified().await;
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
            if let Some(missed) = self.notifier.take_missed()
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
        self.cache.watcher_index.lock().remove(&self.registration);
        self.cache.watchers.fetch_sub(1, Ordering::Relaxed);
    }
}
