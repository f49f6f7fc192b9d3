//! Topology hints: `spec.trafficDistribution` (KEP-4444, KEP-3015) and the annotation
//! `service.kubernetes.io/topology-mode: Auto` (KEP-2433), which takes precedence.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone};
use kijabi_client::quantity::millis;

/// `Auto` gives no hints if an endpoint would get more than this percentage of an even share.
const LOAD_PERCENT_MAX: u128 = 120;

/// Allocatable CPU in millicores by zone: the expected distribution of clients.
pub(crate) type ZoneCpu = BTreeMap<String, u128>;

pub(super) fn zone_of(node: &Node) -> Option<String> {
    node.metadata.labels.as_ref()?.get("topology.kubernetes.io/zone").cloned()
}

/// A ready worker's allocatable CPU in millicores; `None` for other nodes.
pub(super) fn worker_cpu(node: &Node) -> Option<u128> {
    let labels = node.metadata.labels.as_ref();
    let is_control_plane =
        labels.is_some_and(|it| it.contains_key("node-role.kubernetes.io/control-plane"));
    let cpu = node.status.as_ref()?.allocatable.as_ref()?.get("cpu").map_or(0, millis);
    u128::try_from(cpu).ok().filter(|_| crate::nodes::is_ready(node) && !is_control_plane)
}

/// Empty if a worker lacks a zone or CPU.
pub(super) fn zone_cpu(nodes: &[Arc<Node>]) -> ZoneCpu {
    let mut zones = ZoneCpu::new();
    for node in nodes {
        let Some(cpu) = worker_cpu(node) else { continue };
        let Some(zone) = zone_of(node).filter(|_| cpu > 0) else { return ZoneCpu::new() };
        *zones.entry(zone).or_default() += cpu;
    }
    zones
}

pub(super) fn is_auto(service: &Service) -> bool {
    let keys =
        ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
    let mode = keys.iter().find_map(|key| service.metadata.annotations.as_ref()?.get(*key));
    matches!(mode.map(String::as_str), Some("Auto" | "auto"))
}

/// Sets the hints of all of a Service's endpoints.
pub(super) fn assign<'a>(
    service: &Service,
    endpoints: impl Iterator<Item = &'a mut Endpoint>,
    zones: &ZoneCpu,
) {
    let ready = endpoints.filter(|it| it.conditions.as_ref().and_then(|it| it.ready) == Some(true));
    if is_auto(service) {
        return allocate(ready.collect(), zones);
    }
    let by_node = match service.spec.as_ref().and_then(|it| it.traffic_distribution.as_deref()) {
        Some("PreferClose" | "PreferSameZone") => false,
        Some("PreferSameNode") => true,
        _ => return,
    };
    for endpoint in ready {
        endpoint.hints =
            hints(endpoint.zone.clone(), endpoint.node_name.clone().filter(|_| by_node));
    }
}

fn hints(zone: Option<String>, node: Option<String>) -> Option<EndpointHints> {
    (zone.is_some() || node.is_some()).then(|| EndpointHints {
        for_zones: zone.map(|name| vec![ForZone { name }]),
        for_nodes: node.map(|name| vec![ForNode { name }]),
    })
}

/// Gives each zone the endpoints that its share of the CPU needs, its own first.
fn allocate(endpoints: Vec<&mut Endpoint>, zones: &ZoneCpu) {
    if zones.len() < 2 || endpoints.iter().any(|it| it.zone.is_none()) {
        return;
    }
    let (count, total) = (endpoints.len() as u128, zones.values().sum::<u128>());
    let minimum = |cpu: u128| (cpu * count * 100).div_ceil(total * LOAD_PERCENT_MAX);
    let mut missing: BTreeMap<_, _> =
        zones.iter().map(|(zone, cpu)| (zone.clone(), minimum(*cpu))).collect();
    if missing.values().sum::<u128>() > count {
        return;
    }
    let mut spare = Vec::new();
    for endpoint in endpoints {
        endpoint.hints = hints(endpoint.zone.clone(), None);
        match endpoint.zone.as_ref().and_then(|zone| missing.get_mut(zone)) {
            Some(left) if *left > 0 => *left -= 1,
            _ => spare.push(endpoint),
        }
    }
    let short = missing.iter().flat_map(|(zone, left)| (0..*left).map(move |_| zone));
    for (endpoint, zone) in spare.into_iter().zip(short) {
        endpoint.hints = hints(Some(zone.clone()), None);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn auto_allocates_by_cpu_or_not_at_all() {
        let annotations = json!({"service.kubernetes.io/topology-mode": "Auto"});
        let service = from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        // One letter an endpoint: its zone, and the zone that it serves.
        for (located, cpu, hinted) in [
            ("ab", [1, 1], "ab"),
            ("aaab", [1, 1], "aabb"),
            ("aabb", [3, 1], "aaba"),
            ("aab", [1, 1], ""),
            ("a", [1, 1], ""),
        ] {
            let endpoint =
                |zone| json!({"addresses": [], "zone": zone, "conditions": {"ready": true}});
            let mut all: Vec<Endpoint> =
                from_value(located.chars().map(endpoint).collect()).unwrap();
            assign(&service, all.iter_mut(), &[("a".into(), cpu[0]), ("b".into(), cpu[1])].into());
            let zones = all.into_iter().filter_map(|it| Some(it.hints?.for_zones?.pop()?.name));
            assert_eq!(zones.collect::<String>(), hinted, "{located} {cpu:?}");
        }
    }
}
