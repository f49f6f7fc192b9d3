//! Counts of placed pods by topology domain, updated as pods come and go, so that spreading and
//! inter-pod affinity look up a count instead of scanning the cluster for each pod.
//!
//! Two things are counted: the pods that a recent query selects, and the pods that carry each
//! distinct affinity term. Counts by node are authoritative; counts by domain are derived from them
//! on first use and dropped when a node moves to another domain.

mod tags;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kijabi_client::node_selector::Labels;

use self::tags::{Tag, TagIndex, tags_of};
use crate::affinity::{Namespaces, PodSelector, Rule, Term};
use crate::limits;
use crate::node::{Node, Slot};
use crate::pod::PodInfo;
use crate::topology::{DomainCounts, Partition, Topology, add_count};

/// Which pods to count.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Query {
    pub(crate) all_of: Vec<PodSelector>,
    pub(crate) counts_terminating: bool,
}

#[derive(Default)]
pub(crate) struct PodCounts {
    namespaces: Namespaces,
    tags: TagIndex,
    /// The most recently used last.
    topologies: Vec<Arc<Topology>>,
    /// The most recently used last.
    queries: Vec<(Query, NodeCounts)>,
    /// The pods that carry a term, and the term's keys in `terms_by_tag`.
    carriers: BTreeMap<Arc<Term>, (NodeCounts, Vec<Tag>)>,
    /// The terms that may select a pod with a tag.
    terms_by_tag: BTreeMap<Tag, BTreeSet<Arc<Term>>>,
    /// Pods and nodes examined to build counts and topologies from scratch.
    #[cfg(test)]
    scanned: usize,
}

/// The counts of one set of pods, by node and by domain.
#[derive(Default)]
struct NodeCounts {
    by_slot: BTreeMap<Slot, i64>,
    by_domain: Vec<Arc<DomainCounts>>,
}

impl PodCounts {
    /// Records that a pod was added to a node (`by` is 1) or removed (-1).
    pub(crate) fn record(&mut self, pod: &PodInfo, slot: Slot, by: i64) {
        for (query, tally) in &mut self.queries {
            if query.selects(pod, &self.namespaces) {
                tally.add(slot, by);
            }
        }
        for term in &pod.affinity_terms {
            self.record_term(term, slot, by);
        }
        self.tags.record(pod, slot, by);
    }

    /// The pods that `query` selects.
    pub(crate) fn selected(
        &mut self,
        query: &Query,
        partition: Partition,
        nodes: &[Option<Node>],
    ) -> Arc<DomainCounts> {
        let topology = self.topology(partition, nodes);
        let (query, mut tally) = match self.queries.iter().rposition(|(known, _)| known == query) {
            Some(at) => self.queries.remove(at),
            None => (query.clone(), self.scan(query, nodes)),
        };
        let counts = tally.over(topology);
        if self.queries.len() >= limits::QUERIES_MAX {
            self.queries.remove(0);
        }
        self.queries.push((query, tally));
        counts
    }

    /// For each weighted term of existing pods that selects `pod`: the weight, and the counts of
    /// the pods with that term.
    pub(crate) fn selecting(
        &mut self,
        pod: &PodInfo,
        weight_of: impl Fn(Rule) -> Option<i64>,
        nodes: &[Option<Node>],
    ) -> Vec<(i64, Arc<DomainCounts>)> {
        let terms: BTreeMap<Arc<Term>, i64> = tags_of(pod)
            .filter_map(|tag| self.terms_by_tag.get(&tag))
            .flatten()
            .filter(|term| pod.is_selected_by(&term.pods, &self.namespaces))
            .filter_map(|term| Some((term.clone(), weight_of(term.rule)?)))
            .collect();
        let counted = terms.into_iter().filter_map(|(term, weight)| {
            let topology = self.topology(Partition::by_label(&term.topology_key), nodes);
            Some((weight, self.carriers.get_mut(&term)?.0.over(topology)))
        });
        counted.collect()
    }

