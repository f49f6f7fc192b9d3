//! A server of k3s: its folder `/var/lib/rancher/k3s/server`.
//!
//! Owns: where the things are. A newcomer's trap: k3s has one authority for servers and one for clients;
//! ours does both, so the servers' goes on, and the clients' is trusted besides.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};

use super::arguments::Arguments;
use super::{Cluster, Old, names_in, objects, served_range};
use crate::machine::encryption;

/// Where k3s is told how to be.
pub(super) const SETTINGS: &str = "/etc/rancher/k3s/config.yaml";
const UNIT: &str = "/etc/systemd/system/k3s.service";
const NODE_FINALIZERS: [&str; 2] =
    ["wrangler.cattle.io/node", "wrangler.cattle.io/managed-etcd-controller"];

/// Reads the cluster of `folder`, with the objects of `snapshot` if there is one.
pub(super) fn read(folder: &Path, settings: &Path, snapshot: Option<&Path>) -> anyhow::Result<Old> {
    let tls = folder.join("tls");
    let mut files = BTreeMap::new();
    for (name, file) in [
        ("ca.crt", "server-ca.crt"),
        ("ca.key", "server-ca.key"),
        ("client-ca.crt", "client-ca.crt"),
        ("sa.pub", "service.key"),
    ] {
        let read = super::read(&tls.join(file));
        files.insert(name.to_owned(), read.context("this is not the directory of a k3s server")?);
    }
    // Of several keys this one signs; the others are from before.
    let current = tls.join("service.current.key");
    let signer = if current.exists() { current } else { tls.join("service.key") };
    files.insert("sa.key".into(), super::read(&signer)?);
    let secrets_encryption = folder.join("cred/encryption-config.json");
    if secrets_encryption.exists() {
        files.insert(encryption::FILE.into(), super::read(&secrets_encryption)?);
    }

    let data = folder.join("db/etcd");
    if snapshot.is_none() && !data.exists() && folder.join("db/state.db").exists() {
        bail!(
            "this k3s keeps its objects in SQLite: start it once with `k3s server --cluster-init`, which moves them \
             into etcd, then stop it and run this again"
        );
    }
    let arguments = arguments(settings, Path::new(UNIT))?;
    let (mut names, service_dns_domain) = names_in(&tls.join("serving-kube-apiserver.crt"))?;
    names.extend(arguments.all("tls-san"));
    let issuer = format!("https://kubernetes.default.svc.{service_dns_domain}");
    let usual =
        ["kube-apiserver-arg", "kube-controller-manager-arg", "kubelet-arg", "datastore-endpoint"];
    let left_out = usual.iter().filter(|name| arguments.get(name).is_some());
    let left_out: Vec<String> = left_out.map(|name| format!("--{name}")).collect();
    let range = |name: &str, usual: &str| {
        let ranges = arguments.all(name);
        if ranges.is_empty() { Ok(usual.into()) } else { served_range(name, &ranges) }
    };
    Ok(Old {
        cluster: Cluster {
            pod_network_cidr: range("cluster-cidr", "10.42.0.0/16")?,
            service_cidr: range("service-cidr", "10.43.0.0/16")?,
            service_dns_domain,
            node_monitor_grace_period: None,
            service_account_issuers: vec![issuer],
            control_plane_endpoint: None,
            floating_address: None,
            wireguard: false,
        },
        names,
        address: ["advertise-address", "node-ip"]
            .iter()
            .find_map(|name| arguments.all(name).first()?.parse().ok()),
        port: arguments.get("https-listen-port").and_then(|port| port.parse().ok()),
        files,
        objects: objects(&data, snapshot)?,
        left_out,
    })
}

/// Removes the finalizers of k3s' own controllers from all Nodes, which could never be deleted otherwise.
pub(crate) async fn release_nodes(client: &Client) -> anyhow::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    for node in nodes.list(&ListParams::default()).await.context("cannot list the nodes")? {
        let stale =
            node.finalizers().iter().filter(|name| NODE_FINALIZERS.contains(&name.as_str()));
        let stale: Vec<_> = stale.collect();
        if !stale.is_empty() {
            let name = node.name_any();
            let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": stale}});
            let patched =
                nodes.patch(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
            patched
                .with_context(|| format!("cannot remove k3s' finalizers from the node {name}"))?;
        }
    }
    Ok(())
}

/// What the server was started with: by its unit, and by its settings where the unit says nothing.
fn arguments(settings: &Path, unit: &Path) -> anyhow::Result<Arguments> {
    let unit = std::fs::read_to_string(unit).unwrap_or_default().replace("\\\n", " ");
    let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap_or_default();
    let words = command.split_whitespace().map(|word| word.trim_matches(['\'', '"']));
    let mut found = Arguments::parse(words);
    for (name, values) in in_files(settings)? {
        if found.get(&name).is_none() {
            for value in &values {
                found.add(&name, value);
            }
        }
    }
    Ok(found)
}

/// The settings of `config.yaml` and of the files in `config.yaml.d`: the last one counts, unless its
/// name ends in a plus, which adds to the ones before.
fn in_files(settings: &Path) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut folder = settings.as_os_str().to_owned();
    folder.push(".d");
    let more = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|file| file.path());
    let is_yaml = |path: &PathBuf| path.extension().is_some_and(|it| it == "yaml" || it == "yml");
    let mut more: Vec<PathBuf> = more.filter(is_yaml).collect();
    more.sort_unstable();

    let mut found = BTreeMap::<String, Vec<String>>::new();
    for path in std::iter::once(settings.to_owned()).chain(more) {
        let text = match kijabi_common::config_text::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let given: Value =
            serde_saphyr::from_str(&text).with_context(|| format!("in {}", path.display()))?;
        for (name, value) in given.as_object().into_iter().flatten() {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            let shown =
                |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let values = values.iter().map(shown);
            match name.strip_suffix('+') {
                Some(name) => found.entry(name.to_owned()).or_default().extend(values),
                None => {
                    found.insert(name.clone(), values.collect());
                }
            }
        }
    }
    Ok(found)
}
