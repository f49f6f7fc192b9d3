//! When the Raft log is cut.
//!
//! Raft's own policy would purge past a snapshot that is still being sent, so that its receiver
//! needs the next one as soon as it has installed it. Here the entries after a snapshot stay during
//! its transfer and, as in etcd, for 30 seconds afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::clock::{self, Instant};
use openraft::RaftMetrics;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Raft, TypeConfig};

/// How long the receiver of a snapshot has to fetch the entries after it.
const RELEASE_DELAY: Duration = Duration::from_secs(30);
/// The log is purged in steps of this many entries: its files go as a whole anyway.
const BATCH_ENTRIES: u64 = 16;
/// Between two looks if no snapshot is taken.
const INTERVAL: Duration = Duration::from_secs(1);

/// The snapshots that are being sent, or were a moment ago. Cloning shares.
#[derive(Clone, Default)]
pub(crate) struct Transfers(Arc<Mutex<BTreeMap<u64, Hold>>>);

/// What is kept for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hold {
    /// The snapshot's last entry.
    index: u64,
    begun: Instant,
    /// `None` during the transfer.
    until: Option<Instant>,
}

/// One transfer. Dropped without [`Transfer::installed`], it keeps nothing.
pub(super) struct Transfer {
    transfers: Transfers,
    target: u64,
    hold: Hold,
}

impl Transfers {
    pub(super) fn begin(&self, target: u64, index: u64) -> Transfer {
        let hold = Hold { index, begun: clock::now(), until: None };
        self.0.lock().insert(target, hold);
        Transfer { transfers: self.clone(), target, hold }
    }

    /// The last entry that no receiver needs. `matched` tells how far a member's log goes.
    fn unneeded(&self, matched: impl Fn(u64) -> u64) -> u64 {
        let (mut holds, now) = (self.0.lock(), clock::now());
        holds.retain(|_, hold| hold.until.is_none_or(|until| now < until));
        let reached = holds.iter().map(|(target, hold)| hold.index.max(matched(*target)));
        reached.min().unwrap_or(u64::MAX)
    }
}

impl Transfer {
    pub(super) fn installed(self) {
        let hold = Hold { until: Some(clock::now() + RELEASE_DELAY), ..self.hold };
        self.transfers.0.lock().insert(self.target, hold);
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.transfers.0.lock().retain(|id, hold| (*id, *hold) != (self.target, self.hold));
    }
}

/// Purges after each snapshot, of which `snapshots` tells the last index, and keeps `keep` entries
/// before it for members that lag. Ends with Raft.
pub(crate) async fn run(
    raft: Raft,
    transfers: Transfers,
    mut snapshots: watch::Receiver<u64>,
    keep: u64,
) {
    loop {
        if let Ok(Ok(())) = tokio::time::timeout(INTERVAL, snapshots.changed()).await {
            // Raft hears of it a moment later.
            let taken = Some(*snapshots.borrow_and_update());
            let knows = |seen: &RaftMetrics<TypeConfig>| seen.snapshot.map(|id| id.index) >= taken;
            let _ = raft.wait(Some(INTERVAL)).metrics(knows, "the snapshot is known").await;
        }
        let upto = due(&raft.metrics().borrow_watched(), &transfers, keep);
        if let Some(upto) = upto
            && raft.trigger().purge_log(upto).await.is_err()
        {
            return;
        }
    }
}

/// The last entry to purge now, if any.
fn due(seen: &RaftMetrics<TypeConfig>, transfers: &Transfers, keep: u64) -> Option<u64> {
    let snapshot = seen.snapshot?.index;
    let first = seen.purged.map_or(0, |id| id.index + 1);
    // Differs from etcd: a member that is alone keeps nothing for others.
    if seen.membership_config.membership().nodes().count() < 2 {
        return (snapshot >= first).then_some(snapshot);
    }
    let matched = |id: u64| {
        let known = seen.replication.as_ref().and_then(|all| *all.get(&id)?);
        known.map_or(0, |entry| entry.index)
    };
    let upto = snapshot.checked_sub(keep)?.min(transfers.unneeded(matched));
    (upto + 1 >= first + BATCH_ENTRIES).then_some(upto)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_after_a_snapshot_stay_until_its_receiver_has_them_or_has_had_its_time() {
        let transfers = Transfers::default();
        let (failing, slow) = (transfers.begin(1, 50), transfers.begin(2, 100));
        assert_eq!(transfers.unneeded(|_| 0), 50);
        drop(failing);
        tokio::time::sleep(2 * RELEASE_DELAY).await;
        assert_eq!(transfers.unneeded(|_| 0), 100);
        slow.installed();
        assert_eq!(transfers.unneeded(|_| 0), 100);
        assert_eq!(transfers.unneeded(|_| 170), 170);
        tokio::time::sleep(RELEASE_DELAY).await;
        assert_eq!(transfers.unneeded(|_| 170), u64::MAX);
    }
}
