//! Computes when a finished Job expires.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::time::millis_between;

use crate::job::finished_condition;

/// The milliseconds left of a finished Job's TTL.
pub(super) fn left(job: &Job, now: Timestamp) -> Option<i64> {
    if job.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let seconds = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let ended = finished_condition(job)?.last_transition_time.as_ref()?.0;
    Some(i64::from(seconds) * 1_000 - millis_between(ended, now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, time};
    use serde_json::{Value, json};

    fn job(ttl: Value, type_: &str) -> Job {
        serde_json::from_value(json!({"spec": {"template": {}, "ttlSecondsAfterFinished": ttl},
                "status": {"conditions": [{"type": type_, "status": "True", "lastTransitionTime": time(100)}]}}))
            .unwrap()
    }

    #[test]
    fn only_finished_jobs_have_a_remaining_ttl() {
        for (ttl, type_, expected) in [
            (json!(10), "Complete", Some(5_000)),
            (json!(0), "Failed", Some(-5_000)),
            (json!(10), "FailureTarget", None),
            (json!(null), "Complete", None),
        ] {
            assert_eq!(left(&job(ttl, type_), at(105)), expected);
        }
    }

    /// SYNC-1: with a new controller each second, the Job is deleted once and on time.
    #[test]
    fn restarts_neither_delay_nor_repeat_the_deletion() {
        let mut job = job(json!(10), "Complete");
        for now in (100..120).map(at) {
            if left(&job, now).is_some_and(|left| left <= 0) {
                job.metadata.deletion_timestamp = Some(kijabi_client::time::whole_seconds(now));
            }
        }
        assert_eq!(json!(job.metadata.deletion_timestamp), time(110));
    }
}
