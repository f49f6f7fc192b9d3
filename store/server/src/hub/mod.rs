//! The watch hub: the apply loop publishes each revision once, and watch streams fetch from it.
//!
//! A stream is notified only of its first pending revision. Revisions between its last fetch and
//! that one have no events for it, and are skipped.

pub(crate) mod chunk;
pub(crate) mod encoded;
mod fan_out;
pub(crate) mod history_cache;
mod ring;
pub(crate) mod subscriptions;

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use kijabi_machine::{KeyRange, RevisionEvents};
use kijabi_store_base::holds;
use kijabi_store_base::limits::{
    EVENT_RING_DELIVERED_BYTES, WATCH_FAN_OUT_INLINE_MAX, WATCH_HISTORY_READS_MAX,
};
use parking_lot::RwLockWriteGuard;
use tokio::sync::{Notify, Semaphore};

use self::encoded::EncodedRevision;
use self::history_cache::HistoryCache;
use self::ring::Ring;
use self::subscriptions::{StreamId, StreamNotifier, Subscriptions, WatchedRange};
use crate::base::sync::{AtomicUsize, Mutex, RwLock};
use crate::telemetry::metrics::watch_stats::WatchStats;

/// The hub. The apply loop publishes into it and never waits for a stream.
#[derive(Debug)]
pub(crate) struct Hub {
    /// Lock order: `streams` before `ring`.
    streams: RwLock<Streams>,
    /// The number of registered streams.
    stream_count: AtomicUsize,
    ring: RwLock<Ring>,
    /// Wakes the fan-out task.
    fan_out_needed: Notify,
    /// Wakes the task that wakes crowds.
    crowds_notified: Notify,
    /// Bounds concurrent reads of the MVCC history.
    history_permits: Arc<Semaphore>,
    pub(crate) history_cache: Mutex<HistoryCache>,
    /// Counts of streams and watchers.
    watch_stats: Arc<WatchStats>,
}

/// The registered streams.
#[derive(Debug)]
struct Streams {
    /// The last revision that streams were notified of.
    notified: i64,
    /// The last revision that was notified without its keys.
    unindexed: i64,
    subscriptions: Subscriptions,
    registered: BTreeMap<StreamId, StreamEntry>,
    next_number: u64,
}

#[derive(Debug)]
struct StreamEntry {
    stream: Arc<StreamNotifier>,
    /// The number of its watchers for each range.
    ranges: HashMap<WatchedRange, usize>,
}

/// A stream's handle on the hub. Dropping it unregisters the stream.
#[derive(Debug)]
pub(crate) struct Registration {
    hub: Arc<Hub>,
    id: StreamId,
    stream: Arc<StreamNotifier>,
}

/// The result of a fetch.
#[derive(Debug)]
pub(crate) struct Fetched {
    /// The revisions that may have matching events, in order.
    pub(crate) revisions: Vec<Arc<EncodedRevision>>,
    /// If set, the ring has evicted pending revisions from this one on; read them from history.
    pub(crate) evicted_from: Option<i64>,
    /// All revisions up to here are fetched or evicted.
    pub(crate) up_to: i64,
    /// Whether more revisions are pending.
    pub(crate) has_more: bool,
}

impl Hub {
    /// A hub for a store at `revision`.
    pub(crate) fn new(revision: i64) -> Arc<Self> {
        let ring = Ring { published: revision, ..Ring::default() };
        let streams = Streams {
            notified: revision,
            unindexed: revision,
            subscriptions: Subscriptions::default(),
            registered: BTreeMap::new(),
            next_number: 0,
        };
        Arc::new(Self {
            streams: RwLock::new(streams),
            stream_count: AtomicUsize::new(0),
            ring: RwLock::new(ring),
            fan_out_needed: Notify::new(),
            crowds_notified: Notify::new(),
            history_permits: Arc::new(Semaphore::new(WATCH_HISTORY_READS_MAX)),
            history_cache: Mutex::default(),
            watch_stats: Arc::default(),
        })
    }

    /// Called after a snapshot at `revision` was installed. The skipped revisions were never
    /// published, so every stream reads them from history.
    pub(crate) fn reset(&self, revision: i64) {
        *self.history_cache.lock() = HistoryCache::default();
        let mut streams = self.streams.write();
        {
            let mut ring = self.ring.write();
            ring.revisions.clear();
            ring.bytes = 0;
            ring.published = ring.published.max(revision);
        }
        streams.notify_all(revision);
        streams.notified = streams.notified.max(revision);
        self.wake(&mut streams);
    }

