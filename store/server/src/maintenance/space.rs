//! The owner of disk space: measures it, sets the [`Level`] and what writers may reserve, frees what
//! it can, and on the leader decides whether the cluster takes writes.
//!
//! The file system is the only judge, so other programs count too. The space of RocksDB's flushes
//! and compactions is set aside first. So is that of deleting every key, which is the way out of a
//! full disk. The compactions run only while they have their room, and it is lent only once they
//! have stopped.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use kijabi_disk::space;
use kijabi_disk::state::{Compactions, State, WorkSpace};
use kijabi_disk::wal::Wal;
use parking_lot::Mutex;

use super::defragment;
use crate::base::disk_space::{DiskSpace, Level};
use crate::base::ids::{MemberId, Term};
use crate::base::ledger::Allowance;
use crate::base::limits::LOG_FREE_SEGMENTS_MIN;
use crate::replication::backlog::Backlog;
use crate::replication::consensus::{Applier, MembershipView};
use crate::replication::transfer;
use crate::store::files::MemberFiles;
use crate::store::{Store, quota};

/// Between measurements while little is written.
const INTERVAL: Duration = Duration::from_secs(1);
/// Between measurements while RocksDB's last compactions end.
const STOPPING_INTERVAL: Duration = Duration::from_millis(100);
/// A view gets this long, so that ordinary reads never fail.
const VIEW_GRACE: Duration = Duration::from_secs(5);
/// Election timeouts between attempts of a full leader to transfer leadership.
const TRANSFER_COOLDOWN_TIMEOUTS: u32 = 5;

/// Runs until the member stops.
pub(crate) async fn run(store: Store, wal: Wal, applier: Applier) {
    tokio::join!(
        measure(&store, &wal, &applier),
        defragment::reclaim(&store, &applier),
        admit_writes(&store),
        let_clients_go(&store)
    );
}

/// The free bytes of the two directories, which may share a file system, and what RocksDB needs.
#[derive(Clone, Copy, Debug)]
struct Room {
    log: u64,
    state: u64,
    flush: u64,
    jobs: u64,
    deletions: u64,
    /// For the entries that are not applied yet.
    backlog: u64,
    compactions: Compactions,
}

impl Room {
    /// In the order in which a write passes them, so that it may count twice but is never missed.
    async fn measure(
        store: &Store,
        applier: &Applier,
        backlog: Arc<Mutex<Backlog>>,
    ) -> Option<Self> {
        let (state, log) = (applier.state(), MemberFiles::from_config(store.config()).wal);
        let is_short = store.space().level() >= Level::Short;
        let (applied, machine) = (store.applied_index(), store.serializable().shared());
        let measuring = tasks::blocking(move || {
            let compactions = state.compactions();
            let backlog = backlog.lock().bytes(applied);
            // Twice, because a compaction may rewrite the tombstones.
            let deletions = 2 * machine.deletion_bytes();
            let free = |path: PathBuf| space::available(&path).unwrap_or(u64::MAX);
            let WorkSpace { flush, jobs, .. } = state.work_space().ok()?;
            // Running jobs have taken a part of theirs already. Finding it out lists all files.
            let jobs = jobs.saturating_sub(if is_short { state.unfinished_bytes() } else { 0 });
            let (log, state) = (free(log), free(state.path().into()));
            Some(Self { log, state, flush, jobs, deletions, backlog, compactions })
        });
        measuring.await.ok().flatten()
    }

    fn after(self, work: u64) -> u64 {
        self.log.min(self.state.saturating_sub(work))
    }

    /// Whether a borrower or another program has taken some of the compactions' room.
    fn lacks_jobs(self, rewriting: u64) -> bool {
        self.state < self.flush + self.backlog + self.jobs.saturating_sub(rewriting)
    }

    /// What writers may take. Puts may go on below [`Level::Full`], so that they reach it, and a
    /// leader has time to hand over. A defragmentation has reserved `rewriting` bytes of the jobs.
    fn allowance(self, segment: u64, rewriting: u64, preallocates: bool, lends: bool) -> Allowance {
        let rows = self.flush + self.backlog;
        let jobs = self.jobs.saturating_sub(rewriting);
        let next_segment = if preallocates { segment } else { 0 };
        let after = |work| self.after(rows + work).saturating_sub(next_segment);
        let leaving = |work| after(work).saturating_sub(segment / 16);
        let quorum = leaving(if lends { 0 } else { jobs });
        // Waiting would not bring back the room that the compactions have lost.
        let upkeep = if self.lacks_jobs(rewriting) { quorum } else { leaving(jobs) };
        let growth = after(jobs + self.deletions).saturating_sub(segment / 4);
        Allowance { growth, upkeep, quorum, rewrite: self.state.saturating_sub(rows) }
    }

