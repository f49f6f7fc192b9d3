//! Writes a plan in rounds. Each sends the remaining keys, several transactions at a time, and then
//! learns from the watch what has become of them: of a failed comparison and of a lost reply alike.
//!
//! No comparison tells a key that has stayed absent from one that was written and deleted again. If
//! the watch shows that this happened just before a key's return, the key is deleted again.

use std::collections::BTreeSet;

use anyhow::{anyhow, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kijabi_archive::Revisions;
use kijabi_common::tasks::Shutdown;
use kijabi_proto::EtcdError;
use kijabi_proto::etcdserverpb::TxnResponse;
use kijabi_proto::mvccpb::Event;
use kijabi_store_client::{Error, revision_of};

use crate::change::{Change, Content, Reason, State, key_of, put_of};
use crate::plan::Plan;
use crate::store::is_transient;
use crate::txn;

/// Within etcd's default limits. They are halved whenever the server refuses a transaction.
const TXN_KEYS_MAX: usize = 128;
const TXN_BYTES_MAX: usize = 1 << 20;
/// Enough for a server to apply some while it syncs others, and too few to hold up other writers.
const TXNS_IN_FLIGHT_MAX: usize = 32;
const BYTES_IN_FLIGHT_MAX: usize = 8 << 20;
/// Rounds in a row that settle no key and learn no limit.
const IDLE_ROUNDS_MAX: u32 = 8;

/// What an undo has done, besides the states of its plan's changes.
pub struct Outcome {
    /// The revisions that it has written. Undoing them reverses it.
    pub revisions: Revisions,
    /// How many those are.
    pub transactions: usize,
    /// Why it has stopped before its end.
    pub failure: Option<anyhow::Error>,
}

/// What is known of a key since the plan. A revision is 0 until there is one.
#[derive(Clone, Copy, Default)]
struct Track {
    /// The revisions of its first and last event, and of the first that left it as planned.
    first: i64,
    last: i64,
    first_as_planned: i64,
    is_absent: bool,
    is_as_planned: bool,
    /// The revision with which the store has acknowledged its write.
    acknowledged: i64,
    /// Whether a write without a reply may have been applied.
    is_uncertain: bool,
    /// Whether it needs a transaction of its own, to find the lease that the user may not use.
    is_alone: bool,
    /// Whether its change now takes its own return back.
    is_retraction: bool,
}

/// The keys' tracks, and the revisions that have changed any key of the range since the plan.
struct Observed {
    tracks: Vec<Track>,
    revisions: Vec<i64>,
}

impl Observed {
    fn note(&mut self, changes: &[Change], event: &Event) {
        let revision = revision_of(event);
        if self.revisions.last() != Some(&revision) {
            self.revisions.push(revision);
        }
        let key = key_of(event);
        let Ok(at) = changes.binary_search_by(|it| it.key[..].cmp(key)) else { return };
        let track = &mut self.tracks[at];
        track.last = revision;
        track.is_absent = put_of(event).is_none();
        track.is_as_planned = Content::matches(changes[at].to.as_ref(), put_of(event));
        if track.first == 0 {
            track.first = revision;
        }
        if track.is_as_planned && track.first_as_planned == 0 {
            track.first_as_planned = revision;
        }
    }
}

struct Writer<'a> {
    plan: &'a mut Plan,
    stop: &'a Shutdown,
    observed: Observed,
    own: BTreeSet<i64>,
    keys_max: usize,
    bytes_max: usize,
    /// The highest revision in a reply.
    answered: i64,
    /// What has ended this round early.
    interruption: Option<Error>,
    lacks_lease: bool,
    /// Whether this round has learned something that lets the next one get further.
    has_advanced: bool,
    /// After it, as after `stop`, only retractions are sent.
    failure: Option<anyhow::Error>,
}

/// Writes the plan, and sets the states of its changes. After `stop` it sends no further key.
pub async fn apply(plan: &mut Plan, stop: &Shutdown) -> Outcome {
    let tracks = vec![Track::default(); plan.changes.len()];
    let (keys_max, bytes_max) =
        if plan.is_atomic { (usize::MAX, usize::MAX) } else { (TXN_KEYS_MAX, TXN_BYTES_MAX) };
    let mut writer = Writer {
        plan,
        stop,
        observed: Observed { tracks, revisions: Vec::new() },
        own: BTreeSet::new(),
        keys_max,
        bytes_max,
        answered: 0,
        interruption: None,
        lacks_lease: false,
        has_advanced: false,
        failure: None,
    };
    let ended = writer.run().await;
    writer.finish(ended.err())
}

