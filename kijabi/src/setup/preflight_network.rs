//! The preflight checks of a machine's network: IP families, address ranges, nftables, its firewall.

use std::path::Path;

use kijabi_agent::containerd::Paths;
use kijabi_apiserver::ServiceRanges;
use kijabi_common::ip::{self, Dual, Family, IpNet, OfFamily as _};
use kijabi_lifecycle::machine::address;
use kijabi_lifecycle::machine::layout::AGENT_DIR;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_network::preflight::{self, Conflict};
use kijabi_network::{Backend, wireguard};

/// Reports each finding to `add`: whether it is an error, the name of its check, and its text.
pub(super) fn check(
    settings: &Settings,
    data: &Path,
    node_prefixes: Option<(u8, u8)>,
    add: &mut impl FnMut(bool, &str, String),
) {
    let own = Paths::new(&data.join(AGENT_DIR)).network();
    let (Ok(pods), Ok(services)) =
        (settings.cluster.pod_ranges(), settings.cluster.service_ranges())
    else {
        return add(
            true,
            "Networking",
            "the ranges of pods and Services cannot be read".to_owned(),
        );
    };
    check_ranges(pods, services, node_prefixes, add);
    check_families(settings, pods, services.api_address().family(), add);
    if settings.cni.is_none() && settings.container_runtime_endpoint.is_none() {
        for pods in pods.iter() {
            for overlap in preflight::conflicts(pods, &own) {
                add(!overlap.is_minor, "PodNetworkCIDR", in_pod_range(&overlap, pods));
            }
        }
    }
    let conflicts =
        |range| preflight::conflicts(range, &own).into_iter().map(move |it| (range, it));
    for (services, overlap) in services.all().iter().flat_map(conflicts).filter(|it| !it.1.is_minor)
    {
        let text = format!(
            "{} overlaps the Service range {services}: a host there cannot be reached once a Service \
             has its address; `kijabi init --service-cidr` chooses another range",
            place(&overlap)
        );
        add(false, "ServiceCIDR", text);
    }
    if settings.network.backend == Backend::Wireguard
        && let Err(error) = wireguard::require_tools()
    {
        add(true, "WireGuard", error.to_string());
    }
    // Without privileges these probes fail, and would blame the kernel.
    if crate::run::privileges::problem().is_some() {
        return;
    }
    if let Some(cause) = pods.families().iter().find_map(preflight::nft_problem) {
        let text = format!(
            "nft cannot load the rules for Services ({cause}); install nftables 1.0.6 or newer, and \
             a kernel with nf_tables and its modules for NAT, fib, numgen and reject"
        );
        add(true, "Nftables", text);
    }
    if let Some(table) = pods.families().iter().find_map(preflight::input_filter) {
        let plane = settings.control_plane.iter();
        let ports = plane.flat_map(|it| [it.bind_port, it.store_client_port, it.store_peer_port]);
        let ports: Vec<_> = ports.chain([settings.kubelet_port]).map(|it| it.to_string()).collect();
        let text = format!(
            "a firewall (table {table}) refuses incoming connections by default; make sure that \
             the other machines may reach the TCP ports {}",
            ports.join(", ")
        );
        add(false, "Firewall", text);
    }
}

fn check_ranges(
    pods: Dual<IpNet>,
    services: ServiceRanges,
    node_prefixes: Option<(u8, u8)>,
    add: &mut impl FnMut(bool, &str, String),
) {
    for range in pods.iter() {
        let of_node = node_prefixes.map_or(u8::MAX, |(v4, v6)| range.family().pick(v4, v6));
        if range.prefix_len() > of_node {
            let text =
                format!("the pod range {range} is too small: each node gets a /{of_node} of it");
            add(true, "PodNetworkCIDR", text);
        }
    }
    if services.dns_address().is_none() {
        let text = format!(
            "the Service range {} is too small: DNS has its tenth address",
            services.all().first()
        );
        add(true, "ServiceCIDR", text);
    }
    for range in services.all().iter() {
        let text = match pods.of(range.family()) {
            Some(pods) if ip::overlap(pods, range) => {
                format!("the Service range {range} overlaps the pod range {pods}")
            }
            Some(_) => continue,
            None => format!(
                "the Service range {range} is {}, and the pod range {pods} is not; give \
                 --pod-network-cidr and --service-cidr the same families",
                range.family()
            ),
        };
        add(true, "ServiceCIDR", text);
    }
}

fn check_families(
    settings: &Settings,
    pods: Dual<IpNet>,
    primary: Family,
    add: &mut impl FnMut(bool, &str, String),
) {
    if let Some(remedy) = preflight::ipv6_switch().filter(|_| pods.has(Family::V6)) {
        add(true, "IPv6", format!("the cluster uses IPv6, which is turned off here: {remedy}"));
    }
    let needed = Dual::new(primary, pods.of(primary.other()).map(IpNet::family));
    for family in needed.iter().filter(|it| !settings.addresses().has(*it)) {
        let text = format!(
            "the cluster uses {family}, and this node has no {family} address, only {}; give the \
             machine one, and name it in --node-ip",
            settings.node_ip
        );
        add(true, "NodeIP", text);
    }
    if let Some(second) = settings.second_node_ip.filter(|it| address::is_gone(*it)) {
        add(true, "NodeIP", format!("{second} is no address of this machine"));
    }
}

fn place(Conflict { network, device, .. }: &Conflict) -> String {
    device
        .as_ref()
        .map_or_else(|| format!("the route to {network}"), |it| format!("{network} on {it}"))
}

fn in_pod_range(overlap: &Conflict, pods: IpNet) -> String {
    const OF_POD_NETWORKS: [&str; 7] = ["cni", "flannel", "cali", "tunl", "vxlan", "cilium", "kj"];
    let is_left_over = |device: &String| OF_POD_NETWORKS.iter().any(|it| device.starts_with(it));
    let remedy = match &overlap.device {
        Some(device) if is_left_over(device) => format!(
            "if it is left from another pod network, reboot or run `ip link delete {device}`"
        ),
        None => "if it is left from another pod network, reboot".to_owned(),
        Some(_) => "if it is a route left from another pod network, reboot; otherwise create the \
                    cluster with another range, such as `kijabi init --pod-network-cidr 10.42.0.0/16`"
            .to_owned(),
    };
    format!("{} overlaps the pod range {pods}; {remedy}", place(overlap))
}
