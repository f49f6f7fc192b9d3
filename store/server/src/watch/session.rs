//! The state of one watch stream: its watches, its position, and the responses to be sent.
//!
//! Owns: creating and cancelling watches, turning revisions into responses, catching up. Must not
//! know: the socket. A newcomer's trap: a watch that is behind is fed by rounds of catching up
//! only; it joins the live ones in the moment its position passes the stream's.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kijabi_base::limits::{WATCH_CATCH_UP_BYTES_MAX, WATCH_CATCH_UP_REVISIONS_MAX};
use kijabi_machine::Caller;
use kijabi_machine::state::StateError;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::task::JoinHandle;

use super::catch_up::{self, Wanted};
use super::coverage::Coverage;
use super::index::{INDEXED_WATCHES_MIN, Index};
use super::outbox::Outbox;
use super::respond::{self, Message};
use super::watcher::Watcher;
use crate::error::Error;
use crate::hub::encoded::{Encoded, Part};
use crate::hub::rounds::Round;
use crate::hub::{Hub, Registration};
use crate::machine_lock::MachineLock;
use crate::metrics::tally::Share;
use crate::status::EtcdError;

/// Where a stream's events and headers come from.
#[derive(Clone)]
pub(crate) struct Source {
    /// History and revisions.
    pub(crate) machine: Arc<MachineLock>,
    /// New events.
    pub(crate) hub: Arc<Hub>,
    /// A response header at a revision.
    pub(crate) header: Arc<dyn Fn(i64) -> ResponseHeader + Send + Sync>,
    /// On which connection the stream is.
    pub(crate) connection: u64,
    /// Size from which a response to a watch that allows it is split.
    pub(crate) fragment_bytes: usize,
}

/// A reading of history under way.
pub(super) type Reading = JoinHandle<Result<Arc<Round>, StateError>>;

/// One stream.
pub(super) struct Session {
    source: Source,
    pub(super) registration: Registration,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    index: Option<Box<Index>>,
    /// The watches that are behind.
    behind: BTreeSet<i64>,
    /// Live watches have been given everything up to here.
    position: i64,
    outbox: Outbox,
    /// Whether the outbox is full and somebody waits for it not to be.
    room_wished: bool,
    share: Share,
}

impl Session {
    pub(super) fn new(source: Source) -> Self {
        let registration = source.hub.register(source.connection);
        let position = source.hub.published();
        let share = Share::new(source.hub.tally());
        Self {
            source,
            registration,
            watchers: BTreeMap::new(),
            next_id: 0,
            index: None,
            behind: BTreeSet::new(),
            position,
            outbox: Outbox::default(),
            room_wished: false,
            share,
        }
    }

    /// Whether more responses may be made; if not, the client must read first.
    fn has_room(&self) -> bool {
        self.outbox.has_room()
    }

    /// The same, and if there is none, it is remembered that somebody waits for it.
    pub(super) fn has_room_or_wish(&mut self) -> bool {
        self.room_wished = !self.has_room();
        !self.room_wished
    }

    /// Whether somebody waits for room.
    pub(super) fn take_wish_for_room(&mut self) -> bool {
        std::mem::take(&mut self.room_wished)
    }

    /// Whether watches are behind, which [`Session::catch_up`] mends.
    pub(super) fn is_behind(&self) -> bool {
        !self.behind.is_empty()
    }

    /// The next bytes to be sent.
    pub(super) fn next_bytes(&mut self) -> Option<Result<Bytes, StateError>> {
        self.outbox.pop()
    }

    fn send(&mut self, response: WatchResponse) {
        self.outbox.push(Message::of(response));
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        (self.source.header)(revision)
    }

    fn header_now(&self) -> ResponseHeader {
        let revision = self.source.machine.read().revision();
        self.header(revision)
    }

