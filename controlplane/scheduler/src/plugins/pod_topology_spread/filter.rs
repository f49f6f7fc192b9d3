//! The hard constraints: a placement that would be more uneven than `maxSkew` is refused.
//!
//! Owns: counting by domain for one pod. Must not know: the soft constraints. A newcomer's trap: the
//! minimum is over the domains that count, and with fewer domains than `minDomains` it is zero.

use std::sync::Arc;

use kube::core::SelectorExt as _;

use super::{constraints, is_eligible};
use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::{PodInfo, Spread};
use crate::topology::Topology;

struct Domains {
    spread: Spread,
    topology: Arc<Topology>,
    /// Matching pods by domain; none for domains without an eligible node.
    matching: Vec<Option<i64>>,
    least: i64,
    itself: i64,
}

struct HardSpread(Vec<Domains>);

/// Concerns pods with hard constraints.
pub fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    let hard = constraints(pod, cluster, true);
    if hard.is_empty() {
        return None;
    }
    let all = hard.iter().map(|spread| count(spread, &hard, pod, cluster)).collect();
    Some(Box::new(HardSpread(all)))
}

/// Counts the matching pods in each domain of one constraint.
fn count(spread: &Spread, hard: &[Spread], pod: &PodInfo, cluster: &mut Cluster) -> Domains {
    let counter = cluster.counter(&pod.key.namespace, &spread.selector);
    let all: Vec<_> = hard.iter().map(|one| cluster.topology(&one.topology_key)).collect();
    let topology = cluster.topology(&spread.topology_key);
    let mut matching: Vec<Option<i64>> = vec![None; topology.domains];
    for (slot, domain) in topology.members() {
        let pods = cluster.counted(counter, slot);
        if (pods > 0 || matching[domain].is_none())
            && all.iter().all(|one| one.domain(slot).is_some())
            && is_eligible(spread, pod, cluster.node(slot))
        {
            *matching[domain].get_or_insert(0) += pods;
        }
    }
    let least = least(&matching, spread);
    let itself = i64::from(spread.selector.matches(&pod.labels));
    Domains { spread: spread.clone(), topology, matching, least, itself }
}

/// The fewest in any domain; none if there are too few domains.
fn least(matching: &[Option<i64>], spread: &Spread) -> i64 {
    let enough = matching.iter().flatten().count() as i64 >= spread.min_domains;
    if enough { matching.iter().flatten().copied().min().unwrap_or(0) } else { 0 }
}

impl Filter for HardSpread {
    fn filter(&self, _: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let plugin = Plugin::PodTopologySpread;
        for domains in &self.0 {
            let Some(domain) = domains.topology.domain(slot) else {
                return Err(Refusal::final_(plugin, Reason::SpreadLabel));
            };
            let there = domains.matching[domain].unwrap_or(0);
            if there + domains.itself - domains.least > domains.spread.max_skew {
                return Err(Refusal::resolvable(plugin, Reason::Spread));
            }
        }
        Ok(())
    }

    fn moved(&mut self, view: View<'_>, slot: Slot, other: &PodInfo, there: bool) {
        let node = view.cluster.node(slot);
        let has = |domains: &Domains| node.labels.contains_key(&domains.spread.topology_key);
        if other.terminating
            || other.key.namespace != view.pod.key.namespace
            || !self.0.iter().all(has)
        {
            return;
        }
        for Domains { spread, topology, matching, least: fewest, .. } in &mut self.0 {
            if spread.selector.matches(&other.labels)
                && is_eligible(spread, view.pod, node)
                && let Some(count) = topology.domain(slot).and_then(|one| matching[one].as_mut())
            {
                *count += if there { 1 } else { -1 };
                *fewest = least(matching, spread);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::{Value, json};

    fn spread(key: &str, skew: i32) -> Value {
        json!({"labels": {"app": "web"}, "topologySpreadConstraints": [{
            "maxSkew": skew, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}}]})
    }

    #[test]
    fn a_placement_beyond_the_skew_is_refused() {
        let zone = |name: &str, zone: &str| node(name, json!({"labels": {"zone": zone}}));
        let mut world = World::of(&[zone("a", "1"), zone("b", "2")]);
        let mut placed = Vec::new();
        for number in 0..4 {
            placed.push(world.place(&pod(&format!("p{number}"), spread("zone", 1))).unwrap());
        }
        placed.sort();
        assert_eq!(placed, ["a", "a", "b", "b"]);
        world.cordon("b");
        world.place(&pod("p5", spread("zone", 1))).unwrap();
        let refused = world.place(&pod("p6", spread("zone", 1))).unwrap_err();
        assert!(
            refused.starts_with(
                "0/2 nodes are available: 1 node(s) didn't match pod topology spread constraints, \
             1 node(s) were unschedulable. "
            ),
            "{refused}"
        );
    }

    #[test]
    fn a_node_without_the_label_is_refused_in_its_own_words() {
        let refused =
            World::of(&[node("a", json!({}))]).place(&pod("p", spread("zone", 1))).unwrap_err();
        assert!(refused.contains("(missing required label)"), "{refused}");
    }
}
