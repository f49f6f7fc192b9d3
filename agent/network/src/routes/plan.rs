//! Which way leads to the pods of each other node.
//!
//! Owns: the decision, as data. Must not know: how a route is set.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;

use crate::cidr;

/// Nodes that answer DNS queries in place of one.
const DNS_STANDBYS: usize = 2;
const NOT_READY_TAINTS: [&str; 2] =
    ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// How packets reach another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// Its address is on a network of this machine: a plain route does.
    Direct,
    /// Routers between here and there do not know pods: packets go through the tunnel.
    Tunnel,
}

/// The pods of another node and the address behind which they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) pods: Ipv4Net,
    pub(super) address: Ipv4Addr,
    pub(super) way: Way,
}

/// This node, and the range that all pods are in.
#[derive(Clone, Copy, Debug)]
pub(super) struct Local<'a> {
    pub(super) name: &'a str,
    pub(super) pods: Ipv4Net,
    pub(super) cluster: Option<Ipv4Net>,
}

/// Another node whose pod range is routed to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Remote {
    pub(super) pods: Ipv4Net,
    pub(super) address: Ipv4Addr,
    is_ready: bool,
}

/// The nodes that get a route, in the order of their pod ranges.
///
/// A node may register with any `podCIDR`. It counts only if it lies in the cluster's range and
/// overlaps neither this node's nor an older node's.
pub(super) fn remotes<'a>(
    local: Local<'_>,
    nodes: impl IntoIterator<Item = &'a Node>,
) -> Vec<Remote> {
    let mut nodes: Vec<&Node> = nodes.into_iter().collect();
    nodes.sort_by_key(|node| (node.metadata.creation_timestamp.as_ref(), &node.metadata.name));
    // The ranges are disjoint, so only the last one that starts before a range's end can overlap it.
    let mut granted = BTreeMap::from([(local.pods.network(), (local.pods, None))]);
    for node in nodes.into_iter().filter(|it| it.metadata.name.as_deref() != Some(local.name)) {
        let Some(pods) = pod_range(node) else { continue };
        let before = granted.range(..=pods.broadcast()).next_back();
        let is_taken = before.is_some_and(|(_, (other, _))| cidr::overlap(*other, pods));
        if !is_taken && local.cluster.is_none_or(|cluster| cluster.contains(&pods)) {
            granted.insert(pods.network(), (pods, Some(node)));
        }
    }
    granted.into_values().filter_map(|(pods, node)| remote(pods, node?)).collect()
}

fn pod_range(node: &Node) -> Option<Ipv4Net> {
    cidr::parse(node.spec.as_ref()?.pod_cidr.as_ref()?).ok()
}

fn remote(pods: Ipv4Net, node: &Node) -> Option<Remote> {
    let mut addresses = node.status.as_ref()?.addresses.iter().flatten();
    let address = addresses.find(|address| address.type_ == "InternalIP")?;
    let address: Ipv4Addr = address.address.parse().ok()?;
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let is_ready = !taints.any(|it| NOT_READY_TAINTS.contains(&it.key.as_str()));
    // Simulated nodes are at loopback: nobody is there.
    (!address.is_loopback()).then_some(Remote { pods, address, is_ready })
}

/// The first pod addresses of the nodes that answer DNS queries while this one's agent does not: the
/// next ready ones by pod CIDR, so that each node stands by for as many as any other.
pub(super) fn dns_standbys(own: Ipv4Net, remotes: &[Remote]) -> Vec<Ipv4Addr> {
    let (before, after) = remotes.split_at(remotes.partition_point(|it| it.pods < own));
    let ready = after.iter().chain(before).filter(|it| it.is_ready);
    ready.map(|it| it.pods.network()).take(DNS_STANDBYS).collect()
}

/// The destination of a route as `ip` prints it: a single address has no prefix length.
pub(super) fn destination(text: &str) -> Option<Ipv4Net> {
    text.parse().or_else(|_| text.parse::<Ipv4Addr>().map(Ipv4Net::from)).ok()
}