    /// Carries out a client's request.
    pub(super) fn handle(&mut self, caller: &Result<Caller, Error>, request: WatchRequest) {
        let _timer = self.source.hub.tally().send_loop.control.start_timer();
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(caller, &request),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.answer_progress(),
            None => {}
        }
        self.tally();
    }

    /// Counts its watches.
    fn tally(&mut self) {
        self.share.set(self.watchers.len(), self.behind.len());
    }

    fn create(&mut self, caller: &Result<Caller, Error>, request: &WatchCreateRequest) {
        let mut watcher = Watcher::of(request);
        if let Some(reason) = self.refusal(caller, request, &watcher) {
            let response = respond::refused(self.header_now(), &reason);
            return self.send(response);
        }
        let id = self.assign_id(request.watch_id);
        let published = self.registration.cover(watcher.range());
        let now = self.source.machine.read().revision().max(published);
        if request.start_revision == 0 {
            watcher.next = now + 1;
        }
        watcher.behind = watcher.next <= published;
        watcher.live_from = published + 1;
        self.behind.extend(watcher.behind.then_some(id));
        let response = respond::created(self.header(now), id);
        self.send(response);
        self.share.previous(watcher.wants_previous().into());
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
            self.after_leaving(id, &watcher);
            let response = respond::canceled(self.header_now(), id);
            self.send(response);
        }
    }

    fn refusal(
        &self,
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
            let (key, range_end) = watcher.as_sent();
            machine.auth().permit_range(caller, key, range_end).map_err(|e| EtcdError::from(&e))
        });
        if let Err(error) = permitted {
            return Some(error.go_text().into());
        }
        let refusal = if watcher.range().is_empty() {
            Some("mvcc: watcher range is empty")
        } else if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else {
            None
        };
        refusal.map(Cow::from)
    }

    /// The id the client chose, or the next free one.
    fn assign_id(&mut self, chosen: i64) -> i64 {
        if chosen != 0 {
            return chosen;
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// What only this watch wanted does not wake the stream any more.
    fn after_leaving(&mut self, id: i64, watcher: &Watcher) {
        self.behind.remove(&id);
        if let Some(index) = &mut self.index {
            index.remove(id, watcher.range());
        }
        self.share.previous(-i64::from(watcher.wants_previous()));
        self.registration.uncover(watcher.range());
    }

    // === live events ===

    /// Takes what was published and touches this stream. Returns whether everything was taken.
    pub(super) fn pick_up(&mut self) -> bool {
        let pickup = self.registration.pick_up(WATCH_CATCH_UP_REVISIONS_MAX);
        if let Some(lost_from) = pickup.lost_from {
            for (id, watcher) in self.watchers.iter_mut().filter(|(_, watcher)| !watcher.behind) {
                watcher.next = watcher.next.max(lost_from);
                // One that has missed nothing must not be lost to a compaction.
                watcher.behind = watcher.next <= pickup.upto
                    && self.registration.may_have_changed(watcher.range(), watcher.next);
                watcher.live_from = pickup.upto + 1;
                self.behind.extend(watcher.behind.then_some(*id));
            }
            self.tally();
        } else {
            self.deliver(&pickup.revisions, pickup.upto, |watcher| !watcher.behind);
        }
        self.position = self.position.max(pickup.upto);
        !pickup.more
    }

    /// Gives the watches chosen their events of `revisions`, which reach up to `upto`. One that
    /// they do not touch may keep its position: nothing from there to `upto` is for it.
    fn deliver(
        &mut self,
        revisions: &[Arc<Encoded>],
        upto: i64,
        chosen: impl Fn(&Watcher) -> bool,
    ) {
        let Self { source, watchers, index, behind, outbox, share, .. } = self;
        let (mut delivered, begun) = (0, kijabi_base::clock::now());
        let mut give = |id: i64, watcher: &mut Watcher, revisions: &[Arc<Encoded>]| {
            let bytes_max = if watcher.fragment { source.fragment_bytes } else { usize::MAX };
            let mut send = |revision, events: Vec<Part>| {
                delivered += events.len();
                let header = (source.header)(revision);
                respond::events(header, id, events, bytes_max, |message| outbox.push(message));
            };
            let (mut events, mut upto, mut bytes) = (Vec::new(), upto, 0);
            for (at, revision) in revisions.iter().enumerate() {
                if watcher.misses_previous(revision) {
                    // It reads them from history, as if it had been too slow for the ring.
                    watcher.behind = true;
                    watcher.live_from = upto + 1;
                    behind.insert(id);
                    upto = revision.revision - 1;
                    break;
                }
                let had = events.len();
                watcher.take(revision, &mut events);
                bytes += events[had..].iter().map(Part::encoded_len).sum::<usize>();
                // A revision is never split here (WATCH-2), a batch of many may be.
                if bytes >= WATCH_CATCH_UP_BYTES_MAX && at + 1 < revisions.len() {
                    send(revision.revision, std::mem::take(&mut events));
                    watcher.quiet = false;
                    bytes = 0;
                }
            }
            if !events.is_empty() {
                send(upto, events);
                watcher.quiet = false;
            }
            watcher.next = watcher.next.max(upto + 1);
        };
        if let Some(index) = index {
            let touched = index.touched(revisions);
            for (id, place) in touched.watches {
                if let Some(watcher) = watchers.get_mut(&id).filter(|watcher| chosen(watcher)) {
                    give(id, watcher, &touched.revisions[place]);
                }
            }
        } else {
            for (id, watcher) in watchers.iter_mut().filter(|(_, watcher)| chosen(watcher)) {
                give(*id, watcher, revisions);
            }
        }
        share.delivered(delivered);
        source.hub.tally().send_loop.delivered(delivered, begun);
    }

    // === progress ===

    /// Answers a progress request, if every watch has been given everything (WATCH-3).
    fn answer_progress(&mut self) {
        let all_taken = self.pick_up();
        let told = all_taken
            && !self.watchers.is_empty()
            && self.watchers.values().all(|watcher| watcher.has_progressed(self.position));
        if told {
            self.watchers.values_mut().for_each(|watcher| watcher.progress = self.position);
            let response = respond::progress(self.header(self.position), respond::NO_WATCH);
            self.send(response);
        }
    }

    /// Tells progress to the watches that want it and were sent nothing since the last tick.
    pub(super) fn progress_tick(&mut self) {
        let _timer = self.source.hub.tally().send_loop.progress.start_timer();
        if !self.pick_up() {
            return;
        }
        let mut due = Vec::new();
        for (id, watcher) in self.watchers.iter_mut().filter(|(_, w)| w.progress_notify) {
            if watcher.quiet && watcher.has_progressed(self.position) {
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

    /// Does what can be done at once for watches that are behind; if history must be read from
    /// disk, returns that reading.
    pub(super) fn catch_up(&mut self) -> Option<Reading> {
        while self.has_room() {
            let from = self.behind.iter().filter_map(|id| {
                let watcher = self.watchers.get_mut(id)?;
                watcher.in_round = true;
                Some(watcher.next)
            });
            let from = from.min()?;
            let (recent, published) = self.registration.recent(from, WATCH_CATCH_UP_REVISIONS_MAX);
            let participants = || self.behind.iter().filter_map(|id| self.watchers.get(id));
            let complete = recent.filter(|revisions| {
                !participants().any(|watcher| {
                    revisions.iter().any(|revision| watcher.misses_previous(revision))
                })
            });
            let Some(revisions) = complete else {
                let wanted = Wanted {
                    coverage: coverage(participants()),
                    from,
                    to: published,
                    previous: participants().any(Watcher::wants_previous),
                };
                let machine = Arc::clone(&self.source.machine);
                return Some(catch_up::start(machine, Arc::clone(&self.source.hub), wanted));
            };
            let next = match revisions.last() {
                Some(last) if revisions.len() == WATCH_CATCH_UP_REVISIONS_MAX => last.revision + 1,
                _ => published + 1,
            };
            let compacted = self.source.machine.read().compacted_revision();
            self.finish_round(&Round { revisions, next, compacted });
        }
        None
    }

    /// Gives the watches of a round what it read.
    pub(super) fn finish_round(&mut self, round: &Round) {
        let is_lost = |watcher: &Watcher| watcher.in_round && watcher.next < round.compacted;
        let lost = self.behind.iter().filter(|id| self.watchers.get(id).is_some_and(is_lost));
        let lost: Vec<i64> = lost.copied().collect();
        for id in lost {
            if let Some(watcher) = self.watchers.remove(&id) {
                self.after_leaving(id, &watcher);
            }
            // The header's revision is left out, as etcd does.
            let response = respond::compacted(self.header(0), id, round.compacted);
            self.send(response);
        }
        self.deliver(&round.revisions, round.next - 1, |watcher| watcher.in_round);
        self.behind.retain(|id| {
            let Some(watcher) = self.watchers.get_mut(id).filter(|it| it.in_round) else {
                return true;
            };
            watcher.in_round = false;
            // A round has all previous values that its watches want, so none has stopped short.
            watcher.next = watcher.next.max(round.next);
            watcher.behind = watcher.next <= self.position || watcher.next < watcher.live_from;
            watcher.behind
        });
        self.tally();
    }
}

fn coverage<'a>(watchers: impl Iterator<Item = &'a Watcher>) -> Coverage {
    let mut coverage = Coverage::default();
    watchers.for_each(|watcher| coverage.add(watcher.range()));
    coverage
}
