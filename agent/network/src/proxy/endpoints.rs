//! Selects a Service port's endpoints by readiness, termination and topology hints, like
//! kube-proxy's `CategorizeEndpoints`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kijabi_common::ip::{Family, OfFamily as _};

use crate::services::is_headless;

/// The node for which endpoints are selected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Topology {
    pub(super) node: String,
    /// Endpoints of the other family do not count.
    pub(super) family: Family,
    /// Its label `topology.kubernetes.io/zone`.
    pub(super) zone: Option<String>,
}

/// The endpoints of one port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Targets {
    /// For the traffic policy `Cluster`.
    pub(super) all: Vec<SocketAddr>,
    /// For the traffic policy `Local`.
    pub(super) local: Vec<SocketAddr>,
    /// How many local endpoints are ready. Load balancers must leave a node with only draining ones.
    pub(super) local_ready: usize,
}

struct Candidate<'a> {
    endpoint: &'a Endpoint,
    is_ready: bool,
    is_terminating: bool,
    is_serving: bool,
    is_local: bool,
}

/// Whether the proxy of this family uses a slice.
pub(super) fn is_proxied(slice: &EndpointSlice, family: Family) -> bool {
    slice.address_type == family.name() && !is_headless(slice)
}

/// The endpoints that take connections to `port`.
pub(super) fn targets<'a>(
    slices: impl IntoIterator<Item = &'a EndpointSlice>,
    port: &ServicePort,
    topology: &Topology,
) -> Targets {
    let mut found: BTreeMap<SocketAddr, Candidate<'a>> = BTreeMap::new();
    for slice in slices.into_iter().filter(|slice| is_proxied(slice, topology.family)) {
        let Some(number) = port_number(slice, port) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let address = endpoint.addresses.first().and_then(|it| it.parse::<IpAddr>().ok());
            let Some(address) = address.filter(|it| it.family() == topology.family) else {
                continue;
            };
            let (key, candidate) =
                (SocketAddr::new(address, number), candidate(endpoint, topology));
            // An endpoint may briefly be in two slices, or a new pod have a terminating one's address.
            let rank = |it: &Candidate<'_>| (!it.is_terminating, it.is_ready);
            if found.get(&key).is_none_or(|known| rank(&candidate) > rank(known)) {
                found.insert(key, candidate);
            }
        }
    }
    let near = hint_filter(found.values(), topology);
    let all = usable(&found, |it| near.is_none_or(|near| near(it.endpoint, topology)));
    let local_ready = found.values().filter(|it| it.is_local && it.is_ready).count();
    Targets { all, local: usable(&found, |it| it.is_local), local_ready }
}

fn candidate<'a>(endpoint: &'a Endpoint, topology: &Topology) -> Candidate<'a> {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    Candidate {
        endpoint,
        is_ready: conditions.ready.unwrap_or(true),
        is_terminating: conditions.terminating.unwrap_or(false),
        is_serving: conditions.serving.unwrap_or(true),
        is_local: endpoint.node_name.as_ref().is_some_and(|node| *node == topology.node),
    }
}

/// The target port in this slice.
fn port_number(slice: &EndpointSlice, port: &ServicePort) -> Option<u16> {
    let name = port.name.as_deref().unwrap_or_default();
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let mut ports = slice.ports.iter().flatten();
    let same = ports.find(|it| {
        it.name.as_deref().unwrap_or_default() == name
            && it.protocol.as_deref().unwrap_or("TCP") == protocol
    })?;
    u16::try_from(same.port?).ok().filter(|number| *number > 0)
}

