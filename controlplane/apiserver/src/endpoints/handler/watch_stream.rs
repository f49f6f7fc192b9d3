//! A watch's response body: events, bookmarks, pacing and the timeout. A failure is sent as an
//! `ERROR` event.
//!
//! The timers live as long as the watch, because recreating them would cost more than an event.

use std::io::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::{BoxFuture, Either};
use kijabi_common::clock::{self, Instant};
use kijabi_model::selector::FieldSelector;
use tokio::time::{Sleep, sleep_until};

use super::broadcast::Subscription;
use super::watch_frame::EventWriter;
use crate::backend::cache::{WatchItem, Watcher};
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::limits::{
    BOOKMARK_BEFORE_END, BOOKMARK_PERIOD, WATCH_WRITE_INTERVAL, WATCH_WRITES_BURST,
};
use crate::base::offload;
use crate::base::streamed::{Part, Unsent};
use crate::base::turn::Turn;

/// Where a watch's events come from.
pub(super) enum Source {
    Own(Watcher),
    Shared(Subscription),
}

impl Source {
    /// Serialized events, or an item that has yet to be handled.
    async fn next(&mut self) -> Either<Bytes, WatchItem> {
        match self {
            Self::Own(watcher) => Either::Right(watcher.next().await),
            Self::Shared(shared) => shared.next().await.map_or_else(Either::Right, Either::Left),
        }
    }

    fn revision(&mut self) -> Option<Revision> {
        match self {
            Self::Own(watcher) => watcher.revision(),
            Self::Shared(shared) => Some(shared.revision()),
        }
    }
}

/// A watch that is being sent.
pub(super) struct WatchStream {
    registry: Arc<Registry>,
    source: Source,
    writer: EventWriter,
    end: Pin<Box<Sleep>>,
    shutdown: BoxFuture<'static, ()>,
    /// When the next bookmark is due, if the client wants any.
    bookmark: Option<Pin<Box<Sleep>>>,
    /// The last bookmark's revision, which is not repeated.
    bookmarked: Option<Revision>,
    /// Held until the initial events are sent.
    initial: Option<Unsent>,
    marks_initial_end: bool,
    converted_fields: FieldSelector,
    pace: Pace,
    turn: Turn,
    ended: bool,
}

/// A token bucket on the writes of one watch. A write costs a system call and a TLS record at both ends,
/// far more than an event, so a busy watch collects events between writes.
// Differs from Kubernetes: it writes as soon as no further event is waiting.
struct Pace {
    refilled_at: Instant,
}

impl Pace {
    /// Takes a token; returns how long to wait for it.
    fn take(&mut self, now: Instant) -> Duration {
        self.refilled_at = self.refilled_at.max(now) + WATCH_WRITE_INTERVAL;
        (self.refilled_at - now).saturating_sub(WATCH_WRITE_INTERVAL * WATCH_WRITES_BURST)
    }
}

impl WatchStream {
    pub(super) fn new(
        registry: Arc<Registry>,
        source: Source,
        writer: EventWriter,
        deadline: Instant,
    ) -> Self {
        let shutdown = registry.shutdown().clone();
        Self {
            registry,
            source,
            writer,
            end: Box::pin(sleep_until(deadline)),
            shutdown: Box::pin(async move { shutdown.wait().await }),
            bookmark: None,
            bookmarked: None,
            initial: None,
            marks_initial_end: false,
            converted_fields: FieldSelector::default(),
            pace: Pace { refilled_at: clock::now() },
            turn: Turn::begin(),
            ended: false,
        }
    }

    pub(super) fn with_bookmarks(mut self, wanted: bool) -> Self {
        self.bookmark = wanted.then(|| Box::pin(sleep_until(self.next_bookmark())));
        self
    }

    pub(super) fn with_initial_events(mut self, unsent: Option<Unsent>, marks_end: bool) -> Self {
        (self.initial, self.marks_initial_end) = (unsent, marks_end);
        self
    }

    pub(super) fn with_converted_fields(mut self, fields: FieldSelector) -> Self {
        self.converted_fields = fields;
        self
    }

    /// One period from now, or shortly before the timeout if that is earlier.
    fn next_bookmark(&self) -> Instant {
        let now = clock::now();
        let last = self.end.deadline().checked_sub(BOOKMARK_BEFORE_END).filter(|last| *last > now);
        (now + BOOKMARK_PERIOD).min(last.unwrap_or(now + BOOKMARK_PERIOD))
    }

