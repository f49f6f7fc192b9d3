//! How long a Job waits before it makes the next pod after failures.
//!
//! The wait doubles with each failure in a row. Failures are remembered, because a deleted pod is gone
//! once it is counted; a restarted controller reads them off the failed pods that are still there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::millis_between;
use kijabi_common::backoff;

use super::pod::{ended_at, has_finalizer};
use super::replace::is_failed;
use crate::pods::phase_of;

const WAITS: backoff::Backoff =
    backoff::Backoff { min: Duration::from_secs(10), max: Duration::from_secs(600) };
/// Failures in a row that reach the longest wait.
const REMEMBERED_MAX: usize = 7;

/// A Job's latest failures since its last success.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    last_success: Option<Timestamp>,
    /// By the pod's uid.
    failures: BTreeMap<String, Timestamp>,
}

impl Backoff {
    pub(crate) fn observe(&mut self, pods: &[Arc<PodView>], spec: &JobSpec) {
        // A pod that the Job removed itself, say for a suspension, lost its finalizer first.
        let counts =
            |pod: &PodView| has_finalizer(pod) || pod.metadata.deletion_timestamp.is_none();
        let failed: Vec<_> =
            pods.iter().filter(|pod| is_failed(pod, spec) && counts(pod)).collect();
        if failed.is_empty() && self.failures.is_empty() {
            return;
        }
        let succeeded = pods.iter().filter(|pod| phase_of(pod) == "Succeeded");
        self.last_success = self.last_success.max(succeeded.map(|pod| ended_at(pod)).max());
        for pod in failed {
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            self.failures.entry(uid).or_insert_with(|| ended_at(pod));
        }
        let mut since: Vec<_> = std::mem::take(&mut self.failures).into_iter().collect();
        since.retain(|(_, at)| Some(*at) > self.last_success);
        since.sort_by_key(|(_, at)| *at);
        self.failures = since.into_iter().rev().take(REMEMBERED_MAX).collect();
    }

    /// Milliseconds until the next pod may be created.
    pub(crate) fn wait(&self, now: Timestamp) -> i64 {
        self.failures.values().max().map_or(0, |last| left(self.failures.len(), *last, now))
    }
}

/// Milliseconds left of the wait after `failures` in a row, the last one at `last`.
pub(crate) fn left(failures: usize, last: Timestamp, now: Timestamp) -> i64 {
    if failures == 0 {
        return 0;
    }
    let doublings = u32::try_from(failures - 1).unwrap_or(u32::MAX);
    let wait = WAITS.exact(doublings).as_millis() as i64;
    // If the clock was set back, it is at most the whole wait.
    (wait - millis_between(last, now)).clamp(0, wait)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    #[test]
    fn each_failure_doubles_the_wait_whatever_the_clock_says() {
        let waits =
            [0, 1, 2, 3, 6, 7, 8, 1_000].map(|failures| left(failures, at(100), at(100)) / 1_000);
        assert_eq!(waits, [0, 10, 20, 40, 320, 600, 600, 600]);
        assert_eq!(left(1, at(100), at(104)), 6_000);
        assert_eq!(left(1, at(100), at(200)), 0);
        assert_eq!(left(1, at(9_000), at(200)), 10_000);
    }
}