    /// A level ends only with half as much room again as it begins with.
    fn level(self, segment: u64, before: Level) -> Level {
        let spare = self.after(self.flush + self.jobs + self.deletions);
        let limits = [
            (Level::Exhausted, self.after(self.flush), segment / 16),
            // Room for the deletions and compactions that free the disk.
            (Level::Full, spare, segment / 2),
            (Level::Scarce, spare, 3 * segment / 2),
            (Level::Short, spare, LOG_FREE_SEGMENTS_MIN * segment),
        ];
        let reached = limits.into_iter().find(|&(level, free, limit)| {
            free < if before >= level { limit + limit / 2 } else { limit }
        });
        reached.map_or(Level::Ample, |(level, ..)| level)
    }
}

async fn measure(store: &Store, wal: &Wal, applier: &Applier) {
    let space = store.space();
    let segment = store.config().wal_file_bytes;
    let backlog = Arc::new(Mutex::new(Backlog::new(wal.clone(), applier.clone(), space.clone())));
    loop {
        let began = space.begin_measurement();
        // A snapshot may replace it, and the measurement says nothing about its successor.
        let state = Arc::downgrade(&applier.state());
        let mut interval = INTERVAL;
        if let Some(room) = Room::measure(store, applier, Arc::clone(&backlog)).await {
            let before = space.level();
            let measured = room.level(segment, before);
            let preallocates = measured == Level::Ample;
            // First, because the new level makes the log start a segment.
            wal.set_preallocates(preallocates);
            let rewriting = space.rewrite_bytes();
            let must_stop = room.lacks_jobs(rewriting) || space.is_loan_wanted();
            let lends = must_stop && room.compactions == Compactions::Stopped;
            let allowance = room.allowance(segment, rewriting, preallocates, lends);
            let level = space.publish(began, measured, allowance);
            space.set_lent(lends);
            report(before, level, room.log.min(room.state));
            if level >= Level::Scarce {
                end_views(store).await;
            }
            switch_compactions(space, state, room.compactions, must_stop).await;
            if must_stop && !lends {
                interval = STOPPING_INTERVAL;
            }
        }
        let _ = tokio::time::timeout(interval, space.measurement_due()).await;
    }
}

/// Call it after the allowance is published, so that no new loan begins while they resume.
async fn switch_compactions(
    space: &DiskSpace,
    state: Weak<State>,
    now: Compactions,
    must_stop: bool,
) {
    let is_running = now == Compactions::Running;
    let may_run = !must_stop && (is_running || !space.is_loan_outstanding());
    if may_run != is_running {
        tracing::debug!(may_run, "switching RocksDB's compactions");
        let switching = tasks::blocking(move || {
            if let Some(state) = state.upgrade() {
                state.allow_compactions(may_run);
            }
        });
        let _ = switching.await;
    }
}

fn report(before: Level, level: Level, free: u64) {
    let crossed = |limit| (before >= limit, level >= limit);
    match (crossed(Level::Full), crossed(Level::Short)) {
        ((false, true), _) => {
            tracing::error!(free, "the disk is full; this member takes no more data");
        }
        ((true, false), _) => tracing::info!(free, "the disk has room again"),
        (_, (false, true)) => {
            tracing::warn!(
                free,
                "the disk is low on space; keeping little log for members that lag"
            );
        }
        (_, (true, false)) => tracing::info!(free, "the disk is no longer low on space"),
        _ => {}
    }
}

async fn end_views(store: &Store) {
    let machine = store.serializable().shared();
    if machine.views().has_outdated()
        && let Ok(views @ 1..) =
            tasks::blocking(move || machine.views().end_outdated(VIEW_GRACE)).await
    {
        tracing::warn!(views, "ended slow reads, backups or transfers that kept compacted data");
    }
}

