//! NodeAffinity: `nodeSelector`, and required and preferred node affinity.
//!
//! If the affinity lists nodes by name, all other nodes are rejected with a separate message.

use kijabi_client::node_selector::NodeSelector;

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, Score, View, normalize_to_highest};
use crate::pod::{PodInfo, required_nodes};

struct NodeAffinity {
    names: Option<Vec<String>>,
    /// From the profile's `addedAffinity`.
    enforced: Option<NodeSelector>,
}

struct Preferred;

/// Applies to pods with a node selector or required node affinity.
pub(crate) fn prepare(pod: &PodInfo, _: &mut Cluster) -> Option<Box<dyn Filter>> {
    let enforced = pod.profile.args.added_affinity.as_ref().and_then(required_nodes);
    if pod.node_labels.is_empty() && enforced.is_none() && pod.required_nodes.is_none() {
        return None;
    }
    let names = pod.required_nodes.as_ref().and_then(|nodes| nodes.names());
    let names = names.map(|names| names.into_iter().map(str::to_owned).collect());
    Some(Box::new(NodeAffinity { names, enforced }))
}

/// Applies to pods with preferred node affinity.
pub(crate) fn prepare_score(pod: &PodInfo, _: &mut Cluster, _: &[Slot]) -> Option<Box<dyn Score>> {
    (!pod.preferred_nodes.is_empty()).then(|| Box::new(Preferred) as Box<dyn Score>)
}

impl Filter for NodeAffinity {
    fn reads_node_object_only(&self) -> bool {
        true
    }

    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let node = view.node(slot);
        if self.enforced.as_ref().is_some_and(|nodes| !nodes.matches(&node.name, &node.labels)) {
            return Err(Refusal::unresolvable(Plugin::NodeAffinity, Reason::EnforcedAffinity));
        }
        let named = self.names.as_ref().is_none_or(|names| names.contains(&node.name));
        if named && view.pod.admits_node(&node.name, &node.labels) {
            return Ok(());
        }
        let reason = if named { Reason::Affinity } else { Reason::NotNamed };
        Err(Refusal::unresolvable(Plugin::NodeAffinity, reason))
    }
}

impl Score for Preferred {
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        let node = view.node(slot);
        let matching = view
            .pod
            .preferred_nodes
            .iter()
            .filter(|one| one.term.matches(&node.name, &node.labels));
        matching.map(|one| one.weight).sum()
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize_to_highest(scores, false);
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::json;

    #[test]
    fn required_and_preferred() {
        let nodes = || {
            [
                node("hdd", json!({"labels": {"disk": "hdd"}})),
                node("ssd", json!({"labels": {"disk": "ssd"}})),
            ]
        };
        let wants = |disk: &str| json!([{"key": "disk", "operator": "In", "values": [disk]}]);
        let required = |disk: &str| {
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                {"nodeSelectorTerms": [{"matchExpressions": wants(disk)}]}}}})
        };
        let preferred = json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution":
            [{"weight": 1, "preference": {"matchExpressions": wants("hdd")}}]}}});
        for (spec, expected) in [
            (json!({"nodeSelector": {"disk": "ssd"}}), Some("ssd")),
            (json!({"nodeSelector": {"disk": "tape"}}), None),
            (required("hdd"), Some("hdd")),
            (required("tape"), None),
            (preferred, Some("hdd")),
        ] {
            let placed = World::of(&nodes()).place(&pod("p", spec.clone()));
            assert_eq!(placed.ok().as_deref(), expected, "{spec}");
        }
    }

    #[test]
    fn nodes_excluded_by_match_fields_get_the_prefilter_reason() {
        let spec = json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["gone"]}]}]}}}});
        let refused = World::of(&[node("n", json!({}))]).place(&pod("p", spec)).unwrap_err();
        assert!(
            refused.starts_with(
                "0/1 nodes are available: 1 node(s) didn't satisfy plugin(s) [NodeAffinity]. "
            ),
            "{refused}"
        );
    }
}
