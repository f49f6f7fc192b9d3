//! Auto-compaction: etcd's periodic and revision modes, and compaction near the quota.
//!
//! Only the leader compacts, but every member samples revisions, so that a new leader can compact
//! at once.

use std::collections::VecDeque;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_machine::Error as MachineError;
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;

use crate::base::error::Error;
use crate::config::AutoCompaction;
use crate::store::{Store, quota};
use crate::telemetry::logging::lines::{self, CompactionStage};

/// Check interval in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Interval of the size check during writes.
const QUOTA_INTERVAL: Duration = Duration::from_millis(50);
/// Its interval without writes, such as under an alarm after a failed compaction.
const QUOTA_IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// A longer period is still compacted this often.
const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// Samples taken in one period.
const SAMPLES: u32 = 10;
/// Shorter intervals would only add load.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Decides when to compact, and to which revision. The caller supplies the time.
#[derive(Debug)]
enum Schedule {
    Periodic(Periodic),
    Revision { retention: i64, last: i64 },
}

/// Periodic mode: compacts revisions older than the retention period.
#[derive(Debug)]
struct Periodic {
    period: Duration,
    /// One revision for each interval; the first is one period old.
    samples: VecDeque<i64>,
    /// Revision and time of the last compaction.
    last: i64,
    last_at: Duration,
    /// Time from the last compaction to the next: at first one whole period.
    wait: Duration,
}

// === impl Periodic ===

impl Periodic {
    fn new(period: Duration, now: Duration) -> Self {
        Self { period, samples: VecDeque::new(), last: 0, last_at: now, wait: period }
    }

    fn interval(&self) -> Duration {
        (self.period.min(PERIOD_MAX) / SAMPLES).max(INTERVAL_MIN)
    }

    fn sample(&mut self, revision: i64) {
        let retention = self.period.as_nanos() / self.interval().as_nanos() + 1;
        self.samples.push_back(revision);
        while self.samples.len() as u128 > retention {
            self.samples.pop_front();
        }
    }

    fn target(&mut self, now: Duration) -> Option<i64> {
        let revision = *self.samples.front()?;
        if now.saturating_sub(self.last_at) < self.wait || revision == self.last {
            return None;
        }
        self.wait = self.period.min(PERIOD_MAX);
        Some(revision)
    }
}

// === impl Schedule ===

impl Schedule {
    fn new(settings: AutoCompaction, now: Duration) -> Option<Self> {
        match settings {
            AutoCompaction::Off => None,
            AutoCompaction::Periodic(period) if period.is_zero() => None,
            AutoCompaction::Periodic(period) => Some(Self::Periodic(Periodic::new(period, now))),
            AutoCompaction::Revision(retention) => Some(Self::Revision { retention, last: 0 }),
        }
    }

    /// The check interval.
    fn interval(&self) -> Duration {
        match self {
            Self::Periodic(periodic) => periodic.interval(),
            Self::Revision { .. } => REVISION_INTERVAL,
        }
    }

    /// Takes a sample, before each interval.
    fn sample(&mut self, revision: i64) {
        if let Self::Periodic(periodic) = self {
            periodic.sample(revision);
        }
    }

    /// The revision to compact to now, after an interval, if any.
    fn target(&mut self, revision: i64, now: Duration) -> Option<i64> {
        match self {
            Self::Periodic(periodic) => periodic.target(now),
            Self::Revision { retention, last } => {
                let target = revision - *retention;
                (target > 0 && target != *last).then_some(target)
            }
        }
    }

    /// Records a successful compaction to `revision`.
    fn record_success(&mut self, revision: i64, now: Duration) {
        match self {
            Self::Periodic(periodic) => {
                periodic.last = revision;
                periodic.last_at = now;
            }
            Self::Revision { last, .. } => *last = revision,
        }
    }
}

/// `--compact-near-quota`: compacts once the database reaches 80% of the quota.
pub(crate) async fn near_quota(store: &Store) {
    let quota = store.config().quota_bytes;
    if quota == 0 {
        return;
    }
    let size = || store.serializable().read().live_bytes();
    let (mut applied, mut last_size) = (store.watch_applied(), 0);
    while !matches!(tokio::time::timeout(QUOTA_IDLE_INTERVAL, applied.changed()).await, Ok(Err(_)))
    {
        tokio::time::sleep(QUOTA_INTERVAL).await;
        if !store.is_leader() || !store.role().is_primary() {
            continue;
        }
        // Where current values fill most of the quota, compacting after each write would gain little.
        last_size = size().min(last_size);
        let is_full = !quota::alarms(store).is_empty();
        if is_full || size() >= (quota / 5 * 4).max(last_size.midpoint(quota)) {
            match shrink_to(store, quota / 2).await {
                Ok(()) => last_size = size(),
                Err(error) => tracing::warn!(%error, "cannot compact near the quota"),
            }
        }
    }
}

