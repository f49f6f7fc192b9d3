//! Migrates the settings found only in the old cluster's objects: its version, kubeadm's
//! configuration, and taints.

use kijabi_common::release;
use kijabi_lifecycle::machine::node_flags::CONTROL_PLANE_TAINT;
use kijabi_model::well_known::CONTROL_PLANE;
use kijabi_server::backup::Import;
use serde_json::Value;

use super::ledger::{Ledger, Outcome};
use crate::cli::machine::Init;
use crate::migrate::{decode, kubeadm};

const KEYS: [&str; 3] = [
    "/registry/minions/",
    "/registry/configmaps/kube-system/kubeadm-config",
    "/registry/configmaps/kube-system/kube-proxy",
];
const UNREAD: &str = "stored-settings";

/// The Nodes and kubeadm's ConfigMaps. A store that cannot be read stops the migration later.
pub(super) fn read(ledger: &mut Ledger, objects: &Import) -> Vec<Value> {
    let why = "the Nodes' versions and kubeadm's ConfigMaps are not examined";
    let values = objects.open().and_then(|it| it.values(&KEYS));
    let values = values
        .inspect_err(|error| ledger.lose(UNREAD, &format!("{why}: {error}")))
        .unwrap_or_default();
    let decoded = values.values().filter_map(|it| decode(it));
    let decoded: Vec<_> = decoded.collect();
    if decoded.len() < values.len() {
        ledger.lose(UNREAD, &format!("{why} where they are encrypted"));
    }
    decoded
}

pub(super) fn carry(ledger: &mut Ledger, args: &mut Init, objects: &[Value]) {
    let own = kijabi_model::version::GIT_VERSION;
    let server = args.from_kubeadm.as_deref().and_then(kubeadm::version);
    let nodes = objects.iter().filter_map(|it| it["status"]["nodeInfo"]["kubeletVersion"].as_str());
    if let Some(newer) =
        nodes.chain(server.as_deref()).find(|it| release::parse(it) > release::parse(own))
    {
        let why = format!(
            "the old cluster has {newer:?} and Kijabi {own}: objects would lose their newer fields"
        );
        ledger.refuse("kubernetes-version", &why);
    }
    if args.from_kubeadm.is_none() {
        return;
    }
    for (name, key, kind) in [
        ("kubeadm-config", "ClusterConfiguration", "ClusterConfiguration"),
        ("kube-proxy", "config.conf", "KubeProxyConfiguration"),
    ] {
        let mut maps = objects.iter().filter(|it| it["metadata"]["name"] == name);
        match maps.find_map(|it| it["data"][key].as_str()).map(serde_saphyr::from_str) {
            Some(Ok(fields)) => ledger.left.add_fields(kind, &fields),
            Some(Err(_)) => ledger.lose(kind, "it cannot be parsed"),
            None => {}
        }
    }
    // kube-proxy's switches are written out, and all but this one are off by default.
    for name in ledger.names("KubeProxyConfiguration:") {
        if ledger.left.get(&name) == Some("false") && !name.ends_with("localhostNodePorts") {
            ledger.left.remove(&name);
        }
    }
    if args.control_plane_endpoint.is_some() {
        ledger.settle("ClusterConfiguration:controlPlaneEndpoint", Outcome::Overridden);
    }
    if ledger.take_switch("ClusterConfiguration:proxy.disabled")
        && !args.machine.disabled.has("kube-proxy")
    {
        ledger.lose(
            "ClusterConfiguration:proxy.disabled",
            "give --disable kube-proxy if your CNI plugin stays",
        );
    }
    keep_taint(ledger, args, objects);
}

/// Each old Node keeps its own taints. If all had kubeadm's, new control plane machines get it, too.
fn keep_taint(ledger: &mut Ledger, args: &mut Init, objects: &[Value]) {
    const NAME: &str = "nodeRegistration.taints";
    let masters = objects.iter().filter(|it| it["metadata"]["labels"][CONTROL_PLANE].is_string());
    let (tainted, open): (Vec<_>, Vec<_>) = masters.partition(|node| {
        let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
        taints.any(|it| it["key"] == CONTROL_PLANE && it["effect"] == "NoSchedule")
    });
    if tainted.is_empty() {
        return;
    }
    ledger.outcomes.insert(NAME.to_owned(), Outcome::Kept);
    let taints = &mut args.machine.node_taint;
    if open.is_empty() && !taints.iter().any(|it| it.starts_with(CONTROL_PLANE)) {
        taints.push(CONTROL_PLANE_TAINT.to_owned());
    }
}
