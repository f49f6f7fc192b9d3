//! Reads a k3s server's state from `/var/lib/rancher/k3s/server`.
//!
//! k3s has separate server and client CAs, while Kijabi has one. The server CA becomes the cluster
//! CA, and the client CA stays trusted.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::{Node, Secret};
use kijabi_client::errors::message_of;
use kijabi_lifecycle::machine::encryption;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use super::arguments::API_SERVER;
use super::{Cluster, OldCluster, k3s_config, names_in, names_in_pem, objects, served_range};
use crate::process::postpone;

const NODE_FINALIZERS: [&str; 2] =
    ["wrangler.cattle.io/node", "wrangler.cattle.io/managed-etcd-controller"];

/// Reads the cluster of `folder`, with the objects of `snapshot` if there is one, and its settings
/// below `root`.
pub(super) fn read(
    folder: &Path,
    root: &Path,
    snapshot: Option<&Path>,
) -> anyhow::Result<OldCluster> {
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
    // This is the signing key; any others are from earlier rotations.
    let current = tls.join("service.current.key");
    let signer = if current.exists() { current } else { tls.join("service.key") };
    files.insert("sa.key".into(), super::read(&signer)?);
    let secrets_encryption = folder.join("cred/encryption-config.json");
    let arguments = k3s_config::read(root)?;
    if let Some(own) = arguments.get(&format!("{API_SERVER}encryption-provider-config")) {
        files.insert(encryption::FILE.into(), super::read(&folder.join(own))?);
    } else if secrets_encryption.exists() {
        files.insert(encryption::FILE.into(), super::read(&secrets_encryption)?);
    }

    let data = folder.join("db/etcd");
    if snapshot.is_none() && !data.exists() && folder.join("db/state.db").exists() {
        bail!(
            "this k3s keeps its objects in SQLite: start it once with `k3s server --cluster-init`, which moves them \
             into etcd, then stop it and run this again"
        );
    }
    let (mut names, service_dns_domain) = names_in(&tls.join("serving-kube-apiserver.crt"))?;
    names.extend(arguments.all("tls-san"));
    for name in listener_names(&tls.join("dynamic-cert.json"))? {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let issuer = format!("https://kubernetes.default.svc.{service_dns_domain}");
    // The first one issues. k3s' own stays, since it is the audience of the old tokens in any case.
    let mut issuers = arguments.values(&format!("{API_SERVER}service-account-issuer")).to_vec();
    if !issuers.contains(&issuer) {
        issuers.push(issuer);
    }
    let range = |name: &str, usual: &str| {
        let ranges = arguments.all(name);
        if ranges.is_empty() { Ok(usual.into()) } else { served_range(name, &ranges) }
    };
    Ok(OldCluster {
        cluster: Cluster {
            pod_network_cidr: range("cluster-cidr", "10.42.0.0/16")?,
            service_cidr: range("service-cidr", "10.43.0.0/16")?,
            service_dns_domain,
            node_monitor_grace_period: None,
            service_account_issuers: issuers,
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
        arguments,
    })
}

/// The SANs of k3s' serving certificate: those of all servers, and any that `tls-san` ever had.
fn listener_names(file: &Path) -> anyhow::Result<Vec<String>> {
    if !file.metadata().is_ok_and(|it| it.len() > 0) {
        return Ok(Vec::new());
    }
    let secret: Secret = serde_json::from_slice(&super::read(file)?)
        .with_context(|| format!("{} is not a Secret", file.display()))?;
    let pem = secret.data.unwrap_or_default().remove("tls.crt");
    pem.map_or(Ok(Vec::new()), |pem| Ok(names_in_pem(&pem.0, file)?.0))
}

/// Takes over Nodes and their load balancers from k3s' controllers, whose finalizers would block
/// deletion forever. Returns whether all are released.
pub(crate) async fn release_nodes(client: &Client) -> anyhow::Result<bool> {
    let nodes: Api<Node> = Api::all(client.clone());
    let all = nodes.list(&ListParams::default()).await.context("cannot list the nodes")?.items;
    let mut is_complete = true;
    for node in &all {
        let stale =
            node.finalizers().iter().filter(|name| NODE_FINALIZERS.contains(&name.as_str()));
        let stale: Vec<_> = stale.collect();
        if !stale.is_empty() {
            let name = node.name_any();
            let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": stale}});
            let patched =
                nodes.patch(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
            if let Err(error) = patched {
                postpone(&format!("the node {name} keeps k3s' finalizers"), &message_of(&error));
                is_complete = false;
            }
        }
    }
    super::servicelb::adopt(client, &all).await?;
    Ok(is_complete)
}
