//! Ranks pods for deletion when a ReplicaSet scales down. Colocated pods go first, so that nine
//! pods on three nodes shrink to one on each.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_model::well_known::DELETION_COST;

use crate::pods::{condition, created, is_ready, node_of, phase_of, restarts_of};

/// Counts the active pods on each node.
pub(crate) fn pods_by_node(related: &[Arc<PodView>]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for pod in related.iter().filter(|pod| crate::pods::is_active(pod)) {
        *counts.entry(node_of(pod).to_owned()).or_default() += 1;
    }
    counts
}

/// Sorts pods in the order of deletion.
///
/// Differs from Kubernetes: a node's count drops with each pod chosen from it, so that the
/// remaining pods are spread evenly. Kubernetes keeps the initial counts.
pub(crate) fn sort(pods: &mut [Arc<PodView>], by_node: &BTreeMap<String, usize>, now: Timestamp) {
    pods.sort_by(|one, other| {
        before_colocation(one, other).then_with(|| after_colocation(one, other, now))
    });
    let mut left = by_node.clone();
    let mut ranked: Vec<(Arc<PodView>, usize)> = pods
        .iter()
        .map(|pod| {
            let count = left.get_mut(node_of(pod));
            let crowd = count.as_deref().copied().unwrap_or(0);
            if let Some(count) = count {
                *count = count.saturating_sub(1);
            }
            (pod.clone(), crowd)
        })
        .collect();
    ranked.sort_by(|(one, one_crowd), (other, other_crowd)| {
        before_colocation(one, other)
            .then_with(|| other_crowd.cmp(one_crowd))
            .then_with(|| after_colocation(one, other, now))
    });
    for (place, (pod, _)) in pods.iter_mut().zip(ranked) {
        *place = pod;
    }
}

/// The criteria that take precedence over colocation.
fn before_colocation(one: &PodView, other: &PodView) -> Ordering {
    let is_assigned = |pod: &PodView| !node_of(pod).is_empty();
    is_assigned(one)
        .cmp(&is_assigned(other))
        .then_with(|| phase_rank(one).cmp(&phase_rank(other)))
        .then_with(|| is_ready(one).cmp(&is_ready(other)))
        .then_with(|| deletion_cost(one).cmp(&deletion_cost(other)))
}

/// The criteria that come after it.
fn after_colocation(one: &PodView, other: &PodView, now: Timestamp) -> Ordering {
    by_ready_time(one, other, now)
        .then_with(|| restarts_of(other).cmp(&restarts_of(one)))
        .then_with(|| by_age(created(one), created(other), now))
        .then_with(|| one.metadata.uid.cmp(&other.metadata.uid))
}

fn phase_rank(pod: &PodView) -> u8 {
    match phase_of(pod) {
        "Pending" | "" => 0,
        "Unknown" => 1,
        _ => 2,
    }
}

fn deletion_cost(pod: &PodView) -> i32 {
    let annotations = pod.metadata.annotations.as_ref();
    annotations
        .and_then(|annotations| annotations.get(DELETION_COST))
        .and_then(|cost| cost.parse().ok())
        .unwrap_or(0)
}

/// Two ready pods: the one that is ready for a shorter time goes first.
fn by_ready_time(one: &PodView, other: &PodView, now: Timestamp) -> Ordering {
    if !(is_ready(one) && is_ready(other)) {
        return Ordering::Equal;
    }
    let since = |pod: &PodView| {
        condition(pod, "Ready").and_then(|one| one.last_transition_time.as_ref()).map(|at| at.0)
    };
    by_age(since(one), since(other), now)
}

/// The younger first, unknown ages before all. Ages count by their order of magnitude, so that
/// among pods of about the same age chance (the uid) decides, not the second they started in.
fn by_age(one: Option<Timestamp>, other: Option<Timestamp>, now: Timestamp) -> Ordering {
    match (one, other) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Less,
        (Some(_), None) => Ordering::Greater,
        (Some(one), Some(other)) if one == other => Ordering::Equal,
        (Some(one), Some(other)) => magnitude(one, now).cmp(&magnitude(other, now)),
    }
}

fn magnitude(since: Timestamp, now: Timestamp) -> i64 {
    let nanos = now.as_nanosecond() - since.as_nanosecond();
    if nanos > 0 { (nanos as f64).log2() as i64 } else { -1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, pod};
    use serde_json::{Value, json};

    /// `first` must go before `second`, whatever their uids.
    fn assert_order(first: Value, second: Value, related: &[Arc<PodView>]) {
        for (uid_of_first, uid_of_second) in [("a", "b"), ("b", "a")] {
            let one = pod(uid_of_first, first.clone());
            let other = pod(uid_of_second, second.clone());
            let mut pods = vec![other, one.clone()];
            sort(&mut pods, &pods_by_node(related), at(100_000));
            assert_eq!(pods[0].metadata.uid, one.metadata.uid, "{first} before {second}");
        }
    }

    #[test]
    fn the_criteria_in_their_order() {
        let ready = |since: i64| json!({"node": "n", "phase": "Running", "ready": since});
        let with = |mut base: Value, key: &str, value: Value| {
            base[key] = value;
            base
        };
        // Each row's first pod is worse by one criterion and better by all later ones.
        assert_order(json!({"cost": 9}), ready(0), &[]);
        assert_order(json!({"node": "n", "phase": "Pending", "cost": 9}), ready(0), &[]);
        assert_order(json!({"node": "n", "phase": "Running", "cost": 9}), ready(0), &[]);
        assert_order(
            with(ready(0), "cost", json!(-1)),
            with(ready(90_000), "restarts", json!(5)),
            &[],
        );
        assert_order(ready(90_000), with(ready(0), "restarts", json!(5)), &[]);
        assert_order(with(ready(0), "restarts", json!(5)), ready(0), &[]);
        assert_order(
            with(ready(0), "created", json!(90_000)),
            with(ready(0), "created", json!(0)),
            &[],
        );
    }

    #[test]
    fn colocated_pods_are_deleted_first() {
        let on = |node: &str| json!({"node": node, "phase": "Running", "ready": 0});
        let related: Vec<_> = [("x", "a"), ("y", "a"), ("z", "b")]
            .iter()
            .map(|(uid, node)| pod(uid, on(node)))
            .collect();
        assert_order(on("a"), on("b"), &related);
    }

    /// C8: nine pods, three on each of three nodes; taking away six leaves one on each.
    #[test]
    fn nine_on_three_nodes_become_one_on_each() {
        let mut left: Vec<_> = (0..9)
            .map(|number| {
                let node = format!("w{}", number % 3);
                pod(
                    &format!("uid{number}"),
                    json!({"node": node, "phase": "Running", "ready": number * 7}),
                )
            })
            .collect();
        let doomed = super::super::plan::choose(&left, &left.clone(), 6, at(1_000));
        left.retain(|pod| !doomed.iter().any(|one| one.metadata.uid == pod.metadata.uid));
        let nodes: std::collections::BTreeSet<_> = left.iter().map(|pod| node_of(pod)).collect();
        assert_eq!((left.len(), nodes.len()), (3, 3));
    }
}
