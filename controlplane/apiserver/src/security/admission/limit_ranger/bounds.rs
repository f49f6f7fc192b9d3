//! Validates pods and PVCs against a LimitRange, with Kubernetes' messages.
//!
//! A maximum requires a limit to be set, and a minimum requires a request.

use std::collections::BTreeMap;

use kijabi_model::pod_resources::whole_pod;
use kijabi_model::quantity::Quantity;
use serde_json::Value;

use super::view::{Amount, Bound, Item, Limits, Rule};

/// The requests and limits of a container or a whole pod.
struct Requirements {
    requests: BTreeMap<String, Amount>,
    limits: BTreeMap<String, Amount>,
}

/// The constraints that a pod violates.
pub(super) fn of_pod(limits: &Limits, pod: &Value) -> Vec<String> {
    let spec = &pod["spec"];
    let mut errors = Vec::new();
    for item in &limits.items {
        match item.of.as_ref() {
            "Container" => {
                let all = ["containers", "initContainers"].into_iter();
                for container in all.filter_map(|list| spec[list].as_array()).flatten() {
                    let actual = Requirements::of_container(container);
                    errors.extend(item.bounds.iter().filter_map(|one| actual.violation(item, one)));
                }
            }
            "Pod" => {
                let actual = Requirements::of_whole(spec);
                errors.extend(item.bounds.iter().filter_map(|one| actual.violation(item, one)));
            }
            _ => {}
        }
    }
    errors
}

/// The constraints that a claim violates. Unchanged requests are not checked again.
pub(super) fn of_claim(limits: &Limits, claim: &Value, old: Option<&Value>) -> Vec<String> {
    let requests = |claim: &Value| amounts(&claim["spec"]["resources"]["requests"]);
    let (now, before) = (requests(claim), old.map(requests).unwrap_or_default());
    let mut errors = Vec::new();
    for item in limits.items.iter().filter(|item| item.of.as_ref() == "PersistentVolumeClaim") {
        for bound in &item.bounds {
            let (name, enforced) = (&*bound.resource, &bound.amount);
            let actual = now.get(name);
            let same = |one: &Amount| before.get(name).is_some_and(|old| old.value == one.value);
            if actual.is_some_and(same) {
                continue;
            }
            let (word, outside) = match bound.rule {
                Rule::Min => ("minimum", actual.map(|one| one.value < enforced.value)),
                Rule::Max => ("maximum", actual.map(|one| one.value > enforced.value)),
                Rule::MaxRatio => continue,
            };
            let head = format!("{word} {name} usage per {} is {}", item.of, enforced.text);
            match (actual, outside) {
                (Some(actual), Some(true)) => {
                    errors.push(format!("{head}, but request is {}", actual.text));
                }
                (None, _) => errors.push(format!("{head}.  No request is specified")),
                _ => {}
            }
        }
    }
    errors
}

fn amounts(map: &Value) -> BTreeMap<String, Amount> {
    Amount::all(map).into_iter().map(|(name, amount)| (name.to_owned(), amount)).collect()
}

impl Requirements {
    fn of_container(container: &Value) -> Self {
        let resources = &container["resources"];
        Self { requests: amounts(&resources["requests"]), limits: amounts(&resources["limits"]) }
    }

    fn of_whole(spec: &Value) -> Self {
        let sum = |list: &str| {
            let all = whole_pod(spec, list).into_iter();
            all.map(|(name, value)| (name, Amount { text: value.to_string(), value })).collect()
        };
        Self { requests: sum("requests"), limits: sum("limits") }
    }

    /// The error message, if `bound` is violated.
    fn violation(&self, item: &Item, bound: &Bound) -> Option<String> {
        let (name, enforced) = (&*bound.resource, &bound.amount);
        let (request, limit) = (self.requests.get(name), self.limits.get(name));
        let usage =
            |word: &str| format!("{word} {name} usage per {} is {}", item.of, enforced.text);
        let but = |word: &str, what: &str, one: &Amount| {
            Some(format!("{}, but {what} is {}", usage(word), one.text))
        };
        match bound.rule {
            Rule::Min => match (request, limit) {
                (None, _) => Some(format!("{}.  No request is specified", usage("minimum"))),
                (Some(one), _) if one.value < enforced.value => but("minimum", "request", one),
                (_, Some(one)) if one.value < enforced.value => but("minimum", "limit", one),
                _ => None,
            },
            Rule::Max => match (limit, request) {
                (None, _) => Some(format!("{}.  No limit is specified", usage("maximum"))),
                (Some(one), _) if one.value > enforced.value => but("maximum", "limit", one),
                (_, Some(one)) if one.value > enforced.value => but("maximum", "request", one),
                _ => None,
            },
            Rule::MaxRatio => {
                let why = ratio(request, limit, enforced.value)?;
                let head = format!("{name} max limit to request ratio per {}", item.of);
                Some(format!("{head} is {}, but {why}", enforced.text))
            }
        }
    }
}

