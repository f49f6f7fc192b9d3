//! Keeps the cluster's published CA and address in sync with the control plane.
//!
//! Joining machines read `kube-public/cluster-info`. Workers watch `kube-system/kijabi-ca`, which
//! the first CA rotation creates.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kijabi_credentials::token::SECRET_NAMESPACE;
use kijabi_credentials::{TokenSecret, signature};
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use ring::digest;
use serde_json::Value;

use crate::machine::settings::Cluster;
use crate::machine::{api, layout, pem};

pub const CA_MAP: &str = "kijabi-ca";
pub const CA_KEY: &str = "ca.crt";
/// The annotation in which a worker reports the [`fingerprint`] of the bundle that it runs with.
pub const CA_ANNOTATION: &str = "kijabi.io/ca";

pub fn fingerprint(ca_pem: &str) -> String {
    STANDARD.encode(digest::digest(&digest::SHA256, ca_pem.as_bytes()))
}

/// Publishes a CA bundle to workers and joining machines.
pub async fn publish_ca(client: &Client, ca_pem: &str) -> anyhow::Result<()> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    if maps.get_opt(CA_MAP).await?.is_none() {
        let map = ConfigMap {
            metadata: ObjectMeta { name: Some(CA_MAP.into()), ..ObjectMeta::default() },
            data: Some(BTreeMap::from([(CA_KEY.to_owned(), ca_pem.to_owned())])),
            ..ConfigMap::default()
        };
        maps.create(&PostParams::default(), &map).await.context("cannot publish the CA")?;
    }
    update_ca(client, ca_pem).await
}

/// Updates the bundle where one is already published, for example by a restored backup.
pub async fn update_ca(client: &Client, ca_pem: &str) -> anyhow::Result<()> {
    edit(client, ("kube-system", CA_MAP, CA_KEY), |_| Some(ca_pem.to_owned())).await?;
    let wanted = STANDARD.encode(ca_pem);
    let change = |text: &str| {
        let config: Value = serde_saphyr::from_str(text).ok()?;
        let found = config["clusters"][0]["cluster"]["certificate-authority-data"].as_str()?;
        Some(text.replace(Some(found).filter(|found| !found.is_empty())?, &wanted))
    };
    edit(client, ("kube-public", "cluster-info", "kubeconfig"), change).await
}

/// Reports if workers are given a CA that this control plane machine does not have.
pub async fn unknown_ca(data: &Path) -> anyhow::Result<Option<String>> {
    let maps: Api<ConfigMap> = Api::namespaced(api::client(data).await?, "kube-system");
    let told = maps.get_opt(CA_MAP).await?.and_then(|map| map.data?.remove(CA_KEY));
    let Some(told) = told else { return Ok(None) };
    let own = std::fs::read_to_string(data.join(layout::PKI_DIR).join(CA_KEY))?;
    let own = pem::certificates(&own)?;
    let is_known = pem::certificates(&told).is_ok_and(|all| all.iter().all(|it| own.contains(it)));
    Ok((!is_known).then(|| {
        format!(
            "the ConfigMap kube-system/{CA_MAP} has a CA that pki/ca.crt lacks: see who wrote it with \
             `kijabi history -n kube-system configmap/{CA_MAP}`; a restart of kijabi here corrects it"
        )
    }))
}

/// Replaces an API server's former addresses by its new one.
pub async fn update_address(
    client: &Client,
    former: &[SocketAddr],
    new: SocketAddr,
) -> anyhow::Result<()> {
    let change = |text: &str| {
        // One address may be a suffix of another.
        let forms = former.iter().flat_map(|old| ["//", " ", "\""].map(|before| (before, old)));
        Some(forms.fold(text.to_owned(), |text, (before, old)| {
            text.replace(&format!("{before}{old}"), &format!("{before}{new}"))
        }))
    };
    edit(client, ("kube-public", "cluster-info", "kubeconfig"), change).await?;
    edit(client, ("kube-system", "kubeadm-config", "ClusterConfiguration"), change).await
}

/// Publishes a newly added second IP family to joining machines.
pub async fn add_second_ranges(client: &Client, cluster: &Cluster) -> anyhow::Result<()> {
    let change = |text: &str| {
        let before: Value = serde_saphyr::from_str(text).ok()?;
        let mut config = before.clone();
        for (key, own) in
            [("podSubnet", &cluster.pod_network_cidr), ("serviceSubnet", &cluster.service_cidr)]
        {
            let told = config.get_mut("networking")?.get_mut(key)?;
            if own.split_once(',').is_some_and(|(first, _)| *told == first.trim()) {
                *told = own.replace(' ', "").into();
            }
        }
        serde_saphyr::to_string(&config).ok().filter(|_| config != before)
    };
    edit(client, ("kube-system", "kubeadm-config", "ClusterConfiguration"), change).await
}

/// Replaces the API servers of removed machines, identified by their peer URLs, with `stays`. A
/// worker cannot get a serving certificate for an address that is listed as an API server's.
pub async fn forget_machines(client: &Client, peer_urls: &[String], stays: SocketAddr) {
    let peers = peer_urls.iter().filter_map(|url| url.strip_prefix("https://")?.parse().ok());
    let former: Vec<_> =
        peers.map(|peer: SocketAddr| SocketAddr::new(peer.ip(), stays.port())).collect();
    if let Err(error) = update_address(client, &former, stays).await {
        kijabi_common::terminal::say(format_args!(
            "cluster-info may still name a machine that has left: {error:#}"
        ));
    }
}

/// Renews the signatures in `data`, if it has any. The controller would, too, but its machine may be
/// the one that has just left, and until another takes over nobody could join.
async fn sign(
    client: &Client,
    data: &mut BTreeMap<String, String>,
    content: &str,
) -> anyhow::Result<()> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), SECRET_NAMESPACE);
    for (key, signed) in data {
        let Some(id) = key.strip_prefix("jws-kubeconfig-") else { continue };
        let secret = secrets.get_opt(&format!("bootstrap-token-{id}")).await;
        let fields = secret.context("cannot read a bootstrap token")?.and_then(|it| it.data);
        let field = |name: &str| String::from_utf8(fields.as_ref()?.get(name)?.0.clone()).ok();
        if let Some(token) = TokenSecret::read(field).token {
            *signed = signature::detached(content, &token);
        }
    }
    Ok(())
}

/// Edits one value of a ConfigMap, if it exists.
async fn edit(
    client: &Client,
    (namespace, name, key): (&str, &str, &str),
    change: impl Fn(&str) -> Option<String>,
) -> anyhow::Result<()> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let found = maps.get_opt(name).await.with_context(|| format!("cannot read {name}"))?;
    let Some(mut map) = found else { return Ok(()) };
    let Some(text) = map.data.as_mut().and_then(|data| data.get_mut(key)) else { return Ok(()) };
    let Some(new) = change(text).filter(|new| new != text) else { return Ok(()) };
    text.clone_from(&new);
    sign(client, map.data.get_or_insert_default(), &new).await?;
    let written = maps.replace(name, &PostParams::default(), &map).await;
    written.map(drop).with_context(|| format!("cannot write {name}"))
}