    /// Evicts the events that were already cached at the last call; they remain in the history.
    pub(crate) fn evict_old(&self) {
        let evicted = self.ring.write().evict_old();
        let history_cache = std::mem::take(&mut *self.history_cache.lock());
        drop((evicted, history_cache));
    }

    /// Evicts the events that all streams have fetched, except the newest.
    fn evict_delivered(&self) {
        // The apply loop must not wait for a fan-out round.
        let Some(streams) = self.streams.try_write() else { return };
        let pending = streams.registered.values().map(|it| it.stream.pending());
        let needed = pending.map(|pending| pending.unwrap_or(streams.notified + 1)).min();
        let mut ring = self.ring.write();
        ring.fresh_bytes = 0;
        ring.evict_while(|ring, oldest| {
            ring.bytes > EVENT_RING_DELIVERED_BYTES && needed.is_none_or(|needed| oldest < needed)
        });
    }

    /// Wakes the notified streams, or leaves that to [`Hub::run_fan_out`] if there are many.
    fn wake(&self, streams: &mut Streams) {
        self.hand_over_crowds(streams);
        match streams.subscriptions.to_wake.len() {
            0 => {}
            count if count <= WATCH_FAN_OUT_INLINE_MAX => {
                streams.subscriptions.take_to_wake().iter().for_each(|stream| stream.wake());
            }
            _ => self.fan_out_needed.notify_one(),
        }
    }

    /// Leaves the notified crowds to [`Hub::run_crowds`].
    fn hand_over_crowds(&self, streams: &Streams) {
        if !streams.subscriptions.crowds_to_wake.is_empty() {
            self.crowds_notified.notify_one();
        }
    }

    /// Notifies and wakes streams for all published revisions.
    fn notify_and_wake(&self, streams: &mut Streams) {
        streams.notify(&self.ring);
        self.wake(streams);
    }

    /// Counts of streams and watchers.
    pub(crate) fn watch_stats(&self) -> &Arc<WatchStats> {
        &self.watch_stats
    }

    /// Permits for reads of the MVCC history.
    pub(crate) fn history_permits(&self) -> &Arc<Semaphore> {
        &self.history_permits
    }

    /// The last revision that was published.
    pub(crate) fn published(&self) -> i64 {
        self.ring.read().published
    }

    /// Registers a stream without subscriptions. Streams with the same non-zero `connection` share
    /// a task.
    pub(crate) fn register(self: &Arc<Self>, connection: u64) -> Registration {
        let mut streams = self.streams.write();
        self.notify_and_wake(&mut streams);
        let id = StreamId { connection, number: streams.next_number };
        streams.next_number += 1;
        let stream = Arc::<StreamNotifier>::default();
        let registered = StreamEntry { stream: Arc::clone(&stream), ranges: HashMap::new() };
        streams.registered.insert(id, registered);
        self.stream_count.store(streams.registered.len(), Ordering::Release);
        Registration { hub: Arc::clone(self), id, stream }
    }
}

impl Hub {
    /// Publishes consecutive revisions, after their writes are visible. Runs in the apply loop, so
    /// it must not wait for a socket.
    pub(crate) fn publish(&self, events: &[Arc<RevisionEvents>]) {
        let has_grown = {
            let mut ring = self.ring.write();
            for revision in events {
                ring.push(revision);
            }
            ring.trim();
            ring.fresh_bytes > EVENT_RING_DELIVERED_BYTES
        };
        if has_grown {
            self.evict_delivered();
        }
        // A stream that registers after this load sees the published revisions.
        match self.stream_count.load(Ordering::Acquire) {
            // The first stream to register advances `notified`.
            0 => {}
            count if count <= WATCH_FAN_OUT_INLINE_MAX => {
                self.notify_and_wake(&mut self.streams.write());
            }
            _ => self.fan_out_needed.notify_one(),
        }
    }
}

impl Streams {
    /// Notifies the subscribers of the revisions published since the last call.
    fn notify(&mut self, ring: &RwLock<Ring>) {
        let (revisions, published) = {
            let ring = ring.read();
            holds!(self.notified <= ring.published, "streams know of revision {}", self.notified);
            if ring.published == self.notified {
                return;
            }
            if self.registered.is_empty() {
                self.notified = ring.published;
                return;
            }
            (ring.recent(self.notified + 1, usize::MAX), ring.published)
        };
        match revisions {
            Some(revisions) => {
                self.subscriptions.begin_pass();
                for revision in &revisions {
                    for kv in revision.events.iter().filter_map(|event| event.kv.as_ref()) {
                        self.subscriptions.notify(&kv.key, revision.revision);
                    }
                }
            }
            // The ring has evicted them already.
            None => self.notify_all(published),
        }
        self.notified = published;
    }

