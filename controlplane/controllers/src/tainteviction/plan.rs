//! Decides when NoExecute taints evict a pod. The taint with the shortest toleration wins.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PodCondition, Taint, Toleration};
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim,
};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::resource_claims::{devices_of, is_tainted_by};
use kijabi_client::time::{millis_between, whole_seconds};

use crate::pods::{condition, created, is_active};
use crate::taints::tolerates;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Keep,
    EvictAfter(Duration),
    Evict,
}

/// `seen` stands in for a missing `timeAdded`.
///
/// Differs from Kubernetes: `tolerationSeconds` runs from `timeAdded` rather than from when the
/// controller saw the taint, so a restart does not reset it.
pub(crate) fn plan(pod: &PodView, taints: &[Taint], seen: Timestamp, now: Timestamp) -> Decision {
    if !is_active(pod) {
        return Decision::Keep;
    }
    let tolerations =
        pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    stay(tolerations, taints, created(pod).unwrap_or_default(), seen, now)
}

/// The same for anything with tolerations that was created at `created`.
fn stay(
    tolerations: &[Toleration],
    taints: &[Taint],
    created: Timestamp,
    seen: Timestamp,
    now: Timestamp,
) -> Decision {
    let mut shortest: Option<i64> = None;
    for taint in taints {
        // The first toleration that matches decides.
        let Some(toleration) = tolerations.iter().find(|one| tolerates(one, taint)) else {
            return Decision::Evict;
        };
        let Some(seconds) = toleration.toleration_seconds else { continue };
        // A pod that came after a taint gets its full tolerationSeconds, too.
        let since = taint.time_added.as_ref().map_or(seen, |at| at.0.max(created));
        let left = seconds.max(0).saturating_mul(1_000).saturating_sub(millis_between(since, now));
        shortest = Some(shortest.map_or(left, |shortest| shortest.min(left)));
    }
    match shortest {
        None => Decision::Keep,
        Some(left) if left <= 0 => Decision::Evict,
        Some(left) => Decision::EvictAfter(Duration::from_millis(left as u64)),
    }
}

/// How long a device's pods may stay if these taints have the effect NoExecute; `None` for ever.
pub(crate) fn device_stay(
    device: &DeviceRequestAllocationResult,
    taints: &[DeviceTaint],
    seen: Timestamp,
    now: Timestamp,
) -> Option<Duration> {
    let tolerations = device.tolerations.iter().flatten().cloned().map(|it| Toleration {
        effect: it.effect,
        key: it.key,
        operator: it.operator,
        toleration_seconds: it.toleration_seconds,
        value: it.value,
    });
    let mut tolerations: Vec<_> = tolerations.collect();
    // For devices, the shortest toleration that matches decides.
    tolerations.sort_by_key(|one| one.toleration_seconds.unwrap_or(i64::MAX));
    let taints = taints.iter().cloned().map(|it| Taint {
        effect: "NoExecute".to_owned(),
        key: it.key,
        time_added: it.time_added,
        value: it.value,
    });
    match stay(&tolerations, &taints.collect::<Vec<_>>(), Timestamp::UNIX_EPOCH, seen, now) {
        Decision::Keep => None,
        Decision::EvictAfter(wait) => Some(wait),
        Decision::Evict => Some(Duration::ZERO),
    }
}

/// The same for all devices of a claim and the taint of one rule.
pub(crate) fn rule_stay(
    claim: &ResourceClaim,
    rule: &DeviceTaintRule,
    seen: Timestamp,
    now: Timestamp,
) -> Option<Duration> {
    devices_of(claim)
        .iter()
        .filter(|it| is_tainted_by(rule, [&it.driver, &it.pool, &it.device]))
        .filter_map(|it| device_stay(it, std::slice::from_ref(&rule.spec.taint), seen, now))
        .min()
}

/// One request of an eviction.
#[derive(Debug, PartialEq)]
pub(crate) enum EvictionStep {
    Mark(Box<PodCondition>),
    Delete,
}

