//! Filters by `DoNotSchedule` constraints: rejects a node where the pod would exceed `maxSkew`.
//!
//! The minimum is over the eligible domains; with fewer of them than `minDomains` it is zero.

use std::sync::Arc;

use super::{constraints, partition, query};
use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::PodInfo;
use crate::pod_counts::Query;
use crate::topology::DomainCounts;

struct Hard {
    query: Query,
    counts: Arc<DomainCounts>,
    has_min_domains: bool,
    /// How far above the minimum a domain may be before the pod is added.
    excess_max: i64,
}

struct HardSpread(Vec<Hard>);

/// Applies to pods with hard constraints.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    let hard = constraints(pod, cluster, true);
    if hard.is_empty() {
        return None;
    }
    let all = hard.iter().map(|spread| {
        let query = query(spread, pod);
        let counts = cluster.selected(&query, partition(spread, &hard, pod));
        let has_min_domains = counts.topology.eligible_domains as i64 >= spread.min_domains;
        let itself = i64::from(query.selects(pod, cluster.pod_counts.namespaces()));
        Hard { query, counts, has_min_domains, excess_max: spread.max_skew - itself }
    });
    Some(Box::new(HardSpread(all.collect())))
}

impl Filter for HardSpread {
    fn filter(&self, _: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let plugin = Plugin::PodTopologySpread;
        for hard in &self.0 {
            let Some(there) = hard.counts.around(slot) else {
                return Err(Refusal::unresolvable(plugin, Reason::SpreadLabel));
            };
            let minimum = if hard.has_min_domains { hard.counts.minimum() } else { 0 };
            if there - minimum > hard.excess_max {
                return Err(Refusal::resolvable(plugin, Reason::Spread));
            }
        }
        Ok(())
    }

    fn moved(&mut self, view: View<'_>, slot: Slot, other: &PodInfo, there: bool) {
        for hard in &mut self.0 {
            if hard.query.selects(other, view.cluster.pod_counts.namespaces()) {
                Arc::make_mut(&mut hard.counts).add(slot, if there { 1 } else { -1 });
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
    fn a_node_without_the_topology_label_gets_its_own_reason() {
        let refused =
            World::of(&[node("a", json!({}))]).place(&pod("p", spread("zone", 1))).unwrap_err();
        assert!(refused.contains("(missing required label)"), "{refused}");
    }

    #[test]
    fn policies_decide_whether_an_unusable_zone_holds_the_minimum_at_zero() {
        let taints = json!([{"key": "k", "effect": "NoSchedule"}]);
        let usable = node("a", json!({"labels": {"zone": "1", "pool": "x"}}));
        let nodes = [usable, node("b", json!({"labels": {"zone": "2"}, "taints": taints}))];
        for (affinity, taints, min_domains, fits) in [
            ("Honor", "Ignore", 1, true),
            ("Ignore", "Honor", 1, true),
            ("Ignore", "Ignore", 1, false),
            ("Honor", "Honor", 2, false),
        ] {
            let mut spec = spread("zone", 1);
            spec["nodeSelector"] = json!({"pool": "x"});
            let constraint = &mut spec["topologySpreadConstraints"][0];
            constraint["nodeAffinityPolicy"] = json!(affinity);
            constraint["nodeTaintsPolicy"] = json!(taints);
            constraint["minDomains"] = json!(min_domains);
            let mut world = World::of(&nodes);
            world.place(&pod("first", spec.clone())).unwrap();
            assert_eq!(world.place(&pod("second", spec)).is_ok(), fits, "{affinity} {taints}");
        }
    }
}
