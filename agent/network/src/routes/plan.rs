//! Chooses the transport to each other node, and computes the link and route changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kijabi_common::ip::{self, IpNet, OfFamily as _};
use sha2::{Digest as _, Sha256};

use super::VXLAN_ID;
use crate::Backend;
use crate::links::{Change, Hop, Links, Mac, Setting, Vxlan, address_changes};
use crate::nft::Syntax as _;
use crate::node_view::NodeView;
use crate::options::VXLAN_PORT;
use crate::wireguard::{Peer, PublicKey};

/// Nodes that answer DNS queries in place of one.
const DNS_STANDBYS: usize = 2;
const NOT_READY_TAINTS: [&str; 2] =
    ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// How packets reach another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Direct,
    Tunnel,
    Encrypted(PublicKey),
}

/// This node in one family of pods, and the range that all those are in.
#[derive(Clone, Copy, Debug)]
pub(super) struct Local<'a> {
    pub(super) name: &'a str,
    /// Its end of the tunnel.
    pub(super) address: IpAddr,
    pub(super) pods: IpNet,
    pub(super) cluster: Option<IpNet>,
}

/// Another node with one of its pod ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Remote {
    pods: IpNet,
    /// Its end of the tunnel.
    address: IpAddr,
    /// Another address at which WireGuard may find it.
    other: Option<IpAddr>,
    /// Its address in the family of these pods.
    direct: Option<IpAddr>,
    backend: Option<Backend>,
    key: Option<PublicKey>,
    is_ready: bool,
}

/// The nodes that get a route, in the order of their pod ranges.
///
/// A node may register with any `podCIDR`. It counts only if it lies in the cluster's range and
/// overlaps neither this node's nor an older node's.
pub(super) fn remotes<'a>(
    local: Local<'_>,
    nodes: impl IntoIterator<Item = &'a NodeView>,
) -> Vec<Remote> {
    let mut nodes: Vec<&NodeView> = nodes.into_iter().collect();
    nodes.sort_by_key(|node| (node.metadata.creation_timestamp.as_ref(), &node.metadata.name));
    let own = nodes.iter().copied().find(|it| it.metadata.name.as_deref() == Some(local.name));
    // The ranges are disjoint, so only the last one that starts before a range's end can overlap it.
    let mut granted = BTreeMap::from([(local.pods.network(), (local.pods, None))]);
    for node in nodes.into_iter().filter(|it| it.metadata.name.as_deref() != Some(local.name)) {
        let Some(pods) = node.pod_range(local.pods.family()) else { continue };
        let before = granted.range(..=pods.broadcast()).next_back();
        let is_taken = before.is_some_and(|(_, (other, _))| ip::overlap(*other, pods));
        if !is_taken && local.cluster.is_none_or(|cluster| cluster.contains(&pods)) {
            granted.insert(pods.network(), (pods, Some(node)));
        }
    }
    let found = granted.into_values().filter_map(|(pods, node)| remote(local, own, pods, node?));
    found.filter(|it| it.address != local.address).collect()
}

fn remote(
    local: Local<'_>,
    own: Option<&NodeView>,
    pods: IpNet,
    node: &NodeView,
) -> Option<Remote> {
    let addresses = node.internal_addresses()?;
    let address = addresses.of(local.address.family())?;
    let is_ready = !NOT_READY_TAINTS.iter().any(|key| node.has_taint(key));
    // Simulated nodes have loopback addresses.
    let is_host = !(address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || address == IpAddr::from([255; 4]));
    let external =
        node.external_address(address).filter(|_| node.backend() == Some(Backend::Wireguard));
    let (address, other) = match external {
        Some(external) if own.is_some_and(|it| it.uses_external(external)) => {
            (external, Some(address))
        }
        _ => (address, external),
    };
    is_host.then_some(Remote {
        pods,
        address,
        other,
        direct: addresses.of(pods.family()),
        backend: node.backend(),
        key: node.wireguard_key(),
        is_ready,
    })
}

