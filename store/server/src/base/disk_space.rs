//! How much room this member's disk has left, and what follows from it. Only
//! `maintenance/space.rs` measures and decides; whatever takes space asks here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use tokio::sync::{Notify, watch};

use super::ids::{MemberId, Term};

/// Free space is measured this many times in each segment of the log.
const CHECKS_PER_SEGMENT: u64 = 32;
/// A replicated byte goes into the log and into the state, and as much again stays free.
const HEADROOM_PER_BYTE: u64 = 4;
/// How long a disk counts as full after a snapshot did not fit. The attempt itself leaves no trace.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(30);

/// Each level adds to the measures of those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    #[default]
    Ample,
    /// The member keeps little log for followers, preallocates nothing, scrubs without a checkpoint,
    /// and defragments after compactions.
    Short,
    /// It ends the views that pin compacted rows.
    Scarce,
    /// Its data must not grow: it leaves the writes to the others, or the cluster refuses them.
    Full,
    /// Not even a flush fits, so a follower takes no entries at all.
    Exhausted,
}

#[derive(Debug, Default)]
struct Status {
    level: Level,
    /// The leader has found that every quorum includes a full member.
    refuses_writes: bool,
    /// The leader is of a version that knows nothing of full disks, and would never let a paused
    /// member take the deletions that free it.
    has_older_leader: bool,
    /// On the leader, the followers whose entries are purged, with the term in which that showed.
    awaiting_snapshot: BTreeMap<MemberId, Term>,
    /// On the leader, the followers that last said they were full.
    full_peers: BTreeSet<MemberId>,
    full_until: Option<Instant>,
}

/// Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct DiskSpace(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    status: watch::Sender<Status>,
    /// Bytes that were written since the last measurement, and how many call for the next.
    written: AtomicU64,
    step: u64,
    measurement_due: Notify,
    /// What was free beyond a flush of all entries in the log, at the last measurement.
    headroom: watch::Sender<u64>,
}

impl DiskSpace {
    pub(crate) fn new(segment_bytes: u64) -> Self {
        Self(Arc::new(Inner {
            status: watch::Sender::default(),
            written: 0.into(),
            step: segment_bytes / CHECKS_PER_SEGMENT,
            measurement_due: Notify::new(),
            headroom: watch::Sender::default(),
        }))
    }

    /// Counts bytes of the log or of a received snapshot, so that no burst outruns the measurements.
    pub(crate) fn wrote(&self, bytes: usize) {
        if self.0.written.fetch_add(bytes as u64, Relaxed) + bytes as u64 >= self.0.step {
            self.0.written.store(0, Relaxed);
            self.0.measurement_due.notify_one();
        }
    }

    pub(crate) async fn measurement_due(&self) {
        self.0.measurement_due.notified().await;
    }

    pub(crate) fn level(&self) -> Level {
        self.0.status.borrow().level
    }

    /// Publishes a measurement, and returns the level that holds now.
    pub(crate) fn set_level(&self, measured: Level) -> Level {
        self.0.status.send_if_modified(|status| {
            let is_held = status.full_until.is_some_and(|until| clock::now() < until);
            let level = if is_held { measured.max(Level::Full) } else { measured };
            std::mem::replace(&mut status.level, level) != level
        });
        self.level()
    }

    pub(crate) fn set_headroom(&self, bytes: u64) {
        self.0.headroom.send_replace(bytes);
    }

    /// Tells for each message of one replication stream, by its size, whether to take it. The leader
    /// has more in flight than a measurement could stop, so on a full disk a stream has a budget.
    pub(crate) async fn admission(&self) -> impl FnMut(usize) -> bool + use<> {
        let (space, mut headroom) = (self.clone(), self.0.headroom.subscribe());
        if self.level() >= Level::Full {
            // The first may have begun before the last stream's entries were written.
            for _ in 0..2 {
                self.0.measurement_due.notify_one();
                let _ = headroom.changed().await;
            }
        }
        let mut budget = Some(u64::MAX);
        move |bytes| {
            budget = if space.level() < Level::Full {
                Some(u64::MAX)
            } else {
                let cost = HEADROOM_PER_BYTE * bytes as u64;
                budget.and_then(|it| it.min(*headroom.borrow()).checked_sub(cost))
            };
            budget.is_some() && !space.is_paused()
        }
    }

    pub(crate) fn snapshot_did_not_fit(&self) {
        self.0.status.send_modify(|status| status.full_until = Some(clock::now() + SNAPSHOT_RETRY));
    }

    /// Resolves while the level is at least `level`.
    pub(crate) async fn reached(&self, level: Level) {
        self.wait_for(|status| status.level >= level).await;
    }

    /// Resolves while the level is another than `level`.
    pub(crate) async fn left(&self, level: Level) {
        self.wait_for(|status| status.level != level).await;
    }

