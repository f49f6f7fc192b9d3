//! NodeResourcesFit: filters nodes by free resources, and scores them by the profile's strategy.
//!
//! The filter uses declared requests, not usage; scores substitute a default for missing ones.

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, SCORE_MAX, Score, Shortage, View};
use crate::pod::PodInfo;
use crate::profile::{Point, Strategy};
use crate::resources::Resource;

struct Fit;

/// The resources that count for a pod, and their weights.
struct Weighted(Vec<(Resource, i64)>);

/// Applies to every pod.
#[allow(clippy::unnecessary_wraps, reason = "the form of all plugins")]
pub(crate) fn prepare(_: &PodInfo, _: &mut Cluster) -> Option<Box<dyn Filter>> {
    Some(Box::new(Fit))
}

/// Applies to every pod.
#[allow(clippy::unnecessary_wraps, reason = "the form of all plugins")]
pub(crate) fn prepare_score(pod: &PodInfo, _: &mut Cluster, _: &[Slot]) -> Option<Box<dyn Score>> {
    let resources = pod.profile.args.scoring_strategy.resources.iter();
    let scored = resources.filter(|one| pod.scored.scores_on(&one.name));
    let weighted = scored.map(|one| (Resource::named(&one.name), one.weight.max(1)));
    Some(Box::new(Weighted(weighted.collect())))
}

/// Whether a pod only represents a part of the node's `kijabi` process. The agent does not count it
/// either.
fn has_no_container(pod: &PodInfo) -> bool {
    let [image] = pod.images.as_slice() else { return false };
    let is_component = || pod.labels.get("tier").is_some_and(|tier| tier == "control-plane");
    pod.key.namespace == "kube-system"
        && (image == "kijabi:built-in" || (image.starts_with("kijabi:") && is_component()))
}

/// The insufficient resources, and whether a request exceeds the node's whole allocatable amount.
fn shortage(view: View<'_>, slot: Slot) -> (Shortage, bool) {
    let node = view.node(slot);
    let pod_request = &view.pod.requests;
    let is_full = |requested: usize| requested as i64 >= node.allocatable.pods;
    let counted = || node.pods.values().filter(|pod| !has_no_container(pod)).count();
    let mut insufficient = Shortage {
        pods: is_full(node.pods.len()) && !has_no_container(view.pod) && is_full(counted()),
        ..Shortage::default()
    };
    let mut unresolvable = false;
    let mut check = |pod_request: i64, requested: i64, allocatable: i64| {
        let is_insufficient =
            pod_request > 0 && pod_request > allocatable.saturating_sub(requested);
        unresolvable |= is_insufficient && pod_request > allocatable;
        is_insufficient
    };
    let (allocatable, requested) = (&node.allocatable, &node.requested);
    insufficient.cpu = check(pod_request.cpu_millis, requested.cpu_millis, allocatable.cpu_millis);
    insufficient.memory =
        check(pod_request.memory_bytes, requested.memory_bytes, allocatable.memory_bytes);
    insufficient.ephemeral =
        check(pod_request.ephemeral_bytes, requested.ephemeral_bytes, allocatable.ephemeral_bytes);
    for (bit, (name, amount)) in pod_request.scalars.iter().enumerate().take(64) {
        if !view.pod.profile.args.ignores(name)
            && !super::dynamic_resources::provides(view, node, name)
            && check(*amount, requested.scalar(name), allocatable.scalar(name))
        {
            insufficient.scalars |= 1 << bit;
        }
    }
    (insufficient, unresolvable)
}

impl Filter for Fit {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let (insufficient, unresolvable) = shortage(view, slot);
        if !insufficient.is_any() {
            return Ok(());
        }
        let reason = Reason::Short(insufficient);
        Err(Refusal { plugin: Plugin::NodeResourcesFit, reason, resolvable: !unresolvable })
    }
}

