//! The scheduler cache: nodes, and the pods that are bound, assumed or nominated to them.
//!
//! An assumed pod counts before its binding is written; otherwise the next pod could be given the
//! same resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node as ApiNode;
use k8s_openapi::jiff::Timestamp;

use crate::affinity::Rule;
use crate::budgets::Budgets;
use crate::devices::Devices;
use crate::eligible::{Eligible, Passed};
use crate::groups::{Owners, Services};
use crate::images::Images;
use crate::node::Node;
pub(crate) use crate::node::Slot;
use crate::pod::PodInfo;
use crate::pod_counts::{PodCounts, Query};
use crate::storage::Storage;
use crate::topology::{DomainCounts, Partition};

#[derive(Clone, Copy)]
struct Placement {
    slot: Slot,
    assumed: bool,
}

/// The scheduler's view of the cluster.
#[derive(Default)]
pub struct Cluster {
    nodes: Vec<Option<Node>>,
    by_name: BTreeMap<String, Slot>,
    placements: BTreeMap<String, Placement>,
    /// Nominated pods and their nodes, by pod UID.
    nominations: BTreeMap<String, (Arc<PodInfo>, String)>,
    /// The slots of existing nodes, interleaved by zone.
    order: Vec<Slot>,
    order_is_stale: bool,
    pub(crate) pod_counts: PodCounts,
    eligible: Eligible,
    /// Which nodes have which images.
    pub images: Images,
    /// The selectors of Services.
    pub services: Services,
    /// The selectors of the owners of pods.
    pub owners: Owners,
    /// PodDisruptionBudgets.
    pub budgets: Budgets,
    /// Claims, volumes and their classes.
    pub storage: Storage,
    /// ResourceClaims, devices and their classes.
    pub devices: Devices,
    /// Where the next search for nodes begins, so that all nodes get their turn.
    pub(crate) next_start: usize,
}

impl Cluster {
    /// Adds or updates a node. Returns whether the change can affect scheduling.
    pub fn upsert_node(&mut self, node: &ApiNode) -> bool {
        let slot = self.slot_of(node.metadata.name.as_deref().unwrap_or_default());
        let Some(known) = self.nodes[slot].as_mut() else { return false };
        let changed = self.pod_counts.change_node(known, |known| known.update(node));
        if changed {
            self.order_is_stale = true;
            self.eligible.forget(slot);
        }
        self.images.set(slot, Some(node));
        self.devices.set_node(node) || changed
    }

