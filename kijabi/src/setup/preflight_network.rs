//! The preflight checks of a machine's network: address ranges, nftables, its firewall.

use std::path::Path;

use kijabi_agent::containerd::Paths;
use kijabi_network::preflight::{self, Overlap};
use kijabi_network::{Backend, Names, cidr, wireguard};

use crate::machine::layout::AGENT_FOLDER;
use crate::machine::settings::Settings;

/// Reports each finding to `add`: whether it is an error, the name of its check, and its text.
pub(super) fn check(settings: &Settings, data: &Path, add: &mut impl FnMut(bool, &str, String)) {
    let own = Paths::new(&data.join(AGENT_FOLDER)).network();
    if settings.cni.is_none() && settings.container_runtime_endpoint.is_none() {
        let pods = &settings.cluster.pod_network_cidr;
        for overlap in overlaps(pods, &own) {
            add(!overlap.is_minor, "PodNetworkCIDR", in_pod_range(&overlap, pods));
        }
    }
    let services = &settings.cluster.service_cidr;
    for overlap in overlaps(services, &own).iter().filter(|it| !it.is_minor) {
        let text = format!(
            "{} overlaps the Service range {services}: a host there cannot be reached once a Service \
             has its address; `kijabi init --service-cidr` chooses another range",
            place(overlap)
        );
        add(false, "ServiceCIDR", text);
    }
    if settings.network.backend == Backend::Wireguard
        && let Err(error) = wireguard::require_tools()
    {
        add(true, "WireGuard", error.to_string());
    }
    if !rustix::process::geteuid().is_root() {
        return;
    }
    if let Some(cause) = preflight::nft_problem() {
        let text = format!(
            "nft cannot load the rules for Services ({cause}); install nftables 1.0.6 or newer, and \
             a kernel with nf_tables and its modules for NAT, fib, numgen and reject"
        );
        add(true, "Nftables", text);
    }
    if let Some(table) = preflight::input_filter() {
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

fn overlaps(range: &str, own: &Names) -> Vec<Overlap> {
    cidr::parse(range).map(|range| preflight::overlaps(range, own)).unwrap_or_default()
}

fn place(Overlap { network, device, .. }: &Overlap) -> String {
    device
        .as_ref()
        .map_or_else(|| format!("the route to {network}"), |it| format!("{network} on {it}"))
}

fn in_pod_range(overlap: &Overlap, pods: &str) -> String {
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
