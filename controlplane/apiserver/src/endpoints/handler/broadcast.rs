//! Serves all watches of a [network view](super::network_view) from one log of serialized batches,
//! so that a node costs a write for each batch and nothing for each event.
//!
//! A batch has each object's last change that is visible in the view. A client that resumes from
//! the middle of a batch gets that change from any server, so it misses no final state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kijabi_common::clock::{self, Instant};
use kijabi_common::{rng, tasks};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::network_view::Reduce;
use super::watch_frame::put_json;
use crate::backend::cache::{Selection, Start, WatchCache, WatchItem, WatchedEvent, Watcher};
use crate::backend::storage::Revision;
use crate::base::status::ApiError;

/// The pause between batches grows by this for each subscriber, which bounds the rate of writes.
const PAUSE_EACH: Duration = Duration::from_micros(500);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often a quiet log's revision is advanced, for bookmarks.
const PROGRESS_PERIOD: Duration = Duration::from_secs(10);
const LOG_BYTES_MAX: usize = 16 << 20;
const LOG_AGE_MAX: Duration = Duration::from_secs(60);
/// Logs of one resource. A watch from before all others starts another one.
const LOGS_MAX: usize = 24;

/// The logs that have subscribers, by resource.
#[derive(Debug, Default)]
pub(super) struct Broadcasts(Mutex<BTreeMap<&'static str, Vec<Weak<watch::Sender<Log>>>>>);

/// The changes after `floor`, up to `revision`.
#[derive(Debug, Default)]
struct Log {
    floor: Revision,
    revision: Revision,
    batches: VecDeque<Batch>,
    bytes: usize,
    /// Why nothing follows `revision`.
    error: Option<ApiError>,
}

#[derive(Debug)]
struct Batch {
    events: Bytes,
    /// Each event's revision and offset.
    starts: Vec<(Revision, usize)>,
    last: Revision,
    at: Instant,
    pause: Duration,
}

/// One watch's position in a log.
pub(super) struct Subscription {
    log: watch::Receiver<Log>,
    cursor: Revision,
    /// The part of the pause after which it sends a batch. If all sent at once, requests would wait.
    phase: f64,
}

impl Broadcasts {
    /// Subscribes to the changes after `cursor`; `None` if that would take too many logs.
    pub(super) fn subscribe(
        &self,
        cache: &Arc<WatchCache>,
        (selection, reduce): (&Selection, Reduce),
        cursor: Revision,
    ) -> Option<Subscription> {
        let mut all = self.0.lock();
        let logs = all.entry(cache.kind().storage_prefix).or_default();
        logs.retain(|log| log.strong_count() > 0);
        let fitting =
            logs.iter().filter_map(Weak::upgrade).filter(|it| it.borrow().floor <= cursor);
        let log = match fitting.max_by_key(|log| log.receiver_count()) {
            Some(log) => log.subscribe(),
            None if logs.len() == LOGS_MAX => return None,
            None => {
                let floor = cursor.min(cache.revision());
                let watcher = cache.watch(Start::After(floor), selection.clone()).ok()?;
                let (log, first) = watch::channel(Log { floor, revision: floor, ..Log::default() });
                let log = Arc::new(log);
                logs.push(Arc::downgrade(&log));
                tasks::detach("broadcast", fill(log, watcher, reduce));
                first
            }
        };
        Some(Subscription { log, cursor, phase: rng::unit() / 2.0 })
    }
}

/// Fills a log until it has no subscriber, or the cache ends the watch.
async fn fill(log: Arc<watch::Sender<Log>>, mut watcher: Watcher, reduce: Reduce) {
    let (mut pending, mut due) = (BTreeMap::new(), clock::now());
    let mut progress = clock::every(PROGRESS_PERIOD);
    let is_visible = |event: &WatchedEvent| {
        event
            .modified_from()
            .is_none_or(|old| reduce(old).stored() != reduce(&event.entry).stored())
    };
    loop {
        tokio::select! {
            biased;
            () = log.closed() => return,
            item = watcher.next() => match item {
                WatchItem::Events(events) => {
                    let visible = events.into_iter().filter(is_visible);
                    pending.extend(visible.map(|event| (event.entry.place.clone(), event)));
                }
                WatchItem::Failed(error) => return log.send_modify(|log| log.error = Some(error)),
                WatchItem::InitialEnd | WatchItem::Ended => return,
            },
            () = sleep_until(due), if !pending.is_empty() => {}
            _ = progress.tick() => watcher.request_progress(),
        }
        if pending.is_empty() || due <= clock::now() {
            let pause = (PAUSE_EACH * log.receiver_count() as u32).min(PAUSE_MAX);
            let batch =
                Batch::of(std::mem::take(&mut pending).into_values().collect(), reduce, pause);
            due = batch.as_ref().map_or(due, |batch| batch.at + pause);
            let revision = watcher.revision().unwrap_or_default();
            log.send_if_modified(|log| log.advance(batch, revision));
        }
        if watcher.has_backlog() {
            tokio::task::yield_now().await;
        }
    }
}

impl Batch {
    fn of(mut changes: Vec<WatchedEvent>, reduce: Reduce, pause: Duration) -> Option<Self> {
        changes.sort_by_key(|change| change.entry.revision);
        let last = changes.last()?.entry.revision;
        let (mut events, mut starts) = (BytesMut::new(), Vec::with_capacity(changes.len()));
        for WatchedEvent { kind, entry, .. } in &changes {
            starts.push((entry.revision, events.len()));
            put_json(&mut events, kind.as_str(), &[reduce(entry).bytes()]);
        }
        Some(Self { events: events.freeze(), starts, last, at: clock::now(), pause })
    }

    /// The events after `cursor`, which is before the last one.
    fn after(&self, cursor: Revision) -> Bytes {
        let first = self.starts.partition_point(|(revision, _)| *revision <= cursor);
        self.events.slice(self.starts[first].1..)
    }
}

impl Log {
    /// Returns whether there is something new to send.
    fn advance(&mut self, batch: Option<Batch>, revision: Revision) -> bool {
        while let Some(oldest) = self.batches.front()
            && (self.bytes > LOG_BYTES_MAX || oldest.at.elapsed() > LOG_AGE_MAX)
        {
            self.bytes -= oldest.events.len();
            self.floor = oldest.last;
            self.batches.pop_front();
        }
        self.revision = revision;
        let Some(batch) = batch else { return false };
        self.bytes += batch.events.len();
        self.batches.push_back(batch);
        true
    }

    fn batch_after(&self, cursor: Revision) -> Option<&Batch> {
        self.batches.get(self.batches.partition_point(|batch| batch.last <= cursor))
    }
}

impl Subscription {
    /// The next events, or how the watch ends. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Bytes, WatchItem> {
        loop {
            let found = {
                let log = self.log.borrow_and_update();
                match (log.batch_after(self.cursor), &log.error) {
                    // The cache may still have what the log has dropped.
                    _ if self.cursor < log.floor => return Err(WatchItem::Ended),
                    (None, Some(error)) if self.cursor <= log.revision => {
                        return Err(WatchItem::Failed(error.clone()));
                    }
                    (batch, _) => batch.map(|it| {
                        (it.after(self.cursor), it.last, it.at + it.pause.mul_f64(self.phase))
                    }),
                }
            };
            if let Some((events, last, due)) = found {
                sleep_until(due).await;
                self.cursor = last;
                return Ok(events);
            }
            self.log.changed().await.map_err(|_| WatchItem::Ended)?;
        }
    }

    /// The revision up to which all was sent.
    pub(super) fn revision(&self) -> Revision {
        let log = self.log.borrow();
        let is_behind = self.cursor < log.floor || log.batch_after(self.cursor).is_some();
        if is_behind { self.cursor } else { self.cursor.max(log.revision) }
    }
}