/// The pod is marked first, so that a Job's failure policy sees why it ended.
pub(crate) fn eviction(
    pod: &PodView,
    reason: &str,
    manager: &str,
    now: Timestamp,
) -> Vec<EvictionStep> {
    let mark = PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(format!("{manager}: deleting due to NoExecute taint")),
        last_transition_time: Some(whole_seconds(now)),
        last_probe_time: None,
        observed_generation: pod.metadata.generation,
    };
    if condition(pod, &mark.type_)
        .is_some_and(|has| has.status == mark.status && has.reason == mark.reason)
    {
        return vec![EvictionStep::Delete];
    }
    vec![EvictionStep::Mark(Box::new(mark)), EvictionStep::Delete]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, time};
    use serde_json::{Value, json};

    #[test]
    fn tolerations_decide_whether_and_when_a_pod_is_evicted() {
        let unreachable = json!({"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "timeAdded": time(100)});
        let other = json!({"key": "other", "value": "x", "effect": "NoExecute"});
        let five_minutes = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists",
            "effect": "NoExecute", "tolerationSeconds": 300});
        let for_ever = json!({"operator": "Exists"});
        for (tolerations, taints, second, fate) in [
            (json!([]), json!([unreachable]), 100, Decision::Evict),
            (
                json!([five_minutes]),
                json!([unreachable]),
                100,
                Decision::EvictAfter(Duration::from_secs(300)),
            ),
            (
                json!([five_minutes]),
                json!([unreachable]),
                399,
                Decision::EvictAfter(Duration::from_secs(1)),
            ),
            (json!([five_minutes]), json!([unreachable]), 400, Decision::Evict),
            (json!([five_minutes]), json!([unreachable, other]), 100, Decision::Evict),
            (json!([for_ever, five_minutes]), json!([unreachable]), 9_999, Decision::Keep),
            (json!([for_ever]), json!([unreachable, other]), 9_999, Decision::Keep),
            (json!([{"key": "other", "value": "y"}]), json!([other]), 100, Decision::Evict),
            (
                json!([{"key": "other", "value": "x", "tolerationSeconds": 10}]),
                json!([other]),
                105,
                Decision::EvictAfter(Duration::from_secs(5)),
            ),
        ] {
            let parse = |value: Value| serde_json::from_value(value).unwrap();
            let pod = tolerating(&tolerations);
            let taints: Vec<Taint> = parse(taints);
            assert_eq!(
                plan(&pod, &taints, at(100), at(second)),
                fate,
                "{tolerations:?} {taints:?}"
            );
        }
    }

    fn tolerating(tolerations: &Value) -> PodView {
        serde_json::from_value(json!({"spec": {"containers": [], "tolerations": tolerations}}))
            .unwrap()
    }

    fn taint_since(second: i64) -> [Taint; 1] {
        serde_json::from_value(
            json!([{"key": "k", "effect": "NoExecute", "timeAdded": time(second)}]),
        )
        .unwrap()
    }

    #[test]
    fn the_longest_toleration_and_a_taint_from_the_future_do_not_overflow() {
        let pod = tolerating(&json!([{"operator": "Exists", "tolerationSeconds": i64::MAX}]));
        assert!(matches!(plan(&pod, &taint_since(9), at(0), at(0)), Decision::EvictAfter(_)));
    }

    /// SYNC-1: each second there is a new controller, which gets as far as one request.
    #[test]
    fn restarts_neither_delay_eviction_nor_skip_the_disruption_condition() {
        let mut pod = tolerating(&json!([{"operator": "Exists", "tolerationSeconds": 30}]));
        for now in (100..140).map(at) {
            if plan(&pod, &taint_since(100), now, now) != Decision::Evict {
                continue;
            }
            match eviction(&pod, "Reason", "Manager", now).remove(0) {
                EvictionStep::Mark(mark) => {
                    pod.status.get_or_insert_default().conditions = Some(vec![*mark]);
                }
                EvictionStep::Delete => pod.metadata.deletion_timestamp = Some(whole_seconds(now)),
            }
        }
        assert_eq!(
            json!(condition(&pod, "DisruptionTarget").unwrap().last_transition_time),
            time(130)
        );
        assert_eq!(json!(pod.metadata.deletion_timestamp), time(131));
    }

    #[test]
    fn a_rule_counts_for_the_devices_that_it_selects() {
        let tolerations = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 30}]);
        let results = json!([{"driver": "d", "pool": "p", "device": "plain"},
            {"driver": "d", "pool": "p", "device": "tolerant", "tolerations": tolerations}]);
        let claim = json!({"status": {"allocation": {"devices": {"results": results}}}});
        let claim = serde_json::from_value(claim).unwrap();
        for (selector, seconds) in [
            (json!(null), None),
            (json!({}), Some(0)),
            (json!({"driver": "d", "pool": "other"}), None),
            (json!({"device": "tolerant"}), Some(20)),
        ] {
            let rule = json!({"spec": {"deviceSelector": selector, "taint": {"key": "k"}}});
            let stay = rule_stay(&claim, &serde_json::from_value(rule).unwrap(), at(0), at(10));
            assert_eq!(stay, seconds.map(Duration::from_secs), "{selector}");
        }
    }
}