    /// Resolves while a member is known to be full, or writes are refused.
    pub(crate) async fn any_full(&self) {
        self.wait_for(|it| {
            it.level >= Level::Full || it.refuses_writes || !it.full_peers.is_empty()
        })
        .await;
    }

    async fn wait_for(&self, condition: impl FnMut(&Status) -> bool) {
        // It cannot fail, because `self` holds the sender.
        let _ = self.0.status.subscribe().wait_for(condition).await;
    }

    /// Whether requests that add data fail with NOSPACE.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.0.status.borrow().refuses_writes
    }

    /// The leader decides this, and tells its followers with each heartbeat.
    pub(crate) fn set_refuses_writes(&self, refuses: bool) {
        if self.refuses_writes() != refuses {
            self.0.status.send_modify(|status| status.refuses_writes = refuses);
        }
    }

    /// Takes what a heartbeat says about writes; an older leader says nothing.
    pub(crate) fn follow(&self, refuses_writes: Option<bool>) {
        let told = (refuses_writes.unwrap_or(false), refuses_writes.is_none());
        self.0.status.send_if_modified(|status| {
            let before = (status.refuses_writes, status.has_older_leader);
            (status.refuses_writes, status.has_older_leader) = told;
            before != told
        });
    }

    pub(crate) fn awaits_snapshot(&self, peer: MemberId, term: Term) -> bool {
        self.0.status.borrow().awaiting_snapshot.get(&peer) == Some(&term)
    }

    /// With `None`, the follower has installed one.
    pub(crate) fn set_awaits_snapshot(&self, peer: MemberId, term: Option<Term>) {
        self.0.status.send_if_modified(|Status { awaiting_snapshot, .. }| {
            awaiting_snapshot.retain(|id, since| *id != peer && Some(*since) >= term);
            awaiting_snapshot.extend(term.map(|term| (peer, term)));
            false
        });
    }

    /// Whether this member, as a follower, takes no entries and no snapshot. A full one does while
    /// writes are refused, because deletions and compactions need it for their quorum.
    pub(crate) fn is_paused(&self) -> bool {
        let status = self.0.status.borrow();
        let is_needed = status.refuses_writes || status.has_older_leader;
        status.level == Level::Exhausted || (status.level == Level::Full && !is_needed)
    }

    pub(crate) fn is_peer_full(&self, peer: MemberId) -> bool {
        self.0.status.borrow().full_peers.contains(&peer)
    }

    pub(crate) fn set_peer_full(&self, peer: MemberId, is_full: bool) {
        if self.is_peer_full(peer) != is_full {
            self.0.status.send_modify(|Status { full_peers, .. }| {
                _ = if is_full { full_peers.insert(peer) } else { full_peers.remove(&peer) };
            });
        }
    }

    /// Forgets the reports of all peers for which `is_current` is false.
    pub(crate) fn retain_peers(&self, is_current: impl Fn(MemberId) -> bool) {
        self.0.status.send_if_modified(|status| {
            status.full_peers.retain(|peer| is_current(*peer));
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_follower_takes_entries_only_while_writes_are_refused() {
        let space = DiskSpace::new(1 << 20);
        let is_paused = |level, refuses| {
            space.set_level(level);
            space.set_refuses_writes(refuses);
            space.is_paused()
        };
        assert!(!is_paused(Level::Scarce, false) && !is_paused(Level::Full, true));
        assert!(is_paused(Level::Full, false) && is_paused(Level::Exhausted, true));
    }

    #[tokio::test]
    async fn a_stream_to_a_full_follower_has_the_budget_of_a_fresh_measurement() {
        let space = DiskSpace::new(1 << 20);
        let mut admits = space.admission().await;
        assert!(admits(1_000));
        space.set_headroom(100);
        space.set_level(Level::Full);
        space.set_refuses_writes(true);
        assert_eq!([10, 10, 10].map(admits), [true, true, false]);

        let (admits, ()) = tokio::join!(space.admission(), async {
            for headroom in [100, 60] {
                space.measurement_due().await;
                space.set_headroom(headroom);
            }
        });
        assert_eq!([10, 10].map(admits), [true, false]);
    }

    #[test]
    fn under_an_older_leader_a_full_follower_neither_pauses_nor_refuses_writes() {
        let space = DiskSpace::new(1 << 20);
        space.set_level(Level::Full);
        space.follow(None);
        assert!(!space.is_paused() && !space.refuses_writes());
        space.follow(Some(false));
        assert!(space.is_paused());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_did_not_fit_is_not_tried_again_at_once() {
        let space = DiskSpace::new(1 << 20);
        space.snapshot_did_not_fit();
        assert_eq!(space.set_level(Level::Ample), Level::Full);
        tokio::time::sleep(SNAPSHOT_RETRY).await;
        assert_eq!(space.set_level(Level::Ample), Level::Ample);
    }
}
