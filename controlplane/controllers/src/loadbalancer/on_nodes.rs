//! Load balancers without a pool: a Service gets the addresses of the nodes, as on k3s.
//!
//! The nodes' proxies forward a load balancer's ports at whichever address it has, so nothing else has
//! to run. Each port can belong to one Service only. Node agents say in annotations whether they take
//! part and which ports they keep for themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use kijabi_client::Key;
use kijabi_common::ip::Dual;
use kijabi_model::well_known::{CONTROL_PLANE, INGRESS_PORTS, RESERVED_PORTS, SERVICE_LB};
use kube::ResourceExt as _;

use super::plan::{
    EXCLUDED, View, WANTED_POOL, annotation, avoid_suspects, is_ours, status_addresses, wanted,
};
use crate::nodes::is_ready;
use crate::service::families_of;

/// The condition of a Service whose addresses are those of nodes. Agents never announce these.
pub(super) const CONDITION: &str = "kijabi.io/NodeAddresses";
/// The condition of a Service that had a port of the built-in ingress first. The ingress reads it and
/// stays closed. The addresses cannot tell this: they go while a node or an endpoint is not ready.
pub(super) const BEFORE_INGRESS: &str = "kijabi.io/IngressPorts";
/// k3s' labels that keep load balancers to some nodes.
const ENABLE_LB: &str = "svccontroller.k3s.cattle.io/enablelb";
const LB_POOL: &str = "svccontroller.k3s.cattle.io/lbpool";

/// The addresses of a Service, or why it has none.
pub(super) type Addresses = Result<BTreeSet<IpAddr>, String>;

pub(super) fn has_node_addresses(service: &Service) -> bool {
    has_condition(service, CONDITION)
}

pub(super) fn has_condition(service: &Service, kind: &str) -> bool {
    let mut conditions = service.status.iter().flat_map(|it| it.conditions.iter().flatten());
    conditions.any(|it| it.type_ == kind)
}

/// Whether a Service asks for a port of the built-in ingress on some node, ready or not.
pub(super) fn wants_ingress_port(view: &View, service: &Service) -> bool {
    let (ports, wanted) = (ports(service), wanted(service));
    let is_chosen = choice(view, service);
    view.nodes.iter().any(|node| {
        node_annotation(node, INGRESS_PORTS)
            .split(',')
            .any(|port| ports.iter().any(|it| it == port))
            && is_eligible(node)
            && is_chosen(node)
            && wanted.is_none_or(|it| is_at(node, it))
    })
}

/// Whether a Service had such a port first and still asks for it.
pub(super) fn keeps_ingress_port(view: &View, service: &Service) -> bool {
    has_condition(service, BEFORE_INGRESS) && is_ours(service) && wants_ingress_port(view, service)
}

fn is_eligible(node: &Node) -> bool {
    node_annotation(node, SERVICE_LB) == "enabled" && !has_label(node, EXCLUDED)
}

/// As in k3s, the labels count once any node has [`ENABLE_LB`].
fn choice(view: &View, service: &Service) -> impl Fn(&Node) -> bool {
    let is_limited = view.nodes.iter().any(|it| has_label(it, ENABLE_LB));
    let pool = service.labels().get(LB_POOL).filter(|it| !it.is_empty());
    move |node| {
        let labels = node.labels();
        !is_limited
            || (labels.get(ENABLE_LB).is_some_and(|it| it == "true")
                && pool.is_none_or(|it| labels.get(LB_POOL) == Some(it)))
    }
}

/// Whether some node takes part, and no control plane machine has turned it off.
pub(super) fn is_enabled(nodes: &[Arc<Node>]) -> bool {
    let forbids = |node: &Arc<Node>| {
        node_annotation(node, SERVICE_LB) == "disabled" && has_label(node, CONTROL_PLANE)
    };
    nodes.iter().any(|it| node_annotation(it, SERVICE_LB) == "enabled")
        && !nodes.iter().any(forbids)
}