/// The first pod addresses of the nodes that answer DNS queries while this one's agent does not: the
/// next ready ones by pod CIDR, so that each node stands by for as many as any other.
pub(super) fn dns_standbys(own: IpNet, remotes: &[Remote]) -> Vec<IpAddr> {
    let (before, after) = remotes.split_at(remotes.partition_point(|it| it.pods < own));
    let ready = after.iter().chain(before).filter(|it| it.is_ready);
    ready.map(|it| it.pods.network()).take(DNS_STANDBYS).collect()
}

/// The transport to each node. Both sides must agree, or reverse path filtering drops replies:
/// direct within a subnet if both want that, or if the peer's release has no choice. There is none
/// if only one side uses WireGuard.
pub(super) fn peers(own: Backend, remotes: &[Remote], links: &Links) -> Vec<(Remote, Transport)> {
    let foreign = links.routes.iter().filter(|it| !it.is_own);
    let routes: Vec<_> = foreign.map(|it| (it.destination, it.is_on_link())).collect();
    let transport = |remote: &Remote| {
        match (own == Backend::Wireguard, remote.backend == Some(Backend::Wireguard)) {
            (true, true) => return remote.key.map(Transport::Encrypted),
            (false, false) => {}
            _ => return None,
        }
        let matching =
            routes.iter().filter(|it| remote.direct.is_some_and(|to| it.0.contains(&to)));
        let is_on_link = matching.max_by_key(|it| it.0.prefix_len()).is_some_and(|it| it.1);
        let may = remote.backend.is_none_or(|it| it == Backend::HostGw && own == Backend::HostGw);
        Some(if is_on_link && may { Transport::Direct } else { Transport::Tunnel })
    };
    remotes.iter().filter_map(|it| Some((*it, transport(it)?))).collect()
}

pub(super) fn encrypted(peers: &[(Remote, Transport)]) -> Vec<Peer> {
    let mut all = Vec::new();
    for (Remote { pods, address, other, .. }, transport) in peers {
        if let Transport::Encrypted(key) = transport {
            all.extend(std::iter::once(address).chain(other).map(|it| (*key, *it, *pods)));
        }
    }
    all
}

/// Unreachable routes that keep traffic which must be encrypted off the default route.
pub(super) fn unreachable_routes(
    own: Backend,
    cluster: &[IpNet],
    remotes: &[Remote],
    links: &Links,
) -> Vec<Change> {
    let is_encrypted = |it: &&Remote| [Some(own), it.backend].contains(&Some(Backend::Wireguard));
    let wanted: BTreeSet<IpNet> = if own == Backend::Wireguard && !cluster.is_empty() {
        cluster.iter().copied().collect()
    } else {
        remotes.iter().filter(is_encrypted).map(|it| it.pods).collect()
    };
    let present = links.routes.iter().filter(|it| it.is_own && it.is_unreachable());
    let present: BTreeSet<IpNet> = present.map(|it| it.destination).collect();
    let added = wanted.difference(&present).map(|it| Change::Route(*it, Hop::Unreachable));
    added.chain(present.difference(&wanted).map(|it| Change::DeleteUnreachable(*it))).collect()
}

/// The tunnel's locally administered MAC address. It is derived from the node's IP, so it need not
/// be published.
fn hardware_address(node: IpAddr) -> Mac {
    let bytes = match node {
        IpAddr::V4(node) => [&[0x4b][..], &node.octets()].concat(),
        IpAddr::V6(node) => Sha256::digest(node.octets())[..5].to_vec(),
    };
    let mut address = Mac([2; 6]);
    address.0[1..].copy_from_slice(&bytes);
    address
}

