//! Migrates per-machine settings: the Node, its address, the pod network and disabled components.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kijabi_addons::takeover;
use kijabi_common::ip::Dual;
use kijabi_lifecycle::machine::{address, address_state, node_flags};
use kijabi_network::Backend;

use super::kubelet;
use super::ledger::{Ledger, Outcome};
use crate::cli::machine::Machine;
use crate::migrate::k3s_config::{add_kubelet_flags, below};
use crate::process::component;

/// The parts that k3s turns off by a switch, and Kijabi by `--disable`.
const SWITCHED: [&str; 3] = ["helm-controller", "kube-proxy", "network-policy"];

/// For a machine of kubeadm.
pub(super) fn carry_kubelet(
    ledger: &mut Ledger,
    machine: &mut Machine,
    root: &Path,
) -> anyhow::Result<()> {
    add_kubelet_flags(&mut ledger.left, root)?;
    kubelet::carry(ledger, machine, root, None);
    identity(ledger, machine, root);
    Ok(())
}

fn identity(ledger: &mut Ledger, machine: &mut Machine, root: &Path) {
    name(ledger, machine, root);
    labels_and_taints(ledger, machine);
    own_address(ledger, machine);
    plugins(ledger, machine);
    for name in ["KubeletConfiguration:port", "kubelet-arg:port"] {
        machine.kubelet_port = ledger.take(name, "kubelet-port").unwrap_or(machine.kubelet_port);
    }
}

/// For a machine of k3s. Returns k3s' data directory.
pub(super) fn carry(ledger: &mut Ledger, machine: &mut Machine, root: &Path) -> PathBuf {
    disabled(ledger, machine);
    pod_network(ledger, machine);
    machine.local_api_port =
        ledger.take("lb-server-port", "local-api-port").unwrap_or(machine.local_api_port);
    let data = ledger.settle("data-dir", Outcome::NotNeeded).pop();
    let data = below(root, data.as_deref().unwrap_or("/var/lib/rancher/k3s"));
    kubelet::carry(ledger, machine, root, Some(&data));
    identity(ledger, machine, root);
    for template in ["config.toml.tmpl", "config-v3.toml.tmpl"] {
        if data.join("agent/etc/containerd").join(template).exists() {
            ledger.lose(template, "put containerd's settings into /etc/kijabi/containerd.toml");
        }
    }
    if std::fs::read_dir(data.join("agent/images")).is_ok_and(|mut all| all.next().is_some()) {
        ledger.lose("agent/images", "copy the archives that pods need to agent/images in the data directory; they are imported at each start");
    }
    data
}

/// Drops each name of `--disable` that would delete the objects of a file that k3s applied.
pub(super) fn spare_manifests(ledger: &mut Ledger, machine: &mut Machine, server: &Path) {
    let (files, of_files) = (takeover::users_manifests(server), machine.disabled.manifests());
    machine.disabled.disable.retain(|name| {
        let Some(file) = files.iter().find(|it| of_files.contains(name) && takeover::is_disabled_only_here(it, name)) else { return true };
        let why = format!("here it would also delete the objects of manifests/{}; rename that while k3s runs, or go on without this name", file.display());
        ledger.refuse(&format!("disable:{name}"), &why);
        false
    });
}

/// Local volumes are tied to the Node's name.
fn name(ledger: &mut Ledger, machine: &mut Machine, root: &Path) {
    let mut name: Option<String> = ledger.take("node-name", "node-name");
    if ledger.is_given("node-name") {
        ledger.settle("with-node-id", Outcome::Overridden);
    }
    if ledger.take_switch("with-node-id") {
        match kijabi_common::config_text::read(root.join("etc/rancher/node/id")) {
            Ok(id) => {
                name = Some(format!("{}-{}", name.unwrap_or_else(component::host_name), id.trim()));
            }
            Err(_) => {
                ledger.refuse("with-node-id", "cannot read /etc/rancher/node/id; give --node-name");
            }
        }
    }
    if let Some(name) = ledger.take("kubelet-arg:hostname-override", "node-name").or(name) {
        machine.node_name = Some(name.to_lowercase());
    }
}

fn labels_and_taints(ledger: &mut Ledger, machine: &mut Machine) {
    let mut labels = Vec::new();
    for name in ["node-label", "kubelet-arg:node-labels"] {
        for text in ledger.take_all(name) {
            labels.extend(node_flags::label(&text).inspect_err(|why| ledger.lose(name, why)));
        }
    }
    machine.node_label.splice(..0, labels);
    let identity = |text: &str| node_flags::taint(text).map(|it| (it.key, it.effect));
    for name in ["node-taint", "kubelet-arg:register-with-taints"] {
        for text in ledger.take_all(name) {
            match identity(&text) {
                Err(why) => ledger.lose(name, &why),
                same if machine.node_taint.iter().any(|it| identity(it) == same) => {}
                Ok(_) => machine.node_taint.push(text),
            }
        }
    }
}