    /// Applies `change` to a node and drops the topologies in which that moves it.
    pub(crate) fn change_node<T>(
        &mut self,
        node: &mut Node,
        change: impl FnOnce(&mut Node) -> T,
    ) -> T {
        let place = |topology: &Topology, node: &Node| {
            topology
                .partition
                .place_of(node)
                .map(|(name, is_eligible)| (name.to_owned(), is_eligible))
        };
        let before: Vec<_> = self.topologies.iter().map(|one| place(one, node)).collect();
        let outcome = change(node);
        for (at, before) in before.into_iter().enumerate().rev() {
            if before != place(&self.topologies[at], node) {
                self.drop_topology(at);
            }
        }
        outcome
    }

    pub(crate) fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Sets a namespace's labels, or `None` on deletion. Returns whether they changed.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<Labels>) -> bool {
        if self.namespaces.get(name) == labels.as_ref() {
            return false;
        }
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
        self.queries
            .retain(|(query, _)| query.all_of.iter().all(|one| one.namespace_labels.is_none()));
        true
    }

    fn record_term(&mut self, term: &Arc<Term>, slot: Slot, by: i64) {
        let (tally, tags) = self.carriers.entry(term.clone()).or_insert_with(|| {
            let tags = self.tags.rarest(std::slice::from_ref(&term.pods));
            for tag in &tags {
                self.terms_by_tag.entry(*tag).or_default().insert(term.clone());
            }
            (NodeCounts::default(), tags)
        });
        tally.add(slot, by);
        if !tally.by_slot.is_empty() {
            return;
        }
        for tag in tags {
            let Some(terms) = self.terms_by_tag.get_mut(tag) else { continue };
            terms.remove(term);
            if terms.is_empty() {
                self.terms_by_tag.remove(tag);
            }
        }
        self.carriers.remove(term);
    }

    /// Counts from scratch, on the nodes that may have a selected pod.
    fn scan(&mut self, query: &Query, nodes: &[Option<Node>]) -> NodeCounts {
        let mut tally = NodeCounts::default();
        let slots: BTreeSet<Slot> = self.tags.slots(&self.tags.rarest(&query.all_of)).collect();
        for slot in slots {
            let Some(Node { pods, .. }) = &nodes[slot] else { continue };
            let selected = pods.values().filter(|pod| query.selects(pod, &self.namespaces));
            tally.add(slot, selected.count() as i64);
            #[cfg(test)]
            {
                self.scanned += pods.len();
            }
        }
        tally
    }

    fn topology(&mut self, partition: Partition, nodes: &[Option<Node>]) -> Arc<Topology> {
        let topology = match self.topologies.iter().rposition(|one| one.partition == partition) {
            Some(at) => self.topologies.remove(at),
            None => {
                #[cfg(test)]
                {
                    self.scanned += nodes.len();
                }
                Arc::new(Topology::of(partition, nodes))
            }
        };
        if self.topologies.len() >= limits::TOPOLOGIES_MAX {
            self.drop_topology(0);
        }
        self.topologies.push(topology.clone());
        topology
    }

    fn drop_topology(&mut self, at: usize) {
        let dropped = self.topologies.remove(at);
        let carriers = self.carriers.values_mut().map(|(tally, _)| tally);
        for tally in self.queries.iter_mut().map(|(_, tally)| tally).chain(carriers) {
            tally.by_domain.retain(|counts| !Arc::ptr_eq(&counts.topology, &dropped));
        }
    }
}

impl Query {
    pub(crate) fn selects(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        (self.counts_terminating || !pod.terminating)
            && self.all_of.iter().all(|selector| pod.is_selected_by(selector, namespaces))
    }
}

impl NodeCounts {
    fn add(&mut self, slot: Slot, by: i64) {
        add_count(&mut self.by_slot, slot, by);
        for counts in &mut self.by_domain {
            // Copies nothing: plugins hold counts only while a node is being chosen.
            Arc::make_mut(counts).add(slot, by);
        }
    }

    fn over(&mut self, topology: Arc<Topology>) -> Arc<DomainCounts> {
        if let Some(known) = self.by_domain.iter().find(|one| Arc::ptr_eq(&one.topology, &topology))
        {
            return known.clone();
        }
        let mut counts = DomainCounts::new(topology);
        for (slot, pods) in &self.by_slot {
            counts.add(*slot, *pods);
        }
        if self.by_domain.len() >= limits::QUERY_TOPOLOGIES_MAX {
            self.by_domain.remove(0);
        }
        let counts = Arc::new(counts);
        self.by_domain.push(counts.clone());
        counts
    }
}