impl Writer<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        // The user may have looked at the plan for long.
        self.answered = match self.plan.store.head().await {
            Ok(head) => head,
            Err(error) => self.plan.store.recover(error.downcast()?).await?,
        };
        self.settle().await?;
        let mut idle = 0;
        while (0..self.plan.changes.len()).any(|at| self.is_due(at)) {
            self.has_advanced = false;
            self.send().await;
            let interruption = self.interruption.take();
            let why = interruption.as_ref().map(Error::reason);
            match interruption {
                Some(error) if is_transient(&error) => {
                    self.answered = self.plan.store.recover(error).await?;
                }
                Some(error) => self.failure = Some(error.into()),
                None => {}
            }
            self.settle().await?;
            idle = if self.has_advanced { 0 } else { idle + 1 };
            let why = why.as_deref().unwrap_or("comparisons fail, although no key has changed");
            ensure!(idle < IDLE_ROUNDS_MAX, "the store takes no write: {why}");
        }
        Ok(())
    }

    fn is_due(&self, at: usize) -> bool {
        let track = &self.observed.tracks[at];
        self.plan.changes[at].state == State::Planned
            && track.first == 0
            && (track.is_retraction || (self.failure.is_none() && !self.stop.is_triggered()))
    }

    /// The keys of the next transaction, from `next` on.
    fn batch(&self, next: &mut usize) -> Option<Vec<usize>> {
        let mut batch: Vec<usize> = Vec::new();
        let mut bytes = 0;
        while *next < self.plan.changes.len() && batch.len() < self.keys_max {
            if self.is_due(*next) {
                bytes += txn::bytes(&self.plan.changes[*next]);
                let is_alone = |at: usize| self.observed.tracks[at].is_alone;
                if let Some(first) = batch.first()
                    && (bytes > self.bytes_max || is_alone(*first) || is_alone(*next))
                {
                    break;
                }
                batch.push(*next);
            }
            *next += 1;
        }
        (!batch.is_empty()).then_some(batch)
    }

    fn bytes(&self, batch: &[usize]) -> usize {
        batch.iter().map(|at| txn::bytes(&self.plan.changes[*at])).sum()
    }

    /// Sends each key that is due once, and reads the watch meanwhile.
    async fn send(&mut self) {
        let mut in_flight = FuturesUnordered::new();
        let mut bytes_in_flight = 0;
        let mut next = 0;
        loop {
            while self.interruption.is_none()
                && in_flight.len() < TXNS_IN_FLIGHT_MAX
                && bytes_in_flight < BYTES_IN_FLIGHT_MAX
                && let Some(batch) = self.batch(&mut next)
            {
                bytes_in_flight += self.bytes(&batch);
                let request = txn::write(batch.iter().map(|at| &self.plan.changes[*at]));
                let member = self.plan.store.member.clone();
                in_flight.push(async move {
                    let reply = member.call(member.kv().txn(request)).await;
                    (batch, reply)
                });
            }
            tokio::select! {
                answered = in_flight.next() => match answered {
                    Some((batch, reply)) => {
                        bytes_in_flight -= self.bytes(&batch);
                        self.answer(&batch, reply);
                    }
                    None => return,
                },
                events = self.plan.feed.next() => match events {
                    Ok(events) => {
                        for event in &events {
                            self.observed.note(&self.plan.changes, event);
                        }
                    }
                    Err(error) => self.interruption = self.interruption.take().or(Some(error)),
                },
            }
        }
    }

    fn answer(&mut self, batch: &[usize], reply: Result<TxnResponse, Error>) {
        let error = match reply {
            Ok(response) => {
                let revision = response.header.unwrap_or_default().revision;
                self.answered = self.answered.max(revision);
                if response.succeeded {
                    self.own.insert(revision);
                    for at in batch {
                        self.observed.tracks[*at].acknowledged = revision;
                        self.set(*at, State::Written);
                    }
                }
                return;
            }
            Err(error) => error,
        };
        let changes = &self.plan.changes;
        let lease = |at: &usize| changes[*at].to.as_ref().map_or(0, |it| it.lease);
        let leased: Vec<usize> = batch.iter().copied().filter(|at| lease(at) != 0).collect();
        let is_denied = matches!(error, Error::Denied { .. });
        match batch {
            [at] if txn::is_too_large(&error) => self.set(*at, State::Left(Reason::TooLarge)),
            _ if txn::is_too_large(&error) => {
                self.bytes_max = self.bytes_max.min(self.bytes(batch) / 2);
                self.has_advanced = true;
            }
            [_, _, ..] if error.is(EtcdError::TooManyOps) => {
                self.keys_max = self.keys_max.min(batch.len() / 2);
                self.has_advanced = true;
            }
            _ if error.is(EtcdError::LeaseNotFound) => self.lacks_lease = true,
            [at] if is_denied && !leased.is_empty() => {
                let reason = Reason::LeaseDenied(lease(at));
                self.set(*at, State::Left(reason));
            }
            _ if is_denied && !leased.is_empty() => {
                for at in leased {
                    self.observed.tracks[at].is_alone = true;
                }
                self.has_advanced = true;
            }
            _ => {
                for at in batch {
                    self.observed.tracks[*at].is_uncertain |= is_transient(&error);
                }
                self.interruption = self.interruption.take().or(Some(error));
            }
        }
    }

    fn set(&mut self, at: usize, state: State) {
        self.plan.changes[at].state = state;
        self.has_advanced = true;
    }

    /// Reads the watch up to the last reply, and judges each key that has had an event.
    async fn settle(&mut self) -> anyhow::Result<()> {
        let Plan { feed, store, changes, .. } = &mut *self.plan;
        let observed = &mut self.observed;
        feed.until(store, self.answered, |event| observed.note(changes, event)).await?;
        for at in 0..self.plan.changes.len() {
            self.judge(at);
        }
        if std::mem::take(&mut self.lacks_lease) {
            let planned = self.plan.planned().count();
            self.plan.check_leases().await?;
            self.has_advanced |= self.plan.planned().count() < planned;
        }
        Ok(())
    }

    fn judge(&mut self, at: usize) {
        let track = self.observed.tracks[at];
        let later = State::Left(if track.is_absent {
            Reason::Deleted(Some(track.last))
        } else {
            Reason::Written(track.last)
        });
        let is_overtaken = track.first < track.acknowledged;
        match self.plan.changes[at].state {
            _ if track.first == 0 => {}
            State::Planned if track.is_uncertain && track.first_as_planned == track.first => {
                self.own.insert(track.first);
                self.set(at, State::Written);
            }
            // It is not retracted, because the write may be another client's.
            State::Planned
                if track.is_uncertain
                    && track.last == track.first_as_planned
                    && self.plan.changes[at].from.is_none() =>
            {
                self.set(at, State::Left(Reason::Revived(track.last)));
            }
            State::Planned if track.is_as_planned => self.set(at, State::Unneeded),
            State::Planned => self.set(at, later),
            State::Written if is_overtaken && track.last > track.acknowledged => {
                self.set(at, later);
            }
            State::Written if is_overtaken => {
                let change = &mut self.plan.changes[at];
                change.from = change.to.take();
                change.expected = track.acknowledged;
                self.observed.tracks[at] = Track { is_retraction: true, ..Track::default() };
                self.set(at, State::Planned);
            }
            _ => {}
        }
    }

    fn finish(self, error: Option<anyhow::Error>) -> Outcome {
        let Self { plan, observed, own, failure, .. } = self;
        for (change, track) in plan.changes.iter_mut().zip(&observed.tracks) {
            if track.is_retraction && matches!(change.state, State::Written | State::Unneeded) {
                change.state = State::Left(Reason::Deleted(None));
            }
        }
        let mut revisions = Revisions::default();
        for &revision in &own {
            let earlier = observed.revisions.partition_point(|it| *it < revision);
            let previous = observed.revisions[..earlier].last().copied().unwrap_or(0);
            let is_seen = revision <= plan.feed.through;
            revisions.push(if is_seen { previous } else { revision - 1 }, revision);
        }
        let is_unfinished = plan.planned().next().is_some();
        let failure = failure.or(error).or_else(|| is_unfinished.then(|| anyhow!("interrupted")));
        Outcome { revisions, transactions: own.len(), failure }
    }
}