/// k3s can have three addresses where Kijabi has one. The first that this machine has is taken.
fn own_address(ledger: &mut Ledger, machine: &mut Machine) {
    for name in ["node-ip", "kubelet-arg:node-ip", "flannel-iface", "advertise-address"] {
        if ledger.is_given("apiserver-advertise-address") {
            ledger.settle(name, Outcome::Overridden);
        }
        let (values, is_device) = (ledger.take_all(name), name == "flannel-iface");
        let Some(last) = values.last() else { continue };
        let own: Vec<IpAddr> = if is_device {
            let all = address_state::assigned().into_iter();
            all.filter(|it| it.device == *last).map(|it| it.net.addr()).collect()
        } else {
            let all = values.iter().filter_map(|it| it.parse::<IpAddr>().ok());
            all.filter(|it| !it.is_unspecified() && !address::is_gone(*it)).collect()
        };
        // A device's second address is looked for later, if the cluster needs one.
        let found =
            if is_device { own.first().copied().map(Dual::from) } else { Dual::among(own.clone()) };
        let chosen = machine.apiserver_advertise_address.or(found);
        machine.apiserver_advertise_address = chosen;
        if chosen.is_some_and(|chosen| chosen.iter().any(|it| own.contains(&it))) {
            continue;
        }
        if is_device {
            ledger.refuse(name, "pod traffic would leave by another interface; give --node-ip");
        } else {
            ledger.lose(
                name,
                "a machine uses one of its own addresses for everything; see --node-ip",
            );
        }
    }
}

fn disabled(ledger: &mut Ledger, machine: &mut Machine) {
    let mut parts = Vec::new();
    for part in ["disable", "no-deploy"].map(|name| ledger.take_all(name)).concat() {
        let name = format!("disable:{part}");
        match part.as_str() {
            "local-storage" => ledger.lose(
                &name,
                "the StorageClass local-path is created, as the default if there is no other",
            ),
            "metrics-server" => {
                ledger.lose(&name, "Kijabi serves metrics until a metrics-server is installed");
            }
            it if it == "ingress" || SWITCHED.contains(&it) => {
                ledger.lose(
                    &name,
                    "k3s takes it for a manifest, but Kijabi would turn that part off",
                );
            }
            _ => parts.push(part),
        }
    }
    let switched = SWITCHED.into_iter().filter(|it| ledger.take_switch(&format!("disable-{it}")));
    for part in parts.into_iter().chain(switched.map(str::to_owned)) {
        if !machine.disabled.has(&part) {
            machine.disabled.disable.push(part);
        }
    }
}

fn pod_network(ledger: &mut Ledger, machine: &mut Machine) {
    const NAME: &str = "flannel-backend";
    let Some(old) = ledger.settle(NAME, Outcome::Kept).pop() else { return };
    let is_replaced =
        machine.plugins.cni_conf.is_some() || machine.container_runtime_endpoint.is_some();
    let backend = &mut machine.network.pod_network_backend;
    let is_encrypted = old.starts_with("wireguard") || old == "ipsec";
    if is_replaced || ledger.is_given("pod-network-backend") {
        ledger.outcomes.insert(NAME.to_owned(), Outcome::Overridden);
    } else if old.starts_with("wireguard") {
        *backend = Backend::Wireguard;
    } else if let Ok(same) = old.parse() {
        *backend = same;
    } else if old == "none" {
        machine.plugins.cni_conf = Some("/etc/cni/net.d".into());
        if !machine.disabled.has("network-policy") {
            ledger.refuse(
                "network-policy",
                "NetworkPolicies hold only if your CNI plugin enforces them",
            );
        }
    } else {
        ledger.refuse(NAME, "Kijabi has no such backend; give --pod-network-backend");
    }
    if is_encrypted && *backend != Backend::Wireguard {
        ledger.refuse(
            NAME,
            "pod traffic would not be encrypted; give --pod-network-backend=wireguard",
        );
    }
}

fn plugins(ledger: &mut Ledger, machine: &mut Machine) {
    const PROVIDER: &str = "kubelet-arg:cloud-provider";
    let plugins = &mut machine.plugins;
    plugins.root_dir = ledger.take("kubelet-arg:root-dir", "root-dir").or(plugins.root_dir.take());
    for name in ["KubeletConfiguration:providerID", "kubelet-arg:provider-id"] {
        plugins.provider_id = ledger.take(name, "provider-id").or(plugins.provider_id.take());
    }
    if ledger.left.get(PROVIDER) == Some("external") {
        plugins.cloud_provider =
            ledger.take(PROVIDER, "cloud-provider").or(plugins.cloud_provider.take());
    }
    if ledger.is_given("node-external-ip") {
        ledger.settle("node-external-ip", Outcome::Overridden);
    } else if plugins.cloud_provider.is_none() {
        let all = ledger.take_all("node-external-ip");
        plugins.node_external_ip = all.first().and_then(|it| it.parse().ok());
        if all.len() > usize::from(plugins.node_external_ip.is_some()) {
            ledger.lose("node-external-ip", "only its first entry is kept, if that is an address");
        }
    }
}
