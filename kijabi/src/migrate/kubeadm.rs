//! Reads a kubeadm control plane node: `/etc/kubernetes` and etcd's data, located through the
//! static pod manifests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kijabi_lifecycle::machine::encryption;

use super::arguments::Arguments;
use super::{Cluster, OldCluster, names_in, objects, served_range};
use crate::cli::machine::POD_NETWORK_CIDR;

/// The directory as the manifests refer to it.
pub(super) const FOLDER: &str = "/etc/kubernetes";
/// kubeadm's standard kube-apiserver flags, which are dropped silently: they match Kijabi's
/// behaviour or do not apply.
const USUAL: [&str; 20] = [
    "advertise-address",
    "allow-privileged",
    "authorization-mode",
    "client-ca-file",
    "enable-admission-plugins",
    "encryption-provider-config",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "etcd-servers",
    "insecure-port",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "proxy-client-key-file",
    "secure-port",
    "service-account-issuer",
    "service-account-key-file",
    "service-account-signing-key-file",
    "service-cluster-ip-range",
    "tls-private-key-file",
];
/// Flags of any component that are dropped silently at kubeadm's default. Files match in any directory.
const DEFAULTS: [(&str, &str); 16] = [
    ("allow-privileged", "true"),
    ("authorization-mode", "Node,RBAC"),
    ("enable-admission-plugins", "NodeRestriction"),
    ("enable-bootstrap-token-auth", "true"),
    ("feature-gates", "InitialCorruptCheck=true"),
    ("kubelet-preferred-address-types", "InternalIP,ExternalIP,Hostname"),
    ("proxy-client-cert-file", "front-proxy-client.crt"),
    ("requestheader-allowed-names", "front-proxy-client"),
    ("requestheader-client-ca-file", "front-proxy-ca.crt"),
    ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
    ("requestheader-group-headers", "X-Remote-Group"),
    ("requestheader-username-headers", "X-Remote-User"),
    ("runtime-config", ""),
    ("snapshot-count", "10000"),
    ("tls-cert-file", "apiserver.crt"),
    ("watch-progress-notify-interval", "5s"),
];
/// The static pods that kubeadm writes.
pub(super) const COMPONENTS: [&str; 4] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];

/// Resolves a manifest's path, mapping `/etc/kubernetes` to `folder`.
fn resolve_path(folder: &Path, path: &str) -> PathBuf {
    let below = Path::new(path).strip_prefix(FOLDER);
    below.map_or_else(|_| PathBuf::from(path), |below| folder.join(below))
}

/// Reads the cluster of `folder`, with the objects of `snapshot` if there is one.
pub(super) fn read(folder: &Path, snapshot: Option<&Path>) -> anyhow::Result<OldCluster> {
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
    let arguments = control_plane_flags(folder)?;
    let range = |arguments: &Arguments, flag: &str, usual: &str| {
        let ranges = arguments.all(flag);
        if ranges.is_empty() { Ok(usual.into()) } else { served_range(flag, &ranges) }
    };
    Ok(OldCluster {
        cluster: Cluster {
            pod_network_cidr: range(&controllers, "cluster-cidr", POD_NETWORK_CIDR)?,
            service_cidr: range(&api, "service-cluster-ip-range", "10.96.0.0/12")?,
            service_dns_domain,
            node_monitor_grace_period: None,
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

/// The flags of the static pods in `folder`, by the names that k3s has for them.
pub(super) fn control_plane_flags(folder: &Path) -> anyhow::Result<Arguments> {
    let mut all = Arguments::default();
    for component in COMPONENTS {
        let path = folder.join(format!("manifests/{component}.yaml"));
        if !path.exists() {
            continue;
        }
        let flags = Arguments::of_manifest(&path)?;
        let is_unusual = |name: &str| match DEFAULTS.iter().find(|it| it.0 == name) {
            Some((_, usual)) if name.ends_with("-file") => {
                !flags.get(name).is_some_and(|it| Path::new(it).ends_with(usual))
            }
            Some((_, usual)) => flags.get(name) != Some(usual),
            None if component == "kube-apiserver" => !USUAL.contains(&name),
            None => (name, flags.get(name)) != ("bind-address", Some("127.0.0.1")),
        };
        all.add_all(&format!("{component}-arg:"), &flags, is_unusual);
    }
    Ok(all)
}

/// The tag of kube-apiserver's image.
pub(super) fn version(folder: &Path) -> Option<String> {
    let text =
        kijabi_common::config_text::read(folder.join("manifests/kube-apiserver.yaml")).ok()?;
    let pod: serde_json::Value = serde_saphyr::from_str(&text).ok()?;
    let image = pod["spec"]["containers"][0]["image"].as_str()?;
    Some(image.split('@').next()?.rsplit_once(':')?.1.to_owned())
}

/// The file that a flag names, or the one called `usual` in kubeadm's PKI directory.
fn file(folder: &Path, arguments: &Arguments, flag: &str, usual: &str) -> PathBuf {
    arguments
        .get(flag)
        .map_or_else(|| folder.join("pki").join(usual), |path| resolve_path(folder, path))
}

/// The keys and CAs that stay in use, by their names in our PKI directory.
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
        take(encryption::FILE, resolve_path(folder, path))?;
    }
    // Only the etcd and front-proxy CAs are replaced by new ones if their keys are not here.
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
        public.extend(super::read(&resolve_path(folder, &path))?);
        public.push(b'\n');
    }
    if !public.is_empty() {
        files.insert("sa.pub".into(), public);
    }
    Ok(files)
}
