//! Computes a PodDisruptionBudget's status.
//!
//! An eviction adds its pod to `disruptedPods` before deleting it. The pod counts as disrupted
//! until the deletion is observed, or for two minutes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::{millis_between, whole_seconds};

use crate::int_or_percent::int_or_percent;
use crate::pods::is_ready;

const ALLOWED: &str = "DisruptionAllowed";
/// An eviction that has not become a deletion by then never will.
const EVICTION_MS: i64 = 2 * 60 * 1_000;

/// Whether the budget is relative to the expected number of pods.
pub(crate) fn needs_scale(budget: &PodDisruptionBudget) -> bool {
    let spec = budget.spec.as_ref();
    spec.is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// The status and the requeue delay. `scale` is the expected number of pods.
pub(crate) fn plan(
    budget: &PodDisruptionBudget,
    pods: &[Arc<PodView>],
    scale: i32,
    now: Timestamp,
) -> (PodDisruptionBudgetStatus, Option<Duration>) {
    let spec = budget.spec.clone().unwrap_or_default();
    let (expected, desired) = match (spec.max_unavailable, spec.min_available) {
        (Some(most), _) => (scale, scale.saturating_sub(int_or_percent(&most, scale, true)).max(0)),
        (None, Some(IntOrString::Int(least))) => (pods.len() as i32, least),
        (None, Some(least)) => (scale, int_or_percent(&least, scale, true)),
        (None, None) => (0, 0),
    };
    let mut status = budget.status.clone().unwrap_or_default();
    let staying = || pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let mut disrupted = status.disrupted_pods.take().unwrap_or_default();
    let left = |since: Timestamp| EVICTION_MS - millis_between(since, now);
    disrupted.retain(|name, since| {
        left(since.0) > 0 && staying().any(|pod| pod.metadata.name.as_ref() == Some(name))
    });
    let again = disrupted.values().map(|since| left(since.0)).min();
    let is_disrupted =
        |pod: &PodView| pod.metadata.name.as_ref().is_some_and(|name| disrupted.contains_key(name));
    let healthy = staying().filter(|pod| is_ready(pod) && !is_disrupted(pod)).count() as i32;
    let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };
    status.current_healthy = Some(healthy);
    status.desired_healthy = Some(desired);
    status.expected_pods = Some(expected);
    status.disruptions_allowed = Some(allowed);
    status.disrupted_pods = Some(disrupted).filter(|pods| !pods.is_empty());
    status.observed_generation = budget.metadata.generation;
    let reason = if allowed > 0 { "SufficientPods" } else { "InsufficientPods" };
    set_condition(&mut status, allowed > 0, reason, "", now);
    (status, again.map(|millis| Duration::from_millis(millis.max(1) as u64)))
}

/// The fail-safe status, which allows no disruptions.
pub(crate) fn failed(
    budget: &PodDisruptionBudget,
    why: &str,
    now: Timestamp,
) -> PodDisruptionBudgetStatus {
    let mut status = budget.status.clone().unwrap_or_default();
    status.disruptions_allowed = Some(0);
    for count in
        [&mut status.current_healthy, &mut status.desired_healthy, &mut status.expected_pods]
    {
        count.get_or_insert(0);
    }
    set_condition(&mut status, false, "SyncFailed", why, now);
    status
}

fn set_condition(
    status: &mut PodDisruptionBudgetStatus,
    holds: bool,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let word = if holds { "True" } else { "False" };
    let conditions = status.conditions.get_or_insert_default();
    let at = conditions.iter().position(|one| one.type_ == ALLOWED);
    let before = at.map(|at| conditions.remove(at));
    let since = before.filter(|one| one.status == word).map(|one| one.last_transition_time);
    conditions.push(Condition {
        type_: ALLOWED.to_owned(),
        status: word.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: status.observed_generation,
        last_transition_time: since.unwrap_or_else(|| whole_seconds(now)),
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, pod, time};
    use serde_json::{Value, json};

    fn budget(spec: Value, status: Value) -> PodDisruptionBudget {
        serde_json::from_value(
            json!({"metadata": {"generation": 3}, "spec": spec, "status": status}),
        )
        .unwrap()
    }

    fn ready(count: usize) -> Vec<Arc<PodView>> {
        (0..count).map(|number| pod(&number.to_string(), json!({"ready": 0}))).collect()
    }

    #[test]
    fn disruptions_allowed_follows_min_available_and_max_unavailable() {
        for (spec, pods, scale, allowed, desired) in [
            (json!({"minAvailable": 2}), 3, 0, 1, 2),
            (json!({"minAvailable": 5}), 3, 0, 0, 5),
            (json!({"minAvailable": "50%"}), 3, 5, 0, 3),
            (json!({"minAvailable": "50%"}), 5, 5, 2, 3),
            (json!({"maxUnavailable": 1}), 3, 3, 1, 2),
            (json!({"maxUnavailable": 1}), 2, 3, 0, 2),
            (json!({"maxUnavailable": "30%"}), 10, 10, 3, 7),
            (json!({"maxUnavailable": 9}), 3, 3, 3, 0),
            // No pods yet: the first ones are not to be evicted before they are counted.
            (json!({"minAvailable": 0}), 0, 0, 0, 0),
        ] {
            let (status, again) =
                plan(&budget(spec.clone(), json!({})), &ready(pods), scale, at(9));
            let counts = (status.disruptions_allowed, status.desired_healthy);
            assert_eq!(counts, (Some(allowed), Some(desired)), "{spec} {pods}");
            assert_eq!((status.observed_generation, again), (Some(3), None));
            let condition = &status.conditions.unwrap()[0];
            assert_eq!(condition.status == "True", allowed > 0);
        }
    }

    #[test]
    fn an_evicted_pod_counts_as_gone_until_it_is_or_two_minutes_are_over() {
        let status = json!({"disruptedPods": {"pod-0": time(100), "pod-9": time(100)}});
        let budget = budget(json!({"minAvailable": 1}), status);
        let (status, again) = plan(&budget, &ready(3), 0, at(110));
        assert_eq!((status.current_healthy, again), (Some(2), Some(Duration::from_secs(110))));
        assert_eq!(status.disrupted_pods.unwrap().into_keys().collect::<Vec<_>>(), ["pod-0"]);
        let (status, again) = plan(&budget, &ready(3), 0, at(220));
        assert_eq!((status.current_healthy, status.disrupted_pods, again), (Some(3), None, None));
    }

    /// SYNC-1: the plan is one write, after which nothing is left to do.
    #[test]
    fn a_status_that_says_the_same_stays_the_same() {
        let mut budget = budget(json!({"minAvailable": 1}), json!({}));
        budget.status = Some(plan(&budget, &ready(2), 0, at(100)).0);
        assert_eq!(Some(plan(&budget, &ready(2), 0, at(900)).0), budget.status);
        let failed = failed(&budget, "no such controller", at(901));
        assert_eq!(failed.disruptions_allowed, Some(0));
        assert_eq!(failed.conditions.unwrap()[0].reason, "SyncFailed");
    }
}
