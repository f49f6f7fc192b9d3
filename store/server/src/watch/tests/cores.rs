//! Checks the watch invariants while the apply loop, the fan-out and streams run on other threads.
//!
//! A stream polls only after it was woken, so a lost wake-up shows as missing events.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Wake, Waker};

use kijabi_interleave::{Job, exhaustive, together, wait_for};
use kijabi_machine::{Caller, KeyRange, RevisionEvents};
use kijabi_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kijabi_proto::mvccpb::{Event, KeyValue};
use kijabi_store_base::limits::WATCH_FAN_OUT_INLINE_MAX;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Builder;

use super::{Session, WatchSource, cancel, create, progress, request, take_responses};
use crate::hub::Hub;
use crate::hub::history_cache::HistoryBatch;
use crate::tests::member::{Member, Planted, explore};
use crate::tests::model::Span;
use crate::watch::catch_up;
use crate::watch::respond::NO_WATCH;

const SEEDS: u64 = 300;
const REQUESTS: i64 = 7;

#[test]
fn every_watcher_gets_every_event_once_in_order_and_before_progress() {
    let reached = explore(SEEDS, None, scenario).unwrap();
    assert_eq!(reached, ["cached history", "compacted", "history", "progress"]);
}

#[test]
fn events_that_are_published_before_their_revision_are_found() {
    let failure = explore(SEEDS, Some(Planted::EarlyEvents), scenario).unwrap_err();
    assert!(failure.contains("is ahead of the reads"), "{failure}");
}

