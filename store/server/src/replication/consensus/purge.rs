//! Log compaction: when a snapshot is taken, and how much of the Raft log is purged behind it.
//!
//! Raft and etcd's flags count entries, but an entry here is a batch of up to a megabyte. So bytes
//! bound the log too, and more tightly while the disk is low on space.

use std::path::PathBuf;
use std::time::Duration;

use kijabi_base::tasks;
use kijabi_disk::space;
use kijabi_disk::wal::Wal;
use openraft::RaftMetrics;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use super::retention::Retention;
use super::{Raft, TypeConfig};
use crate::config::Config;
use crate::limits::{LOG_BYTES_MAX, LOG_FREE_SEGMENTS_MIN};

/// The log is purged in steps of this many entries: its files go as a whole anyway.
const BATCH_ENTRIES: u64 = 16;
/// Between two looks if no snapshot is taken.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same while the log grows quickly.
const INTERVAL_BUSY: Duration = Duration::from_millis(100);
/// Free space is measured this many times in each segment.
const MEASUREMENTS: u64 = 32;

/// Sizes of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Budget {
    /// After the last snapshot, before the next is taken.
    snapshot: u64,
    /// Kept in case a follower lags.
    kept: u64,
    /// Kept for a follower that is catching up. Beyond the quota, a snapshot is smaller.
    held: u64,
}

impl Budget {
    fn of(quota: u64, segment: u64) -> Self {
        let quota = if quota == 0 { Config::default().quota_bytes } else { quota };
        let usual = (quota / 4).max(segment).min(LOG_BYTES_MAX);
        Self { snapshot: usual, kept: usual, held: quota.max(2 * usual) }
    }

    fn on_a_full_disk(segment: u64) -> Self {
        Self { snapshot: segment / 4, kept: 0, held: segment }
    }
}

/// Log compaction of one member.
pub(crate) struct Compactor {
    wal: Wal,
    directory: PathBuf,
    retention: Retention,
    segment_bytes: u64,
    kept_entries: u64,
    usual: Budget,
    budget: Budget,
    /// The log's last index when free space was measured.
    measured_at: Option<u64>,
    /// The last purge that Raft was asked for.
    requested: Option<u64>,
}

impl Compactor {
    pub(crate) fn new(config: &Config, wal: Wal, directory: PathBuf, retention: Retention) -> Self {
        let usual = Budget::of(config.quota_bytes, config.wal_file_bytes);
        Self {
            wal,
            directory,
            retention,
            segment_bytes: config.wal_file_bytes,
            kept_entries: config.snapshot_catch_up_entries,
            usual,
            budget: usual,
            measured_at: None,
            requested: None,
        }
    }

    /// `snapshots` tells the last index of each snapshot. Ends with Raft.
    pub(crate) async fn run(mut self, raft: Raft, mut snapshots: watch::Receiver<u64>) {
        let mut interval = INTERVAL_BUSY;
        loop {
            if let Ok(Ok(())) = tokio::time::timeout(interval, snapshots.changed()).await {
                // Raft hears of it a moment later.
                let taken = Some(*snapshots.borrow_and_update());
                let knows =
                    |seen: &RaftMetrics<TypeConfig>| seen.snapshot.map(|id| id.index) >= taken;
                let _ = raft.wait(Some(INTERVAL)).metrics(knows, "the snapshot is known").await;
            }
            interval =
                if self.measure().await { INTERVAL_BUSY } else { (2 * interval).min(INTERVAL) };
            let seen = raft.metrics().borrow_watched().clone();
            if let Some(upto) = self.purge_due(&seen) {
                self.requested = Some(upto);
                if raft.trigger().purge_log(upto).await.is_err() {
                    return;
                }
            }
            let overdue = self.requested.min(self.overdue());
            self.retention.set_overdue(overdue.unwrap_or(0));
            if overdue > seen.purged.map(|id| id.index) {
                let followers = seen.replication.iter().flatten();
                let behind = followers.filter(|(_, matched)| matched.map(|id| id.index) < overdue);
                self.retention.cut_off(behind.map(|(id, _)| *id).collect());
                interval = INTERVAL_BUSY;
            }
            if self.is_snapshot_due(&seen) && raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }

    /// Fits the budget to the free space if the log has grown, and says whether it has.
    async fn measure(&mut self) -> bool {
        let segment = self.segment_bytes;
        if self.measured_at.is_some_and(|at| self.wal.bytes_after(at) < segment / MEASUREMENTS) {
            return false;
        }
        self.measured_at = self.wal.last().map(|id| id.index).or(Some(0));
        let directory = self.directory.clone();
        let free = tasks::blocking(move || space::available(&directory)).await.ok().flatten();
        let is_low = free.is_some_and(|free| free < LOG_FREE_SEGMENTS_MIN * segment);
        if is_low && self.budget == self.usual {
            tracing::warn!(free, "the disk is low on space; keeping no log for members that lag");
        }
        self.budget = if is_low { Budget::on_a_full_disk(segment) } else { self.usual };
        true
    }

    fn is_snapshot_due(&self, seen: &RaftMetrics<TypeConfig>) -> bool {
        let taken = seen.snapshot.map_or(0, |id| id.index);
        let applied = seen.last_applied.map_or(0, |id| id.index);
        let bytes = self.wal.bytes_after(taken).saturating_sub(self.wal.bytes_after(applied));
        bytes >= self.budget.snapshot || taken < applied.min(self.retention.discarded())
    }

    /// The last entry that is not kept for anybody.
    fn overdue(&self) -> Option<u64> {
        let discarded = Some(self.retention.discarded()).filter(|index| *index > 0);
        self.wal.last_beyond(self.budget.held).max(discarded)
    }

    /// The last entry to purge now, if any.
    fn purge_due(&self, seen: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let (snapshot, purged) = (seen.snapshot?.index, seen.purged.map(|id| id.index));
        let first = purged.map_or(0, |index| index + 1);
        // Differs from etcd: a member that is alone keeps nothing for others.
        if seen.membership_config.membership().nodes().count() < 2 {
            return (snapshot >= first).then_some(snapshot);
        }
        // Raft waits for a follower, which would never reach a goal that keeps moving.
        if self.requested > purged && seen.state.is_leader() {
            return None;
        }
        let matched = |id: u64| {
            let known = seen.replication.as_ref().and_then(|all| *all.get(&id)?);
            known.map_or(0, |entry| entry.index)
        };
        let wanted =
            snapshot.checked_sub(self.kept_entries).max(self.wal.last_beyond(self.budget.kept));
        let upto =
            wanted.min(Some(self.retention.unneeded(matched))).max(self.overdue())?.min(snapshot);
        let is_urgent = self.budget != self.usual || self.overdue() >= Some(first);
        (upto + 1 >= first + if is_urgent { 1 } else { BATCH_ENTRIES }).then_some(upto)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_takes_a_quarter_of_a_small_quota_and_never_more_than_its_limit() {
        for (quota, kept, held) in
            [(16, 64, 128), (512, 128, 512), (8192, 256, 8192), (0, 256, 2048)]
        {
            let budget = Budget::of(quota << 20, 64 << 20);
            assert_eq!((budget.kept >> 20, budget.held >> 20), (kept, held), "{quota} MiB");
        }
    }
}
