//! Maps a changed key to the watch streams to notify.
//!
//! Almost all watches are on one key or one prefix, and are found by hash lookups however many
//! there are. Only other ranges are scanned.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use kijabi_machine::KeyRange;
use kijabi_store_base::limits::WATCH_FAN_OUT_INLINE_MAX;

use crate::base::sync::AtomicI64;

/// Wakes a watch stream.
#[derive(Debug, Default)]
pub(crate) struct StreamNotifier {
    /// The first revision with events that the stream has not fetched; 0 for none.
    pending_from: AtomicI64,
    waker: AtomicWaker,
}

/// The ranges with one start key, by their end.
type ByEnd<V> = HashMap<Option<Box<[u8]>>, V>;

/// A value for each watched range, found by any key in it.
#[derive(Debug, Default)]
pub(crate) struct RangeMap<V> {
    keys: HashMap<Box<[u8]>, V>,
    /// By the length of the prefix.
    prefixes: BTreeMap<usize, Prefixes<V>>,
    /// By start key, then by end.
    ranges: BTreeMap<Box<[u8]>, ByEnd<V>>,
}

/// The streams that watch each key.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    subscribers: RangeMap<Subscribers>,
    pass: u64,
    /// Notified streams that have not been woken yet.
    pub(crate) to_wake: Vec<Arc<StreamNotifier>>,
    /// The same for ranges that many streams watch.
    pub(crate) crowds_to_wake: Vec<Arc<StreamNotifier>>,
}

/// The watched prefixes of one length.
#[derive(Debug, Default)]
struct Prefixes<V> {
    values: HashMap<Box<[u8]>, V>,
    /// A bitmap of the prefixes' last bytes. Almost all end with a slash, so most keys skip the
    /// hash lookup.
    last_bytes: u128,
}

/// A bit for the last byte of a prefix.
fn last_byte_bit(prefix: &[u8]) -> u128 {
    1 << (prefix.last().copied().unwrap_or_default() % 128)
}

/// A key range, classified for lookup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum WatchedRange {
    Key(Box<[u8]>),
    Prefix(Box<[u8]>),
    Range(Box<[u8]>, Option<Box<[u8]>>),
}

/// Sorts by connection, so that a connection's streams are woken together and its task runs only
/// once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId {
    pub(crate) connection: u64,
    pub(crate) number: u64,
}

/// The streams that watch one range.
#[derive(Debug, Default)]
struct Subscribers {
    /// The last pass in which they were notified.
    notified_pass: u64,
    /// The last revision that changed one of the keys.
    changed: i64,
    streams: BTreeMap<StreamId, Arc<StreamNotifier>>,
}

// === impl StreamNotifier ===

