//! Queueing hints (KEP-4247): whether one change of the cluster can help one unschedulable pod.
//!
//! A wrong "yes" costs a scheduling attempt; a wrong "no" delays the pod by up to five minutes.

use crate::cluster::Cluster;
use crate::framework::{Plugin, PluginSet, View};
use crate::plugins::{filters_of, inter_pod_affinity, pod_topology_spread};
use crate::pod::PodInfo;

/// Filters that are cheap to prepare and read one node only.
const NODE_LOCAL: [&str; 6] = [
    "NodeDeclaredFeatures",
    "NodeUnschedulable",
    "TaintToleration",
    "NodeAffinity",
    "NodePorts",
    "NodeResourcesFit",
];

/// `node` was added, changed or deleted.
pub(crate) fn node_changed(
    pod: &PodInfo,
    by: PluginSet,
    cluster: &mut Cluster,
    node: &str,
) -> bool {
    // For these plugins, one node's labels also affect other nodes.
    by.contains(Plugin::PodTopologySpread)
        || by.contains(Plugin::InterPodAffinity)
        || may_fit(pod, cluster, node)
}

/// `other` left its node, or needs less of it.
pub(crate) fn pod_removed(
    pod: &PodInfo,
    by: PluginSet,
    cluster: &mut Cluster,
    other: &PodInfo,
) -> bool {
    pod_placed(pod, by, cluster, other)
        || (by.contains(Plugin::VolumeRestrictions) && !other.claims.is_empty())
        || other.node_name.as_ref().is_none_or(|node| may_fit(pod, cluster, node))
}

/// `other` was bound, or has new labels.
pub(crate) fn pod_placed(pod: &PodInfo, by: PluginSet, cluster: &Cluster, other: &PodInfo) -> bool {
    (by.contains(Plugin::PodTopologySpread) && pod_topology_spread::counts(pod, other, cluster))
        || (by.contains(Plugin::InterPodAffinity)
            && inter_pod_affinity::are_related(pod, other, cluster.pod_counts.namespaces()))
}

/// Whether the node might take the pod, as it is or after preemption.
fn may_fit(pod: &PodInfo, cluster: &mut Cluster, node: &str) -> bool {
    if cluster.promised(&pod.uid) == Some(node) {
        return true;
    }
    let Some(slot) = cluster.find(node) else { return false };
    let mut filters = filters_of(&pod.profile).filter(|(name, _)| NODE_LOCAL.contains(name));
    let refusal = filters.find_map(|(_, prepare)| {
        let filter = prepare(pod, cluster)?;
        filter.filter(View { pod, cluster, imagined: None }, slot).err()
    });
    refusal.is_none_or(|refusal| {
        refusal.resolvable
            && cluster.node(slot).pods.values().any(|one| one.priority < pod.priority)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{World, node, pod};

    #[test]
    fn only_a_node_that_could_take_the_pod_wakes_it() {
        let mut world = World::of(&[node("a", json!({}))]);
        let waiting = pod("p", json!({"cpu": "6"}));
        let by = world.decide(&waiting).unwrap_err().plugins;
        let large = json!({"cpu": "8", "pods": "9"});
        for (new, wakes) in [
            (json!({}), false),
            (json!({"allocatable": large, "unschedulable": true}), false),
            (json!({"allocatable": large}), true),
        ] {
            world.cluster.upsert_node(&node("b", new));
            assert_eq!(node_changed(&waiting, by, &mut world.cluster, "b"), wakes);
        }
        let gone = pod("gone", json!({"nodeName": "b"}));
        for (priority, wakes) in [(0, false), (-1, true)] {
            world.cluster.place(pod("stays", json!({"cpu": "4", "priority": priority})), "b");
            assert_eq!(pod_removed(&waiting, by, &mut world.cluster, &gone), wakes);
        }
    }

    #[test]
    fn only_pods_that_the_terms_select_wake_it() {
        let mut world = World::of(&[node("a", json!({}))]);
        let term = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "rack",
            "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"});
        let affinity =
            json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        for spec in [json!({"affinity": affinity}), json!({"topologySpreadConstraints": [term]})] {
            let waiting = pod("p", spec);
            let by = world.decide(&waiting).unwrap_err().plugins;
            for app in ["db", "web"] {
                let other = pod("other", json!({"labels": {"app": app}}));
                assert_eq!(pod_placed(&waiting, by, &world.cluster, &other), app == "db");
            }
        }
    }
}
