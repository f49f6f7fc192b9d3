//! What others ask of log compaction: entries to keep for a snapshot's receiver, and to discard.
//!
//! Raft's own policy would purge past a snapshot that is still being sent, so that its receiver
//! needs the next one as soon as it has installed it. Here the entries after a snapshot stay during
//! its transfer and, as in etcd, for 30 seconds afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kijabi_base::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long the receiver of a snapshot has to fetch the entries after it.
const RELEASE_DELAY: Duration = Duration::from_secs(30);

/// Cloning shares.
#[derive(Clone, Default)]
pub(crate) struct Retention(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// The snapshots that are being sent, or were a moment ago, by receiver.
    holds: Mutex<BTreeMap<u64, Hold>>,
    discarded: AtomicU64,
    overdue: AtomicU64,
    /// The followers that an overdue purge has last waited for.
    blocking: watch::Sender<Vec<u64>>,
}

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
    retention: Retention,
    target: u64,
    hold: Hold,
}

impl Retention {
    /// Has the entries up to `index` purged as soon as they are applied, whoever still lacks them.
    pub(crate) fn discard(&self, index: u64) {
        self.0.discarded.fetch_max(index, Relaxed);
    }

    /// The last entry that was discarded, purged or not; 0 if none was.
    pub(crate) fn discarded(&self) -> u64 {
        self.0.discarded.load(Relaxed)
    }

    /// Says that the purge up to `index` cannot wait for followers any longer.
    pub(super) fn set_overdue(&self, index: u64) {
        self.0.overdue.store(index, Relaxed);
    }

    /// Whether a follower whose log ends at `matched` needs a snapshot now. Raft purges nothing
    /// that an open replication stream has yet to send, however slow it is.
    pub(super) fn blocks_purge(&self, matched: u64) -> bool {
        matched < self.0.overdue.load(Relaxed)
    }

    /// Ends the streams to these followers. One that is silent would keep the log until they time out.
    pub(super) fn cut_off(&self, followers: Vec<u64>) {
        self.0.blocking.send_replace(followers);
    }

    /// Ends when the follower is next cut off.
    pub(super) fn until_cut_off(&self, follower: u64) -> impl Future<Output = ()> + use<> {
        let mut blocking = self.0.blocking.subscribe();
        async move {
            while blocking.changed().await.is_ok() && !blocking.borrow().contains(&follower) {}
        }
    }

    pub(super) fn begin(&self, target: u64, index: u64) -> Transfer {
        let hold = Hold { index, begun: clock::now(), until: None };
        self.0.holds.lock().insert(target, hold);
        Transfer { retention: self.clone(), target, hold }
    }

    /// The last entry that no receiver needs. `matched` tells how far a member's log goes.
    pub(super) fn unneeded(&self, matched: impl Fn(u64) -> u64) -> u64 {
        let (mut holds, now) = (self.0.holds.lock(), clock::now());
        holds.retain(|_, hold| hold.until.is_none_or(|until| now < until));
        let reached = holds.iter().map(|(target, hold)| hold.index.max(matched(*target)));
        reached.min().unwrap_or(u64::MAX)
    }
}

impl Transfer {
    pub(super) fn installed(self) {
        let hold = Hold { until: Some(clock::now() + RELEASE_DELAY), ..self.hold };
        self.retention.0.holds.lock().insert(self.target, hold);
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.retention.0.holds.lock().retain(|id, hold| (*id, *hold) != (self.target, self.hold));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_after_a_snapshot_stay_until_its_receiver_has_them_or_has_had_its_time() {
        let retention = Retention::default();
        let (failing, slow) = (retention.begin(1, 50), retention.begin(2, 100));
        assert_eq!(retention.unneeded(|_| 0), 50);
        drop(failing);
        tokio::time::sleep(2 * RELEASE_DELAY).await;
        assert_eq!(retention.unneeded(|_| 0), 100);
        slow.installed();
        assert_eq!(retention.unneeded(|_| 0), 100);
        assert_eq!(retention.unneeded(|_| 170), 170);
        tokio::time::sleep(RELEASE_DELAY).await;
        assert_eq!(retention.unneeded(|_| 170), u64::MAX);
    }
}
