//! How much room this member's disk has left, and what follows from it. Only
//! `maintenance/space.rs` measures and decides; whatever takes space reserves it here first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, watch};

use super::ids::{MemberId, Term};
use super::ledger::{Allowance, Demand, Ledger, Purpose, Reservation, Settled};
use super::recent_values::RecentValues;

/// Free space is measured this many times while as much as a segment of the log is reserved.
const CHECKS_PER_SEGMENT: u64 = 16;
/// How long a disk counts as full after a write did not fit, unless room appears. The attempt itself
/// leaves no trace.
const SHORTFALL_RETRY: Duration = Duration::from_secs(30);
/// How long a writer waits for a measurement.
const MEASUREMENT_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a writer waits for RocksDB's running compactions to end, so that it can have their room.
const LOAN_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long they stay stopped after it has asked, even if they have their room.
const LOAN_TERM: Duration = Duration::from_secs(10);
/// Between the attempts of background work, while others hold the room.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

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
    allowance: Allowance,
    /// The leader has found that every quorum includes a full member.
    refuses_writes: bool,
    /// On the leader, the followers whose entries are purged, with the term in which that showed.
    awaiting_snapshot: BTreeMap<MemberId, Term>,
    /// On the leader, the followers that last said they were full.
    full_peers: BTreeSet<MemberId>,
    /// The largest demand that was lately refused, and until when it counts.
    shortfall: Option<(Demand, Instant)>,
    /// The last measurement left no room for an entry that even a full follower would take.
    is_starved: bool,
    /// Until when a writer wants the room of RocksDB's compactions.
    loan_wanted_until: Option<Instant>,
    /// The allowance includes that room.
    is_lent: bool,
}

impl Status {
    fn is_paused(&self) -> bool {
        self.level == Level::Exhausted
            || (self.level == Level::Full && (self.is_starved || !self.refuses_writes))
    }
}

/// Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct DiskSpace(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    status: watch::Sender<Status>,
    ledger: Arc<Ledger>,
    /// How many reserved bytes call for the next measurement.
    step: u64,
    measurement_due: Notify,
    measured: Notify,
    wanted: Notify,
    values: RecentValues,
    rewrite_turn: Arc<Mutex<()>>,
    rewrite_bytes: AtomicU64,
}

/// The turn of a defragmentation, and the room for its output.
#[must_use]
pub(crate) struct Rewrite {
    space: DiskSpace,
    _room: Reservation,
    _turn: OwnedMutexGuard<()>,
}

impl Drop for Rewrite {
    /// Before the reservation ends, so that no measurement misses both.
    fn drop(&mut self) {
        self.space.0.rewrite_bytes.store(0, SeqCst);
    }
}

impl DiskSpace {
    pub(crate) fn new(segment_bytes: u64) -> Self {
        Self(Arc::new(Inner {
            status: watch::Sender::default(),
            ledger: Arc::default(),
            step: (segment_bytes / CHECKS_PER_SEGMENT).max(1),
            measurement_due: Notify::new(),
            measured: Notify::new(),
            wanted: Notify::new(),
            values: RecentValues::new(),
            rewrite_turn: Arc::default(),
            rewrite_bytes: AtomicU64::new(0),
        }))
    }

    /// Takes the bytes from what the last measurement has left.
    pub(crate) fn try_reserve(&self, demand: Demand) -> Option<Reservation> {
        let (reservation, before) = self.0.ledger.reserve(demand)?;
        if before % self.0.step + demand.bytes >= self.0.step {
            self.0.measurement_due.notify_one();
        }
        Some(reservation)
    }

    /// Takes the bytes, if need be after a new measurement. After `None` the caller may try again:
    /// either other writes hold the room for the moment, or the disk now counts as full.
    pub(crate) async fn reserve(&self, demand: Demand) -> Option<Reservation> {
        if let Some(reservation) = self.try_reserve(demand) {
            return Some(reservation);
        }
        if demand.purpose == Purpose::Quorum {
            self.ask_for_loan().await;
        }
        self.ask_for(demand).await;
        self.try_reserve(demand)
    }

    async fn ask_for_loan(&self) {
        self.0.status.send_if_modified(|status| {
            status.loan_wanted_until = Some(clock::now() + LOAN_TERM);
            false
        });
        self.0.measurement_due.notify_one();
        let _ = tokio::time::timeout(LOAN_WAIT_MAX, self.wait_for(|it| it.is_lent)).await;
    }

    /// Whether a writer has lately asked for the room of RocksDB's compactions.
    pub(crate) fn is_loan_wanted(&self) -> bool {
        self.0.status.borrow().loan_wanted_until.is_some_and(|until| clock::now() < until)
    }

