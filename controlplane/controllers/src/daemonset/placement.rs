//! Decides whether a node should run a daemon pod, from node name, selector, required affinity and
//! taints. Resources are left to the scheduler.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PodSpec, Taint, Toleration};
use kijabi_client::node_selector::NodeSelector;

use super::pod::tolerations;
use crate::taints::tolerates;

/// The result of Kubernetes' `NodeShouldRunDaemonPod`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    ShouldRun,
    /// An untolerated `NoSchedule` taint: an existing pod stays, but none is created.
    MayContinue,
    MustStop,
}

/// The template's scheduling constraints.
#[derive(Debug)]
pub(crate) struct Placement {
    node_name: String,
    labels: BTreeMap<String, String>,
    affinity: Option<NodeSelector>,
    tolerations: Vec<Toleration>,
}

// === impl Placement ===

impl Placement {
    pub(crate) fn of(spec: &PodSpec) -> Self {
        let node = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let required =
            node.and_then(|node| node.required_during_scheduling_ignored_during_execution.as_ref());
        Self {
            node_name: spec.node_name.clone().unwrap_or_default(),
            labels: spec.node_selector.clone().unwrap_or_default(),
            affinity: required.map(NodeSelector::compile),
            tolerations: tolerations(spec),
        }
    }

    pub(crate) fn fit(&self, node: &Node) -> Fit {
        let (name, none) = (node.metadata.name.as_deref().unwrap_or_default(), BTreeMap::new());
        let labels = node.metadata.labels.as_ref().unwrap_or(&none);
        let is_meant = (self.node_name.is_empty() || self.node_name == name)
            && self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.affinity.as_ref().is_none_or(|affinity| affinity.matches(name, labels));
        if !is_meant {
            return Fit::MustStop;
        }
        let bears = |taint: &Taint| self.tolerations.iter().any(|one| tolerates(one, taint));
        let mut fit = Fit::ShouldRun;
        for taint in taints(node).iter().filter(|taint| !bears(taint)) {
            match taint.effect.as_str() {
                "NoExecute" => return Fit::MustStop,
                "NoSchedule" => fit = Fit::MayContinue,
                _ => {}
            }
        }
        fit
    }
}

fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

/// The parts of a Node that affect placement.
pub(crate) fn labels_and_taints(node: &Node) -> (BTreeMap<String, String>, Vec<Taint>) {
    (node.metadata.labels.clone().unwrap_or_default(), taints(node).to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn which_nodes_are_fit() {
        let taint = |key: &str, effect: &str| json!({"taints": [{"key": key, "effect": effect}]});
        let affinity = |name: &str| {
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}]}}}})
        };
        let cordon = taint("node.kubernetes.io/unschedulable", "NoSchedule");
        let lost = taint("node.kubernetes.io/unreachable", "NoExecute");
        let network = taint("node.kubernetes.io/network-unavailable", "NoSchedule");
        for (pod, node, expected) in [
            (json!({}), json!({}), Fit::ShouldRun),
            (json!({"nodeName": "n"}), json!({}), Fit::ShouldRun),
            (json!({"nodeName": "other"}), json!({}), Fit::MustStop),
            (json!({"nodeSelector": {"disk": "ssd"}}), json!({}), Fit::ShouldRun),
            (json!({"nodeSelector": {"disk": "hdd"}}), json!({}), Fit::MustStop),
            (affinity("n"), json!({}), Fit::ShouldRun),
            (affinity("other"), json!({}), Fit::MustStop),
            (json!({}), taint("mine", "NoSchedule"), Fit::MayContinue),
            (json!({}), taint("mine", "NoExecute"), Fit::MustStop),
            (json!({}), taint("mine", "PreferNoSchedule"), Fit::ShouldRun),
            (json!({"tolerations": [{"key": "mine"}]}), taint("mine", "NoExecute"), Fit::ShouldRun),
            (json!({}), cordon, Fit::ShouldRun),
            (json!({}), lost, Fit::ShouldRun),
            (json!({}), network.clone(), Fit::MayContinue),
            (json!({"hostNetwork": true}), network, Fit::ShouldRun),
        ] {
            let shown = format!("{pod} {node}");
            let mut spec: Value = pod;
            spec["containers"] = json!([]);
            let spec: PodSpec = serde_json::from_value(spec).unwrap();
            let node: Node = serde_json::from_value(
                json!({"metadata": {"name": "n", "labels": {"disk": "ssd"}}, "spec": node}),
            )
            .unwrap();
            assert_eq!(Placement::of(&spec).fit(&node), expected, "{shown}");
        }
    }
}
