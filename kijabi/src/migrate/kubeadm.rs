//! A control-plane machine of kubeadm: its folder `/etc/kubernetes` and etcd's data.
//!
//! Owns: where the things are, which the manifests of its static pods say.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::arguments::{API_SERVER, Arguments};
use super::{Cluster, Old, names_in, objects, served_range};
use crate::cli::machine::POD_NETWORK_CIDR;
use crate::machine::encryption;

/// What the manifests call the folder.
const FOLDER: &str = "/etc/kubernetes";
/// What kubeadm tells kube-apiserver, which needs no word if it is not taken over: it is done here, too, or
/// is about things that are not there.
const USUAL: [&str; 30] = [
    "advertise-address",
    "allow-privileged",
    "authorization-mode",
    "client-ca-file",
    "enable-admission-plugins",
    "enable-bootstrap-token-auth",
    "encryption-provider-config",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "etcd-servers",
    "insecure-port",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "kubelet-preferred-address-types",
    "proxy-client-cert-file",
    "proxy-client-key-file",
    "requestheader-allowed-names",
    "requestheader-client-ca-file",
    "requestheader-extra-headers-prefix",
    "requestheader-group-headers",
    "requestheader-username-headers",
    "runtime-config",
    "secure-port",
    "service-account-issuer",
    "service-account-key-file",
    "service-account-signing-key-file",
    "service-cluster-ip-range",
    "tls-cert-file",
    "tls-private-key-file",
];

/// A path of a manifest, where `folder` is what the manifest calls `/etc/kubernetes`.
fn place_of(folder: &Path, path: &str) -> PathBuf {
    let below = Path::new(path).strip_prefix(FOLDER);
    below.map_or_else(|_| PathBuf::from(path), |below| folder.join(below))
}

/// Reads the cluster of `folder`, with the objects of `snapshot` if there is one.
pub(super) fn read(folder: &Path, snapshot: Option<&Path>) -> anyhow::Result<Old> {
    let manifest = |name: &str| {
        let path = folder.join("manifests").join(format!("{name}.yaml"));
        Arguments::of_manifest(&path).context(
            "this is not the directory of a control-plane machine of kubeadm, or its manifests were moved away: \
             they tell how the cluster was set up",
        )
    };
    let api = manifest("kube-apiserver")?;
    let controllers = manifest("kube-controller-manager")?;
    let files = keys(folder, &api, &controllers)?;
    let data = match snapshot {
        Some(_) => PathBuf::new(),
        None => {
            let etcd =
                manifest("etcd").context("save a snapshot of etcd and add --etcd-snapshot=FILE")?;
            PathBuf::from(etcd.get("data-dir").unwrap_or("/var/lib/etcd"))
        }
    };
    let (names, service_dns_domain) =
        names_in(&file(folder, &api, "tls-cert-file", "apiserver.crt"))?;
    let unusual = api.names().filter(|name| match *name {
        "authorization-mode" => api.get(name) != Some("Node,RBAC"),
        "enable-admission-plugins" => api.get(name) != Some("NodeRestriction"),
        _ => !USUAL.contains(name),
    });
    let mut arguments = Arguments::default();
    for name in unusual {
        for value in api.values(name) {
            arguments.add(&format!("{API_SERVER}{name}"), value);
        }
    }
    let range = |arguments: &Arguments, flag: &str, usual: &str| {
        let ranges = arguments.all(flag);
        if ranges.is_empty() { Ok(usual.into()) } else { served_range(flag, &ranges) }
    };
    Ok(Old {
        cluster: Cluster {
            pod_network_cidr: range(&controllers, "cluster-cidr", POD_NETWORK_CIDR)?,
            service_cidr: range(&api, "service-cluster-ip-range", "10.96.0.0/12")?,
            service_dns_domain,
            node_monitor_grace_period: controllers
                .get("node-monitor-grace-period")
                .map(str::to_owned),
            service_account_issuers: api.all("service-account-issuer"),
            control_plane_endpoint: None,
            floating_address: None,
            wireguard: false,
        },
        names,
        address: api.get("advertise-address").and_then(|address| address.parse().ok()),
        port: api.get("secure-port").and_then(|port| port.parse().ok()),
        files,
        objects: objects(&data, snapshot)?,
        arguments,
    })
}

/// The file that a flag names, or the one called `usual` in kubeadm's PKI directory.
fn file(folder: &Path, arguments: &Arguments, flag: &str, usual: &str) -> PathBuf {
    arguments
        .get(flag)
        .map_or_else(|| folder.join("pki").join(usual), |path| place_of(folder, path))
}

/// The keys and authorities that stay in use, by their names in our PKI directory.
fn keys(
    folder: &Path,
    api: &Arguments,
    controllers: &Arguments,
) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    let mut take = |name: &str, path: PathBuf| -> anyhow::Result<()> {
        files.insert(name.to_owned(), super::read(&path)?);
        Ok(())
    };
    take("ca.crt", file(folder, api, "client-ca-file", "ca.crt"))?;
    take("ca.key", file(folder, controllers, "cluster-signing-key-file", "ca.key")).context(
        "the cluster's CA key must be on this machine: it signs the certificates of nodes",
    )?;
    take("sa.key", file(folder, api, "service-account-signing-key-file", "sa.key"))?;
    if let Some(path) = api.get("encryption-provider-config") {
        take(encryption::FILE, place_of(folder, path))?;
    }
    // An authority whose key is kept elsewhere is replaced by a new one.
    for authority in ["etcd/ca", "front-proxy-ca"] {
        let [certificate, key] = ["crt", "key"].map(|ending| format!("{authority}.{ending}"));
        let pki = folder.join("pki");
        if pki.join(&key).exists() {
            take(&certificate, pki.join(&certificate))?;
            take(&key, pki.join(&key))?;
        }
    }
    let mut public = Vec::new();
    for path in api.all("service-account-key-file") {
        public.extend(super::read(&place_of(folder, &path))?);
        public.push(b'\n');
    }
    if !public.is_empty() {
        files.insert("sa.pub".into(), public);
    }
    Ok(files)
}
