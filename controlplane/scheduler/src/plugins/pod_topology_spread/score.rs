//! Scores by `ScheduleAnyway` constraints, including the system defaults.
//!
//! Hostnames are counted per node. Other domains are counted over all nodes, since a domain can
//! include infeasible ones.

use std::sync::Arc;

use kijabi_model::well_known::HOSTNAME;

use super::{constraints, partition, query, uses_system_defaults};
use crate::cluster::{Cluster, Slot};
use crate::framework::{SCORE_MAX, Score, View};
use crate::pod::PodInfo;
use crate::topology::{DomainCounts, Partition, Topology};

/// The sentinel score of an ignored node.
const IGNORED: i64 = -1;
/// How many counts can be copied in the time of one lookup.
const COPIES_PER_LOOKUP: usize = 6;

struct Soft {
    max_skew: i64,
    counts: Arc<DomainCounts>,
    /// A dense copy of the counts, made if that is cheaper than a lookup for each node.
    copied: Option<Vec<i64>>,
    /// Constraints over fewer domains weigh less.
    weight: f64,
}

struct SoftSpread {
    constraints: Vec<Soft>,
    /// Whether a node must have all the labels; not so for the system's defaults.
    needs_all_labels: bool,
}

/// Applies to pods with soft constraints, explicit or default.
pub(crate) fn prepare(
    pod: &PodInfo,
    cluster: &mut Cluster,
    feasible: &[Slot],
) -> Option<Box<dyn Score>> {
    let spreads = constraints(pod, cluster, false);
    if spreads.is_empty() {
        return None;
    }
    let needs_all_labels = !uses_system_defaults(pod);
    let constraints = spreads.iter().map(|spread| {
        let partition = if spread.topology_key == HOSTNAME {
            Partition { by_node: true, ..Partition::by_label(HOSTNAME) }
        } else {
            partition(spread, if needs_all_labels { &spreads } else { &[] }, pod)
        };
        let counts = cluster.selected(&query(spread, pod), partition);
        let copied = (counts.topology.domains <= COPIES_PER_LOOKUP * feasible.len())
            .then(|| counts.by_domain());
        Soft { max_skew: spread.max_skew, counts, copied, weight: 0.0 }
    });
    let mut score = SoftSpread { constraints: constraints.collect(), needs_all_labels };
    let kept: Vec<Slot> =
        feasible.iter().copied().filter(|slot| !score.is_ignored(*slot)).collect();
    for soft in &mut score.constraints {
        soft.weight = (domains_spanned(&soft.counts.topology, &kept) as f64 + 2.0).ln();
    }
    Some(Box::new(score))
}

fn domains_spanned(topology: &Topology, nodes: &[Slot]) -> usize {
    if topology.partition.by_node {
        return nodes.len();
    }
    let mut seen = vec![false; topology.domains];
    let domains = nodes.iter().filter_map(|slot| topology.domain(*slot));
    domains.filter(|domain| !std::mem::replace(&mut seen[*domain], true)).count()
}

impl SoftSpread {
    fn is_ignored(&self, slot: Slot) -> bool {
        self.needs_all_labels
            && self.constraints.iter().any(|soft| soft.counts.topology.domain(slot).is_none())
    }
}

impl Score for SoftSpread {
    /// Lower is better until normalized.
    fn score(&self, _: View<'_>, slot: Slot) -> i64 {
        if self.is_ignored(slot) {
            return IGNORED;
        }
        let mut sum = 0.0;
        for soft in &self.constraints {
            let count = match &soft.copied {
                Some(copied) => soft.counts.topology.domain(slot).map(|domain| copied[domain]),
                None => soft.counts.around(slot),
            };
            let Some(count) = count else { continue };
            sum += count as f64 * soft.weight + (soft.max_skew - 1) as f64;
        }
        sum.round() as i64
    }

