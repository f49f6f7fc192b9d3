//! Watches the disk for stalls. A leader whose disk hangs hands over.
// Differs from etcd: there a hung sync stops the heartbeats.

use kijabi_disk::wal::Wal;

use crate::condition::{Finding, Stall};
use crate::replication::consensus::Applier;
use crate::replication::transfer;
use crate::store::Store;

/// Looks in one election timeout. They are counted instead of the time, so that a process which was
/// paused does not blame its disk.
const LOOKS: u32 = 2;
/// Election timeouts for one write to the log, or for applying one entry.
const STALL_TIMEOUTS: u32 = 3;
/// The same for a snapshot, which takes a dozen syncs, and for an entry that may touch all keys.
const SNAPSHOT_TIMEOUTS: u32 = 30;
/// Election timeouts between two handovers: the next leader's disk may be no better.
const HANDOVER_TIMEOUTS: u32 = 5;

/// For how many looks the same piece of work has been under way.
#[derive(Default)]
struct Pending {
    work: Option<u64>,
    looks: u32,
}

impl Pending {
    fn exceeds(&mut self, work: Option<u64>, timeouts: u32) -> bool {
        let is_same = work.is_some() && work == self.work;
        *self = Self { work, looks: if is_same { self.looks.saturating_add(1) } else { 0 } };
        self.looks >= timeouts * LOOKS
    }
}

/// Runs until the member stops.
pub(crate) async fn run(store: Store, wal: Wal, applier: Applier) {
    let (mut log, mut apply, mut snapshot) = <(Pending, Pending, Pending)>::default();
    let (condition, mut pause) = (store.condition(), 0_u32);
    loop {
        tokio::time::sleep(store.config().election_timeout / LOOKS).await;
        // A follower may be installing a snapshot, which takes its time and holds up nobody else.
        let (leads, committed) = (store.is_leader(), store.standing().committed_index);
        let applying = Some(store.applied_index()).filter(|applied| leads && *applied < committed);
        let is_unbounded = applying.is_some_and(|applied| applier.is_unbounded(applied + 1));
        let apply_timeouts = if is_unbounded { SNAPSHOT_TIMEOUTS } else { STALL_TIMEOUTS };
        let stalls = [
            (Stall::Log, log.exceeds(wal.write_under_way(), STALL_TIMEOUTS)),
            (Stall::Apply, apply.exceeds(applying, apply_timeouts)),
            (Stall::Snapshot, snapshot.exceeds(applier.checkpoint_under_way(), SNAPSHOT_TIMEOUTS)),
        ];
        let stall = stalls.into_iter().find_map(|(stall, is_so)| is_so.then_some(stall));
        // Failing reads make it unhealthy, but a leader can still replicate.
        let reads_fail = matches!(condition.finding(), Finding::Unconfirmed(_));
        condition.report_stall(stall.or(reads_fail.then_some(Stall::Read)));
        store.metrics().condition.show(condition);
        pause = pause.saturating_sub(1);
        if let Some(stall) = stall.filter(|_| leads && pause == 0) {
            pause = HANDOVER_TIMEOUTS * LOOKS;
            transfer::resign(store.node(), &stall.to_string()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_is_always_busy_or_always_idle_is_not_stalled() {
        let mut pending = Pending::default();
        assert!((0..100).all(|look| !pending.exceeds(Some(look / 5), STALL_TIMEOUTS)));
        assert!((0..100).all(|_| !pending.exceeds(None, STALL_TIMEOUTS)));
        assert_eq!((0..100).find(|_| pending.exceeds(Some(7), STALL_TIMEOUTS)), Some(6));
    }
}
