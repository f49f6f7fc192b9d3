//! The scheduler's record of a node (`NodeInfo`): its pods and their total requests.
//!
//! A pod may name a node that the watch has not delivered yet; `present` is then false.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node as ApiNode, Taint};
use kijabi_client::node_selector::Labels;

use crate::pod::{HostPort, PodInfo};
use crate::resources::Resources;

/// The label that names a node's zone.
pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// A node's index in the scheduler cache.
pub type Slot = usize;

/// One node.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Whether the Node object is known.
    pub present: bool,
    /// Its labels.
    pub labels: Labels,
    /// Its taints.
    pub taints: Vec<Taint>,
    /// Whether it is cordoned.
    pub unschedulable: bool,
    /// The features that it declares.
    pub(crate) features: Vec<String>,
    /// `status.allocatable`.
    pub allocatable: Resources,
    /// The total requests of its pods.
    pub requested: Resources,
    /// The total for scoring, with defaults for missing requests.
    pub(crate) scored: Resources,
    /// Host ports in use.
    pub ports: Vec<HostPort>,
    /// Its pods by uid.
    pub pods: BTreeMap<String, Arc<PodInfo>>,
}

impl Node {
    /// A node known only by name.
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Updates from the Node object. Returns whether the change can affect scheduling.
    pub fn update(&mut self, node: &ApiNode) -> bool {
        let spec = node.spec.clone().unwrap_or_default();
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        let allocatable = Resources::from_amounts(allocatable);
        let labels = node.metadata.labels.clone().unwrap_or_default();
        let taints = spec.taints.unwrap_or_default();
        let unschedulable = spec.unschedulable.unwrap_or(false);
        let features = node.status.as_ref().and_then(|status| status.declared_features.clone());
        let features = features.unwrap_or_default();
        let changed = !self.present
            || self.features != features
            || self.allocatable != allocatable
            || self.labels != labels
            || self.taints != taints
            || self.unschedulable != unschedulable;
        self.present = true;
        self.allocatable = allocatable;
        self.labels = labels;
        self.taints = taints;
        self.features = features;
        self.unschedulable = unschedulable;
        changed
    }

    /// Adds a pod.
    pub(crate) fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests);
        self.scored.add(&pod.scored);
        self.ports.extend(pod.host_ports.iter().cloned());
        self.pods.insert(pod.uid.clone(), pod);
    }

    /// Removes a pod.
    pub(crate) fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let pod = self.pods.remove(uid)?;
        self.requested.subtract(&pod.requests);
        self.scored.subtract(&pod.scored);
        for port in &pod.host_ports {
            if let Some(at) = self.ports.iter().position(|taken| taken == port) {
                self.ports.swap_remove(at);
            }
        }
        Some(pod)
    }

    /// The node's zone, if it has one.
    pub(crate) fn zone(&self) -> Option<&str> {
        self.labels.get(ZONE_LABEL).map(String::as_str)
    }

    /// Whether it has neither a Node object nor pods.
    pub(crate) fn is_forgettable(&self) -> bool {
        !self.present && self.pods.is_empty()
    }
}
