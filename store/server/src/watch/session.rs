//! The state of one watch stream: creates and cancels watchers, turns revisions into responses, and
//! catches up unsynced watchers.
//!
//! An unsynced watcher gets events only from catch-up reads. It becomes synced once its position
//! passes the stream's.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kijabi_machine::Caller;
use kijabi_machine::state::StateError;
use kijabi_proto::EtcdError;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use kijabi_store_base::limits::{WATCH_CATCH_UP_BYTES_MAX, WATCH_CATCH_UP_REVISIONS_MAX};
use tokio::task::JoinHandle;

use super::catch_up::{self, HistoryQuery};
use super::index::{INDEXED_WATCHES_MIN, WatcherIndex};
use super::outbox::Outbox;
use super::range_set::RangeSet;
use super::respond::{self, PendingResponse};
use super::watcher::Watcher;
use crate::base::error::Error;
use crate::base::machine_lock::MachineLock;
use crate::hub::encoded::{EncodedRevision, EventRef};
use crate::hub::history_cache::HistoryBatch;
use crate::hub::{Hub, Registration};
use crate::telemetry::metrics::watch_stats::StreamStats;

/// Where a stream's events and headers come from.
#[derive(Clone)]
pub(crate) struct WatchSource {
    /// History and revisions.
    pub(crate) machine: Arc<MachineLock>,
    /// New events.
    pub(crate) hub: Arc<Hub>,
    /// A response header at a revision.
    pub(crate) header: Arc<dyn Fn(i64) -> ResponseHeader + Send + Sync>,
    /// The id of the stream's connection.
    pub(crate) connection: u64,
    /// The size at which responses are fragmented, for watchers that allow it.
    pub(crate) fragment_bytes: usize,
}

/// A running read of the MVCC history.
pub(super) type HistoryRead = JoinHandle<Result<Arc<HistoryBatch>, StateError>>;

/// One stream.
pub(super) struct Session {
    source: WatchSource,
    pub(super) registration: Registration,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    index: Option<Box<WatcherIndex>>,
    /// The ids of the unsynced watchers.
    unsynced: BTreeSet<i64>,
    /// Synced watchers have received all events up to this revision.
    position: i64,
    outbox: Outbox,
    /// Whether the control loop is waiting for room in the outbox.
    awaits_room: bool,
    stats: StreamStats,
    /// Why the last request was denied, until that is reported.
    pub(super) denial: Option<EtcdError>,
}

impl Session {
    pub(super) fn new(source: WatchSource) -> Self {
        let registration = source.hub.register(source.connection);
        let position = source.hub.published();
        let stats = StreamStats::new(source.hub.watch_stats());
        Self {
            source,
            registration,
            watchers: BTreeMap::new(),
            next_id: 0,
            index: None,
            unsynced: BTreeSet::new(),
            position,
            outbox: Outbox::default(),
            awaits_room: false,
            stats,
            denial: None,
        }
    }