/// The commands that create or repair the tunnel device. It has the addresses `own`.
pub(super) fn tunnel(
    (address, own): (IpAddr, &[IpNet]),
    links: &Links,
    name: &str,
    mtu: u16,
) -> Vec<Change> {
    let (hardware, mtu) = (hardware_address(address), u32::from(mtu));
    let mut commands = Vec::new();
    let mut device = links.device(name);
    if device.take_if(|it| it.hardware_address != Some(hardware)).is_some() {
        // The node has another address now.
        commands.push(Change::Delete(name.into()));
    }
    match device {
        None => {
            let it =
                Vxlan { address: hardware, mtu, id: VXLAN_ID, local: address, port: VXLAN_PORT };
            commands.push(Change::AddVxlan(name.into(), it));
        }
        Some(it) if it.mtu != mtu => commands.push(Change::Set(name.into(), Setting::Mtu(mtu))),
        Some(_) => {}
    }
    commands.extend(address_changes(name, device, own));
    commands
}

/// The chain that lets only other nodes into the tunnel. Other users of the port have other identifiers.
pub(super) fn guard(remotes: &[Remote]) -> String {
    let addresses: BTreeSet<String> = remotes.iter().map(|it| it.address.to_string()).collect();
    let addresses = Vec::from_iter(addresses).join(", ");
    let ip = remotes.first().map(|it| it.address.family().ip());
    let stranger = ip.map(|ip| format!("{ip} saddr != {{ {addresses} }} ")).unwrap_or_default();
    format!(
        "chain input {{\n\
           type filter hook input priority -10; policy accept;\n\
           udp dport {VXLAN_PORT} @th,96,24 {VXLAN_ID} {stranger}drop\n\
         }}\n"
    )
}

/// With WireGuard, the chain that lets nothing from other machines reach a pod's address in clear
/// text. It comes before any address is translated.
pub(super) fn clear_text_guard(pods: IpNet) -> String {
    let ip = pods.family().ip();
    format!(
        "chain input {{\n\
           type filter hook prerouting priority -300; policy accept;\n\
           {ip} daddr {pods} iifname != \"kj*\" iifname != \"lo\" drop\n\
         }}\n"
    )
}