/// What each Service gets. `ingress_is_open` says whether the built-in ingress listens.
pub(super) fn plan(view: &View, ingress_is_open: bool) -> Vec<(Arc<Service>, Addresses)> {
    let serves = |node: &&Node| is_eligible(node) && is_ready(node);
    let nodes: Vec<&Node> = view.nodes.iter().map(AsRef::as_ref).filter(serves).collect();
    let mut holders = BTreeMap::new();
    let own: Vec<_> = view.nodes.iter().filter_map(|it| addresses_of(it)).collect();
    let own: BTreeSet<IpAddr> = own.iter().flat_map(|it| it.iter()).collect();
    // The nodes also forward the ports of Services to which somebody else has given their addresses.
    let mut foreign = BTreeSet::new();
    for service in &view.services {
        holders.extend(node_ports(service).into_iter().map(|port| (port, Key::of(&**service))));
        if !is_ours(service) && status_addresses(service).iter().any(|it| own.contains(it)) {
            foreign.extend(ports(service));
        }
    }
    let mut services: Vec<_> = view.services.iter().filter(|it| is_ours(it)).cloned().collect();
    // A Service keeps its ports; of those that wait, the oldest comes first.
    services.sort_by_key(|it| (!has_node_addresses(it), it.metadata.creation_timestamp.clone()));
    let mut all = Vec::new();
    for service in services {
        let (key, ports) = (Key::of(&*service), ports(&service));
        let taken = ports.iter().find(|port| {
            holders.get(*port).is_some_and(|it| *it != key)
                || (foreign.contains(*port) && !has_node_addresses(&service))
        });
        let outcome = match taken {
            Some(port) => Err(format!("another Service has port {port} on the nodes")),
            None => addresses(view, &service, &nodes, ingress_is_open),
        };
        if outcome.is_ok() {
            holders.extend(ports.into_iter().map(|port| (port, key.clone())));
        }
        all.push((service, outcome));
    }
    all
}

fn addresses(view: &View, service: &Service, nodes: &[&Node], ingress_is_open: bool) -> Addresses {
    if let Some(pool) = annotation(service, WANTED_POOL) {
        return Err(format!("unknown pool {pool:?}"));
    }
    let (ports, mut nodes) = (ports(service), nodes.to_vec());
    let is_chosen = choice(view, service);
    nodes.retain(|it| is_chosen(it));
    if let Some(wanted) = wanted(service) {
        nodes.retain(|node| is_at(node, wanted));
        if nodes.is_empty() {
            return Err(format!("{wanted:?} is in no pool and not the address of a ready node"));
        }
    }
    let ingress = ingress_is_open.then_some((INGRESS_PORTS, "used by the built-in ingress"));
    for (list, why) in
        [(RESERVED_PORTS, "reserved for the nodes themselves")].into_iter().chain(ingress)
    {
        let conflict = |node: &Node| {
            ports
                .iter()
                .find(|port| node_annotation(node, list).split(',').any(|it| it == *port))
                .cloned()
        };
        let first = nodes.first().and_then(|it| conflict(it));
        nodes.retain(|it| conflict(it).is_none());
        if let Some(port) = first.filter(|_| nodes.is_empty()) {
            return Err(format!("port {port} is {why}"));
        }
    }
    if super::is_local(service) {
        let slices = view.slices.get(&Key::of(service)).into_iter().flatten();
        let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
        let ready =
            endpoints.filter(|it| it.conditions.as_ref().and_then(|it| it.ready) != Some(false));
        let names: BTreeSet<_> = ready.map(|it| &it.node_name).collect();
        nodes.retain(|node| names.contains(&node.metadata.name));
    }
    avoid_suspects(&mut nodes);
    let all = nodes.into_iter().filter_map(addresses_of);
    Ok(all.flat_map(|own| families_of(service).iter().filter_map(move |it| own.of(it))).collect())
}

/// Whether a node has the address, or both addresses, of this text.
fn is_at(node: &Node, wanted: &str) -> bool {
    let both = wanted.parse::<Dual<IpAddr>>().ok().zip(addresses_of(node));
    both.is_some_and(|(wanted, own)| wanted.iter().all(|it| own.iter().any(|own| own == it)))
}

/// Its ports, each written like `80/TCP`.
pub(super) fn ports(service: &Service) -> Vec<String> {
    let ports = service.spec.iter().flat_map(|it| it.ports.iter().flatten());
    ports.map(|it| format!("{}/{}", it.port, it.protocol.as_deref().unwrap_or("TCP"))).collect()
}

fn node_ports(service: &Service) -> Vec<String> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let ports = spec.ports.iter().flatten().map(|it| (it.node_port, it.protocol.as_deref()));
    let ports = ports.chain([(spec.health_check_node_port, None)]);
    ports
        .filter_map(|(port, protocol)| Some(format!("{}/{}", port?, protocol.unwrap_or("TCP"))))
        .collect()
}

