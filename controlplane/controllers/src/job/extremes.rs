//! Seeded property test of the Job plan with the most extreme valid values.

use k8s_openapi::api::batch::v1::Job;
use serde_json::json;

use super::plan::{Action, plan};
use super::pod::{IndexedPod, new_pod};
use super::retry::Backoff;
use crate::limits::BURST_REPLICAS;
use crate::testing::{Extremes, at};

fn job(draw: &mut Extremes) -> Job {
    let restart = draw.of(&["Never", "OnFailure"]);
    let mut job = json!({"metadata": {"name": "pi", "uid": "j"},
        "spec": {"parallelism": draw.count(), "completions": draw.count(),
            "backoffLimit": draw.count(), "activeDeadlineSeconds": draw.seconds(),
            "suspend": draw.flag(),
            "template": {"spec": {"containers": [], "restartPolicy": restart}}},
        "status": {"startTime": draw.time(), "failed": draw.count(), "succeeded": draw.count(),
            "uncountedTerminatedPods": {"failed": ["gone"], "succeeded": ["0"]}}});
    if draw.flag() {
        let indexes = ["", "0", "0-2147483646", "1,2147483645-2147483646"];
        job["spec"]["completionMode"] = json!("Indexed");
        job["spec"]["successPolicy"] = json!({"rules": [{"succeededIndexes": draw.of(&indexes)}]});
        job["status"]["completedIndexes"] = json!(draw.of(&indexes));
        if draw.flag() {
            job["spec"]["backoffLimitPerIndex"] = json!(draw.count());
            job["status"]["failedIndexes"] = json!(draw.of(&indexes));
        }
    }
    serde_json::from_value(job).unwrap()
}

#[test]
fn a_pass_creates_no_more_than_its_parallelism_and_a_burst() {
    for seed in 0..1_500 {
        let mut draw = Extremes(seed);
        let mut job = job(&mut draw);
        let mut pods = Vec::new();
        for number in 0..draw.of(&[0, 1, 4]) {
            let indexed =
                IndexedPod { index: draw.count(), failures: Some((draw.count(), draw.count())) };
            let pod = crate::testing::view(&new_pod(&job, Some(indexed)));
            pods.push(draw.pod(&pod, &number.to_string()));
        }
        let parallelism = job.spec.as_ref().unwrap().parallelism.unwrap() as usize;
        let mut backoff = Backoff::default();
        for second in [1_000, 2_000] {
            let steps = plan(&job, &pods, &mut backoff, true, at(second));
            if let Action::Create(next_indexes) = &steps.action {
                assert!(next_indexes.len() <= parallelism.min(BURST_REPLICAS), "seed {seed}");
            }
            assert!(steps.status.failed.unwrap_or(0) >= 0, "seed {seed}");
            job.status = Some(steps.status);
        }
    }
}