    /// Notifies every stream, whatever it subscribes to.
    fn notify_all(&mut self, up_to: i64) {
        self.unindexed = self.unindexed.max(up_to);
        let pending = self.notified + 1;
        let all = self.registered.values().map(|registered| &registered.stream);
        self.subscriptions.to_wake.extend(all.filter(|stream| stream.notify(pending)).cloned());
    }
}

// === impl Registration ===

impl Registration {
    /// Subscribes to a range. Notification is guaranteed only for revisions after the returned one.
    pub(crate) fn subscribe(&self, range: KeyRange<'_>) -> i64 {
        let mut streams = self.hub.streams.write();
        let streams = &mut *streams;
        self.hub.notify_and_wake(streams);
        if let Some(watched) = WatchedRange::new(range)
            && let Some(registered) = streams.registered.get_mut(&self.id)
        {
            let count = registered.ranges.entry(watched.clone()).or_default();
            *count += 1;
            if *count == 1 {
                streams.subscriptions.add(watched, self.id, &self.stream);
            }
        }
        streams.notified
    }

    /// Undoes one `subscribe`.
    pub(crate) fn unsubscribe(&self, range: KeyRange<'_>) {
        let mut streams = self.hub.streams.write();
        let streams = &mut *streams;
        if let Some(watched) = WatchedRange::new(range)
            && let Some(registered) = streams.registered.get_mut(&self.id)
            && let Some(count) = registered.ranges.get_mut(&watched)
        {
            *count -= 1;
            if *count == 0 {
                registered.ranges.remove(&watched);
                streams.subscriptions.remove(&watched, self.id);
            }
        }
    }

    /// Whether a subscribed range may have changed at `revision` or later, since it was subscribed.
    pub(crate) fn may_have_changed(&self, range: KeyRange<'_>, revision: i64) -> bool {
        let mut streams = self.hub.streams.write();
        streams.unindexed >= revision
            || WatchedRange::new(range)
                .is_some_and(|it| streams.subscriptions.last_change(it) >= revision)
    }

    /// Ready while a revision is pending.
    pub(crate) fn poll_pending(&self, context: &Context<'_>) -> Poll<()> {
        self.stream.poll_pending(context)
    }

    /// Resolves when a revision is pending.
    pub(crate) async fn woken(&self) {
        poll_fn(|context| self.poll_pending(context)).await;
    }

    /// Fetches at most `max` revisions, starting with the first pending one.
    pub(crate) fn fetch(&self, max: usize) -> Fetched {
        // Streams fetch in parallel: each changes only its own notifier.
        let mut streams = self.hub.streams.read();
        if streams.notified < self.hub.published() {
            drop(streams);
            let mut behind = self.hub.streams.write();
            self.hub.notify_and_wake(&mut behind);
            streams = RwLockWriteGuard::downgrade(behind);
        }
        let up_to = streams.notified;
        let Some(from) = self.stream.take_pending() else {
            return Fetched { revisions: Vec::new(), evicted_from: None, up_to, has_more: false };
        };
        holds!(from - 1 <= up_to, "revision {from} is pending at {up_to}");
        let max = max.min(usize::try_from(up_to + 1 - from).unwrap_or(0));
        let Some(revisions) = self.hub.ring.read().recent(from, max) else {
            return Fetched {
                revisions: Vec::new(),
                evicted_from: Some(from),
                up_to,
                has_more: false,
            };
        };
        let last = revisions.last().map_or(up_to, |revision| revision.revision);
        let has_more = last < up_to;
        if has_more {
            self.stream.notify(last + 1);
            self.stream.wake();
        }
        Fetched { revisions, evicted_from: None, up_to: last, has_more }
    }

