//! Computations on a pod's `resources`: rounding, totals, pod-level defaults and the QoS class.
//!
//! One quantity has several canonical strings (`1k`, `1E3`), so always compare parsed values.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::look::{EditFields, Look};
use crate::quantity::Quantity;

/// Parses a quantity field. Decoding has already rejected invalid ones.
pub fn amount(value: &Value) -> Option<Quantity> {
    Quantity::from_json(value)
}

/// Rounds limits and requests up to a thousandth.
pub fn round_up(resources: &mut Value) {
    round_lists(resources, &["limits", "requests"]);
}

/// Rounds the amounts in some resource lists of `owner` up to a thousandth.
pub fn round_lists(owner: &mut Value, lists: &[&str]) {
    for list in lists {
        let Some(list) = owner.child_if(list).and_then(Value::as_object_mut) else { continue };
        for value in list.values_mut() {
            if let Some(exact) = amount(value).filter(|exact| exact.rounded_to_milli() != *exact) {
                *value = exact.rounded_to_milli().to_string().into();
            }
        }
    }
}

fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Defaults pod-level resources: huge page limits from the containers and, if the pod has limits,
/// requests from the containers or from those limits.
pub fn default_pod_level(spec: &mut Value) {
    let given = spec.get_or_null("resources");
    if given.size("limits") + given.size("requests") == 0 {
        return;
    }
    let (limits, requests) = (of_containers(spec, "limits"), of_containers(spec, "requests"));
    let resources = spec.child("resources");
    for (name, sum) in limits {
        if name.starts_with("hugepages-") && !resources.get_or_null("requests").has(&name) {
            resources.child("limits").default_to(&name, sum.to_string());
        }
    }
    let limits = resources.get_or_null("limits").as_object().cloned().unwrap_or_default();
    if limits.is_empty() {
        return;
    }
    for (name, sum) in requests {
        if matches!(name.as_str(), "cpu" | "memory") {
            resources.child("requests").default_to(&name, sum.to_string());
        }
    }
    for (name, limit) in limits.into_iter().filter(|(name, _)| is_pod_level(name)) {
        resources.child("requests").default_to(&name, limit);
    }
}

type Amounts = BTreeMap<String, Quantity>;

fn amounts(container: &Value, list: &str) -> Amounts {
    parsed(container.get_or_null("resources"), list)
}

fn parsed(owner: &Value, list: &str) -> Amounts {
    owner
        .entries(list)
        .into_iter()
        .filter_map(|(name, value)| amount(value).map(|amount| (name.to_owned(), amount)))
        .collect()
}

fn add(to: &mut Amounts, from: &Amounts) {
    for (name, amount) in from {
        let sum = to.get(name).map_or(*amount, |have| have.plus(*amount));
        to.insert(name.clone(), sum);
    }
}

fn raise(to: &mut Amounts, from: &Amounts) {
    for (name, amount) in from {
        if to.get(name).is_none_or(|have| have < amount) {
            to.insert(name.clone(), *amount);
        }
    }
}

/// A pod's total `requests` or `limits`, without overhead. Pod-level values for CPU, memory and
/// huge pages override the containers' total.
pub fn whole_pod(spec: &Value, list: &str) -> BTreeMap<String, Quantity> {
    let mut sum = of_containers(spec, list);
    let own = amounts(spec, list);
    sum.extend(own.into_iter().filter(|(name, _)| is_pod_level(name)));
    sum
}

