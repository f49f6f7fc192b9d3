//! Caches which nodes pass the filters that read only the Node object, for the next pod with the
//! same constraints.
//!
//! Failures are not cached, because the order of all filters decides the reported reason.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::core::v1::Toleration;
use kijabi_client::node_selector::{Labels, NodeSelector};

use crate::node::Slot;
use crate::pod::PodInfo;
use crate::profile::Profile;

/// For each slot, whether its node is known to pass the filters that read only the Node object.
#[derive(Clone, Default)]
pub(crate) struct Passed(Arc<[AtomicBool]>);

impl Passed {
    pub(crate) fn has(&self, slot: Slot) -> bool {
        self.0.get(slot).is_some_and(|passed| passed.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, slot: Slot, value: bool) {
        if let Some(passed) = self.0.get(slot) {
            passed.store(value, Ordering::Relaxed);
        }
    }
}

/// The fields of a pod that those filters read.
struct NodeConstraints {
    profile: Arc<Profile>,
    tolerations: Vec<Toleration>,
    node_labels: Labels,
    required_nodes: Option<NodeSelector>,
}

impl NodeConstraints {
    fn of(pod: &PodInfo) -> Self {
        Self {
            profile: pod.profile.clone(),
            tolerations: pod.tolerations.clone(),
            node_labels: pod.node_labels.clone(),
            required_nodes: pod.required_nodes.clone(),
        }
    }

    fn matches(&self, pod: &PodInfo) -> bool {
        Arc::ptr_eq(&self.profile, &pod.profile)
            && self.tolerations == pod.tolerations
            && self.node_labels == pod.node_labels
            && self.required_nodes == pod.required_nodes
    }
}

#[derive(Default)]
pub(crate) struct Eligible {
    demands: Option<NodeConstraints>,
    passed: Passed,
}

impl Eligible {
    /// The cached results for `pod`, sized for `slots` nodes.
    pub(crate) fn of(&mut self, pod: &PodInfo, slots: usize) -> Passed {
        let is_alike = self.demands.as_ref().is_some_and(|demands| demands.matches(pod));
        if !is_alike || self.passed.0.len() < slots {
            self.demands = Some(NodeConstraints::of(pod));
            self.passed = Passed((0..slots).map(|_| AtomicBool::new(false)).collect());
        }
        self.passed.clone()
    }

    /// Invalidates the result for a node that changed or was replaced.
    pub(crate) fn forget(&self, slot: Slot) {
        self.passed.set(slot, false);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::testing::{World, node, pod};

    #[test]
    fn a_node_that_took_a_pod_is_asked_again_when_it_or_the_pods_change() {
        let disk = |disk: &str| node("a", json!({"labels": {"disk": disk}}));
        let wants = |name: &str, disk: &str| pod(name, json!({"nodeSelector": {"disk": disk}}));
        let mut world = World::of(&[disk("fast")]);
        assert!(world.place(&wants("first", "fast")).is_ok());
        assert!(world.place(&wants("other", "slow")).is_err());
        assert!(world.place(&wants("second", "fast")).is_ok());
        world.cluster.upsert_node(&disk("slow"));
        assert!(world.place(&wants("third", "fast")).is_err());
        assert!(world.place(&wants("fourth", "slow")).is_ok());
        world.cordon("a");
        assert!(world.place(&wants("fifth", "slow")).is_err());
    }

    #[test]
    fn a_toleration_does_not_count_for_the_next_pod() {
        let taints = json!({"taints": [{"key": "gpu", "effect": "NoSchedule"}]});
        let mut world = World::of(&[node("a", taints)]);
        let tolerant =
            pod("tolerant", json!({"tolerations": [{"key": "gpu", "operator": "Exists"}]}));
        assert!(world.place(&tolerant).is_ok());
        assert!(world.place(&pod("plain", json!({}))).is_err());
    }
}