    fn normalize(&self, scores: &mut [i64]) {
        let counted = || scores.iter().copied().filter(|score| *score != IGNORED);
        let lowest = counted().min().unwrap_or(0);
        let highest = counted().max().unwrap_or(0);
        for score in scores {
            *score = match *score {
                IGNORED => 0,
                _ if highest == 0 => SCORE_MAX,
                score => SCORE_MAX * (highest + lowest - score) / highest,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::json;

    fn three() -> World {
        let named = |name: &str| node(name, json!({"labels": {"kubernetes.io/hostname": name}}));
        World::of(&[named("w1"), named("w2"), named("w3")])
    }

    /// 9 replicas of one ReplicaSet on 3 nodes: 3/3/3, whatever the random choices among equals.
    #[test]
    fn nine_replicas_on_three_nodes() {
        for seed in 0..50 {
            let mut world = three().seeded(seed);
            world.own("web-1", json!({"app": "web", "pod-template-hash": "1"}));
            for number in 0..9 {
                let labels = json!({"app": "web", "pod-template-hash": "1"});
                let replica = json!({"labels": labels, "owner": "web-1"});
                world.place(&pod(&format!("web-1-{number}"), replica)).unwrap();
            }
            assert_eq!(world.pods_by_node(), [("w1", 3), ("w2", 3), ("w3", 3)], "seed {seed}");
        }
    }

    /// With many more domains than feasible nodes, the counts are searched and not copied.
    #[test]
    fn replicas_are_spread_over_a_few_nodes_among_many() {
        let named = |number: usize| {
            let name = format!("w{number}");
            let labels = json!({"kubernetes.io/hostname": name, "few": (number < 3).to_string()});
            node(&name, json!({ "labels": labels }))
        };
        let nodes: Vec<_> = (0..=3 * super::COPIES_PER_LOOKUP).map(named).collect();
        for seed in 0..20 {
            let mut world = World::of(&nodes).seeded(seed);
            world.own("web-1", json!({"app": "web"}));
            for number in 0..9 {
                let replica = json!({
                    "labels": {"app": "web"}, "owner": "web-1", "nodeSelector": {"few": "true"}});
                world.place(&pod(&format!("web-1-{number}"), replica)).unwrap();
            }
            let mut used = world.pods_by_node();
            used.retain(|(_, pods)| *pods > 0);
            assert_eq!(used, [("w0", 3), ("w1", 3), ("w2", 3)], "seed {seed}");
        }
    }

    #[test]
    fn pods_of_a_service_are_spread_without_an_owner() {
        let mut world = three();
        world.cluster.services.insert(
            kijabi_client::Key::new("default", "web"),
            [("app".to_owned(), "web".to_owned())].into(),
        );
        for number in 0..6 {
            world.place(&pod(&format!("p{number}"), json!({"labels": {"app": "web"}}))).unwrap();
        }
        assert_eq!(world.pods_by_node(), [("w1", 2), ("w2", 2), ("w3", 2)]);
    }

    #[test]
    fn zones_are_evened_out_too() {
        let at = |name: &str, zone: &str| {
            let labels =
                json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone});
            node(name, json!({ "labels": labels }))
        };
        let mut world = World::of(&[at("a1", "a"), at("a2", "a"), at("a3", "a"), at("b1", "b")]);
        world.own("web-1", json!({"app": "web"}));
        for number in 0..4 {
            let replica = json!({"labels": {"app": "web"}, "owner": "web-1"});
            world.place(&pod(&format!("p{number}"), replica)).unwrap();
        }
        let in_zone_b = world.pods_by_node().iter().find(|(name, _)| *name == "b1").unwrap().1;
        assert!(in_zone_b >= 1, "{:?}", world.pods_by_node());
    }

    #[test]
    fn an_own_soft_constraint_is_scored_and_never_refuses() {
        let mut world = World::of(&[
            node("a", json!({"labels": {"rack": "1"}})),
            node("b", json!({"labels": {"rack": "2"}})),
        ]);
        let spec = json!({"labels": {"app": "web"}, "topologySpreadConstraints": [{
            "maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": {"app": "web"}}}]});
        for number in 0..4 {
            world.place(&pod(&format!("p{number}"), spec.clone())).unwrap();
        }
        assert_eq!(world.pods_by_node(), [("a", 2), ("b", 2)]);
    }
}
