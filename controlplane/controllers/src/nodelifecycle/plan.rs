//! Derives a node's conditions and taints from its heartbeats. If all nodes are unreachable, the
//! fault is probably ours, and nothing is evicted.

use std::borrow::Cow;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::time::{millis_between, whole_seconds};
use kijabi_common::clock::Instant;
use kijabi_model::well_known::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};

use crate::nodes::is_ready;

/// For a node that has never posted a status (`--node-startup-grace-period`).
const STARTUP_GRACE: Duration = Duration::from_secs(60);

const NO_SCHEDULE: &str = "NoSchedule";
const NO_EXECUTE: &str = "NoExecute";

/// Condition type, status and the resulting NoSchedule taint.
const TAINTS: [(&str, &str, &str); 6] = [
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
];

/// A node's last heartbeat, and when it was observed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NodeHealth {
    heartbeat: Option<Time>,
    renewed: Option<Timestamp>,
    pub(crate) at: Instant,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NodeWrite {
    WriteConditions(Vec<NodeCondition>),
    RecordNotReady,
    MarkPodsNotReady,
    WriteTaints(Vec<Taint>),
}

fn condition<'a>(node: &'a Node, type_: &str) -> Option<&'a NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Whether the node has reported, and is not ready.
pub(crate) fn is_unhealthy(node: &Node) -> bool {
    condition(node, "Ready").is_some() && !is_ready(node)
}

/// The NoExecute taint of this controller on the node.
pub(crate) fn eviction_taint(node: &Node) -> Option<&Taint> {
    let mut taints = node.spec.as_ref()?.taints.iter().flatten();
    taints.find(|one| one.effect == NO_EXECUTE && (one.key == NOT_READY || one.key == UNREACHABLE))
}

/// Any change of the heartbeat or Lease time counts, even backwards. `wall` only gives the age of a
/// node that has never posted a status.
pub(crate) fn observe(
    known: Option<&NodeHealth>,
    node: &Node,
    lease: Option<&Lease>,
    now: Instant,
    wall: Timestamp,
) -> NodeHealth {
    let ready = condition(node, "Ready");
    let heartbeat = ready.and_then(|ready| ready.last_heartbeat_time.clone());
    let renewed = lease
        .and_then(|lease| lease.spec.as_ref())
        .and_then(|spec| spec.renew_time.as_ref())
        .map(|at| at.0);
    let age = || {
        let created = node.metadata.creation_timestamp.as_ref().map_or(wall, |at| at.0);
        Duration::from_millis(millis_between(created, wall).try_into().unwrap_or(0))
    };
    let at = match known {
        None if ready.is_none() => now.checked_sub(age()).unwrap_or(now),
        None => now,
        Some(known) if known.heartbeat != heartbeat || known.renewed != renewed => now,
        Some(known) => known.at,
    };
    NodeHealth { heartbeat, renewed, at }
}

/// `silence` is the time since the last heartbeat. `grace` applies once the node has posted a
/// status.
pub(crate) fn plan(
    node: &Node,
    silence: Duration,
    grace: Duration,
    holds_evictions: bool,
    now: Timestamp,
) -> Vec<NodeWrite> {
    let mut steps = Vec::new();
    let mut node = Cow::Borrowed(node);
    let was_ready = is_ready(&node);
    let grace = if condition(&node, "Ready").is_some() { grace } else { STARTUP_GRACE };
    if silence > grace {
        let conditions = unknown(&node, now);
        let status = node.to_mut().status.get_or_insert_default();
        if status.conditions.as_ref() != Some(&conditions) {
            status.conditions = Some(conditions.clone());
            steps.push(NodeWrite::WriteConditions(conditions));
        }
    }
    if was_ready && !is_ready(&node) {
        steps.push(NodeWrite::RecordNotReady);
    }
    if is_unhealthy(&node) {
        steps.push(NodeWrite::MarkPodsNotReady);
    }
    let present = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let wanted = taints(&node, &present, holds_evictions, now);
    if wanted != present && !matches!(steps.first(), Some(NodeWrite::WriteConditions(_))) {
        steps.push(NodeWrite::WriteTaints(wanted));
    }
    steps
}