#[test]
fn a_stream_that_subscribes_at_any_moment_is_woken_for_all_later_revisions() {
    let scenario = || {
        let (hub, published) = (Hub::new(1), Arc::new(Flag::default()));
        let (publisher, done) = (Arc::clone(&hub), Arc::clone(&published));
        let publish = move || {
            for revision in 2..4 {
                let kv = Some(KeyValue { key: "a".into(), ..Default::default() });
                let events = vec![Event { kv, ..Default::default() }];
                let events = RevisionEvents { revision, events, previous_left_out: false };
                publisher.publish(&[Arc::new(events)]);
            }
            done.wake();
        };
        let watch = move || {
            let (stream, mut got) = (hub.register(0), Vec::new());
            let subscribed = stream.subscribe(KeyRange::of(b"a", b""));
            poll_until(&published, |context| {
                while stream.poll_pending(context).is_ready() {
                    got.extend(stream.fetch(1).revisions.iter().map(|it| it.revision));
                }
            });
            assert_eq!(got, (subscribed + 1..4).collect::<Vec<_>>());
        };
        together(vec![Box::new(publish), Box::new(watch)]);
    };
    exhaustive(3, scenario).unwrap();
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

/// Polls as a runtime does: once, and then after each wake-up, until `end` is set.
fn poll_until(end: &Flag, mut poll: impl FnMut(&mut Context<'_>)) {
    let woken = Arc::new(Flag(true.into()));
    let waker = Waker::from(Arc::clone(&woken));
    while woken.0.swap(false, SeqCst) {
        poll(&mut Context::from_waker(&waker));
        wait_for(|| (woken.0.load(SeqCst) || end.0.load(SeqCst)).then_some(()));
    }
}

fn scenario(member: &Arc<Member>, rng: &mut SmallRng) {
    // With many streams, the fan-out task notifies instead of the apply loop.
    let idle = if rng.random() { WATCH_FAN_OUT_INLINE_MAX + 1 } else { 0 };
    let idle: Vec<_> = (0..idle).map(|_| member.hub.register(0)).collect();
    for stream in &idle {
        stream.subscribe(KeyRange::of(b"a", b""));
    }
    let ends = Arc::new(Ends::default());
    let mut job = |work: fn(&Member, &Ends, &mut SmallRng)| -> Job {
        let (member, ends, mut rng) = (member.clone(), ends.clone(), SmallRng::from_rng(rng));
        Box::new(move || work(&member, &ends, &mut rng))
    };
    together(vec![job(apply), job(fan_out), job(client), job(client)]);
}

#[derive(Default)]
struct Ends {
    applied: Flag,
    notified: Flag,
}

fn apply(member: &Member, ends: &Ends, rng: &mut SmallRng) {
    member.apply_rest(rng);
    ends.applied.0.store(true, SeqCst);
}

/// Also evicts events, as the member's timer does.
fn fan_out(member: &Member, ends: &Ends, rng: &mut SmallRng) {
    // On a stopped clock no round takes time, so a seed replays exactly.
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _entered = runtime.enter();
    let crowds = Arc::clone(&member.hub).run_crowds();
    let mut task = pin!(futures::future::join(Arc::clone(&member.hub).run_fan_out(), crowds));
    poll_until(&ends.applied, |context| {
        (0..rng.random_range(0..3)).for_each(|_| member.hub.evict_old());
        assert!(task.as_mut().poll(context).is_pending());
    });
    ends.notified.0.store(true, SeqCst);
}

fn client(member: &Member, ends: &Ends, rng: &mut SmallRng) {
    let session = Session::new(WatchSource {
        machine: Arc::clone(&member.machine),
        hub: Arc::clone(&member.hub),
        header: Arc::new(|revision| ResponseHeader { revision, ..Default::default() }),
        connection: 0,
        fragment_bytes: usize::MAX,
    });
    let mut stream = Stream { member, session, history: None, due: BTreeMap::new() };
    for id in 1..=REQUESTS {
        match rng.random_range(0..8) {
            0 => stream.session.handle(&Ok(Caller::Member), cancel(rng.random_range(0..id))),
            1 | 2 => stream.session.handle(&Ok(Caller::Member), progress()),
            3 => stream.session.progress_tick(),
            _ => stream.create(id, rng),
        }
        stream.receive();
        for _ in 0..rng.random_range(0..3) {
            stream.step(&Context::from_waker(Waker::noop()));
        }
    }
    poll_until(&ends.notified, |context| while stream.step(context) {});
    for (id, due) in &stream.due {
        assert_eq!(due.front().map(revision_of), None, "watcher {id} misses an event");
    }
}

struct Stream<'a> {
    member: &'a Member,
    session: Session,
    /// Read, but not yet delivered.
    history: Option<Arc<HistoryBatch>>,
    /// The events that each watcher has still to get.
    due: BTreeMap<i64, VecDeque<Event>>,
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

impl Stream<'_> {
    fn create(&mut self, watch_id: i64, rng: &mut SmallRng) {
        let (span, known, prev_kv) = (Span::draw(rng), self.member.acknowledged(), rng.random());
        let start = if rng.random() { rng.random_range(1..known + 4) } else { 0 };
        let watch = create(span.0, span.1, start);
        let watch = WatchCreateRequest { watch_id, prev_kv, progress_notify: true, ..watch };
        self.session.handle(&Ok(Caller::Member), request(watch));
        let response = take_responses(&mut self.session).pop().unwrap();
        let created = response.header.as_ref().unwrap().revision;
        assert!(response.created && created >= known, "{response:?} after revision {known}");
        let first = if start == 0 { created + 1 } else { start };
        let due = self.member.model.events.iter().filter(|event| {
            revision_of(event) >= first && span.contains(&event.kv.as_ref().unwrap().key)
        });
        let due = due.cloned().map(|it| Event { prev_kv: it.prev_kv.filter(|_| prev_kv), ..it });
        self.due.insert(watch_id, due.collect());
    }

    /// One turn of the stream's body and control loop. Returns whether it found work.
    fn step(&mut self, context: &Context<'_>) -> bool {
        let has_events = self.session.registration.poll_pending(context).is_ready();
        if has_events {
            self.session.fetch();
        }
        let is_catching_up = self.history.is_some() || self.session.has_unsynced();
        if let Some(batch) = self.history.take() {
            self.session.finish_catch_up(&batch);
        } else if let Some(query) = self.session.catch_up_from_ring() {
            let (Member { machine, hub, .. }, key) = (self.member, query.cache_key());
            let cached = catch_up::cached(machine, hub, &query, key);
            self.member.reached(if cached.is_some() { "cached history" } else { "history" });
            let read = || catch_up::read_and_cache(machine, hub, &query, key).unwrap();
            self.history = Some(cached.unwrap_or_else(read));
        }
        self.receive();
        has_events || is_catching_up
    }

    fn receive(&mut self) {
        for response in take_responses(&mut self.session) {
            if response.canceled {
                self.due.remove(&response.watch_id).expect("it was watching");
                if response.compact_revision > 0 {
                    let compacted = self.member.machine.read().compacted_revision();
                    assert!(response.compact_revision <= compacted, "{response:?}");
                    self.member.reached("compacted");
                }
            } else {
                self.check(&response);
            }
        }
    }

    fn check(&mut self, response: &WatchResponse) {
        let (id, revision) = (response.watch_id, response.header.as_ref().unwrap().revision);
        let readable = self.member.machine.read().revision();
        assert!(revision <= readable, "revision {revision} is ahead of the reads, at {readable}");
        if response.events.is_empty() {
            self.member.reached("progress");
        }
        for event in &response.events {
            let due = self.due.get_mut(&id).and_then(VecDeque::pop_front);
            let mut due = due.unwrap_or_else(|| panic!("watcher {id} got an extra {event:?}"));
            // As in etcd, a previous value may be missing once it is compacted.
            if event.prev_kv.is_none() && revision_of(event) <= self.member.model.compacted {
                due.prev_kv = None;
            }
            assert_eq!(*event, due, "watcher {id}");
        }
        // WATCH-2 and WATCH-3: a header promises all events up to its revision.
        for (id, due) in self.due.iter().filter(|it| id == NO_WATCH || id == *it.0) {
            let next = due.front().map_or(i64::MAX, revision_of);
            assert!(next > revision, "watcher {id} is at {revision} without the event of {next}");
        }
    }
}
