//! Filters by the required terms of the incoming pod and of existing pods.
//!
//! The first pod of a group with affinity to itself may go anywhere, or the group could never
//! start.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{WeightedSum, query};
use crate::affinity::{Rule, Term};
use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::PodInfo;
use crate::pod_counts::Query;
use crate::topology::{DomainCounts, Partition, add_count};

struct Required {
    /// The pods that all affinity terms select, and their counts for each term.
    wanted: Query,
    near: Vec<Arc<DomainCounts>>,
    wants_itself: bool,
    /// For each anti-affinity term.
    away: Vec<Arc<DomainCounts>>,
    kept_away_by: WeightedSum,
    /// What simulated moves add to `kept_away_by`, by topology key and value.
    corrections: BTreeMap<(String, String), i64>,
}

/// Applies to pods with required terms, and to those that an existing or nominated pod's
/// anti-affinity may match.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    let wanted = query(pod.terms(Rule::Affinity));
    let mut count = |query: &Query, term: &Term| {
        cluster.selected(query, Partition::by_label(&term.topology_key))
    };
    let near: Vec<_> = pod.terms(Rule::Affinity).map(|term| count(&wanted, term)).collect();
    let away: Vec<_> =
        pod.terms(Rule::AntiAffinity).map(|term| count(&query([term]), term)).collect();
    let kept_away_by =
        WeightedSum::of(cluster.selecting(pod, |rule| (rule == Rule::AntiAffinity).then_some(1)));
    if near.is_empty() && away.is_empty() && kept_away_by.is_empty() && !cluster.has_promises() {
        return None;
    }
    let wants_itself = wanted.selects(pod, cluster.pod_counts.namespaces());
    let corrections = BTreeMap::new();
    Some(Box::new(Required { wanted, near, wants_itself, away, kept_away_by, corrections }))
}

impl Filter for Required {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let plugin = Plugin::InterPodAffinity;
        let starts_a_group = self.wants_itself && self.near.iter().all(|one| one.pods.is_empty());
        let is_near = |pods: i64| pods > 0 || starts_a_group;
        if !self.near.iter().all(|counts| counts.around(slot).is_some_and(is_near)) {
            return Err(Refusal::unresolvable(plugin, Reason::PodAffinity));
        }
        if self.away.iter().any(|counts| counts.around(slot).is_some_and(|pods| pods > 0)) {
            return Err(Refusal::resolvable(plugin, Reason::PodAntiAffinity));
        }
        let here = |(key, value): &(String, String)| view.node(slot).labels.get(key) == Some(value);
        let corrections = self.corrections.iter().filter(|(domain, _)| here(domain));
        if self.kept_away_by.around(slot) + corrections.map(|(_, by)| by).sum::<i64>() > 0 {
            return Err(Refusal::resolvable(plugin, Reason::ExistingAntiAffinity));
        }
        Ok(())
    }

    fn moved(&mut self, view: View<'_>, slot: Slot, other: &PodInfo, there: bool) {
        let (spaces, by) = (view.cluster.pod_counts.namespaces(), if there { 1 } else { -1 });
        if self.wanted.selects(other, spaces) {
            for counts in &mut self.near {
                Arc::make_mut(counts).add(slot, by);
            }
        }
        for (term, counts) in view.pod.terms(Rule::AntiAffinity).zip(&mut self.away) {
            if other.is_selected_by(&term.pods, spaces) {
                Arc::make_mut(counts).add(slot, by);
            }
        }
        for term in other.terms(Rule::AntiAffinity) {
            if view.pod.is_selected_by(&term.pods, spaces)
                && let Some(value) = view.node(slot).labels.get(&term.topology_key)
            {
                add_count(&mut self.corrections, (term.topology_key.clone(), value.clone()), by);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::{Value, json};

    fn term() -> Value {
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [{
            "topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}]})
    }

    fn world() -> World {
        let at = |name: &str, zone: &str| node(name, json!({"labels": {"zone": zone}}));
        World::of(&[at("a1", "a"), at("a2", "a"), at("b1", "b")])
    }

    #[test]
    fn affinity_places_a_pod_in_the_same_zone() {
        let mut world = world();
        world.cluster.place(pod("web", json!({"labels": {"app": "web"}})), "b1");
        let near = json!({"affinity": {"podAffinity": term()}});
        assert_eq!(world.place(&pod("p", near)).unwrap(), "b1");
    }

    #[test]
    fn unmatched_affinity_passes_only_if_the_pod_matches_its_own_terms() {
        let near = |app: &str| json!({"labels": {"app": app}, "affinity": {"podAffinity": term()}});
        assert!(world().place(&pod("first", near("web"))).is_ok());
        let refused = world().place(&pod("stranger", near("db"))).unwrap_err();
        assert!(
            refused.starts_with(
                "0/3 nodes are available: 3 node(s) didn't match pod affinity rules. "
            ),
            "{refused}"
        );
    }

    #[test]
    fn anti_affinity_is_symmetric() {
        let mut world = world();
        let away = json!({"labels": {"app": "web"}, "affinity": {"podAntiAffinity": term()}});
        world.cluster.place(pod("shy", away.clone()), "b1");
        let placed = world.place(&pod("web", json!({"labels": {"app": "web"}}))).unwrap();
        assert!(placed.starts_with('a'));
        let refused = world.place(&pod("shy-too", away)).unwrap_err();
        assert!(
            refused.starts_with(
                "0/3 nodes are available: 3 node(s) didn't match pod anti-affinity rules. "
            ),
            "{refused}"
        );
        let refused = world
            .place(&pod("web2", json!({"labels": {"app": "web"}, "nodeSelector": {"zone": "b"}})))
            .unwrap_err();
        assert!(
            refused.contains("1 node(s) didn't satisfy existing pods anti-affinity rules"),
            "{refused}"
        );
    }

    #[test]
    fn a_nominated_pod_keeps_others_away_before_it_is_placed() {
        let mut world = world();
        world.cluster.promise(pod("shy", json!({"affinity": {"podAntiAffinity": term()}})), "b1");
        let web = pod("web", json!({"labels": {"app": "web"}, "nodeSelector": {"zone": "b"}}));
        assert!(world.place(&web).unwrap_err().contains("existing pods anti-affinity rules"));
    }

    #[test]
    fn each_of_many_tenants_keeps_its_node_to_itself() {
        let mut world = World::of(&[]);
        let others = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "host", "labelSelector": {}, "mismatchLabelKeys": ["tenant"]}]}});
        let tenants = ["a", "b", "c", "d", "e", "f", "g", "h"];
        for name in tenants {
            world.cluster.upsert_node(&node(name, json!({"labels": {"host": name}})));
            world
                .cluster
                .place(pod(name, json!({"labels": {"tenant": name}, "affinity": others})), name);
        }
        for name in tenants {
            let second = pod(&format!("{name}2"), json!({"labels": {"tenant": name}}));
            assert_eq!(world.place(&second).unwrap(), name);
        }
        assert!(world.place(&pod("stranger", json!({}))).is_err());
    }
}