    /// Tells whether the published allowance includes that room.
    pub(crate) fn set_lent(&self, is_lent: bool) {
        self.0.status.send_if_modified(|it| std::mem::replace(&mut it.is_lent, is_lent) != is_lent);
    }

    /// Whether writers still hold some of that room, after an allowance without it.
    pub(crate) fn is_loan_outstanding(&self) -> bool {
        self.0.ledger.exceeds_upkeep()
    }

    /// Waits for a measurement, which makes the disk full if the demand would not fit even alone.
    pub(crate) async fn ask_for(&self, demand: Demand) {
        self.record_shortfall(demand);
        self.next_measurement().await;
    }

    /// For work that can be left undone, and so does not make the disk full. It waits while others
    /// hold the room, and gives `None` if the bytes would not fit even alone.
    pub(crate) async fn reserve_if_possible(&self, demand: Demand) -> Option<Reservation> {
        let mut reservation = self.try_reserve(demand);
        while reservation.is_none() {
            self.next_measurement().await;
            reservation = self.try_reserve(demand);
            if reservation.is_some() || !self.0.status.borrow().allowance.covers(demand) {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        reservation
    }

    /// Waits for an earlier defragmentation. `None` if an output of `bytes` does not fit.
    pub(crate) async fn reserve_rewrite(
        &self,
        bytes: impl Future<Output = u64>,
    ) -> Option<Rewrite> {
        let turn = Arc::clone(&self.0.rewrite_turn).lock_owned().await;
        let bytes = bytes.await;
        let room = self.reserve_if_possible(Demand { purpose: Purpose::Rewrite, bytes }).await?;
        self.0.rewrite_bytes.store(bytes, SeqCst);
        Some(Rewrite { space: self.clone(), _room: room, _turn: turn })
    }

    /// The part of the room for RocksDB's compactions that a defragmentation has reserved.
    pub(crate) fn rewrite_bytes(&self) -> u64 {
        self.0.rewrite_bytes.load(SeqCst)
    }

    /// Resolves when a writer next finds no room. Work that can do without its bytes then gives way.
    pub(crate) async fn wanted(&self) {
        self.0.wanted.notified().await;
    }

    pub(crate) fn values(&self) -> &RecentValues {
        &self.0.values
    }

    async fn next_measurement(&self) {
        let measured = self.0.measured.notified();
        self.0.wanted.notify_waiters();
        self.0.measurement_due.notify_one();
        let _ = tokio::time::timeout(MEASUREMENT_WAIT_MAX, measured).await;
    }

    fn record_shortfall(&self, demand: Demand) {
        self.0.status.send_if_modified(|Status { shortfall, .. }| {
            if shortfall.is_none_or(|(earlier, _)| earlier.bytes <= demand.bytes) {
                *shortfall = Some((demand, clock::now() + SHORTFALL_RETRY));
            }
            false
        });
    }

    /// Its size is not known, so only time ends this shortfall.
    pub(crate) fn snapshot_did_not_fit(&self) {
        self.record_shortfall(Demand { purpose: Purpose::Growth, bytes: u64::MAX });
        self.0.measurement_due.notify_one();
    }

    pub(crate) async fn measurement_due(&self) {
        self.0.measurement_due.notified().await;
    }

    pub(crate) fn level(&self) -> Level {
        self.0.status.borrow().level
    }

    /// Call it before anything is measured.
    pub(crate) fn begin_measurement(&self) -> Settled {
        self.0.ledger.settled()
    }

    /// Publishes a measurement, and returns the level that holds now.
    pub(crate) fn publish(&self, began: Settled, measured: Level, allowance: Allowance) -> Level {
        self.0.ledger.allow(began, allowance);
        self.0.status.send_if_modified(|status| {
            let before = (status.level, status.is_starved);
            status.allowance = allowance;
            status.shortfall.take_if(|(it, until)| allowance.covers(*it) || clock::now() >= *until);
            let unmet = status.shortfall.map(|(demand, _)| demand.purpose);
            status.level = if unmet.is_some() { measured.max(Level::Full) } else { measured };
            status.is_starved = unmet.is_some_and(|purpose| purpose != Purpose::Growth);
            before != (status.level, status.is_starved)
        });
        self.0.measured.notify_waiters();
        self.level()
    }

    /// Resolves while [`DiskSpace::is_paused`].
    pub(crate) async fn paused(&self) {
        self.wait_for(Status::is_paused).await;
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
    /// writes are refused and the entries fit, because deletions and compactions need it for their
    /// quorum.
    pub(crate) fn is_paused(&self) -> bool {
        self.0.status.borrow().is_paused()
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

    fn publish(space: &DiskSpace, level: Level, room: u64) -> Level {
        let allowance = Allowance { growth: room, upkeep: room, quorum: room, rewrite: room };
        space.publish(space.begin_measurement(), level, allowance)
    }

    /// Asks for `bytes` while the next measurement finds `room`.
    async fn is_granted(space: &DiskSpace, purpose: Purpose, bytes: u64, room: u64) -> bool {
        let (reservation, _) = tokio::join!(space.reserve(Demand { purpose, bytes }), async {
            space.measurement_due().await;
            publish(space, Level::Ample, room)
        });
        reservation.is_some()
    }

    #[test]
    fn a_full_follower_takes_entries_only_while_writes_are_refused() {
        let space = DiskSpace::new(1 << 20);
        let is_paused = |level, refuses| {
            publish(&space, level, 0);
            space.set_refuses_writes(refuses);
            space.is_paused()
        };
        assert!(!is_paused(Level::Scarce, false) && !is_paused(Level::Full, true));
        assert!(is_paused(Level::Full, false) && is_paused(Level::Exhausted, true));
    }

    #[tokio::test(start_paused = true)]
    async fn the_disk_is_full_if_a_write_cannot_fit_but_not_if_others_hold_the_room() {
        let space = DiskSpace::new(1 << 20);
        publish(&space, Level::Ample, 100);
        let held = space.try_reserve(Demand { purpose: Purpose::Growth, bytes: 60 }).unwrap();
        assert!(!is_granted(&space, Purpose::Growth, 60, 100).await);
        assert_eq!(space.level(), Level::Ample);
        drop(held);
        assert!(is_granted(&space, Purpose::Growth, 60, 100).await);
        assert!(!is_granted(&space, Purpose::Growth, 60, 59).await);
        assert_eq!(space.level(), Level::Full);
        assert_eq!(publish(&space, Level::Ample, 60), Level::Ample);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_is_needed_pauses_while_the_next_entry_cannot_fit() {
        let space = DiskSpace::new(1 << 20);
        space.set_refuses_writes(true);
        space.set_lent(true);
        assert!(!is_granted(&space, Purpose::Growth, 60, 59).await && !space.is_paused());
        assert!(!is_granted(&space, Purpose::Quorum, 60, 59).await && space.is_paused());
        publish(&space, Level::Full, 60);
        assert!(!space.is_paused());
    }

    #[tokio::test(start_paused = true)]
    async fn a_borrower_waits_for_the_compactions_to_stop_and_holds_them_off() {
        let space = DiskSpace::new(1 << 20);
        publish(&space, Level::Ample, 10);
        let lending = async {
            tokio::time::sleep(LOAN_WAIT_MAX / 2).await;
            assert!(space.is_loan_wanted());
            publish(&space, Level::Ample, 100);
            space.set_lent(true);
        };
        let demand = Demand { purpose: Purpose::Quorum, bytes: 60 };
        let (loan, ()) = tokio::join!(space.reserve(demand), lending);
        tokio::time::sleep(LOAN_TERM).await;
        publish(&space, Level::Ample, 10);
        assert!(!space.is_loan_wanted() && space.is_loan_outstanding());
        drop(loan.unwrap());
        publish(&space, Level::Ample, 10);
        assert!(!space.is_loan_outstanding());
    }

    #[tokio::test(start_paused = true)]
    async fn optional_work_waits_for_others_and_never_makes_the_disk_full() {
        let space = DiskSpace::new(1 << 20);
        let measuring = async {
            loop {
                space.measurement_due().await;
                assert_eq!(publish(&space, Level::Ample, 100), Level::Ample);
            }
        };
        let working = async {
            assert!(space.reserve_rewrite(async { 101 }).await.is_none());
            let first = space.reserve_rewrite(async { 60 }).await.unwrap();
            assert_eq!(space.rewrite_bytes(), 60);
            let started = clock::now();
            let giving_way = async {
                space.wanted().await;
                tokio::time::sleep(SHORTFALL_RETRY).await;
                drop(first);
            };
            let demand = Demand { purpose: Purpose::Upkeep, bytes: 60 };
            let ((), second) = tokio::join!(giving_way, space.reserve_if_possible(demand));
            assert!(second.is_some() && started.elapsed() >= SHORTFALL_RETRY);
            assert_eq!(space.rewrite_bytes(), 0);
        };
        tokio::select! { () = working => {}, never = measuring => never }
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_did_not_fit_is_not_tried_again_at_once() {
        let space = DiskSpace::new(1 << 20);
        space.snapshot_did_not_fit();
        assert_eq!(publish(&space, Level::Ample, 1 << 40), Level::Full);
        tokio::time::sleep(SHORTFALL_RETRY).await;
        assert_eq!(publish(&space, Level::Ample, 1 << 40), Level::Ample);
    }
}