    /// The first key of each watcher.
    pub(super) fn watched_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.watchers.values().map(|watcher| watcher.raw_range().0)
    }

    /// Whether more responses may be queued before the client reads.
    fn has_room(&self) -> bool {
        self.outbox.has_room()
    }

    /// Like `has_room`, but registers the caller as waiting if there is none.
    pub(super) fn has_room_or_wait(&mut self) -> bool {
        self.awaits_room = !self.has_room();
        !self.awaits_room
    }

    /// Returns and clears that registration.
    pub(super) fn take_room_waiter(&mut self) -> bool {
        std::mem::take(&mut self.awaits_room)
    }

    /// Whether any watcher needs [`Session::catch_up`].
    pub(super) fn has_unsynced(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// The next bytes to be sent.
    pub(super) fn next_bytes(&mut self) -> Option<Result<Bytes, StateError>> {
        self.outbox.pop()
    }

    fn send(&mut self, response: WatchResponse) {
        self.outbox.push(PendingResponse::new(response));
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        (self.source.header)(revision)
    }

    fn current_header(&self) -> ResponseHeader {
        let revision = self.source.machine.read().revision();
        self.header(revision)
    }

    /// Handles a client's request.
    pub(super) fn handle(&mut self, caller: &Result<Caller, Error>, request: WatchRequest) {
        let _timer = self.source.hub.watch_stats().send_loop.control.start_timer();
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(caller, &request),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.handle_progress_request(),
            None => {}
        }
        self.update_stats();
    }

    /// Updates the watcher metrics.
    fn update_stats(&mut self) {
        self.stats.set(self.watchers.len(), self.unsynced.len());
    }

    fn create(&mut self, caller: &Result<Caller, Error>, request: &WatchCreateRequest) {
        let mut watcher = Watcher::new(request);
        if let Some(reason) = self.rejection_reason(caller, request, &watcher) {
            let response = respond::rejected(self.current_header(), &reason);
            return self.send(response);
        }
        let id = self.assign_id(request.watch_id);
        let published = self.registration.subscribe(watcher.range());
        let current = self.source.machine.read().revision().max(published);
        if request.start_revision == 0 {
            watcher.next_revision = current + 1;
        }
        watcher.unsynced = watcher.next_revision <= published;
        watcher.live_from = published + 1;
        self.unsynced.extend(watcher.unsynced.then_some(id));
        let response = respond::created(self.header(current), id);
        self.send(response);
        self.stats.add_prev_kv(watcher.needs_prev_kv().into());
        if let Some(index) = &mut self.index {
            index.add(id, watcher.range());
        }
        self.watchers.insert(id, watcher);
        if self.index.is_none() && self.watchers.len() >= INDEXED_WATCHES_MIN {
            let index = self.index.insert(Box::default());
            self.watchers.iter().for_each(|(id, watcher)| index.add(*id, watcher.range()));
        }
    }

    fn cancel(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.unregister(id, &watcher);
            let response = respond::canceled(self.current_header(), id);
            self.send(response);
        }
    }

    fn rejection_reason(
        &mut self,
        caller: &Result<Caller, Error>,
        request: &WatchCreateRequest,
        watcher: &Watcher,
    ) -> Option<Cow<'static, str>> {
        if request.start_revision < 0 {
            return Some("etcdserver: mvcc: required revision has been compacted".into());
        }
        let permitted = caller.as_ref().map_err(EtcdError::from).and_then(|caller| {
            // The range as it was sent, where a single zero byte as the end is every key from the
            // first on (GHSA-xg4h).
            let machine = self.source.machine.read();
            let (key, range_end) = watcher.raw_range();
            machine.auth().permit_range(caller, key, range_end).map_err(|e| EtcdError::from(&e))
        });
        if let Err(error) = permitted {
            self.denial = Some(error);
            return Some(error.go_text().into());
        }
        let rejection = if watcher.range().is_empty() {
            Some("mvcc: watcher range is empty")
        } else if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else {
            None
        };
        rejection.map(Cow::from)
    }

    /// The id the client chose, or the next free one.
    fn assign_id(&mut self, requested: i64) -> i64 {
        if requested != 0 {
            return requested;
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Removes a watcher from the indexes and unsubscribes its range.
    fn unregister(&mut self, id: i64, watcher: &Watcher) {
        self.unsynced.remove(&id);
        if let Some(index) = &mut self.index {
            index.remove(id, watcher.range());
        }
        self.stats.add_prev_kv(-i64::from(watcher.needs_prev_kv()));
        self.registration.unsubscribe(watcher.range());
    }

    // === live events ===

    /// Delivers pending revisions from the hub. Returns whether none are left.
    pub(super) fn fetch(&mut self) -> bool {
        let fetched = self.registration.fetch(WATCH_CATCH_UP_REVISIONS_MAX);
        if let Some(evicted_from) = fetched.evicted_from {
            for (id, watcher) in self.watchers.iter_mut().filter(|(_, watcher)| !watcher.unsynced) {
                watcher.next_revision = watcher.next_revision.max(evicted_from);
                // A watcher that missed no events stays synced, so that a compaction cannot cancel
                // it.
                watcher.unsynced = watcher.next_revision <= fetched.up_to
                    && self.registration.may_have_changed(watcher.range(), watcher.next_revision);
                watcher.live_from = fetched.up_to + 1;
                self.unsynced.extend(watcher.unsynced.then_some(*id));
            }
            self.update_stats();
        } else {
            self.deliver(&fetched.revisions, fetched.up_to, |watcher| !watcher.unsynced);
        }
        self.position = self.position.max(fetched.up_to);
        !fetched.has_more
    }

    /// Delivers `revisions`, which cover all up to `up_to`, to the watchers that pass `filter`. An
    /// unmatched watcher may keep its position, since it has no events up to `up_to`.
    fn deliver(
        &mut self,
        revisions: &[Arc<EncodedRevision>],
        up_to: i64,
        filter: impl Fn(&Watcher) -> bool,
    ) {
        let Self { source, watchers, index, unsynced, outbox, stats, .. } = self;
        let (mut delivered, started) = (0, kijabi_common::clock::now());
        let mut deliver_to =
            |id: i64, watcher: &mut Watcher, revisions: &[Arc<EncodedRevision>]| {
                let bytes_max = if watcher.fragment { source.fragment_bytes } else { usize::MAX };
                let mut send = |revision, events: Vec<EventRef>| {
                    delivered += events.len();
                    let header = (source.header)(revision);
                    respond::events(header, id, events, bytes_max, |message| outbox.push(message));
                };
                let (mut events, mut up_to, mut bytes) = (Vec::new(), up_to, 0);
                for (at, revision) in revisions.iter().enumerate() {
                    if watcher.lacks_prev_kv(revision) {
                        // Mark it as unsynced, so that it reads the previous values from history.
                        watcher.unsynced = true;
                        watcher.live_from = up_to + 1;
                        unsynced.insert(id);
                        up_to = revision.revision - 1;
                        break;
                    }
                    let before = events.len();
                    watcher.collect_events(revision, &mut events);
                    bytes += events[before..].iter().map(EventRef::encoded_len).sum::<usize>();
                    // A revision is never split here (WATCH-2), a batch of many may be.
                    if bytes >= WATCH_CATCH_UP_BYTES_MAX && at + 1 < revisions.len() {
                        send(revision.revision, std::mem::take(&mut events));
                        watcher.quiet = false;
                        bytes = 0;
                    }
                }
                if !events.is_empty() {
                    send(up_to, events);
                    watcher.quiet = false;
                }
                watcher.next_revision = watcher.next_revision.max(up_to + 1);
            };
        if let Some(index) = index {
            let matches = index.matches(revisions);
            for (id, slot) in matches.watchers {
                if let Some(watcher) = watchers.get_mut(&id).filter(|watcher| filter(watcher)) {
                    deliver_to(id, watcher, &matches.revisions[slot]);
                }
            }
        } else {
            for (id, watcher) in watchers.iter_mut().filter(|(_, watcher)| filter(watcher)) {
                deliver_to(*id, watcher, revisions);
            }
        }
        stats.delivered(delivered);
        source.hub.watch_stats().send_loop.delivered(delivered, started);
    }

    // === progress ===

    /// Answers a progress request, but only if all watchers are synced (WATCH-3).
    fn handle_progress_request(&mut self) {
        let is_drained = self.fetch();
        let is_synced = is_drained
            && !self.watchers.is_empty()
            && self.watchers.values().all(|watcher| watcher.is_synced_at(self.position));
        if is_synced {
            self.watchers.values_mut().for_each(|watcher| watcher.progress = self.position);
            let response = respond::progress(self.header(self.position), respond::NO_WATCH);
            self.send(response);
        }
    }

    /// Notifies the `progress_notify` watchers that got no events since the last tick.
    pub(super) fn progress_tick(&mut self) {
        let _timer = self.source.hub.watch_stats().send_loop.progress.start_timer();
        if !self.fetch() {
            return;
        }
        let mut due = Vec::new();
        for (id, watcher) in self.watchers.iter_mut().filter(|(_, w)| w.progress_notify) {
            if watcher.quiet && watcher.is_synced_at(self.position) {
                watcher.progress = self.position;
                due.push(*id);
            }
            watcher.quiet = true;
        }
        for id in due {
            let response = respond::progress(self.header(self.position), id);
            self.send(response);
        }
    }

    // === catching up ===

    /// Catches up unsynced watchers from the ring. If it needs the disk, starts and returns that
    /// read.
    pub(super) fn catch_up(&mut self) -> Option<HistoryRead> {
        let query = self.catch_up_from_ring()?;
        Some(catch_up::start(Arc::clone(&self.source.machine), Arc::clone(&self.source.hub), query))
    }

    /// Returns the history that the ring lacks, which is then due to [`Session::finish_catch_up`].
    pub(super) fn catch_up_from_ring(&mut self) -> Option<HistoryQuery> {
        while self.has_room() {
            let from = self.unsynced.iter().filter_map(|id| {
                let watcher = self.watchers.get_mut(id)?;
                watcher.in_catch_up = true;
                Some(watcher.next_revision)
            });
            let from = from.min()?;
            let (recent, published) = self.registration.recent(from, WATCH_CATCH_UP_REVISIONS_MAX);
            let participants = || self.unsynced.iter().filter_map(|id| self.watchers.get(id));
            let complete = recent.filter(|revisions| {
                !participants()
                    .any(|watcher| revisions.iter().any(|revision| watcher.lacks_prev_kv(revision)))
            });
            let Some(revisions) = complete else {
                return Some(HistoryQuery {
                    ranges: watched_ranges(participants()),
                    from,
                    to: published,
                    prev_kv: participants().any(Watcher::needs_prev_kv),
                });
            };
            let next = match revisions.last() {
                Some(last) if revisions.len() == WATCH_CATCH_UP_REVISIONS_MAX => last.revision + 1,
                _ => published + 1,
            };
            let compacted = self.source.machine.read().watchable_revision();
            self.finish_catch_up(&HistoryBatch { revisions, next, compacted });
        }
        None
    }

    /// Delivers a catch-up batch to the watchers that it was read for.
    pub(super) fn finish_catch_up(&mut self, batch: &HistoryBatch) {
        let is_compacted =
            |watcher: &Watcher| watcher.in_catch_up && watcher.next_revision < batch.compacted;
        let compacted =
            self.unsynced.iter().filter(|id| self.watchers.get(id).is_some_and(is_compacted));
        let compacted: Vec<i64> = compacted.copied().collect();
        for id in compacted {
            if let Some(watcher) = self.watchers.remove(&id) {
                self.unregister(id, &watcher);
            }
            // The header's revision is left out, as etcd does.
            let response = respond::compacted(self.header(0), id, batch.compacted);
            self.send(response);
        }
        self.deliver(&batch.revisions, batch.next - 1, |watcher| watcher.in_catch_up);
        self.unsynced.retain(|id| {
            let Some(watcher) = self.watchers.get_mut(id).filter(|it| it.in_catch_up) else {
                return true;
            };
            watcher.in_catch_up = false;
            // A batch has all the previous values that its watchers need, so none has stopped
            // early.
            watcher.next_revision = watcher.next_revision.max(batch.next);
            watcher.unsynced =
                watcher.next_revision <= self.position || watcher.next_revision < watcher.live_from;
            watcher.unsynced
        });
        self.update_stats();
    }
}

fn watched_ranges<'a>(watchers: impl Iterator<Item = &'a Watcher>) -> RangeSet {
    let mut ranges = RangeSet::default();
    watchers.for_each(|watcher| ranges.add(watcher.range()));
    ranges
}
