//! Seeded property test of the Deployment plan with the most extreme valid values.

use k8s_openapi::api::apps::v1::Deployment;
use serde_json::json;

use super::plan::{RolloutStep, plan};
use super::revision::{DESIRED_REPLICAS, MAX_REPLICAS, REVISION, REVISION_HISTORY};
use super::set::Set;
use crate::testing::{Extremes, at};

fn deployment(draw: &mut Extremes) -> Deployment {
    let int_or_percent = draw.int_or_percent();
    let surge = draw.of(&[int_or_percent, json!("2147483647%"), json!("9223372036854775807%")]);
    let rolling = json!({"type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": surge, "maxUnavailable": draw.int_or_percent()}});
    let strategy = draw.of(&[rolling.clone(), rolling, json!({"type": "Recreate"})]);
    let deleted = draw.time();
    let deleted = draw.of(&[None, None, None, Some(deleted)]);
    let paused = draw.of(&[false, false, true]);
    serde_json::from_value(json!({
        "metadata": {"name": "web", "generation": i64::MAX, "deletionTimestamp": deleted},
        "spec": {"replicas": draw.count(), "selector": {}, "template": {}, "strategy": strategy,
            "paused": paused, "minReadySeconds": draw.count(),
            "progressDeadlineSeconds": draw.count(), "revisionHistoryLimit": draw.count()},
        "status": {"replicas": draw.count(), "conditions": [
            {"type": "Progressing", "status": "True", "lastUpdateTime": draw.time()}]}}))
    .unwrap()
}

fn set(draw: &mut Extremes, number: usize) -> Set {
    let mut set = Set {
        name: number.to_string(),
        replicas: draw.count(),
        current: draw.count(),
        terminating: Some(draw.count()),
        is_current_template: number == 0 && draw.flag(),
        settled: true,
        ..Set::default()
    };
    set.available = draw.count().min(set.current);
    // Whoever may edit a ReplicaSet may write anything into these.
    for key in [REVISION, DESIRED_REPLICAS, MAX_REPLICAS] {
        let (count, large) = (i64::from(draw.count()), draw.seconds());
        set.annotations.insert(key.to_owned(), draw.of(&[count, large, -count]).to_string());
    }
    set
}

#[test]
fn no_set_gets_a_negative_size() {
    for seed in 0..5_000 {
        let mut draw = Extremes(seed);
        let sets: Vec<Set> = (0..draw.of(&[0, 1, 2, 4])).map(|it| set(&mut draw, it)).collect();
        for step in plan(&deployment(&mut draw), &sets, at(1_000)) {
            if let RolloutStep::Create { replicas: size, .. }
            | RolloutStep::Scale { to: size, .. } = step
            {
                assert!(size >= 0, "seed {seed}");
            }
        }
    }
}

#[test]
fn a_history_of_the_largest_size_is_cut() {
    let history = [(REVISION, "2".to_owned()), (REVISION_HISTORY, "1,".repeat(130_000))];
    let history = history.map(|(key, value)| (key.to_owned(), value)).into();
    let cut = super::revision::newest_annotations(&Deployment::default(), &history, 3, true);
    assert_eq!(cut[REVISION_HISTORY], "1,".repeat(999) + "2");
}