/// The ready endpoints or, if there are none, the terminating ones that still serve.
fn usable(
    found: &BTreeMap<SocketAddr, Candidate<'_>>,
    may: impl Fn(&Candidate<'_>) -> bool,
) -> Vec<SocketAddr> {
    let those = |wanted: fn(&Candidate<'_>) -> bool| -> Vec<SocketAddr> {
        let chosen = found.iter().filter(|(_, it)| wanted(it) && may(it));
        chosen.map(|(address, _)| *address).collect()
    };
    let ready = those(|it| it.is_ready);
    if ready.is_empty() { those(|it| it.is_terminating && it.is_serving) } else { ready }
}

type HintFilter = fn(&Endpoint, &Topology) -> bool;

/// The hint to filter by, if every ready endpoint has one and at least one matches this node.
fn hint_filter<'a>(
    found: impl Iterator<Item = &'a Candidate<'a>> + Clone,
    topology: &Topology,
) -> Option<HintFilter> {
    let for_node: (HintFilter, HintFilter) = (
        |it, _| it.hints.as_ref().is_some_and(|hints| hints.for_nodes.iter().flatten().count() > 0),
        |it, topology| {
            let mut nodes = it.hints.iter().flat_map(|hints| hints.for_nodes.iter().flatten());
            nodes.any(|node| node.name == topology.node)
        },
    );
    let for_zone: (HintFilter, HintFilter) = (
        |it, _| it.hints.as_ref().is_some_and(|hints| hints.for_zones.iter().flatten().count() > 0),
        |it, topology| {
            let mut zones = it.hints.iter().flat_map(|hints| hints.for_zones.iter().flatten());
            zones.any(|zone| Some(&zone.name) == topology.zone.as_ref())
        },
    );
    let ready = found.filter(|it| it.is_ready);
    [for_node, for_zone].into_iter().find_map(|(has_hint, is_near)| {
        let usable = ready.clone().all(|it| has_hint(it.endpoint, topology))
            && ready.clone().any(|it| is_near(it.endpoint, topology));
        usable.then_some(is_near)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn slice(endpoints: Value) -> EndpointSlice {
        let ports = json!([{"name": "http", "port": 8080, "protocol": "TCP"},
                           {"name": "dns", "port": 53, "protocol": "UDP"}]);
        let slice = json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports});
        serde_json::from_value(slice).unwrap()
    }

    fn endpoint(last: u8, node: &str, conditions: &str, hints: Value) -> Value {
        let (ready, serving, ends) = match conditions {
            "ready" => (true, true, false),
            "draining" => (false, true, true),
            "ends" => (false, false, true),
            _ => (false, false, false),
        };
        json!({"addresses": [format!("172.16.0.{last}")], "nodeName": node, "hints": hints,
               "conditions": {"ready": ready, "serving": serving, "terminating": ends}})
    }

    fn chosen(endpoints: Value, zone: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let port: ServicePort =
            serde_json::from_value(json!({"name": "http", "port": 80})).unwrap();
        let topology =
            Topology { node: "here".into(), family: Family::V4, zone: zone.map(str::to_owned) };
        let targets = targets([&slice(endpoints)], &port, &topology);
        let last = |all: Vec<SocketAddr>| {
            assert!(all.iter().all(|it| it.port() == 8080));
            all.iter().map(|it| kijabi_common::ip::octets(it.ip())[3]).collect()
        };
        (last(targets.all), last(targets.local))
    }

    #[test]
    fn terminating_endpoints_are_used_only_if_none_is_ready() {
        let no = || Value::Null;
        let (ready, draining) =
            (endpoint(1, "there", "ready", no()), endpoint(2, "here", "draining", no()));
        let (starts, ends) =
            (endpoint(3, "here", "starts", no()), endpoint(4, "here", "ends", no()));
        assert_eq!(chosen(json!([ready, draining, starts, ends]), None), (vec![1], vec![2]));
        assert_eq!(chosen(json!([draining, starts, ends]), None), (vec![2], vec![2]));
        assert_eq!(chosen(json!([starts, ends]), None), (vec![], vec![]));
        let bare = json!([{"addresses": ["172.16.0.9"]}]);
        assert_eq!(chosen(bare, None), (vec![9], vec![]), "without conditions it is ready");
    }

    #[test]
    fn an_endpoint_serves_by_default_unless_a_new_pod_has_its_address() {
        let conditions = json!({"ready": false, "terminating": true});
        let old = json!({"addresses": ["172.16.0.1"], "conditions": conditions});
        assert_eq!(chosen(json!([old]), None).0, [1]);
        let new = endpoint(1, "there", "starts", Value::Null);
        for both in [json!([old, new]), json!([new, old])] {
            assert_eq!(chosen(both, None), (vec![], vec![]));
        }
    }

    #[test]
    fn topology_hints_apply_if_all_endpoints_have_them_and_one_matches() {
        let zone = |name: &str| json!({"forZones": [{"name": name}]});
        let node = |name: &str| json!({"forZones": [{"name": "a"}], "forNodes": [{"name": name}]});
        let both =
            json!([endpoint(1, "x", "ready", zone("a")), endpoint(2, "x", "ready", zone("b"))]);
        assert_eq!(chosen(both.clone(), Some("a")).0, [1]);
        assert_eq!(chosen(both.clone(), Some("c")).0, [1, 2], "none is near");
        assert_eq!(chosen(both, None).0, [1, 2]);
        let one =
            json!([endpoint(1, "x", "ready", zone("a")), endpoint(2, "x", "ready", Value::Null)]);
        assert_eq!(chosen(one, Some("a")).0, [1, 2], "one has no hint");
        let nodes = json!([
            endpoint(1, "x", "ready", node("x")),
            endpoint(2, "here", "ready", node("here"))
        ]);
        assert_eq!(chosen(nodes, Some("a")).0, [2]);
    }
}