/// Ends the streams of a paused member, which would get no more events. A shorter pause than an
/// election timeout is ridden out: a follower also pauses until its leader has heard that it is full.
async fn let_clients_go(store: &Store) {
    loop {
        store.space().paused().await;
        let since = clock::now();
        loop {
            tokio::time::sleep(store.config().heartbeat_interval).await;
            let is_paused = store.is_paused();
            let has_lasted = since.elapsed() >= store.config().election_timeout;
            store.set_streams_paused(is_paused && has_lasted);
            if !is_paused {
                break;
            }
        }
    }
}

/// What a leader does about full disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Accept,
    /// It is full itself, and this voter belongs to a quorum with room.
    HandOver(MemberId),
    /// The cluster cannot go on without this full voter.
    Refuse(MemberId),
}

/// `active` are the voters that respond, including the `leader`, those that lag most first.
///
/// A paused follower `would_lose_the_log` that a leader with a short disk cannot keep. It would then
/// need a snapshot, for which it has no room, so it could not even learn of deletions.
fn judge(
    leader: MemberId,
    would_lose_the_log: impl Fn(MemberId) -> bool,
    voters: usize,
    active: &[MemberId],
    is_full: impl Fn(MemberId) -> bool,
) -> Verdict {
    let (full, with_room): (Vec<MemberId>, Vec<MemberId>) =
        active.iter().partition(|id| is_full(**id));
    match (full.last(), with_room.last()) {
        (Some(id), _) if with_room.len() <= voters / 2 => Verdict::Refuse(*id),
        (_, Some(id)) if full.contains(&leader) => Verdict::HandOver(*id),
        _ => full
            .into_iter()
            .rfind(|id| would_lose_the_log(*id))
            .map_or(Verdict::Accept, Verdict::Refuse),
    }
}

/// On the leader, refuses writes while they could not be committed without a full member.
async fn admit_writes(store: &Store) {
    let (space, local_id) = (store.space(), store.member_id());
    let timeout = store.config().election_timeout;
    let mut next_transfer: Option<Instant> = None;
    let mut term = (Term(0), clock::now());
    loop {
        space.any_full().await;
        let view = MembershipView::current(store.router().raft());
        space.retain_peers(|id| view.is_leader && view.peers.contains_key(&id));
        if term.0 != view.term || !view.is_leader {
            term = (view.term, clock::now());
        }
        // A new leader has not heard from all of its followers yet.
        let is_new = term.1.elapsed() < timeout;
        let mut active: Vec<MemberId> = view.voters.iter().copied().collect();
        active.retain(|id| *id == local_id || is_new || view.is_active(*id, timeout));
        active.sort_by_key(|id| (*id == local_id, view.matched.get(id).copied()));
        let is_full =
            |id| if id == local_id { space.level() >= Level::Full } else { space.is_peer_full(id) };
        let would_lose_the_log =
            |id| space.level() >= Level::Short && !space.awaits_snapshot(id, view.term);
        match judge(local_id, would_lose_the_log, view.voters.len(), &active, is_full) {
            _ if !view.is_leader => {}
            Verdict::Accept if is_new => {}
            Verdict::Accept => accept(store).await,
            Verdict::HandOver(target) if next_transfer.is_none_or(|at| clock::now() >= at) => {
                let to = format!("{target:x}");
                tracing::warn!(to, why = "the disk is full", "giving up leadership");
                if transfer::transfer_to(store.node(), target, timeout).await.is_err() {
                    next_transfer = Some(clock::now() + TRANSFER_COOLDOWN_TIMEOUTS * timeout);
                }
            }
            Verdict::HandOver(_) => refuse(store, local_id).await,
            Verdict::Refuse(full) => refuse(store, full).await,
        }
        tokio::time::sleep(store.config().heartbeat_interval).await;
    }
}

async fn refuse(store: &Store, full: MemberId) {
    if !store.space().refuses_writes() {
        let member = format!("{full:x}");
        tracing::error!(
            member,
            "a disk is full, and the others lack the room to go on; refusing writes"
        );
        store.space().set_refuses_writes(true);
    }
    // The alarm tells operators.
    if let Err(error) = quota::raise(store, full).await {
        tracing::warn!(%error, "cannot raise the NOSPACE alarm");
    }
}