/// Repeatedly compacts the older half of the history until the database is small enough.
async fn shrink_to(store: &Store, bytes: u64) -> Result<(), Error> {
    let newest = store.serializable().read().revision();
    loop {
        let compacted = store.serializable().read().compacted_revision();
        if compacted > 0 {
            store.wait_for_compaction(compacted).await?;
        }
        let size = store.serializable().read().live_bytes();
        if size <= bytes || compacted >= newest {
            return Ok(());
        }
        let revision = compacted.max(0).midpoint(newest + 1);
        tracing::info!(revision, size, "compacting because the database is near its quota");
        let request = pb::CompactionRequest { revision, physical: false };
        match store.propose_internal(Request::Compaction(request)).await {
            Ok(_) | Err(Error::Machine(MachineError::Compacted)) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Compacts as configured, while this member is the leader.
pub(crate) async fn run(store: Store) {
    let started = clock::now();
    let Some(mut schedule) = Schedule::new(store.config().auto_compaction, Duration::ZERO) else {
        return;
    };
    let revision = || store.serializable().read().revision();
    loop {
        schedule.sample(revision());
        tokio::time::sleep(schedule.interval()).await;
        if !store.is_leader() || !store.role().is_primary() {
            continue;
        }
        let Some(target) = schedule.target(revision(), started.elapsed()) else { continue };
        let request = pb::CompactionRequest { revision: target, physical: false };
        let (settings, requested) = (store.config().auto_compaction, clock::now());
        lines::auto_compaction(settings, target, CompactionStage::Started);
        match store.propose_internal(Request::Compaction(request)).await {
            // A client may have compacted already.
            Ok(_) | Err(Error::Machine(MachineError::Compacted)) => {
                lines::auto_compaction(
                    settings,
                    target,
                    CompactionStage::Done(requested.elapsed()),
                );
                schedule.record_success(target, started.elapsed());
            }
            Err(error) => {
                let failed = CompactionStage::Failed {
                    error: &error.to_string(),
                    retry: schedule.interval(),
                };
                lines::auto_compaction(settings, target, failed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Simulates `intervals` intervals at one revision a second. Returns each compaction's time, in
    /// units of `unit`, and revision.
    fn run(
        settings: AutoCompaction,
        intervals: u32,
        unit: Duration,
        is_leader: impl Fn(u32) -> bool,
        succeeds: impl Fn(u32) -> bool,
    ) -> Vec<(u64, i64)> {
        let mut schedule = Schedule::new(settings, Duration::ZERO).unwrap();
        let mut compactions = Vec::new();
        let revision = |now: Duration| 1 + now.as_secs() as i64;
        let mut now = Duration::ZERO;
        for interval in 0..intervals {
            schedule.sample(revision(now));
            now += schedule.interval();
            if !is_leader(interval) {
                continue;
            }
            if let Some(target) = schedule.target(revision(now), now) {
                compactions.push(((now.as_millis() / unit.as_millis()) as u64, target));
                if succeeds(interval) {
                    schedule.record_success(target, now);
                }
            }
        }
        compactions
    }

    fn always(_: u32) -> bool {
        true
    }

    #[test]
    fn nothing_runs_when_it_is_off() {
        for settings in [AutoCompaction::Off, AutoCompaction::Periodic(Duration::ZERO)] {
            assert!(Schedule::new(settings, Duration::ZERO).is_none());
        }
    }

    #[test]
    fn a_short_period_is_compacted_once_a_period_after_a_first_whole_one() {
        let compactions = run(AutoCompaction::Periodic(10 * MINUTE), 31, MINUTE, always, always);
        // The oldest sample is one interval older than the period: etcd keeps eleven.
        assert_eq!(compactions, [(10, 1), (20, 541), (30, 1141)]);
    }

    #[test]
    fn a_long_period_is_sampled_every_six_minutes_and_compacted_every_hour() {
        let day = 24 * 60 * MINUTE;
        let compactions = run(AutoCompaction::Periodic(day), 265, 60 * MINUTE, always, always);
        let revision_of_minute = |minute: i64| 1 + 60 * minute;
        assert_eq!(
            compactions,
            [(24, 1), (25, revision_of_minute(54)), (26, revision_of_minute(60 + 54))]
        );
    }

    #[test]
    fn failed_compaction_is_retried_after_a_tenth_of_the_period() {
        let succeeds = |interval| interval >= 11;
        let compactions = run(AutoCompaction::Periodic(10 * MINUTE), 24, MINUTE, always, succeeds);
        assert_eq!(compactions, [(10, 1), (11, 1), (12, 61), (22, 661)]);
    }

    #[test]
    fn new_leader_uses_the_samples_it_took_as_a_follower() {
        let is_leader = |interval| interval >= 14;
        let compactions = run(AutoCompaction::Periodic(10 * MINUTE), 16, MINUTE, is_leader, always);
        assert_eq!(compactions, [(15, 241)]);
    }

    #[test]
    fn an_idle_store_is_compacted_once() {
        let mut schedule =
            Schedule::new(AutoCompaction::Periodic(10 * MINUTE), Duration::ZERO).unwrap();
        let mut compactions = 0;
        for minute in 1..=60 {
            schedule.sample(7);
            if let Some(target) = schedule.target(7, minute * MINUTE) {
                compactions += 1;
                schedule.record_success(target, minute * MINUTE);
            }
        }
        assert_eq!(compactions, 1);
    }

    #[test]
    fn revision_mode_checks_every_five_minutes() {
        let compactions = run(AutoCompaction::Revision(1000), 5, MINUTE, always, always);
        assert_eq!(compactions, [(20, 201), (25, 501)]);
        let succeeds = |interval| interval > 3;
        let compactions = run(AutoCompaction::Revision(1000), 5, MINUTE, always, succeeds);
        assert_eq!(compactions, [(20, 201), (25, 501)]);
    }
}
