//! Seeded property test of the CronJob plan with the most extreme valid values.

use k8s_openapi::api::batch::v1::CronJob;
use serde_json::json;

use super::plan::plan;
use crate::testing::{Extremes, at};

#[test]
fn nothing_starts_before_its_time() {
    let schedules = [
        "* * * * *",
        "0,1 0 29 2 *",
        "0 0 31 2 *",
        "@every 1ns",
        "@every 2562047h",
        "*/59 * * * 0",
    ];
    let now = at(1_800_000_000);
    for seed in 0..200 {
        let mut draw = Extremes(seed);
        let cron: CronJob = serde_json::from_value(json!({
            "metadata": {"name": "tick", "creationTimestamp": draw.time()},
            "spec": {"schedule": draw.of(&schedules), "timeZone": "UTC", "jobTemplate": {},
                "startingDeadlineSeconds": draw.seconds(), "failedJobsHistoryLimit": draw.count()},
            "status": {"lastScheduleTime": draw.time()}}))
        .unwrap();
        let steps = plan(&cron, &[], |_| false, now);
        assert!(steps.start.is_none_or(|due| due <= now), "seed {seed}");
        assert!(steps.requeue_after.is_some() || !steps.events.is_empty(), "seed {seed}");
    }
}