    /// At most `max` cached revisions starting at `from`, or `None` if that is evicted; and the
    /// last published revision.
    pub(crate) fn recent(&self, from: i64, max: usize) -> (Option<Vec<Arc<EncodedRevision>>>, i64) {
        let ring = self.hub.ring.read();
        (ring.recent(from, max), ring.published)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut streams = self.hub.streams.write();
        let streams = &mut *streams;
        let removed = streams.registered.remove(&self.id);
        self.hub.stream_count.store(streams.registered.len(), Ordering::Release);
        if let Some(registered) = removed {
            for watched in registered.ranges.keys() {
                streams.subscriptions.remove(watched, self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::mvccpb::{Event, KeyValue};
    use kijabi_store_base::limits::EVENT_RING_REVISIONS_MAX;

    use super::*;

    pub(super) fn revision(revision: i64, key: &str) -> Arc<RevisionEvents> {
        let kv =
            KeyValue { key: key.to_owned().into(), mod_revision: revision, ..Default::default() };
        let event = Event { kv: Some(kv), ..Default::default() };
        Arc::new(RevisionEvents { revision, events: vec![event], previous_left_out: false })
    }

    fn numbers(fetched: &Fetched) -> Vec<i64> {
        fetched.revisions.iter().map(|r| r.revision).collect()
    }

    #[test]
    fn fetch_starts_at_the_first_matching_revision() {
        let hub = Hub::new(1);
        let stream = hub.register(0);
        assert_eq!(stream.subscribe(KeyRange::of(b"b", b"c")), 1);
        hub.publish(&[revision(2, "a"), revision(3, "bb"), revision(4, "a")]);
        let fetched = stream.fetch(10);
        assert_eq!(numbers(&fetched), [3, 4]);
        assert_eq!((fetched.up_to, fetched.has_more), (4, false));
        assert!(stream.fetch(10).revisions.is_empty());
    }

    #[test]
    fn bounded_fetch_resumes_where_it_ended() {
        let hub = Hub::new(1);
        let stream = hub.register(0);
        stream.subscribe(KeyRange::of(b"a", b"\0"));
        hub.publish(&(2..=6).map(|r| revision(r, "a")).collect::<Vec<_>>());
        let first = stream.fetch(2);
        assert_eq!((numbers(&first), first.up_to, first.has_more), (vec![2, 3], 3, true));
        assert_eq!(numbers(&stream.fetch(10)), [4, 5, 6]);
    }

    #[test]
    fn revisions_skipped_by_a_snapshot_are_reported_as_evicted() {
        let hub = Hub::new(1);
        let stream = hub.register(0);
        stream.subscribe(KeyRange::of(b"a", b"\0"));
        hub.publish(&[revision(2, "a")]);
        hub.reset(9);
        let fetched = stream.fetch(10);
        assert_eq!((fetched.evicted_from, fetched.up_to), (Some(2), 9));
        hub.publish(&[revision(10, "a")]);
        assert_eq!(numbers(&stream.fetch(10)), [10]);
        assert!(stream.recent(9, 5).0.is_none());
    }

    #[test]
    fn ring_grows_only_for_undelivered_events() {
        let hub = Hub::new(1);
        let stream = hub.register(0);
        stream.subscribe(KeyRange::of(b"a", b"\0"));
        let key = "a".repeat(EVENT_RING_DELIVERED_BYTES / 20);
        (2..42).for_each(|number| hub.publish(&[revision(number, &key)]));
        assert_eq!(numbers(&stream.fetch(100)), (2..42).collect::<Vec<_>>());
        for number in 42..82 {
            hub.publish(&[revision(number, &key)]);
            assert_eq!(numbers(&stream.fetch(100)), [number]);
        }
        assert!(hub.ring.read().bytes < EVENT_RING_DELIVERED_BYTES * 5 / 2);
    }

    #[test]
    fn old_events_are_evicted() {
        let hub = Hub::new(1);
        let stream = hub.register(0);
        hub.publish(&[revision(2, "a"), revision(3, "a")]);
        hub.evict_old();
        assert_eq!(stream.recent(2, 5).0.unwrap().len(), 2);
        hub.publish(&[revision(4, "a")]);
        hub.evict_old();
        assert!(stream.recent(3, 5).0.is_none());
        assert_eq!(stream.recent(4, 5).0.unwrap().len(), 1);
        hub.evict_old();
        assert_eq!(hub.ring.read().bytes, 0);
        assert!(stream.recent(5, 5).0.unwrap().is_empty());
        hub.publish(&[revision(5, "a")]);
        assert_eq!(stream.recent(5, 5).0.unwrap().len(), 1);
    }

    #[test]
    fn the_ring_stays_within_its_bounds() {
        let hub = Hub::new(1);
        let last = EVENT_RING_REVISIONS_MAX as i64 + 10;
        for r in 2..=last {
            hub.publish(&[revision(r, "k")]);
        }
        let stream = hub.register(0);
        assert!(stream.recent(2, 1).0.is_none());
        assert_eq!(stream.recent(last, 5).0.unwrap().len(), 1);
        assert!(hub.ring.read().revisions.len() <= EVENT_RING_REVISIONS_MAX);
    }
}
