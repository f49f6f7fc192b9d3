//! Tests of StatefulSet plans, including rollouts interrupted at every step.

use serde_json::{Value, json};

use super::*;
use crate::statefulset::identity::new_pod;
use crate::statefulset::status::status;
use crate::testing::{at, set_fields, time};

fn set(spec: Value) -> StatefulSet {
    let mut full = json!({"selector": {"matchLabels": {"app": "db"}}, "serviceName": "db",
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": []}}});
    set_fields(&mut full, &spec);
    serde_json::from_value(json!({
        "metadata": {"name": "db", "namespace": "default", "uid": "s", "generation": 1},
        "spec": full}))
    .unwrap()
}

/// A pod of a number. `state`: a phase, or `Ready`, or `Going`.
fn pod(set: &StatefulSet, ordinal: i32, revision: &str, state: &str) -> Arc<PodView> {
    let template = set.spec.template.clone();
    let mut pod = crate::testing::view(&new_pod(set, template, revision, ordinal));
    pod.metadata.uid = pod.metadata.name.clone();
    let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": time(0)}]);
    let serves = matches!(state, "Ready" | "Going");
    pod.status = serde_json::from_value(json!({
        "phase": if serves { "Running" } else { state },
        "conditions": if serves { ready } else { json!([]) }}))
    .unwrap();
    if state == "Going" {
        pod.metadata.deletion_timestamp = Some(kijabi_client::time::whole_seconds(at(5)));
    }
    Arc::new(pod)
}

/// `+N` for a pod that is made (`+N'` of the template before), `-N` for one that goes.
fn planned(set: &StatefulSet, pods: &[Arc<PodView>]) -> String {
    let view = View::new(set, ("old", "new"), pods, at(100));
    let steps = plan(&view);
    let made = steps
        .create
        .iter()
        .map(|(ordinal, is_updated)| format!("+{ordinal}{}", if *is_updated { "" } else { "'" }));
    let gone = steps.delete.iter().map(|pod| format!("-{}", ordinal_of(set, pod).unwrap()));
    made.chain(gone).collect::<Vec<_>>().join(" ")
}

#[test]
fn each_state_yields_the_next_pods_to_create_or_delete() {
    let parallel = json!("Parallel");
    for (spec, pods, expected) in [
        (json!({"replicas": 3}), vec![], "+0"),
        (json!({"replicas": 3}), vec![(0, "new", "Pending")], ""),
        (json!({"replicas": 3}), vec![(0, "new", "Ready")], "+1"),
        (json!({"replicas": 3}), vec![(0, "new", "Ready"), (2, "new", "Ready")], "+1"),
        (json!({"replicas": 2}), vec![(0, "new", "Failed"), (1, "new", "Ready")], "-0"),
        (json!({"replicas": 2}), vec![(0, "new", "Ready"), (1, "new", "Going")], ""),
        // Shrinking: one after the other, from the top.
        (json!({"replicas": 0}), vec![(0, "new", "Ready"), (1, "new", "Ready")], "-1"),
        (json!({"replicas": 0}), vec![(0, "new", "Ready"), (1, "new", "Going")], ""),
        (json!({"replicas": 0}), vec![(0, "new", "Pending"), (1, "new", "Pending")], ""),
        (json!({"replicas": 0}), vec![(0, "new", "Ready"), (1, "new", "Pending")], "-1"),
        // All at once.
        (json!({"replicas": 3, "podManagementPolicy": parallel}), vec![], "+0 +1 +2"),
        (
            json!({"replicas": 1, "podManagementPolicy": parallel}),
            vec![(0, "new", "Pending"), (1, "new", "Pending"), (2, "new", "Ready")],
            "-2 -1",
        ),
        // A custom start ordinal.
        (json!({"replicas": 2, "ordinals": {"start": 5}}), vec![(5, "new", "Ready")], "+6"),
        (
            json!({"replicas": 1, "ordinals": {"start": 1}}),
            vec![(0, "new", "Ready"), (1, "new", "Ready")],
            "-0",
        ),
        // A new template, from the top down to the partition.
        (json!({"replicas": 2}), vec![(0, "old", "Ready"), (1, "old", "Ready")], "-1"),
        (json!({"replicas": 2}), vec![(0, "old", "Ready"), (1, "new", "Ready")], "-0"),
        (
            json!({"replicas": 2, "updateStrategy": {"type": "OnDelete"}}),
            vec![(0, "old", "Ready"), (1, "old", "Ready")],
            "",
        ),
    ] {
        let set = set(spec.clone());
        let pods: Vec<_> =
            pods.iter().map(|(ordinal, of, state)| pod(&set, *ordinal, of, state)).collect();
        assert_eq!(planned(&set, &pods), expected, "{spec} {:?}", pods.len());
    }
}

#[test]
fn a_partition_keeps_what_is_below_at_the_template_before() {
    let set = set(json!({"replicas": 3,
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}}));
    let of = |states: [(&str, &str); 3]| {
        let pods = states.iter().zip(0..).filter(|((_, state), _)| !state.is_empty());
        pods.map(|((of, state), ordinal)| pod(&set, ordinal, of, state)).collect::<Vec<_>>()
    };
    assert_eq!(planned(&set, &of([("old", "Ready"), ("old", "Ready"), ("old", "Ready")])), "-2");
    assert_eq!(planned(&set, &of([("old", "Ready"), ("old", "Ready"), ("new", "Ready")])), "");
    assert_eq!(planned(&set, &of([("old", "Ready"), ("", ""), ("new", "Ready")])), "+1'");
    assert_eq!(planned(&set, &of([("old", "Ready"), ("old", "Ready"), ("", "")])), "+2");
}

#[test]
fn a_rolling_update_respects_max_unavailable() {
    let set = set(json!({"replicas": 5, "podManagementPolicy": "Parallel",
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "40%"}}}));
    let of = |states: [&str; 5]| {
        let pods = states.iter().zip(0..).map(|(state, at)| pod(&set, at, "old", state));
        pods.collect::<Vec<_>>()
    };
    assert_eq!(planned(&set, &of(["Ready"; 5])), "-4 -3");
    assert_eq!(planned(&set, &of(["Ready", "Ready", "Ready", "Ready", "Going"])), "-3");
    // Unready pods may need the new template to become ready.
    assert_eq!(planned(&set, &of(["Pending", "Pending", "Pending", "Ready", "Ready"])), "-2 -1 -0");
}