    /// A watch is finished at its timeout, at a stop, when its cache ends, and after an `ERROR` event.
    pub(super) fn into_parts(self) -> impl Stream<Item = Result<Part, Error>> + Send {
        futures::stream::unfold(Box::new(self), |mut watch| async move {
            let part = watch.next().await.map_or(Part::Finished, Part::Data);
            Some((Ok(part), watch))
        })
    }

    async fn next(&mut self) -> Option<Bytes> {
        if matches!(&self.source, Source::Own(watcher) if !watcher.has_backlog()) {
            let wait = self.pace.take(clock::now());
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
        }
        while !self.ended {
            if matches!(&self.source, Source::Own(watcher) if watcher.has_backlog()) {
                self.turn.yield_if_over().await;
            }
            let piece = tokio::select! {
                // Events come first, so their branch checks the deadline too.
                biased;
                step = self.source.next() => {
                    self.ended = self.end.deadline() <= clock::now();
                    let step = match step {
                        Either::Left(events) => return Some(events),
                        Either::Right(step) => step,
                    };
                    let bytes = match &step {
                        WatchItem::Events(events) => self.writer.bytes_to_decode(events),
                        _ => 0,
                    };
                    // Boxed, because most watches are idle.
                    offload::run(bytes, Box::pin(self.encode(step))).await
                }
                () = due(&mut self.bookmark) => self.periodic_bookmark(),
                () = &mut self.end => {
                    self.ended = true;
                    None
                }
                () = &mut self.shutdown => {
                    self.ended = true;
                    None
                }
            };
            if piece.is_some() {
                return piece;
            }
        }
        None
    }

    async fn encode(&mut self, step: WatchItem) -> Option<Bytes> {
        match converted(&self.registry, &self.writer, &self.converted_fields, step).await {
            WatchItem::Events(events) if events.is_empty() => None,
            WatchItem::Events(events) => Some(self.writer.events(&events)),
            WatchItem::InitialEnd => {
                drop(self.initial.take());
                if self.marks_initial_end { self.bookmark(true) } else { None }
            }
            WatchItem::Failed(error) => {
                self.ended = true;
                Some(self.writer.error(&error))
            }
            WatchItem::Ended => {
                self.ended = true;
                None
            }
        }
    }

    fn periodic_bookmark(&mut self) -> Option<Bytes> {
        let next = self.next_bookmark();
        if let Some(bookmark) = &mut self.bookmark {
            bookmark.as_mut().reset(next);
        }
        // Makes the next bookmark fresher.
        if let Source::Own(watcher) = &self.source {
            watcher.request_progress();
        }
        if self.bookmarked == self.source.revision() { None } else { self.bookmark(false) }
    }

    fn bookmark(&mut self, initial_end: bool) -> Option<Bytes> {
        self.bookmarked = self.source.revision();
        self.bookmarked.map(|revision| self.writer.bookmark(revision, initial_end))
    }
}

/// Converts events to the watch's version, if that needs a webhook.
async fn converted(
    registry: &Registry,
    writer: &EventWriter,
    fields: &FieldSelector,
    step: WatchItem,
) -> WatchItem {
    let WatchItem::Events(mut events) = step else { return step };
    let outcome = if fields.is_empty() {
        let entries = events.iter_mut().map(|event| &mut event.entry).collect();
        registry.convert_entries(writer.kind(), entries).await.map(|()| events)
    } else {
        registry.select_events(writer.kind(), fields, events).await
    };
    outcome.map_or_else(WatchItem::Failed, WatchItem::Events)
}

/// Resolves when the time has come; never if there is none.
async fn due(time: &mut Option<Pin<Box<Sleep>>>) {
    match time {
        Some(sleep) => sleep.await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_watch_waits_and_never_longer_than_one_interval() {
        let mut now = clock::now();
        let mut pace = Pace { refilled_at: now };
        assert!((0..WATCH_WRITES_BURST).all(|_| pace.take(now).is_zero()));
        for _ in 0..100 {
            assert_eq!(pace.take(now), WATCH_WRITE_INTERVAL);
            now += WATCH_WRITE_INTERVAL;
        }
        assert!(pace.take(now + WATCH_WRITE_INTERVAL).is_zero());
    }
}
