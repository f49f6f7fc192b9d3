//! Topology domains, numbered so that counting by domain compares no strings, and such counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Toleration;
use kijabi_client::node_selector::{Labels, NodeSelector};

use crate::node::{Node, Slot};
use crate::pod::{NO_EXECUTE, NO_SCHEDULE, tolerates};

/// How nodes are divided into domains, and which nodes are eligible: only pods on those count.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Partition {
    /// The node label whose values are the domains.
    pub(crate) key: String,
    /// Each node with the label is a domain, even if values repeat.
    pub(crate) by_node: bool,
    pub(crate) required_keys: Vec<String>,
    pub(crate) required_labels: Labels,
    pub(crate) required_nodes: Option<NodeSelector>,
    /// If set, nodes with other taints are not eligible.
    pub(crate) tolerations: Option<Vec<Toleration>>,
}

/// A partition applied to the present nodes.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) partition: Partition,
    /// Each node's domain, and whether the node is eligible.
    by_slot: Vec<Option<(u32, bool)>>,
    /// How many domains there are; they are numbered from 0.
    pub(crate) domains: usize,
    /// How many of them have an eligible node.
    pub(crate) eligible_domains: usize,
}

/// How many pods of some set each domain has.
#[derive(Clone, Debug)]
pub(crate) struct DomainCounts {
    pub(crate) topology: Arc<Topology>,
    /// Empty domains are left out.
    pub(crate) pods: BTreeMap<usize, i64>,
    /// How many domains have each count, so that the minimum takes no scan.
    levels: BTreeMap<i64, i64>,
}

/// Adds to a count in a map that holds no zeros, and returns the new count.
pub(crate) fn add_count<K: Ord + Clone>(counts: &mut BTreeMap<K, i64>, key: K, by: i64) -> i64 {
    let count = *counts.entry(key.clone()).and_modify(|count| *count += by).or_insert(by);
    if count == 0 {
        counts.remove(&key);
    }
    count
}

impl Partition {
    /// By the values of a label, with all nodes eligible.
    pub(crate) fn by_label(key: &str) -> Self {
        Self { key: key.to_owned(), ..Self::default() }
    }

    /// The name of the node's domain, and whether the node is eligible.
    pub(crate) fn place_of<'a>(&self, node: &'a Node) -> Option<(&'a str, bool)> {
        let value = node.labels.get(&self.key).filter(|_| node.present)?;
        Some((if self.by_node { &node.name } else { value }, self.is_eligible(node)))
    }

    fn is_eligible(&self, node: &Node) -> bool {
        let Node { name, labels, taints, .. } = node;
        let cover_taints = |tolerations: &Vec<Toleration>| {
            taints.iter().all(|taint| {
                let value = taint.value.as_deref().unwrap_or_default();
                ![NO_SCHEDULE, NO_EXECUTE].contains(&taint.effect.as_str())
                    || tolerations
                        .iter()
                        .any(|one| tolerates(one, &taint.key, value, &taint.effect))
            })
        };
        self.required_keys.iter().all(|key| labels.contains_key(key))
            && self.required_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.required_nodes.as_ref().is_none_or(|nodes| nodes.matches(name, labels))
            && self.tolerations.as_ref().is_none_or(cover_taints)
    }
}

impl Topology {
    pub(crate) fn of(partition: Partition, nodes: &[Option<Node>]) -> Self {
        let mut domains = BTreeMap::new();
        let by_slot = nodes
            .iter()
            .map(|node| {
                let (name, is_eligible) = partition.place_of(node.as_ref()?)?;
                let next = domains.len() as u32;
                let (number, has_eligible) = domains.entry(name).or_insert((next, false));
                *has_eligible |= is_eligible;
                Some((*number, is_eligible))
            })
            .collect();
        let eligible_domains = domains.values().filter(|(_, has_eligible)| *has_eligible).count();
        Self { partition, by_slot, domains: domains.len(), eligible_domains }
    }

    /// The domain of a node, if it has the label.
    pub(crate) fn domain(&self, slot: Slot) -> Option<usize> {
        self.by_slot.get(slot)?.map(|(domain, _)| domain as usize)
    }
}

impl DomainCounts {
    pub(crate) fn new(topology: Arc<Topology>) -> Self {
        Self { topology, pods: BTreeMap::new(), levels: BTreeMap::new() }
    }

    /// Counts `by` more pods on a node, if it is eligible.
    pub(crate) fn add(&mut self, slot: Slot, by: i64) {
        let Some(&Some((domain, true))) = self.topology.by_slot.get(slot) else { return };
        let count = add_count(&mut self.pods, domain as usize, by);
        for (level, domains) in [(count - by, -1), (count, 1)] {
            if level != 0 {
                add_count(&mut self.levels, level, domains);
            }
        }
    }

    /// The count in the node's domain; none if the node lacks the label.
    pub(crate) fn around(&self, slot: Slot) -> Option<i64> {
        Some(self.pods.get(&self.topology.domain(slot)?).copied().unwrap_or(0))
    }

    /// The count of each domain.
    pub(crate) fn by_domain(&self) -> Vec<i64> {
        let mut counts = vec![0; self.topology.domains];
        for (domain, count) in &self.pods {
            counts[*domain] = *count;
        }
        counts
    }

    /// The lowest count of any eligible domain.
    pub(crate) fn minimum(&self) -> i64 {
        let has_empty = self.pods.len() < self.topology.eligible_domains;
        self.levels.keys().next().copied().filter(|_| !has_empty).unwrap_or(0)
    }
}