#[test]
fn a_huge_set_is_planned_in_parts() {
    let set = set(json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel"}));
    let view = View::new(&set, ("old", "new"), &[], at(0));
    assert_eq!(plan(&view).create.len(), limits::BURST_REPLICAS);
}

/// SYNC-1: grown, given a new template, and shrunk, with a crash after each single request.
#[test]
fn reconciliation_converges_after_a_crash_at_any_step() {
    for policy in ["OrderedReady", "Parallel"] {
        let mut pods: Vec<Arc<PodView>> = Vec::new();
        for (replicas, revision) in [(4, "a"), (4, "b"), (2, "b"), (3, "a"), (0, "a")] {
            let set = set(json!({"replicas": replicas, "podManagementPolicy": policy}));
            for round in 0.. {
                assert!(round < 20, "does not end");
                let before = pods.first().map_or(revision, |pod| revision_of(pod)).to_owned();
                let view = View::new(&set, (&before, revision), &pods, at(100));
                let steps = plan(&view);
                if let Some((ordinal, _)) = steps.create.first() {
                    pods.push(pod(&set, *ordinal, revision, "Ready"));
                } else if let Some(gone) = steps.delete.first() {
                    pods.retain(|pod| pod.metadata.name != gone.metadata.name);
                } else {
                    break;
                }
            }
            assert_eq!(pods.len(), usize::try_from(replicas).unwrap());
            assert!(pods.iter().all(|pod| revision_of(pod) == revision));
        }
    }
}

#[test]
fn a_rollout_is_over_when_all_are_new_and_ready() {
    let set = set(json!({"replicas": 2}));
    let at_state = |states: [(&str, &str); 2]| {
        let pods: Vec<_> =
            states.iter().zip(0..).map(|((of, state), at)| pod(&set, at, of, state)).collect();
        let status = status(&View::new(&set, ("old", "new"), &pods, at(100)), true);
        let counts = (status.current_replicas, status.updated_replicas, status.ready_replicas);
        (status.current_revision.unwrap(), counts)
    };
    let under_way = at_state([("old", "Ready"), ("new", "Pending")]);
    assert_eq!(under_way, ("old".to_owned(), (Some(1), Some(1), Some(1))));
    let over = at_state([("new", "Ready"), ("new", "Ready")]);
    assert_eq!(over, ("new".to_owned(), (Some(2), Some(2), Some(2))));
}

#[test]
fn ready_pods_within_min_ready_seconds_are_not_all_replaced_at_once() {
    for (seconds, expected) in [(600, ""), (60, "-2")] {
        let spec =
            json!({"replicas": 3, "podManagementPolicy": "Parallel", "minReadySeconds": seconds});
        let mut bounded = spec.clone();
        bounded["updateStrategy"] = json!({"rollingUpdate": {"maxUnavailable": 1}});
        // Without `maxUnavailable` the highest pod goes whatever the others do.
        for (set, expected) in [(set(bounded), expected), (set(spec), "-2")] {
            let pods = [0, 1, 2].map(|at| pod(&set, at, "old", "Ready"));
            assert_eq!(planned(&set, &pods), expected);
        }
    }
}

#[test]
fn an_on_delete_rollout_ends_when_all_pods_are_replaced() {
    let set = set(json!({"replicas": 2, "updateStrategy": {"type": "OnDelete"}}));
    for revision in ["old", "new"] {
        let pods = [pod(&set, 0, revision, "Ready"), pod(&set, 1, "new", "Ready")];
        let status = status(&View::new(&set, ("old", "new"), &pods, at(100)), true);
        assert_eq!(status.current_revision.unwrap(), revision);
    }
}