    /// Removes a Node object. Its pods stay until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(&slot) = self.by_name.get(name) else { return };
        if let Some(node) = self.nodes[slot].as_mut() {
            self.pod_counts.change_node(node, |node| node.present = false);
        }
        self.images.set(slot, None);
        self.devices.older_nodes.remove(name);
        self.order_is_stale = true;
        self.forget_if_empty(slot);
    }

    /// Records a bound pod.
    pub fn place(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.put(pod, node, false);
    }

    /// Assumes a pod on a node before it is bound.
    pub(crate) fn assume(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.put(pod, node, true);
    }

    /// Forgets an assumed pod whose binding failed. A pod that the watch has confirmed stays.
    pub fn forget(&mut self, uid: &str) {
        if self.placements.get(uid).is_some_and(|placement| placement.assumed) {
            self.remove(uid);
        }
    }

    /// Removes a pod, and returns whether it was present.
    pub fn remove(&mut self, uid: &str) -> bool {
        let Some(placement) = self.placements.remove(uid) else { return false };
        self.storage.settle(uid);
        let slot = placement.slot;
        if let Some(pod) = self.nodes[slot].as_mut().and_then(|node| node.remove_pod(uid)) {
            self.pod_counts.record(&pod, slot, -1);
        }
        self.forget_if_empty(slot);
        true
    }

    /// Records a pod's start time.
    pub(crate) fn set_started(&mut self, uid: &str, at: Timestamp) {
        let node = self.placements.get(uid).and_then(|one| self.nodes[one.slot].as_mut());
        if let Some(pod) = node.and_then(|node| node.pods.get_mut(uid)) {
            Arc::make_mut(pod).started = at;
        }
    }

    /// Records the start time from a newer version of the pod, and shares `new` if `old` was
    /// shared.
    pub(crate) fn refresh(&mut self, old: &Arc<PodInfo>, new: &Arc<PodInfo>) {
        let node = self.placements.get(&new.uid).and_then(|one| self.nodes[one.slot].as_mut());
        match node.and_then(|node| node.pods.get_mut(&new.uid)) {
            Some(pod) if Arc::ptr_eq(pod, old) => *pod = new.clone(),
            _ => self.set_started(&new.uid, new.started),
        }
    }

    /// Marks a pod as a preemption victim, until the watch says otherwise.
    pub(crate) fn expect_end(&mut self, uid: &str) {
        let Some(&Placement { slot, assumed }) = self.placements.get(uid) else { return };
        let node = self.node(slot);
        let Some(pod) = node.pods.get(uid) else { return };
        let going = PodInfo { terminating: true, preempted: true, ..PodInfo::clone(pod) };
        let name = node.name.clone();
        self.put(Arc::new(going), &name, assumed);
    }

    /// Nominates an unscheduled pod to a node, which reserves its resources against pods of lower
    /// priority.
    pub(crate) fn promise(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.nominations.insert(pod.uid.clone(), (pod, node.to_owned()));
    }

    /// Clears a pod's nomination, and returns whether it had one.
    pub fn release(&mut self, uid: &str) -> bool {
        self.nominations.remove(uid).is_some()
    }

    /// Whether any pod is nominated.
    pub(crate) fn has_promises(&self) -> bool {
        !self.nominations.is_empty()
    }

    /// A pod's nominated node.
    pub(crate) fn promised(&self, uid: &str) -> Option<&str> {
        self.nominations.get(uid).map(|(_, node)| node.as_str())
    }

    /// The other nominated pods of equal or higher priority than `pod`, by node.
    pub(crate) fn promised_before(&self, pod: &PodInfo) -> BTreeMap<Slot, Vec<Arc<PodInfo>>> {
        let mut all: BTreeMap<Slot, Vec<Arc<PodInfo>>> = BTreeMap::new();
        for (other, node) in self.nominations.values() {
            if other.uid != pod.uid
                && other.priority >= pod.priority
                && let Some(slot) = self.find(node)
            {
                all.entry(slot).or_default().push(other.clone());
            }
        }
        all
    }

    /// The pods of lower priority than `pod` that are nominated to `node`.
    pub(crate) fn promised_after(&self, pod: &PodInfo, node: &str) -> Vec<Arc<PodInfo>> {
        let here = self.nominations.values().filter(|(_, promised)| promised == node);
        here.map(|(other, _)| other).filter(|one| one.priority < pod.priority).cloned().collect()
    }

    /// Whether the pod is on a node, assumed or confirmed.
    pub(crate) fn holds(&self, uid: &str) -> bool {
        self.placements.contains_key(uid)
    }

    /// The slots of existing nodes, interleaved by zone.
    pub fn order(&mut self) -> &[Slot] {
        if self.order_is_stale {
            self.order = self.interleaved();
            self.order_is_stale = false;
        }
        &self.order
    }

    /// The last order computed, to be lent to a search that reads the cluster meanwhile.
    pub(crate) fn order_mut(&mut self) -> &mut Vec<Slot> {
        &mut self.order
    }

    /// The node at `slot`.
    pub fn node(&self, slot: Slot) -> &Node {
        self.nodes[slot].as_ref().expect("slots are only handed out for nodes that are there")
    }

    /// The slot of the node of this name, if the Node object is known.
    pub fn find(&self, name: &str) -> Option<Slot> {
        self.by_name.get(name).copied().filter(|slot| self.node(*slot).present)
    }

    /// All nodes that have pods or a Node object.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + '_ {
        self.by_name.values().copied()
    }

    /// See [`PodCounts::selected`].
    pub(crate) fn selected(&mut self, query: &Query, partition: Partition) -> Arc<DomainCounts> {
        self.pod_counts.selected(query, partition, &self.nodes)
    }

    /// See [`PodCounts::selecting`].
    pub(crate) fn selecting(
        &mut self,
        pod: &PodInfo,
        weight_of: impl Fn(Rule) -> Option<i64>,
    ) -> Vec<(i64, Arc<DomainCounts>)> {
        self.pod_counts.selecting(pod, weight_of, &self.nodes)
    }

    /// The nodes already known to pass the node-only filters for `pod`.
    pub(crate) fn eligible(&mut self, pod: &PodInfo) -> Passed {
        self.eligible.of(pod, self.nodes.len())
    }

    fn put(&mut self, pod: Arc<PodInfo>, node: &str, assumed: bool) {
        self.remove(&pod.uid);
        self.release(&pod.uid);
        let slot = self.slot_of(node);
        self.placements.insert(pod.uid.clone(), Placement { slot, assumed });
        self.pod_counts.record(&pod, slot, 1);
        if let Some(node) = self.nodes[slot].as_mut() {
            node.add_pod(pod);
        }
    }

    fn slot_of(&mut self, name: &str) -> Slot {
        if let Some(&slot) = self.by_name.get(name) {
            return slot;
        }
        let has_gaps = self.by_name.len() < self.nodes.len();
        let free = if has_gaps { self.nodes.iter().position(Option::is_none) } else { None };
        let slot = free.unwrap_or(self.nodes.len());
        if free.is_none() {
            self.nodes.push(None);
        }
        self.nodes[slot] = Some(Node::named(name));
        self.by_name.insert(name.to_owned(), slot);
        self.eligible.forget(slot);
        slot
    }

    fn forget_if_empty(&mut self, slot: Slot) {
        let Some(node) = &self.nodes[slot] else { return };
        if node.is_forgettable() {
            self.by_name.remove(&node.name);
            self.nodes[slot] = None;
            self.order_is_stale = true;
        }
    }

    fn interleaved(&self) -> Vec<Slot> {
        let mut zones: BTreeMap<&str, Vec<Slot>> = BTreeMap::new();
        for &slot in self.by_name.values() {
            let node = self.node(slot);
            if node.present {
                zones.entry(node.zone().unwrap_or_default()).or_default().push(slot);
            }
        }
        let longest = zones.values().map(Vec::len).max().unwrap_or(0);
        (0..longest)
            .flat_map(|turn| zones.values().filter_map(move |zone| zone.get(turn)))
            .copied()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};
    use serde_json::json;

    fn names(cluster: &mut Cluster) -> Vec<String> {
        let order = cluster.order().to_vec();
        order.into_iter().map(|slot| cluster.node(slot).name.clone()).collect()
    }

    #[test]
    fn zones_take_turns() {
        let mut cluster = Cluster::default();
        for (name, zone) in [("a1", "a"), ("a2", "a"), ("a3", "a"), ("b1", "b")] {
            cluster.upsert_node(&node(name, json!({"labels": {ZONE: zone}})));
        }
        assert_eq!(names(&mut cluster), ["a1", "b1", "a2", "a3"]);
        cluster.remove_node("a1");
        assert_eq!(names(&mut cluster), ["a2", "b1", "a3"]);
    }

    const ZONE: &str = crate::node::ZONE_LABEL;

    #[test]
    fn an_assumed_pod_takes_room_until_it_is_forgotten_but_a_confirmed_one_stays() {
        let mut cluster = Cluster::default();
        cluster.upsert_node(&node("n", json!({})));
        let slot = cluster.find("n").unwrap();
        let one = pod("one", json!({"cpu": "1"}));
        cluster.assume(one.clone(), "n");
        assert_eq!(cluster.node(slot).requested.cpu_millis, 1_000);
        cluster.forget(&one.uid);
        assert_eq!(cluster.node(slot).requested.cpu_millis, 0);
        cluster.assume(one.clone(), "n");
        cluster.place(one.clone(), "n");
        cluster.forget(&one.uid);
        assert_eq!(cluster.node(slot).requested.cpu_millis, 1_000);
        assert!(cluster.remove(&one.uid) && !cluster.holds(&one.uid));
    }

    #[test]
    fn a_pod_may_come_before_its_node_and_outlive_it() {
        let mut cluster = Cluster::default();
        let one = pod("one", json!({"cpu": "1"}));
        cluster.place(one.clone(), "n");
        assert_eq!(cluster.find("n"), None);
        cluster.upsert_node(&node("n", json!({})));
        assert_eq!(cluster.node(cluster.find("n").unwrap()).requested.cpu_millis, 1_000);
        cluster.remove_node("n");
        assert!(cluster.holds(&one.uid) && cluster.order().is_empty());
        cluster.remove(&one.uid);
        assert!(cluster.by_name.is_empty());
    }
}