impl StreamNotifier {
    /// Marks `revision` as pending, unless an earlier one is. Returns whether the stream must be
    /// woken.
    pub(crate) fn notify(&self, revision: i64) -> bool {
        // No race: others than its stream modify it only under the hub's write lock.
        let is_first = self.pending_from.load(Ordering::Relaxed) == 0;
        if is_first {
            self.pending_from.store(revision, Ordering::Release);
        }
        is_first
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// The first pending revision.
    pub(crate) fn pending(&self) -> Option<i64> {
        Some(self.pending_from.load(Ordering::Relaxed)).filter(|pending| *pending != 0)
    }

    /// Returns and clears the first pending revision.
    pub(crate) fn take_pending(&self) -> Option<i64> {
        let pending = self.pending_from.swap(0, Ordering::Relaxed);
        (pending != 0).then_some(pending)
    }

    /// Ready while a revision is pending.
    pub(crate) fn poll_pending(&self, context: &Context<'_>) -> Poll<()> {
        let is_pending = || self.pending_from.load(Ordering::Acquire) != 0;
        if !is_pending() {
            self.waker.register(context.waker());
            if !is_pending() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

// === impl WatchedRange ===

impl WatchedRange {
    /// `None` for an empty range.
    pub(crate) fn new(range: KeyRange<'_>) -> Option<Self> {
        if range.is_empty() {
            return None;
        }
        Some(match range {
            KeyRange::One(key) => Self::Key(key.into()),
            KeyRange::Between { from, to: Some(to) } if is_prefix_end(from, to) => {
                Self::Prefix(from.into())
            }
            KeyRange::Between { from, to } => Self::Range(from.into(), to.map(Into::into)),
        })
    }
}

/// Whether the keys from `prefix` up to `end` are those that begin with `prefix`.
fn is_prefix_end(prefix: &[u8], end: &[u8]) -> bool {
    let incrementable = prefix.iter().rposition(|byte| *byte != 0xff);
    incrementable.is_some_and(|last| {
        end.len() == last + 1 && end[..last] == prefix[..last] && end[last] == prefix[last] + 1
    })
}

// === impl RangeMap ===

impl<V: Default> RangeMap<V> {
    /// The value of a range, which is added if it is new.
    pub(crate) fn entry(&mut self, watched: WatchedRange) -> &mut V {
        match watched {
            WatchedRange::Key(key) => self.keys.entry(key).or_default(),
            WatchedRange::Prefix(prefix) => {
                let prefixes = self.prefixes.entry(prefix.len()).or_default();
                prefixes.last_bytes |= last_byte_bit(&prefix);
                prefixes.values.entry(prefix).or_default()
            }
            WatchedRange::Range(from, to) => {
                self.ranges.entry(from).or_default().entry(to).or_default()
            }
        }
    }

    /// Changes the value of a range, and removes the range if `update` returns true.
    pub(crate) fn remove_if(
        &mut self,
        watched: &WatchedRange,
        update: impl FnOnce(&mut V) -> bool,
    ) {
        match watched {
            WatchedRange::Key(key) => remove(&mut self.keys, key, update),
            WatchedRange::Prefix(prefix) => {
                if let Some(prefixes) = self.prefixes.get_mut(&prefix.len()) {
                    remove(&mut prefixes.values, prefix, update);
                    if prefixes.values.is_empty() {
                        self.prefixes.remove(&prefix.len());
                    }
                }
            }
            WatchedRange::Range(from, to) => {
                if let Some(ends) = self.ranges.get_mut(from) {
                    remove(ends, to, update);
                    if ends.is_empty() {
                        self.ranges.remove(from);
                    }
                }
            }
        }
    }

    /// Visits the values of the ranges that hold `key`.
    pub(crate) fn visit(&mut self, key: &[u8], mut visit: impl FnMut(&mut V)) {
        if let Some(value) = self.keys.get_mut(key) {
            visit(value);
        }
        for (length, prefixes) in &mut self.prefixes {
            let Some(prefix) = key.get(..*length) else { break };
            if prefixes.last_bytes & last_byte_bit(prefix) != 0
                && let Some(value) = prefixes.values.get_mut(prefix)
            {
                visit(value);
            }
        }
        let started_before = (Bound::Unbounded, Bound::Included(key));
        for (end, value) in
            self.ranges.range_mut::<[u8], _>(started_before).flat_map(|(_, ends)| ends)
        {
            if end.as_ref().is_none_or(|end| key < &end[..]) {
                visit(value);
            }
        }
    }
}

// === impl Subscriptions ===

impl Subscriptions {
    /// Subscribes a stream to a range.
    pub(crate) fn add(
        &mut self,
        watched: WatchedRange,
        id: StreamId,
        stream: &Arc<StreamNotifier>,
    ) {
        self.subscribers.entry(watched).streams.insert(id, Arc::clone(stream));
    }

    /// Unsubscribes a stream from a range.
    pub(crate) fn remove(&mut self, watched: &WatchedRange, id: StreamId) {
        self.subscribers.remove_if(watched, |subscribers| {
            subscribers.streams.remove(&id);
            subscribers.streams.is_empty()
        });
    }

    /// The last revision notified for a subscribed range.
    pub(crate) fn last_change(&mut self, watched: WatchedRange) -> i64 {
        self.subscribers.entry(watched).changed
    }

    /// Starts a notification pass over newer revisions.
    pub(crate) fn begin_pass(&mut self) {
        self.pass += 1;
    }

    /// Notifies the watchers of `key` of a change at `revision`. Streams already notified in this
    /// pass will see it anyway.
    pub(crate) fn notify(&mut self, key: &[u8], revision: i64) {
        self.subscribers.visit(key, |subscribers| {
            let is_crowd = subscribers.streams.len() > WATCH_FAN_OUT_INLINE_MAX;
            let to_wake = if is_crowd { &mut self.crowds_to_wake } else { &mut self.to_wake };
            subscribers.notify(self.pass, revision, to_wake);
        });
    }

    /// Takes the notified streams, which the caller must wake.
    pub(crate) fn take_to_wake(&mut self) -> Vec<Arc<StreamNotifier>> {
        std::mem::take(&mut self.to_wake)
    }
}

fn remove<K: std::hash::Hash + Eq, V>(
    all: &mut HashMap<K, V>,
    key: &K,
    update: impl FnOnce(&mut V) -> bool,
) {
    if all.get_mut(key).is_some_and(update) {
        all.remove(key);
    }
}

impl Subscribers {
    fn notify(&mut self, pass: u64, revision: i64, to_wake: &mut Vec<Arc<StreamNotifier>>) {
        self.changed = revision;
        if self.notified_pass != pass {
            self.notified_pass = pass;
            to_wake.extend(self.streams.values().filter(|stream| stream.notify(revision)).cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn prefixes_are_recognised() {
        for (from, to, prefix) in [
            (&b"a"[..], &b"b"[..], true),
            (b"a/", b"a0", true),
            (b"a\xff", b"b", true),
            (b"a\xff\xff", b"b", true),
            (b"a", b"c", false),
            (b"a", b"b0", false),
            (b"ab", b"b", false),
            (b"\xff", b"\0", false),
        ] {
            let watched = WatchedRange::new(KeyRange::Between { from, to: Some(to) });
            assert_eq!(matches!(watched, Some(WatchedRange::Prefix(_))), prefix, "{from:?} {to:?}");
        }
        assert_eq!(WatchedRange::new(KeyRange::of(b"b", b"a")), None);
    }

    fn stream_id(number: usize) -> StreamId {
        StreamId { connection: number as u64 % 3, number: number as u64 }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0_u8), Just(b'a'), Just(b'b'), Just(255)], 1..4)
    }

    fn range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        let prefix = key().prop_map(|from| {
            let mut to = from.clone();
            while to.last() == Some(&255) {
                to.pop();
            }
            match to.last_mut() {
                Some(last) => *last += 1,
                None => to.push(0),
            }
            (from, to)
        });
        let one = key().prop_map(|key| (key, Vec::new()));
        let rest = key().prop_map(|from| (from, vec![0]));
        prop_oneof![one, prefix, (key(), key()), rest]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// Exactly the streams whose range contains a key are notified of it.
        #[test]
        fn only_matching_streams_are_notified(
            ranges in proptest::collection::vec((range(), any::<bool>()), 1..12),
            keys in proptest::collection::vec(key(), 1..8),
        ) {
            let mut subscriptions = Subscriptions::default();
            let streams: Vec<Arc<StreamNotifier>> = ranges.iter().map(|_| Arc::default()).collect();
            for (id, ((from, to), _)) in ranges.iter().enumerate() {
                if let Some(watched) = WatchedRange::new(KeyRange::of(from, to)) {
                    subscriptions.add(watched, stream_id(id), &streams[id]);
                }
            }
            for (id, ((from, to), stays)) in ranges.iter().enumerate() {
                if let Some(watched) = WatchedRange::new(KeyRange::of(from, to)).filter(|_| !stays) {
                    subscriptions.remove(&watched, stream_id(id));
                }
            }
            subscriptions.begin_pass();
            for (index, key) in keys.iter().enumerate() {
                subscriptions.notify(key, index as i64 + 1);
            }
            for (id, ((from, to), stays)) in ranges.iter().enumerate() {
                let range = KeyRange::of(from, to);
                let first = keys.iter().position(|key| *stays && range.contains(key));
                prop_assert_eq!(streams[id].take_pending(), first.map(|index| index as i64 + 1));
            }
            for (id, ((from, to), _)) in ranges.iter().enumerate() {
                if let Some(watched) = WatchedRange::new(KeyRange::of(from, to)) {
                    subscriptions.remove(&watched, stream_id(id));
                }
            }
            let RangeMap { keys, prefixes, ranges } = subscriptions.subscribers;
            prop_assert!(keys.is_empty() && prefixes.is_empty() && ranges.is_empty());
        }
    }
}
