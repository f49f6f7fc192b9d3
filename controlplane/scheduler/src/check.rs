//! Runs the filter plugins for one pod, taking nominated pods into account.
//!
//! Filters that count pods across nodes must be told of every simulated addition or removal, and of
//! its reversal.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::cluster::{Cluster, Slot};
use crate::eligible::Passed;
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::node::Node;
use crate::plugins::{filters_of, volume_binding};
use crate::pod::PodInfo;

/// All filters for one pod.
pub struct Check<'a> {
    /// The pod.
    pub pod: &'a PodInfo,
    filters: Vec<Box<dyn Filter>>,
    eligible: Passed,
    /// A PreFilter failure: why the pod is unschedulable on every node.
    pub(crate) barred: Option<String>,
    promised: BTreeMap<Slot, Vec<Arc<PodInfo>>>,
}

impl<'a> Check<'a> {
    /// Prepares the filters that apply to `pod`.
    pub fn prepare(pod: &'a PodInfo, cluster: &mut Cluster) -> Self {
        let barred = volume_binding::barred(pod, &cluster.storage)
            .filter(|_| pod.profile.filters_with("VolumeBinding"));
        let filters =
            filters_of(&pod.profile).filter_map(|(_, prepare)| prepare(pod, cluster)).collect();
        Self {
            pod,
            filters,
            eligible: cluster.eligible(pod),
            barred,
            promised: cluster.promised_before(pod),
        }
    }

    /// Runs the filters on the node at `slot`.
    pub fn node(&mut self, cluster: &Cluster, slot: Slot) -> Result<(), Refusal> {
        self.imagined(cluster, slot, None)
    }

    /// Runs the filters on a simulated state of the node. Its nominated pods may never arrive, so
    /// the pod must fit both with and without them.
    pub(crate) fn imagined(
        &mut self,
        cluster: &Cluster,
        slot: Slot,
        node: Option<&Node>,
    ) -> Result<(), Refusal> {
        if let Some(promised) = self.promised.get(&slot).cloned() {
            let mut with = node.unwrap_or_else(|| cluster.node(slot)).clone();
            for one in &promised {
                with.add_pod(one.clone());
                self.moved(cluster, slot, one, true);
            }
            let outcome = self.run_filters(cluster, slot, Some(&with));
            for one in &promised {
                self.moved(cluster, slot, one, false);
            }
            outcome?;
        }
        self.run_filters(cluster, slot, node)
    }

    /// A problem of the pod itself that keeps it off every node.
    pub fn error(&self) -> Option<&str> {
        self.barred.as_deref().or_else(|| self.filters.iter().find_map(|filter| filter.error()))
    }

    /// The error behind the last refusal with [`Reason::Failed`].
    pub(crate) fn failure(&self) -> String {
        self.filters.iter().find_map(|filter| filter.failure()).unwrap_or_default()
    }

    /// Simulates adding `other` to the node at `slot`, or removing it.
    pub(crate) fn moved(&mut self, cluster: &Cluster, slot: Slot, other: &PodInfo, there: bool) {
        let view = View { pod: self.pod, cluster, imagined: None };
        for filter in &mut self.filters {
            filter.moved(view, slot, other, there);
        }
    }

    fn run_filters(
        &self,
        cluster: &Cluster,
        slot: Slot,
        node: Option<&Node>,
    ) -> Result<(), Refusal> {
        if self.barred.is_some() {
            return Err(Refusal::unresolvable(Plugin::VolumeBinding, Reason::NoVolume));
        }
        let view = View { pod: self.pod, cluster, imagined: node.map(|node| (slot, node)) };
        let is_eligible = self.eligible.has(slot);
        for filter in &self.filters {
            if !(is_eligible && filter.reads_node_object_only()) {
                filter.filter(view, slot)?;
            }
        }
        self.eligible.set(slot, true);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, node, pod};
    use serde_json::json;

    #[test]
    fn counts_are_restored_after_a_simulated_pod_removal() {
        let zone = |name: &str, zone: &str| node(name, json!({"labels": {"zone": zone}}));
        let mut world = World::of(&[zone("a", "1"), zone("b", "2")]);
        let web = json!({"matchLabels": {"app": "web"}});
        let wants = json!({"labels": {"app": "web"}, "topologySpreadConstraints": [{"maxSkew": 1,
                "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": web}],
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
                {"topologyKey": "zone", "labelSelector": web}]}}});
        let there = pod("there", json!({"labels": {"app": "web"}}));
        world.cluster.place(there.clone(), "a");
        let new = pod("new", wants);
        let mut check = Check::prepare(&new, &mut world.cluster);
        let (cluster, slot) = (&world.cluster, world.cluster.find("a").unwrap());
        assert!(check.node(cluster, slot).is_err());
        check.moved(cluster, slot, &there, false);
        assert_eq!(check.node(cluster, slot), Ok(()));
        check.moved(cluster, slot, &there, true);
        assert!(check.node(cluster, slot).is_err());
        assert_eq!(check.node(cluster, cluster.find("b").unwrap()), Ok(()));
    }
}