pub(super) fn addresses_of(node: &Node) -> Option<Dual<IpAddr>> {
    let all = node.status.iter().flat_map(|it| it.addresses.iter().flatten());
    Dual::among(all.filter(|it| it.type_ == "InternalIP").filter_map(|it| it.address.parse().ok()))
}

fn node_annotation<'a>(node: &'a Node, name: &str) -> &'a str {
    node.metadata.annotations.as_ref().and_then(|it| it.get(name)).map_or("", String::as_str)
}

fn has_label(node: &Node, name: &str) -> bool {
    node.metadata.labels.as_ref().is_some_and(|it| it.contains_key(name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
        Arc::new(serde_json::from_value(value).unwrap())
    }

    /// Node 1 carries the control plane.
    fn node(number: u8, servicelb: &str, ready: &str) -> Arc<Node> {
        let (labels, ingress) =
            if number == 1 { (json!({CONTROL_PLANE: ""}), "80/TCP") } else { (json!({}), "") };
        let notes = json!({SERVICE_LB: servicelb, RESERVED_PORTS: "22/TCP,6443/TCP", INGRESS_PORTS: ingress});
        of(
            json!({"metadata": {"name": format!("n{number}"), "labels": labels, "annotations": notes},
            "status": {"conditions": [{"type": "Ready", "status": ready}],
                "addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]}}),
        )
    }

    fn service(name: &str, year: u32, mut spec: Value) -> Arc<Service> {
        spec["type"] = json!("LoadBalancer");
        let created = format!("{year}-01-01T00:00:00Z");
        of(
            json!({"metadata": {"namespace": "a", "name": name, "creationTimestamp": created}, "spec": spec}),
        )
    }

    fn planned(view: &View, ingress_is_open: bool) -> Vec<String> {
        let write_status = |(service, addresses): (Arc<Service>, Addresses)| {
            let last = |all: BTreeSet<IpAddr>| {
                all.iter().map(|it| kijabi_common::ip::octets(*it)[3]).collect::<Vec<_>>()
            };
            format!("{} {:?}", Key::of(&*service).name, addresses.map(last))
        };
        plan(view, ingress_is_open).into_iter().map(write_status).collect()
    }

    #[test]
    fn a_service_gets_the_ready_nodes_on_which_its_ports_are_free() {
        let port = |number: u16| json!({"ports": [{"port": number}]});
        let services = vec![
            service("late", 2021, port(80)),
            service("web", 2020, json!({"ports": [{"port": 80, "nodePort": 30080}]})),
            service("api", 2022, port(6443)),
            service("udp", 2023, json!({"ports": [{"port": 6443, "protocol": "UDP"}]})),
            service("taken", 2024, port(30080)),
            service("one", 2025, json!({"ports": [{"port": 81}], "loadBalancerIP": "192.0.2.2"})),
            service(
                "local",
                2026,
                json!({"ports": [{"port": 82}], "externalTrafficPolicy": "Local"}),
            ),
            service("other", 2027, json!({"ports": [{"port": 83}], "loadBalancerClass": "a.b/c"})),
        ];
        let nodes = vec![
            node(1, "enabled", "True"),
            node(2, "enabled", "True"),
            node(3, "enabled", "False"),
            node(4, "disabled", "True"),
        ];
        let endpoints = json!([{"addresses": ["172.16.0.2"], "nodeName": "n1"}]);
        let slice = of(json!({"addressType": "IPv4", "endpoints": endpoints}));
        let slices = BTreeMap::from([(Key::new("a", "local"), vec![slice])]);
        let mut view = View { services, nodes, slices, ..View::default() };
        assert_eq!(
            planned(&view, false),
            [
                "web Ok([1, 2])",
                r#"late Err("another Service has port 80/TCP on the nodes")"#,
                r#"api Err("port 6443/TCP is reserved for the nodes themselves")"#,
                "udp Ok([1, 2])",
                r#"taken Err("another Service has port 30080/TCP on the nodes")"#,
                "one Ok([2])",
                "local Ok([1])",
            ]
        );
        assert_eq!(planned(&view, true)[0], "web Ok([2])");
        view.nodes.truncate(1);
        assert_eq!(
            planned(&view, true)[0],
            r#"web Err("port 80/TCP is used by the built-in ingress")"#
        );
    }

    #[test]
    fn only_the_control_plane_turns_it_off_for_all() {
        let with = |first, second| is_enabled(&[node(1, first, "True"), node(2, second, "True")]);
        assert!(with("enabled", "disabled"));
        assert!(!with("disabled", "enabled"));
        assert!(!with("", ""));
    }
}
