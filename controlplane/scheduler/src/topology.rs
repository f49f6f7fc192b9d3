//! The values of one node label, numbered, so that counting by domain compares no strings.

use std::collections::BTreeMap;

use crate::cluster::Slot;
use crate::node::Node;

/// The domains of one topology key.
#[derive(Debug)]
pub struct Topology {
    by_slot: Vec<Option<u32>>,
    /// How many domains there are; they are numbered from 0.
    pub domains: usize,
}

impl Topology {
    pub(crate) fn of(key: &str, nodes: &[Option<Node>]) -> Self {
        let mut numbers = BTreeMap::new();
        let by_slot = nodes
            .iter()
            .map(|node| {
                let value = node.as_ref().filter(|node| node.present)?.labels.get(key)?;
                let next = numbers.len() as u32;
                Some(*numbers.entry(value).or_insert(next))
            })
            .collect();
        Self { by_slot, domains: numbers.len() }
    }

    /// The domain of a node, if it has the label.
    pub fn domain(&self, slot: Slot) -> Option<usize> {
        Some((*self.by_slot.get(slot)?)? as usize)
    }

    /// All nodes that have the label, with their domains.
    pub fn members(&self) -> impl Iterator<Item = (Slot, usize)> {
        let known = if self.domains == 0 { 0 } else { self.by_slot.len() };
        (0..known).filter_map(|slot| Some((slot, self.domain(slot)?)))
    }
}