/// The node's conditions, with the kubelet's set to `Unknown`.
fn unknown(node: &Node, now: Timestamp) -> Vec<NodeCondition> {
    let mut all =
        node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    for type_ in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match all.iter_mut().find(|condition| condition.type_ == type_) {
            None => all.push(NodeCondition {
                type_: type_.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(whole_seconds(now)),
            }),
            Some(condition) if condition.status != "Unknown" => {
                "Unknown".clone_into(&mut condition.status);
                condition.reason = Some("NodeStatusUnknown".to_owned());
                condition.message = Some("Kubelet stopped posting node status.".to_owned());
                condition.last_transition_time = Some(whole_seconds(now));
            }
            Some(_) => {}
        }
    }
    all
}

/// The taints the node should have; those that are not ours stay as they are.
/// `holds_evictions` leaves out the NoExecute taints.
fn taints(node: &Node, present: &[Taint], holds_evictions: bool, now: Timestamp) -> Vec<Taint> {
    let status_of = |type_: &str| condition(node, type_).map(|condition| condition.status.as_str());
    let mut wanted: Vec<(&str, &str)> = TAINTS
        .iter()
        .filter(|(type_, status, _)| status_of(type_) == Some(status))
        .map(|(_, _, key)| (*key, NO_SCHEDULE))
        .collect();
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        wanted.push((UNSCHEDULABLE, NO_SCHEDULE));
    }
    if !holds_evictions {
        match status_of("Ready") {
            Some("False") => wanted.push((NOT_READY, NO_EXECUTE)),
            Some("Unknown") => wanted.push((UNREACHABLE, NO_EXECUTE)),
            _ => {}
        }
    }
    let is_ours = |taint: &Taint| match taint.effect.as_str() {
        NO_SCHEDULE => {
            taint.key == UNSCHEDULABLE || TAINTS.iter().any(|(_, _, key)| *key == taint.key)
        }
        NO_EXECUTE => taint.key == NOT_READY || taint.key == UNREACHABLE,
        _ => false,
    };
    // A node that has not reported yet keeps the taint it was registered with.
    let waits = status_of("Ready").is_none();
    let is_wanted = |taint: &Taint| wanted.contains(&(taint.key.as_str(), taint.effect.as_str()));
    let mut all: Vec<Taint> = present
        .iter()
        .filter(|taint| !is_ours(taint) || is_wanted(taint) || (waits && taint.key == NOT_READY))
        .cloned()
        .collect();
    for (key, effect) in wanted {
        if !all.iter().any(|taint| taint.key == key && taint.effect == effect) {
            // Flapping between not-ready and unreachable must not restart tolerationSeconds.
            let replaced = eviction_taint(node).filter(|_| effect == NO_EXECUTE);
            all.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                time_added: replaced
                    .and_then(|one| one.time_added.clone())
                    .or(Some(whole_seconds(now))),
                value: None,
            });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, time};
    use serde_json::{Value, json};

    const GRACE: Duration = crate::NODE_MONITOR_GRACE_PERIOD;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn node(ready: &str, taints: Value, unschedulable: bool) -> Node {
        serde_json::from_value(json!({
            "metadata": {"name": "n", "creationTimestamp": time(0)},
            "spec": {"taints": taints, "unschedulable": unschedulable},
            "status": {"conditions": [
                {"type": "Ready", "status": ready, "lastHeartbeatTime": time(0)},
                {"type": "MemoryPressure", "status": "False"}]}}))
        .unwrap()
    }

    fn told(steps: &[NodeWrite]) -> Vec<String> {
        let tell = |step: &NodeWrite| match step {
            NodeWrite::WriteConditions(all) => {
                let each: Vec<_> =
                    all.iter().map(|one| format!("{}={}", one.type_, one.status)).collect();
                format!("conditions {}", each.join(" "))
            }
            NodeWrite::RecordNotReady => "note".to_owned(),
            NodeWrite::MarkPodsNotReady => "pods".to_owned(),
            NodeWrite::WriteTaints(all) => {
                let each: Vec<_> = all
                    .iter()
                    .map(|one| {
                        format!(
                            "{}:{}",
                            one.key.trim_start_matches("node.kubernetes.io/"),
                            one.effect
                        )
                    })
                    .collect();
                format!("taints {}", each.join(" "))
            }
        };
        steps.iter().map(tell).collect()
    }

    #[test]
    fn a_silent_node_becomes_unknown_then_unreachable() {
        let ready = node("True", json!([]), false);
        assert!(plan(&ready, seconds(50), GRACE, false, at(50)).is_empty());
        let steps = plan(&ready, seconds(51), GRACE, false, at(51));
        assert_eq!(
            told(&steps),
            [
                "conditions Ready=Unknown MemoryPressure=Unknown DiskPressure=Unknown PIDPressure=Unknown",
                "note",
                "pods"
            ]
        );
        // SYNC-1: what follows is planned from what was written, so a crash in between loses nothing.
        let mut after = ready;
        if let NodeWrite::WriteConditions(conditions) = &steps[0] {
            after.status.as_mut().unwrap().conditions = Some(conditions.clone());
        }
        assert_eq!(
            told(&plan(&after, seconds(56), GRACE, false, at(56))),
            ["pods", "taints unreachable:NoSchedule unreachable:NoExecute"]
        );
        assert_eq!(
            told(&plan(&after, seconds(56), GRACE, true, at(56))),
            ["pods", "taints unreachable:NoSchedule"]
        );
    }

    #[test]
    fn conditions_and_cordon_make_taints_and_others_taints_stay() {
        let own = json!([{"key": "mine", "effect": "NoSchedule"}]);
        for (ready, cordoned, expected) in [
            ("False", false, "taints mine:NoSchedule not-ready:NoSchedule not-ready:NoExecute"),
            ("True", true, "taints mine:NoSchedule unschedulable:NoSchedule"),
        ] {
            let steps =
                told(&plan(&node(ready, own.clone(), cordoned), seconds(1), GRACE, false, at(1)));
            assert_eq!(steps.last().unwrap(), expected);
        }
        let recovered = json!([{"key": UNREACHABLE, "effect": "NoExecute"}, {"key": "mine", "effect": "NoSchedule"}]);
        assert_eq!(
            told(&plan(&node("True", recovered, false), seconds(1), GRACE, false, at(1))),
            ["taints mine:NoSchedule"]
        );
    }

    #[test]
    fn a_renewed_lease_or_a_new_heartbeat_is_a_sign_of_life() {
        let lease = |second: i64| -> Lease {
            serde_json::from_value(json!({"spec": {"renewTime": at(second).to_string()}})).unwrap()
        };
        let node = node("True", json!([]), false);
        let start = kijabi_common::clock::now();
        let after = |known: &NodeHealth, node: &Node, renewed: i64, second: u64| {
            let health =
                observe(Some(known), node, Some(&lease(renewed)), start + seconds(second), at(0));
            health.at - start
        };
        let first = observe(None, &node, Some(&lease(1)), start, at(10));
        assert_eq!(first.at, start);
        assert_eq!(after(&first, &node, 1, 20), seconds(0));
        assert_eq!(after(&first, &node, 2, 20), seconds(20));
        assert_eq!(after(&first, &node, -600, 20), seconds(20), "its clock was set back");
        let mut beating = node;
        beating.status.as_mut().unwrap().conditions.as_mut().unwrap()[0].last_heartbeat_time =
            Some(whole_seconds(at(15)));
        assert_eq!(after(&first, &beating, 1, 20), seconds(20));
    }

    #[test]
    fn a_node_that_never_reported_has_its_own_grace_and_keeps_its_first_taint() {
        let registered: Node = serde_json::from_value(json!({
            "metadata": {"name": "n", "creationTimestamp": time(0)},
            "spec": {"taints": [{"key": NOT_READY, "effect": NO_SCHEDULE}]}}))
        .unwrap();
        let now = kijabi_common::clock::now() + seconds(100);
        assert_eq!(observe(None, &registered, None, now, at(5)).at, now - seconds(5));
        assert_eq!(observe(None, &registered, None, now, at(-5)).at, now, "made in the future");
        assert!(plan(&registered, seconds(60), GRACE, false, at(60)).is_empty());
        let steps = plan(&registered, seconds(61), GRACE, false, at(61));
        assert!(told(&steps)[0].starts_with("conditions Ready=Unknown"), "{steps:?}");
    }

    #[test]
    fn a_node_that_flaps_between_two_failures_keeps_its_eviction_deadline() {
        let before = json!([{"key": UNREACHABLE, "effect": NO_EXECUTE, "timeAdded": time(7)}]);
        let mut node = node("False", before, false);
        let Some(NodeWrite::WriteTaints(after)) =
            plan(&node, seconds(1), GRACE, false, at(99)).pop()
        else {
            panic!("the taints stay")
        };
        node.spec.as_mut().unwrap().taints = Some(after);
        let taint = eviction_taint(&node).unwrap();
        assert_eq!((taint.key.as_str(), taint.time_added.clone()), (NOT_READY, Some(Time(at(7)))));
    }
}