/// The spec of a pod whose containers still hold more than a resize has left them, with the larger
/// amounts. `None` if none does.
pub fn held_spec(pod: &Value) -> Option<Value> {
    let (spec, status) = (pod.get_or_null("spec"), pod.get_or_null("status"));
    let mut held: Option<Value> = None;
    let both = [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")];
    for (containers, statuses) in both {
        let running = status.list(statuses).iter().filter(|it| it.has("resources"));
        let running: BTreeMap<_, _> = running.map(|it| (it.text("name"), it)).collect();
        for (at, container) in spec.list(containers).iter().enumerate() {
            let Some(running) = running.get(container.text("name")) else { continue };
            for list in ["requests", "limits"] {
                let (asked, mut used) = (amounts(container, list), amounts(running, list));
                if list == "requests" {
                    raise(&mut used, &parsed(running, "allocatedResources"));
                }
                for (name, used) in used.iter().filter(|it| asked.get(it.0) < Some(it.1)) {
                    let container = &mut held.get_or_insert_with(|| spec.clone())[containers][at];
                    container.child("resources").child(list).put(name, used.to_string());
                }
            }
        }
    }
    held
}

/// The containers' total for `list`: the sum of those that run together, or the largest init step.
pub fn of_containers(spec: &Value, list: &str) -> BTreeMap<String, Quantity> {
    let mut sum = Amounts::new();
    for container in spec.list("containers") {
        add(&mut sum, &amounts(container, list));
    }
    let (mut beside, mut step) = (Amounts::new(), Amounts::new());
    for container in spec.list("initContainers") {
        let mut asked = amounts(container, list);
        if container.text("restartPolicy") == "Always" {
            add(&mut sum, &asked);
            add(&mut beside, &asked);
            asked.clone_from(&beside);
        } else {
            add(&mut asked, &beside);
        }
        raise(&mut step, &asked);
    }
    raise(&mut sum, &step);
    sum
}

/// The QoS class of a pod that is being created.
pub fn qos_class(spec: &Value) -> &'static str {
    let level = spec.get_or_null("resources");
    let pod_level =
        compute_resources(level, "limits").len() + compute_resources(level, "requests").len() > 0;
    let all: Vec<&Value> = if pod_level {
        vec![level]
    } else {
        ["containers", "initContainers"]
            .iter()
            .flat_map(|list| spec.list(list))
            .map(|container| container.get_or_null("resources"))
            .collect()
    };
    let (mut any, mut guaranteed) = (false, !all.is_empty());
    for resources in all {
        let (limits, requests) =
            (compute_resources(resources, "limits"), compute_resources(resources, "requests"));
        any |= !limits.is_empty() || !requests.is_empty();
        guaranteed &= limits.len() == 2 && limits == requests;
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// CPU and memory that are not zero.
fn compute_resources<'a>(resources: &'a Value, list: &str) -> BTreeMap<&'a str, Quantity> {
    resources
        .entries(list)
        .into_iter()
        .filter(|(name, _)| matches!(*name, "cpu" | "memory"))
        .filter_map(|(name, value)| amount(value).map(|amount| (name, amount)))
        .filter(|(_, amount)| !amount.is_zero())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn qos_classes() {
        let both = json!({"cpu": "1", "memory": "1Gi"});
        for (containers, inits, class) in [
            (json!([{}]), json!([]), "BestEffort"),
            (json!([{"resources": {"limits": {"cpu": "0"}}}]), json!([]), "BestEffort"),
            (json!([{"resources": {"requests": {"cpu": "1"}}}]), json!([]), "Burstable"),
            (json!([{"resources": {"limits": both, "requests": both}}]), json!([]), "Guaranteed"),
            (
                json!([{"resources": {"limits": both, "requests": both}}, {}]),
                json!([]),
                "Burstable",
            ),
            (json!([{"resources": {"limits": both, "requests": both}}]), json!([{}]), "Burstable"),
            (
                json!([{"resources": {"limits": both, "requests": {"cpu": "1", "memory": "1Mi"}}}]),
                json!([]),
                "Burstable",
            ),
        ] {
            let spec = json!({"containers": containers, "initContainers": inits});
            assert_eq!(qos_class(&spec), class, "{spec}");
        }
    }

    #[test]
    fn init_containers_count_as_the_largest_step() {
        let ask = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let mut beside = ask("100m");
        beside["restartPolicy"] = "Always".into();
        let spec = json!({"containers": [ask("200m"), ask("300m")],
            "initContainers": [beside, ask("2")]});
        assert_eq!(whole_pod(&spec, "requests")["cpu"].to_string(), "2100m");
    }
}