/// The tunnel's hardware address at a node: it follows from the node's address, so that nobody has
/// to tell it. The second bit says that it was not given out by a manufacturer.
pub(super) fn hardware_address(node: Ipv4Addr) -> String {
    let [a, b, c, d] = node.octets();
    format!("02:4b:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// What `ip -batch` has to be told for `peer`; `tunnel` is the device.
pub(super) fn add(peer: &Peer, tunnel: &str, protocol: u8) -> String {
    let Peer { pods, address, way } = peer;
    match way {
        Way::Direct => format!("route replace {pods} via {address} proto {protocol}\n"),
        Way::Tunnel => {
            let (gateway, hardware) = (pods.network(), hardware_address(*address));
            format!(
                "neigh replace {gateway} lladdr {hardware} dev {tunnel} nud permanent\n\
                 route replace {pods} via {gateway} dev {tunnel} onlink proto {protocol}\n"
            )
        }
    }
}

/// What `bridge -batch` has to be told: behind which node a hardware address is.
pub(super) fn forward(peer: &Peer, tunnel: &str) -> Option<String> {
    let hardware = hardware_address(peer.address);
    (peer.way == Way::Tunnel)
        .then(|| format!("fdb replace {hardware} dev {tunnel} dst {}\n", peer.address))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, pods: &str, address: &str) -> Node {
        let address = json!([{"type": "Hostname", "address": name},
                             {"type": "InternalIP", "address": address}]);
        let node = json!({"metadata": {"name": name}, "spec": {"podCIDR": pods},
                          "status": {"addresses": address}});
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn only_other_nodes_with_pods_and_an_address_count() {
        let mut without_pods = node("w2", "172.16.2.0/24", "192.0.2.3");
        without_pods.spec = None;
        let nodes = [
            node("m1", "172.16.0.0/24", "192.0.2.1"),
            node("w1", "172.16.1.0/24", "192.0.2.2"),
            node("hollow-1", "172.16.3.0/24", "127.0.0.1"),
            without_pods,
        ];
        assert_eq!(routed(&nodes), ["172.16.1.0/24 192.0.2.2"]);
    }

    fn local<'a>(name: &'a str, pods: &str) -> Local<'a> {
        Local { name, pods: pods.parse().unwrap(), cluster: "172.16.0.0/16".parse().ok() }
    }

    /// The routes of the node `m1`.
    fn routed(nodes: &[Node]) -> Vec<String> {
        let found = remotes(local("m1", "172.16.0.0/24"), nodes);
        found.iter().map(|it| format!("{} {}", it.pods, it.address)).collect()
    }

    #[test]
    fn a_range_outside_the_cluster_or_of_another_node_gets_no_route() {
        let created = |year: u32, mut node: Node| {
            let time = json!(format!("{year}-01-01T00:00:00Z"));
            node.metadata.creation_timestamp = serde_json::from_value(time).unwrap();
            node
        };
        for claimed in [
            "198.51.100.7/32",
            "0.0.0.0/0",
            "172.16.0.0/15",
            "172.16.0.0/16",
            "172.16.0.128/25",
            "172.16.5.0/24",
            "172.16.5.9/32",
            "172.16.4.0/23",
        ] {
            let nodes = [
                created(2021, node("a", claimed, "192.0.2.66")),
                created(2020, node("b", "172.16.5.0/24", "192.0.2.2")),
                created(2022, node("c", "172.16.4.0/24", "192.0.2.3")),
            ];
            let expected = ["172.16.4.0/24 192.0.2.3", "172.16.5.0/24 192.0.2.2"];
            assert_eq!(routed(&nodes), expected, "{claimed}");
        }
    }

    #[test]
    fn a_route_to_one_address_is_recognized() {
        assert_eq!(destination("172.16.9.7"), "172.16.9.7/32".parse().ok());
        assert_eq!(destination("172.16.9.0/24"), "172.16.9.0/24".parse().ok());
        assert_eq!(destination("default"), None);
    }

    #[test]
    fn the_next_ready_nodes_stand_by_for_dns() {
        let named = |n: u8| (format!("n{n}"), format!("172.16.{n}.0/24"));
        let mut nodes: Vec<_> =
            (0..5).map(named).map(|(name, pods)| node(&name, &pods, "192.0.2.1")).collect();
        let lost = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]);
        nodes[2].spec.as_mut().unwrap().taints = serde_json::from_value(lost).unwrap();
        let of = |n: u8, nodes: &[Node]| -> Vec<u8> {
            let (name, pods) = named(n);
            dns_standbys(pods.parse().unwrap(), &remotes(local(&name, &pods), nodes))
                .iter()
                .map(|it| it.octets()[2])
                .collect()
        };
        assert_eq!([0, 3, 4].map(|n| of(n, &nodes)), [[1, 3], [4, 0], [0, 1]]);
        assert!(of(0, &nodes[..1]).is_empty());
    }

    #[test]
    fn a_tunnel_needs_no_word_from_the_other_side() {
        let (pods, address) = ("172.16.1.0/24".parse().unwrap(), Ipv4Addr::new(192, 0, 2, 2));
        let direct = Peer { pods, address, way: Way::Direct };
        assert_eq!(add(&direct, "t", 75), "route replace 172.16.1.0/24 via 192.0.2.2 proto 75\n");
        assert_eq!(forward(&direct, "t"), None);
        let tunnel = Peer { way: Way::Tunnel, ..direct };
        assert_eq!(
            add(&tunnel, "t", 75),
            "neigh replace 172.16.1.0 lladdr 02:4b:c0:00:02:02 dev t nud permanent\n\
             route replace 172.16.1.0/24 via 172.16.1.0 dev t onlink proto 75\n"
        );
        assert_eq!(
            forward(&tunnel, "t").unwrap(),
            "fdb replace 02:4b:c0:00:02:02 dev t dst 192.0.2.2\n"
        );
    }
}