/// The commands that leave routes to exactly these peers. `written` is sorted, as [`remotes`] are.
pub(super) fn commands(
    peers: &[(Remote, Transport)],
    written: &[Remote],
    links: &Links,
    tunnel: &str,
) -> Vec<Change> {
    let own = links.routes.iter().filter(|it| it.is_own && !it.is_unreachable());
    let mut present: BTreeMap<_, _> = own.map(|it| (it.destination, it.gateway)).collect();
    let mut commands = Vec::new();
    for (Remote { pods, address, direct, .. }, transport) in peers {
        if let Transport::Encrypted(_) = transport {
            if present.remove(pods) != Some(None) {
                commands.push(Change::Route(*pods, Hop::Device(tunnel.into())));
            }
            continue;
        }
        let gateway = direct.filter(|_| *transport == Transport::Direct).unwrap_or(pods.network());
        let is_routed = present.remove(pods) == Some(Some(gateway));
        let before = written.binary_search_by_key(pods, |it| it.pods).map(|at| written[at].address);
        let mut hop = Hop::Gateway(gateway);
        if *transport == Transport::Tunnel && !(is_routed && before == Ok(*address)) {
            let hardware = hardware_address(*address);
            commands.push(Change::Forward(tunnel.into(), *address, hardware));
            commands.push(Change::Neighbour(tunnel.into(), gateway, hardware));
            hop = Hop::OnLink(tunnel.into(), gateway);
        }
        if !is_routed {
            commands.push(Change::Route(*pods, hop));
        }
    }
    commands.extend(present.into_keys().map(Change::DeleteRoute));
    commands
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::links::tests::{device, links};

    fn described(name: &str, pods: &str, address: &str) -> Value {
        let address = json!([{"type": "Hostname", "address": name},
                             {"type": "InternalIP", "address": address}]);
        json!({"metadata": {"name": name}, "spec": {"podCIDR": pods}, "status": {"addresses": address}})
    }

    fn local<'a>(name: &'a str, pods: &str) -> Local<'a> {
        let (pods, cluster) = (pods.parse().unwrap(), "172.16.0.0/16".parse().ok());
        Local { name, address: [192, 0, 2, 1].into(), pods, cluster }
    }

    fn seen_from(name: &str, pods: &str, nodes: &[Value]) -> Vec<Remote> {
        let nodes: Vec<NodeView> = serde_json::from_value(json!(nodes)).unwrap();
        remotes(local(name, pods), &nodes)
    }

    /// The routes of the node `m1`.
    fn routed(nodes: &[Value]) -> Vec<String> {
        let found = seen_from("m1", "172.16.0.0/24", nodes);
        found.iter().map(|it| format!("{} {}", it.pods, it.address)).collect()
    }

    #[test]
    fn only_other_nodes_with_pods_and_an_address_count() {
        let nodes = [
            described("m1", "172.16.0.0/24", "192.0.2.1"),
            described("w1", "172.16.1.0/24", "192.0.2.2"),
            described("hollow-1", "172.16.3.0/24", "127.0.0.1"),
            described("w2", "", "192.0.2.3"),
            described("w3", "172.16.4.0/24", "0.0.0.0"),
        ];
        assert_eq!(routed(&nodes), ["172.16.1.0/24 192.0.2.2"]);
    }

    #[test]
    fn a_range_outside_the_cluster_or_of_another_node_gets_no_route() {
        let created = |year: u32, mut node: Value| {
            node["metadata"]["creationTimestamp"] = json!(format!("{year}-01-01T00:00:00Z"));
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
                created(2021, described("a", claimed, "192.0.2.66")),
                created(2020, described("b", "172.16.5.0/24", "192.0.2.2")),
                created(2022, described("c", "172.16.4.0/24", "192.0.2.3")),
            ];
            let expected = ["172.16.4.0/24 192.0.2.3", "172.16.5.0/24 192.0.2.2"];
            assert_eq!(routed(&nodes), expected, "{claimed}");
        }
    }

    #[test]
    fn the_next_ready_nodes_stand_by_for_dns() {
        let named = |n: u8| (format!("n{n}"), format!("172.16.{n}.0/24"));
        let mut nodes: Vec<_> =
            (0..5).map(named).map(|(name, pods)| described(&name, &pods, "192.0.2.9")).collect();
        nodes[2]["spec"]["taints"] =
            json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]);
        let of = |n: u8, nodes: &[Value]| -> Vec<u8> {
            let (name, pods) = named(n);
            let standbys = dns_standbys(pods.parse().unwrap(), &seen_from(&name, &pods, nodes));
            standbys.iter().map(|it| ip::octets(*it)[2]).collect()
        };
        assert_eq!([0, 3, 4].map(|n| of(n, &nodes)), [[1, 3], [4, 0], [0, 1]]);
        assert!(of(0, &nodes[..1]).is_empty());
    }

    fn peer(address: &str, backend: Option<Backend>) -> Remote {
        let (pods, address) = ("172.16.1.0/24".parse().unwrap(), address.parse().unwrap());
        Remote {
            pods,
            address,
            other: None,
            direct: Some(address),
            backend,
            key: None,
            is_ready: true,
        }
    }

    #[test]
    fn a_node_with_wireguard_and_one_without_have_no_way_to_each_other() {
        use Backend::{Vxlan, Wireguard};
        let key = PublicKey::parse(&format!("{}=", "A".repeat(43)));
        let cluster = &["172.16.0.0/16".parse().unwrap()];
        for (own, other, key, ways, closed) in [
            (Wireguard, Some(Wireguard), key, 1, "172.16.0.0/16"),
            (Wireguard, Some(Wireguard), None, 0, "172.16.0.0/16"),
            (Wireguard, Some(Vxlan), key, 0, "172.16.0.0/16"),
            (Wireguard, None, None, 0, "172.16.0.0/16"),
            (Vxlan, Some(Wireguard), key, 0, "172.16.1.0/24"),
            (Vxlan, Some(Vxlan), None, 1, ""),
        ] {
            let (remotes, links) = ([Remote { key, ..peer("192.0.2.2", other) }], Links::default());
            assert_eq!(peers(own, &remotes, &links).len(), ways, "{own:?} {other:?}");
            let commands = unreachable_routes(own, cluster, &remotes, &links);
            let commands: String = commands.iter().map(Change::to_string).collect();
            assert_eq!(commands.split(' ').nth(3).unwrap_or_default(), closed);
        }
    }

    #[test]
    fn routes_are_direct_only_within_a_subnet_and_if_the_other_side_agrees() {
        use Backend::{HostGw, Vxlan};
        let routes = json!([{"dst": "default", "gateway": "192.0.2.254", "dev": "eth0"},
            {"dst": "192.0.2.0/24", "dev": "eth0"},
            {"dst": "192.0.2.3", "gateway": "192.0.2.254", "dev": "eth0"}]);
        let links = links(&[], routes);
        for (own, other, address, expected) in [
            (Vxlan, Some(Vxlan), "192.0.2.2", Transport::Tunnel),
            (Vxlan, Some(HostGw), "192.0.2.2", Transport::Tunnel),
            (HostGw, Some(Vxlan), "192.0.2.2", Transport::Tunnel),
            (HostGw, Some(HostGw), "192.0.2.2", Transport::Direct),
            (HostGw, Some(HostGw), "192.0.2.3", Transport::Tunnel),
            (Vxlan, None, "192.0.2.2", Transport::Direct),
            (Vxlan, None, "198.51.100.2", Transport::Tunnel),
        ] {
            let found = peers(own, &[peer(address, other)], &links);
            assert_eq!(found[0].1, expected, "{own:?} to {other:?} at {address}");
        }
    }

    #[test]
    fn only_what_differs_is_written() {
        let remote = peer("192.0.2.2", None);
        let route = |to: &str| json!({"dst": to, "gateway": "172.16.1.0", "protocol": "75"});
        let of = |transport, written: &[Remote], routes| {
            commands(&[(remote, transport)], written, &links(&[], routes), "t")
        };
        let new = of(Transport::Tunnel, &[remote], json!([route("172.16.9.7")]));
        assert_eq!(
            new,
            [
                "fdb replace 02:4b:c0:00:02:02 dev t dst 192.0.2.2",
                "neigh replace 172.16.1.0 lladdr 02:4b:c0:00:02:02 dev t nud permanent",
                "route replace 172.16.1.0/24 via 172.16.1.0 dev t onlink proto 75",
                "route del 172.16.9.7/32 proto 75",
            ]
        );
        let routed = || json!([route("172.16.1.0/24")]);
        assert!(of(Transport::Tunnel, &[remote], routed()).is_empty());
        assert_eq!(of(Transport::Tunnel, &[peer("192.0.2.8", None)], routed()), new[..2]);
        let direct = of(Transport::Direct, &[remote], routed());
        assert_eq!(direct, ["route replace 172.16.1.0/24 via 192.0.2.2 proto 75"]);
    }

    #[test]
    fn the_tunnel_follows_the_nodes_address_range_and_mtu() {
        let with = |hardware: &str, mtu, address| {
            let mut device = device("t", mtu, address);
            device["address"] = json!(hardware);
            let own = ["172.16.0.0/32".parse().unwrap()];
            tunnel(([192, 0, 2, 1].into(), &own), &links(&[device], json!([])), "t", 1_400)
        };
        assert!(with("02:4b:c0:00:02:01", 1_400, "172.16.0.0/32").is_empty());
        assert_eq!(
            with("02:4b:c0:00:02:01", 1_500, "172.16.7.0/32"),
            [
                "link set t mtu 1400",
                "address del 172.16.7.0/32 dev t",
                "address replace 172.16.0.0/32 dev t"
            ]
        );
        let moved = with("02:4b:c0:00:02:09", 1_400, "172.16.0.0/32");
        assert_eq!((&moved[0], moved.len()), (&Change::Delete("t".into()), 4));
    }
}
