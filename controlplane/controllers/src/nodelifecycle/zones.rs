//! The rate at which unhealthy nodes are tainted for eviction, by the health of their zone.
//!
//! When many nodes fail together the network is the likelier cause, and evictions would only make it
//! worse. The constants are kube-controller-manager's defaults.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kijabi_common::clock::Instant;

use super::plan::eviction_taint;
use crate::nodes::is_ready;

/// Time between two nodes of a zone (`--node-eviction-rate`).
const INTERVAL: Duration = Duration::from_secs(10);
/// The same in a large unhealthy zone (`--secondary-node-eviction-rate`).
const SECONDARY_INTERVAL: Duration = Duration::from_secs(100);
/// `--unhealthy-zone-threshold`, in percent.
const UNHEALTHY_PERCENT: i64 = 55;
/// An unhealthy zone of up to this size evicts nothing (`--large-cluster-size-threshold`).
const SMALL_MAX: i64 = 50;
/// Nodes with this label do not count towards their zone's health.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";

/// By region and zone.
#[derive(Debug, Default)]
pub(super) struct Zones(BTreeMap<[String; 2], Zone>);

#[derive(Debug, Default)]
struct Zone {
    ready: i64,
    unready: i64,
    excluded: i64,
    /// The node that was last admitted, and when.
    last: Option<(String, Instant)>,
}

fn label<'a>(node: &'a Node, key: &str) -> Option<&'a String> {
    node.metadata.labels.as_ref()?.get(key)
}

fn zone_of(node: &Node) -> [String; 2] {
    ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"]
        .map(|key| label(node, key).cloned().unwrap_or_default())
}

impl Zones {
    /// Follows the creation, change or deletion of a node.
    pub(super) fn update(&mut self, old: Option<&Node>, new: Option<&Node>) {
        for (node, step) in [(new, 1), (old, -1)] {
            let Some(node) = node else { continue };
            let zone = self.0.entry(zone_of(node)).or_default();
            match (label(node, EXCLUDED), is_ready(node)) {
                (Some(_), _) => zone.excluded += step,
                (None, true) => zone.ready += step,
                (None, false) => zone.unready += step,
            }
            if zone.ready + zone.unready + zone.excluded == 0 {
                self.0.remove(&zone_of(node));
            }
        }
    }

    /// Whether an unhealthy node may have its NoExecute taint now. A new one uses up its zone's turn.
    pub(super) fn admit(&mut self, node: &Node, now: Instant) -> bool {
        if self.0.values().all(|zone| zone.ready == 0) {
            return false;
        }
        if eviction_taint(node).is_some() {
            return true;
        }
        let Some(zone) = self.0.get_mut(&zone_of(node)) else { return false };
        let Some(interval) = zone.interval() else { return false };
        let name = node.metadata.name.clone().unwrap_or_default();
        if let Some((last, at)) = &zone.last
            && now < *at + interval
        {
            // Its write may have failed.
            return *last == name;
        }
        zone.last = Some((name, now));
        true
    }
}

impl Zone {
    fn interval(&self) -> Option<Duration> {
        let all = self.ready + self.unready;
        let is_unhealthy = self.unready > 2 && self.unready * 100 >= all * UNHEALTHY_PERCENT;
        // A zone that is down entirely is evacuated to the others at the normal rate.
        if is_unhealthy && self.ready > 0 {
            (all > SMALL_MAX).then_some(SECONDARY_INTERVAL)
        } else {
            Some(INTERVAL)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// How many nodes are tainted within 200 seconds, for zones of (ready, unready) nodes.
    fn tainted(sizes: &[(usize, usize)]) -> usize {
        let (mut zones, mut waiting) = (Zones::default(), Vec::new());
        for (zone, (ready, unready)) in sizes.iter().enumerate() {
            for number in 0..ready + unready {
                let status = if number < *ready { "True" } else { "Unknown" };
                let node: Node = serde_json::from_value(json!({
                    "metadata": {"name": format!("{zone}-{number}"),
                        "labels": {"topology.kubernetes.io/zone": zone.to_string()}},
                    "status": {"conditions": [{"type": "Ready", "status": status}]}}))
                .unwrap();
                zones.update(None, Some(&node));
                waiting.extend((!is_ready(&node)).then_some(node));
            }
        }
        let (start, before) = (kijabi_common::clock::now(), waiting.len());
        for second in (0..200).step_by(5) {
            waiting.retain(|node| !zones.admit(node, start + Duration::from_secs(second)));
        }
        before - waiting.len()
    }

    #[test]
    fn the_rate_follows_the_health_of_each_zone() {
        assert_eq!(tainted(&[(50, 30)]), 20);
        assert_eq!(tainted(&[(50, 30), (50, 30)]), 40, "each zone has its own rate");
        assert_eq!(tainted(&[(21, 30)]), 2, "large and unhealthy");
        assert_eq!(tainted(&[(20, 30)]), 0, "small and unhealthy");
        assert_eq!(tainted(&[(1, 2)]), 2, "two nodes never make a zone unhealthy");
        assert_eq!(tainted(&[(0, 30), (1, 0)]), 20, "one zone is down");
        assert_eq!(tainted(&[(0, 30), (0, 1)]), 0, "all zones are down");
    }
}