/// The weighted mean over the resources of the profile's scoring strategy.
impl Score for Weighted {
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        let node = view.node(slot);
        let pod = &view.pod.scored;
        let scoring = &view.pod.profile.args.scoring_strategy;
        let (mut sum, mut weights) = (0_i64, 0_i64);
        for (resource, weight) in &self.0 {
            let requested = resource.of(&node.scored).saturating_add(resource.of(pod));
            let Some(left) = left(resource.of(&node.allocatable), requested) else { continue };
            let score = match scoring.r#type {
                Strategy::LeastAllocated => left,
                Strategy::MostAllocated => SCORE_MAX - left,
                Strategy::RequestedToCapacityRatio => {
                    interpolate(&scoring.requested_to_capacity_ratio.shape, SCORE_MAX - left)
                }
            };
            sum += score * weight;
            weights += weight;
        }
        sum / weights.max(1)
    }
}

/// The score of a utilization on the line through `shape`, scaled to 0..=100.
pub(super) fn interpolate(shape: &[Point], utilization: i64) -> i64 {
    let (below, above) = shape.split_at(shape.partition_point(|one| one.utilization < utilization));
    match (below.last(), above.first()) {
        (Some(from), Some(to)) => {
            10 * from.score
                + 10 * (to.score - from.score) * (utilization - from.utilization)
                    / (to.utilization - from.utilization)
        }
        (from, to) => from.or(to).map_or(0, |end| 10 * end.score),
    }
}

/// The unused share of `allocatable`; `None` if the node lacks the resource.
fn left(allocatable: i64, requested: i64) -> Option<i64> {
    if allocatable == 0 {
        return None;
    }
    if requested > allocatable {
        return Some(0);
    }
    let wide = || {
        (i128::from(allocatable - requested) * i128::from(SCORE_MAX) / i128::from(allocatable))
            as i64
    };
    Some(
        (allocatable - requested)
            .checked_mul(SCORE_MAX)
            .map_or_else(wide, |scaled| scaled / allocatable),
    )
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::json;

    #[test]
    fn insufficient_resources_are_named_in_the_failure_message() {
        let room = json!({"cpu": "2", "memory": "1Gi", "pods": "3", "example.com/gpu": "1"});
        for (asked, refusal) in [
            (json!({"cpu": "2", "memory": "1Gi"}), None),
            (json!({}), None),
            (json!({"cpu": "2001m"}), Some("1 Insufficient cpu.")),
            (
                json!({"cpu": "3", "memory": "2Gi"}),
                Some("1 Insufficient cpu, 1 Insufficient memory."),
            ),
            (json!({"example.com/gpu": "2"}), Some("1 Insufficient example.com/gpu.")),
            (json!({"example.com/tpu": "1"}), Some("1 Insufficient example.com/tpu.")),
        ] {
            let mut world = World::of(&[node("n", json!({"allocatable": room}))]);
            let placed = world.place(&pod("p", json!({"requests": asked.clone()})));
            match refusal {
                None => assert_eq!(placed.unwrap(), "n", "{asked}"),
                Some(text) => {
                    let message = placed.unwrap_err();
                    let start = format!("0/1 nodes are available: {text} ");
                    assert!(message.starts_with(&start), "{asked}: {message}");
                }
            }
        }
    }

    #[test]
    fn a_full_node_says_so() {
        let mut world = World::of(&[node("n", json!({"allocatable": {"cpu": "2", "pods": "1"}}))]);
        world.place(&pod("one", json!({}))).unwrap();
        let refused = world.place(&pod("two", json!({}))).unwrap_err();
        assert!(refused.starts_with("0/1 nodes are available: 1 Too many pods. "), "{refused}");
    }

    #[test]
    fn the_emptier_node_wins() {
        let mut world = World::of(&[node("a", json!({})), node("b", json!({}))]);
        world.cluster.place(pod("big", json!({"requests": {"cpu": "3", "memory": "3Gi"}})), "a");
        assert_eq!(world.place(&pod("p", json!({}))).unwrap(), "b");
    }
}