/// The violation of `maxLimitRequestRatio`, if any.
fn ratio(request: Option<&Amount>, limit: Option<&Amount>, enforced: Quantity) -> Option<String> {
    let there = |one: Option<&Amount>| one.map(|one| one.value).filter(|value| !value.is_zero());
    let Some(request) = there(request) else {
        return Some("no request is specified or request is 0".into());
    };
    let Some(limit) = there(limit) else {
        return Some("no limit is specified or limit is 0".into());
    };
    // Compare in milli-units unless that would overflow.
    let fine = [request, limit, enforced].iter().all(|one| one.units() <= i64::MAX / 1000);
    let number = |one: Quantity| if fine { one.milli() } else { one.units() } as f64;
    let observed = number(limit) / number(request);
    let allowed = if fine { enforced.milli() as f64 / 1000.0 } else { enforced.units() as f64 };
    (observed > allowed).then(|| format!("provided ratio is {observed:.6}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::super::LimitRanges;
    use super::*;
    use crate::backend::cache::View as _;

    fn limits(items: Value) -> Arc<Limits> {
        let ranges = LimitRanges::default();
        ranges.replace(&[("g/r", json!({"spec": {"limits": items}}))]);
        ranges.of("g").remove(0)
    }

    fn container(requests: Value, limits: Value) -> Value {
        json!({"name": "c", "resources": {"requests": requests, "limits": limits}})
    }

    #[test]
    fn each_container_keeps_within_its_bounds() {
        let limits = limits(json!([{"type": "Container", "min": {"cpu": "100m"},
            "max": {"memory": "1Gi"}, "maxLimitRequestRatio": {"cpu": "2"}}]));
        for (requests, most, errors) in [
            (json!({"cpu": "100m"}), json!({"cpu": "200m", "memory": "1024Mi"}), vec![]),
            (
                json!({}),
                json!({}),
                vec![
                    "minimum cpu usage per Container is 100m.  No request is specified",
                    "maximum memory usage per Container is 1Gi.  No limit is specified",
                    "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0",
                ],
            ),
            (
                json!({"cpu": "50m", "memory": "2Gi"}),
                json!({"cpu": "1", "memory": "1Gi"}),
                vec![
                    "minimum cpu usage per Container is 100m, but request is 50m",
                    "maximum memory usage per Container is 1Gi, but request is 2Gi",
                    "cpu max limit to request ratio per Container is 2, but provided ratio is 20.000000",
                ],
            ),
        ] {
            let pod = json!({"spec": {"containers": [container(requests, most)]}});
            assert_eq!(of_pod(&limits, &pod), errors, "{pod}");
        }
    }

    #[test]
    fn a_pod_counts_as_a_whole() {
        let limits = limits(json!([{"type": "Pod", "max": {"cpu": "1500m"}}]));
        let one = container(json!({}), json!({"cpu": "1"}));
        let pod = json!({"spec": {"containers": [one, one], "initContainers": [one]}});
        let text = "maximum cpu usage per Pod is 1500m, but limit is 2";
        assert_eq!(of_pod(&limits, &pod), [text]);
        let pod = json!({"spec": {"containers": [one], "initContainers": [one]}});
        assert!(of_pod(&limits, &pod).is_empty());
    }

    #[test]
    fn a_claim_is_validated_on_create_and_when_its_request_changes() {
        let limits = limits(json!([{"type": "PersistentVolumeClaim", "min": {"storage": "2Gi"},
            "max": {"storage": "5Gi"}}]));
        let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let text = "maximum storage usage per PersistentVolumeClaim is 5Gi, but request is 10Gi";
        assert_eq!(of_claim(&limits, &claim("10Gi"), None), [text]);
        assert_eq!(of_claim(&limits, &claim("10Gi"), Some(&claim("1Gi"))), [text]);
        assert!(of_claim(&limits, &claim("10Gi"), Some(&claim("10Gi"))).is_empty());
        assert!(of_claim(&limits, &claim("2Gi"), None).is_empty());
    }
}