async fn accept(store: &Store) {
    if store.space().refuses_writes() {
        tracing::info!("a quorum has room on its disks again");
        store.space().set_refuses_writes(false);
        quota::disarm_if_free(store).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: Room = Room {
        log: 0,
        state: 0,
        flush: 16,
        jobs: 40,
        deletions: 24,
        backlog: 0,
        compactions: Compactions::Stopped,
    };

    #[test]
    fn levels_leave_room_for_rocksdb_and_end_later_than_they_begin() {
        use Level::{Ample, Exhausted, Full, Scarce, Short};
        let level = |log, state, before| Room { log, state, ..ROOM }.level(64, before);
        let falling = [336, 335, 175, 111, 19].map(|free| level(free, free, Ample));
        assert_eq!(falling, [Ample, Short, Scarce, Full, Exhausted]);
        let rising = [21, 127, 223, 463, 464].map(|free| level(free, free, Exhausted));
        assert_eq!(rising, [Exhausted, Full, Scarce, Short, Ample]);
        // RocksDB needs nothing of a disk that has only the log.
        assert_eq!([40, 31].map(|log| level(log, u64::MAX, Ample)), [Scarce, Full]);
    }

    #[test]
    fn writers_leave_room_for_rocksdb_and_for_what_the_log_holds() {
        let allowed = |free, backlog, preallocates| {
            let room = Room { log: free, state: free, backlog, ..ROOM };
            let it = room.allowance(64, 0, preallocates, true);
            [it.growth, it.upkeep, it.quorum]
        };
        assert_eq!(allowed(400, 0, true), [240, 276, 316]);
        assert_eq!(allowed(200, 20, false), [84, 120, 160]);
        assert_eq!(allowed(60, 0, false), [0, 0, 40]);
        assert_eq!(allowed(50, 0, false), [0, 30, 30], "the compactions have lost their room");
    }

    #[test]
    fn nobody_gets_the_room_of_compactions_that_may_run() {
        let allowed = |free| {
            let it = Room { log: free, state: free, ..ROOM }.allowance(64, 0, false, false);
            [it.upkeep, it.quorum]
        };
        assert_eq!([200, 60, 50].map(allowed), [[140, 140], [0, 0], [0, 0]]);
    }

    #[test]
    fn a_defragmentation_takes_the_room_of_the_jobs_and_none_of_the_puts() {
        let room = Room { log: 150, state: 200, ..ROOM };
        assert_eq!(
            room.allowance(64, 0, false, false).rewrite,
            184,
            "it needs nothing of the log's disk"
        );
        let growth = |rewriting| room.allowance(64, rewriting, false, false).growth - rewriting;
        assert_eq!([growth(0), growth(30)], [104, 104]);
    }

    #[test]
    fn writes_are_refused_only_if_every_quorum_has_a_full_member() {
        let verdict = |voters, active: &[u64], full: &[u64]| {
            let active: Vec<_> = active.iter().copied().map(MemberId).collect();
            judge(MemberId(1), |_| false, voters, &active, |id| full.contains(&id.0))
        };
        assert_eq!(verdict(1, &[1], &[1]), Verdict::Refuse(MemberId(1)));
        assert_eq!(verdict(3, &[3, 2, 1], &[3]), Verdict::Accept);
        assert_eq!(verdict(3, &[3, 2, 1], &[1]), Verdict::HandOver(MemberId(2)));
        assert_eq!(verdict(3, &[3, 2, 1], &[2, 3]), Verdict::Refuse(MemberId(2)));
        assert_eq!(verdict(3, &[3, 1], &[3]), Verdict::Refuse(MemberId(3)), "2 is down");
        assert_eq!(verdict(3, &[1], &[3]), Verdict::Accept, "the lack is one of members");
        assert_eq!(verdict(5, &[5, 4, 3, 2, 1], &[4, 5]), Verdict::Accept);
    }

    #[test]
    fn a_leader_with_a_short_disk_leaves_no_full_follower_behind() {
        let active = [3, 2, 1].map(MemberId);
        let verdict = |full| judge(MemberId(1), |id| id.0 != 2, 3, &active, |id| id.0 == full);
        assert_eq!(verdict(3), Verdict::Refuse(MemberId(3)));
        assert_eq!(verdict(1), Verdict::HandOver(MemberId(2)));
        assert_eq!(verdict(0), Verdict::Accept);
        assert_eq!(verdict(2), Verdict::Accept, "it needs a snapshot already");
    }
}
