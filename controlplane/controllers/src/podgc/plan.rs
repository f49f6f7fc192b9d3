//! Selects the pods to garbage-collect. Of the terminated ones, the newest are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::millis_between;

use crate::nodes;
use crate::pods::{is_finished, node_of};

/// A node must be missing for so long before its pods are removed.
const QUARANTINE_MS: i64 = 40_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// Its node is gone.
    NodeGone,
    /// It is terminating, but has no kubelet to complete the deletion.
    NeverPlaced,
    /// It is terminating on a node that an administrator declared out of service (KEP-2268).
    OutOfService,
    /// There are more terminated pods than the threshold.
    TooManyOver,
}

#[derive(Clone, Debug)]
pub(crate) struct Garbage {
    pub(crate) pod: Arc<PodView>,
    pub(crate) reason: Reason,
}

/// Updates since when each pod's node has been missing.
pub(crate) fn track_missing(
    missing_since: &mut BTreeMap<String, Timestamp>,
    pods: &[Arc<PodView>],
    exists: impl Fn(&str) -> bool,
    now: Timestamp,
) {
    let mut still = BTreeMap::new();
    for pod in pods {
        let node = node_of(pod);
        if !node.is_empty() && !still.contains_key(node) && !exists(node) {
            still.insert(node.to_owned(), missing_since.get(node).copied().unwrap_or(now));
        }
    }
    *missing_since = still;
}

/// The names of the nodes that are not ready and have the out-of-service taint.
pub(crate) fn out_of_service(nodes: &[Arc<Node>]) -> BTreeSet<String> {
    let found =
        nodes.iter().filter(|node| nodes::is_out_of_service(node) && !nodes::is_ready(node));
    found.filter_map(|node| node.metadata.name.clone()).collect()
}

/// The pods to remove now. `terminated_max` terminated ones may stay.
pub(crate) fn plan(
    pods: &[Arc<PodView>],
    missing_since: &BTreeMap<String, Timestamp>,
    out_of_service: &BTreeSet<String>,
    now: Timestamp,
    terminated_max: usize,
) -> Vec<Garbage> {
    let is_gone = |node: &str| {
        missing_since.get(node).is_some_and(|since| millis_between(*since, now) >= QUARANTINE_MS)
    };
    let mut garbage = Vec::new();
    let mut over = Vec::new();
    for pod in pods {
        let node = node_of(pod);
        if !node.is_empty() && is_gone(node) {
            garbage.push(Garbage { pod: pod.clone(), reason: Reason::NodeGone });
        } else if node.is_empty() && pod.metadata.deletion_timestamp.is_some() {
            garbage.push(Garbage { pod: pod.clone(), reason: Reason::NeverPlaced });
        } else if out_of_service.contains(node) && pod.metadata.deletion_timestamp.is_some() {
            garbage.push(Garbage { pod: pod.clone(), reason: Reason::OutOfService });
        } else if is_finished(pod) {
            over.push(pod.clone());
        }
    }
    over.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|at| at.0));
    let excess = over.len().saturating_sub(terminated_max);
    let too_many = over.into_iter().take(excess);
    garbage.extend(too_many.map(|pod| Garbage { pod, reason: Reason::TooManyOver }));
    garbage
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, pod};

    const OVER_MAX: usize = 12_500;
    use serde_json::json;

    #[test]
    fn orphaned_and_unscheduled_terminating_pods_are_collected() {
        let pods = [
            pod("on-gone", json!({"node": "gone", "phase": "Running"})),
            pod("on-there", json!({"node": "there", "phase": "Running"})),
            pod("deleted-unplaced", json!({"phase": "Pending", "deleted": 1})),
            pod("unplaced", json!({"phase": "Pending"})),
            pod("over", json!({"node": "there", "phase": "Succeeded"})),
        ];
        let mut missing = BTreeMap::new();
        let mut told = |second: i64| {
            track_missing(&mut missing, &pods, |node| node == "there", at(second));
            let garbage = plan(&pods, &missing, &BTreeSet::new(), at(second), OVER_MAX);
            garbage
                .iter()
                .map(|one| format!("{} {:?}", one.pod.metadata.uid.as_ref().unwrap(), one.reason))
                .collect::<Vec<_>>()
        };
        assert_eq!(told(100), ["deleted-unplaced NeverPlaced"]);
        assert_eq!(told(139), ["deleted-unplaced NeverPlaced"]);
        assert_eq!(told(140), ["on-gone NodeGone", "deleted-unplaced NeverPlaced"]);
    }

    #[test]
    fn the_oldest_terminated_pods_above_the_threshold_are_deleted() {
        let pods: Vec<_> = (0..OVER_MAX + 2)
            .map(|number| {
                pod(
                    &format!("{number}"),
                    json!({"node": "n", "phase": "Failed", "created": number}),
                )
            })
            .collect();
        let garbage = plan(&pods, &BTreeMap::new(), &BTreeSet::new(), at(0), OVER_MAX);
        let uids: Vec<_> =
            garbage.iter().map(|one| one.pod.metadata.uid.clone().unwrap()).collect();
        assert_eq!(uids, ["0", "1"]);
    }

    /// SYNC-1: a pod is marked Failed and then deleted; after a crash in between it is still due.
    #[test]
    fn a_crash_between_marking_and_deleting_loses_no_pod() {
        let missing = [("gone".to_owned(), at(0))].into();
        let off = ["off".to_owned()].into();
        for phase in ["Pending", "Failed"] {
            let pods = ["gone", "", "off", "fine"]
                .map(|node| pod(node, json!({"node": node, "phase": phase, "deleted": 1})));
            let reasons: Vec<Reason> = plan(&pods, &missing, &off, at(60), OVER_MAX)
                .iter()
                .map(|one| one.reason)
                .collect();
            assert_eq!(reasons, [Reason::NodeGone, Reason::NeverPlaced, Reason::OutOfService]);
        }
    }
}
