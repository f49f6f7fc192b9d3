//! The kubeadm objects that joining machines read: the ConfigMaps `cluster-info`, `kubeadm-config`
//! and `kubelet-config`, and the Secret `kubeadm-certs`. `kubelet-config` is only for real kubelets
//! that are added with `kubeadm join`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_common::clock;
use kijabi_common::config_text::or_empty;
use kijabi_credentials::BootstrapToken;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::access;
use super::bootstrap_token;
use super::discovery::Unfinished;
use super::handover::{self, Handover};
use crate::machine::layout;
use crate::machine::node_flags::host_of;
use crate::machine::sealed::{self, CertificateKey};
use crate::machine::settings::{Cluster, Settings};

/// The field manager of these objects.
const MANAGER: &str = "kijabi-init";
/// The controller manager's flag that machines of the control plane have in common.
const GRACE_PERIOD: &str = "node-monitor-grace-period";
/// The flag of kube-apiserver that names an issuer of tokens.
const ISSUER: &str = "service-account-issuer";
/// Kijabi's additional keys in `kubeadm-config`.
const FLOATING_ADDRESS: &str = "floatingAddress";
const BACKEND: &str = "podNetworkBackend";
/// How long uploaded keys stay in the cluster, as with kubeadm.
const UPLOAD_SECONDS: u64 = 2 * 3_600;

/// The subset of `kubeadm.k8s.io/v1beta4` `ClusterConfiguration` that machines need.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClusterConfiguration {
    api_version: String,
    kind: String,
    #[serde(default)]
    control_plane_endpoint: String,
    kubernetes_version: String,
    networking: Networking,
    #[serde(default, deserialize_with = "or_empty")]
    #[serde(skip_serializing_if = "Component::is_as_usual")]
    controller_manager: Component,
    #[serde(default, deserialize_with = "or_empty")]
    #[serde(skip_serializing_if = "Component::is_as_usual")]
    api_server: Component,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Component {
    /// Its flags, as `name` and `value`.
    #[serde(default, deserialize_with = "or_empty")]
    extra_args: Vec<Argument>,
    /// Names in the certificates of all API servers.
    #[serde(default, deserialize_with = "or_empty")]
    #[serde(rename = "certSANs", skip_serializing_if = "Vec::is_empty")]
    cert_sans: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Argument {
    name: String,
    value: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Networking {
    dns_domain: String,
    pod_subnet: String,
    service_subnet: String,
}

impl Component {
    fn is_as_usual(&self) -> bool {
        self.extra_args.is_empty() && self.cert_sans.is_empty()
    }

    /// The value of a flag, if it is given.
    fn argument(&self, name: &str) -> Option<String> {
        let given = self.extra_args.iter().find(|argument| argument.name == name);
        given.map(|argument| argument.value.clone())
    }
}

fn named(namespace: &str, name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.into()),
        namespace: Some(namespace.into()),
        ..ObjectMeta::default()
    }
}

async fn apply<K>(api: Api<K>, object: &K) -> anyhow::Result<()>
where
    K: kube::Resource + Clone + Serialize + serde::de::DeserializeOwned + std::fmt::Debug,
{
    let name = object.meta().name.clone().unwrap_or_default();
    let params = PatchParams::apply(MANAGER).force();
    let applied = api.patch(&name, &params, &Patch::Apply(object)).await;
    applied.with_context(|| format!("cannot write {name}")).map(|_| ())
}

/// Publishes the cluster's description for joining machines.
pub async fn publish(
    client: &Client,
    server: SocketAddr,
    ca_pem: &str,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let endpoint = cluster.control_plane_endpoint.as_deref();
    let server = cluster.floating_address.map_or(server, |it| (it, server.port()).into());
    let server = endpoint.map_or_else(|| server.to_string(), str::to_owned);
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "",
            "cluster": {
                "certificate-authority-data": STANDARD.encode(ca_pem),
                "server": format!("https://{server}"),
            },
        }],
        "contexts": null,
        "current-context": "",
        "preferences": {},
        "users": null,
    });
    let kubeconfig = serde_saphyr::to_string(&kubeconfig).context("the description")?;
    let info = ConfigMap {
        metadata: named("kube-public", "cluster-info"),
        data: Some(BTreeMap::from([("kubeconfig".to_owned(), kubeconfig)])),
        ..ConfigMap::default()
    };
    apply(Api::namespaced(client.clone(), "kube-public"), &info).await?;

    let configuration = configuration(cluster, server);
    let configuration = serde_saphyr::to_string(&configuration).context("the configuration")?;
    let mut data = BTreeMap::from([("ClusterConfiguration".to_owned(), configuration)]);
    data.extend(cluster.floating_address.map(|it| (FLOATING_ADDRESS.to_owned(), it.to_string())));
    data.extend(cluster.wireguard.then(|| (BACKEND.to_owned(), "wireguard".to_owned())));
    let config = ConfigMap {
        metadata: named("kube-system", "kubeadm-config"),
        data: Some(data),
        ..ConfigMap::default()
    };
    apply(Api::namespaced(client.clone(), "kube-system"), &config).await
}

/// Writes the configuration for `kubeadm join`. An existing one may be edited, and stays unless `replace`.
pub async fn publish_kubelet_config(
    client: &Client,
    cluster: &Cluster,
    replace: bool,
) -> anyhow::Result<()> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    if !replace && maps.get_opt("kubelet-config").await.context("kubelet-config")?.is_some() {
        return Ok(());
    }
    let kubelet = serde_saphyr::to_string(&kubelet(cluster)?).context("settings of kubelets")?;
    let config = ConfigMap {
        metadata: named("kube-system", "kubelet-config"),
        data: Some(BTreeMap::from([("kubelet".to_owned(), kubelet)])),
        ..ConfigMap::default()
    };
    apply(maps, &config).await
}

fn configuration(cluster: &Cluster, server: String) -> ClusterConfiguration {
    let grace_period = cluster.node_monitor_grace_period.clone();
    let grace_period = grace_period.map(|value| Argument { name: GRACE_PERIOD.into(), value });
    let endpoint = cluster.control_plane_endpoint.as_deref();
    ClusterConfiguration {
        api_version: "kubeadm.k8s.io/v1beta4".into(),
        kind: "ClusterConfiguration".into(),
        control_plane_endpoint: server,
        kubernetes_version: kijabi_model::version::GIT_VERSION.into(),
        networking: Networking {
            dns_domain: cluster.service_dns_domain.clone(),
            pod_subnet: cluster.pod_network_cidr.clone(),
            service_subnet: cluster.service_cidr.clone(),
        },
        controller_manager: Component {
            extra_args: grace_period.into_iter().collect(),
            ..Component::default()
        },
        api_server: Component {
            cert_sans: endpoint.map(|it| host_of(it).to_owned()).into_iter().collect(),
            extra_args: cluster
                .service_account_issuers
                .iter()
                .map(|issuer| Argument { name: ISSUER.into(), value: issuer.clone() })
                .collect(),
        },
    }
}

/// The KubeletConfiguration that `kubeadm init` would write.
fn kubelet(cluster: &Cluster) -> anyhow::Result<Value> {
    let dns = cluster
        .service_ranges()?
        .dns_address()
        .context("the range of services is too small for DNS")?;
    Ok(json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "systemd",
        "clusterDNS": [dns.to_string()],
        "clusterDomain": cluster.service_dns_domain,
        "healthzBindAddress": "127.0.0.1",
        "healthzPort": 10248,
        "rotateCertificates": true,
        // The API servers verify a node's certificate, so a self-signed one would break logs and exec.
        "serverTLSBootstrap": true,
        "staticPodPath": "/etc/kubernetes/manifests",
    }))
}

/// Reads the cluster-wide settings that `publish` wrote.
pub async fn cluster(client: &Client) -> anyhow::Result<Cluster> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    let config = maps.get("kubeadm-config").await.context("cannot read kubeadm-config")?;
    let mut data = config.data.unwrap_or_default();
    let floating = data.get(FLOATING_ADDRESS).map(|address| address.parse::<IpAddr>()).transpose();
    let floating_address = floating.context("in floatingAddress of kubeadm-config")?;
    let text = data.remove("ClusterConfiguration");
    let text = text.context("kubeadm-config has no ClusterConfiguration")?;
    let configuration: ClusterConfiguration =
        serde_saphyr::from_str(&text).context("in kubeadm-config")?;
    // Without --control-plane-endpoint the field has the first machine's address, which is not shared.
    let shared = configuration.api_server.cert_sans;
    let endpoint = Some(configuration.control_plane_endpoint);
    Ok(Cluster {
        control_plane_endpoint: endpoint.filter(|it| shared.iter().any(|name| name == host_of(it))),
        floating_address,
        wireguard: data.get(BACKEND).is_some_and(|it| it == "wireguard"),
        pod_network_cidr: configuration.networking.pod_subnet,
        service_cidr: configuration.networking.service_subnet,
        service_dns_domain: configuration.networking.dns_domain,
        node_monitor_grace_period: configuration.controller_manager.argument(GRACE_PERIOD),
        service_account_issuers: configuration
            .api_server
            .extra_args
            .into_iter()
            .filter(|argument| argument.name == ISSUER)
            .map(|argument| argument.value)
            .collect(),
    })
}

/// Stores a bootstrap token. `expires` is a Unix time in seconds.
pub async fn put_token(
    client: &Client,
    token: &BootstrapToken,
    expires: Option<u64>,
    description: &str,
) -> anyhow::Result<()> {
    let secret = bootstrap_token::to_secret(token, expires, description);
    apply(Api::namespaced(client.clone(), "kube-system"), &secret).await
}

/// Uploads the control plane's keys and settings, encrypted, for two hours.
pub async fn upload_certs(
    client: &Client,
    data: &Path,
    key: &CertificateKey,
) -> anyhow::Result<()> {
    let mut sealed = sealed::seal(&data.join(layout::PKI_DIR), key)?;
    if Settings::load(data)?.is_some() {
        let text = key.seal(&serde_json::to_vec(&Handover::of(data)?)?);
        sealed.insert(handover::NAME.to_owned(), k8s_openapi::ByteString(text));
    }
    // The token's Secret owns the upload, so both are deleted when it expires.
    let expires = clock::wall_ms() / 1_000 + UPLOAD_SECONDS;
    let guard = bootstrap_token::random();
    let mut secret = bootstrap_token::to_secret(
        &guard,
        Some(expires),
        "Proxy for managing TTL for the kubeadm-certs secret",
    );
    if let Some(data) = &mut secret.string_data {
        // This token must not authenticate anybody.
        data.retain(|name, _| !name.starts_with("usage-") && name != "auth-extra-groups");
    }
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let created = secrets
        .create(&kube::api::PostParams::default(), &secret)
        .await
        .context("cannot set the expiry of the uploaded certificates")?;
    let mut metadata = named("kube-system", "kubeadm-certs");
    metadata.owner_references =
        Some(vec![k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference {
            api_version: "v1".into(),
            kind: "Secret".into(),
            name: created.metadata.name.unwrap_or_default(),
            uid: created.metadata.uid.unwrap_or_default(),
            block_owner_deletion: Some(true),
            controller: Some(true),
        }]);
    let certs =
        Secret { metadata, type_: Some("Opaque".into()), data: Some(sealed), ..Secret::default() };
    // Not an apply: that would keep the owner of an upload by kubeadm, and expire with it.
    let params = kube::api::PostParams::default();
    let written = match secrets.create(&params, &certs).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {
            secrets.replace("kubeadm-certs", &params, &certs).await
        }
        created => created,
    };
    written.map(drop).context("cannot write kubeadm-certs")
}

/// The uploaded settings. An upload by kubeadm has none.
pub async fn handover(client: &Client, key: &CertificateKey) -> anyhow::Result<Handover> {
    let data = uploaded(client).await?.data.unwrap_or_default();
    let Some(sealed) = data.get(handover::NAME) else {
        ensure!(
            !data.contains_key("kijabi-settings"),
            "the upload is of release 0.3.0: upgrade the cluster, and repeat `kijabi certs upload`"
        );
        return Ok(Handover::default());
    };
    serde_json::from_slice(&key.open(&sealed.0)?).context("in the uploaded settings")
}

/// Downloads the uploaded keys into `pki`.
pub async fn download_certs(
    client: &Client,
    pki: &Path,
    key: &CertificateKey,
) -> anyhow::Result<()> {
    sealed::unseal(&uploaded(client).await?.data.unwrap_or_default(), key, pki)
}

/// Deletes the upload before a restored API server first starts. Otherwise a machine could join
/// before the old ones are removed, and get stale settings.
pub async fn withdraw_upload(data: &Path) -> anyhow::Result<()> {
    let store = access::own_member(data).await?;
    Ok(store.delete("/registry/secrets/kube-system/kubeadm-certs").await?)
}

/// The API server judges by the user agent whether this release may join.
async fn uploaded(client: &Client) -> anyhow::Result<Secret> {
    let request = http::Request::get("/api/v1/namespaces/kube-system/secrets/kubeadm-certs")
        .header(http::header::USER_AGENT, concat!("kijabi/", env!("CARGO_PKG_VERSION")));
    match client.request(request.body(Vec::new())?).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Err(anyhow::anyhow!(
            "cannot read the control plane's certificates; they are there for two hours after \
             `kijabi certs upload` on a machine of the control plane"
        )
        .context(Unfinished)),
        found => found.context("cannot read the control plane's certificates"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelets_are_told_the_clusters_dns() {
        let mut cluster = Cluster {
            pod_network_cidr: "172.16.0.0/16".into(),
            service_cidr: "10.96.0.0/12".into(),
            service_dns_domain: "example.org".into(),
            node_monitor_grace_period: None,
            service_account_issuers: Vec::new(),
            control_plane_endpoint: None,
            floating_address: None,
            wireguard: false,
        };
        let told = kubelet(&cluster).unwrap();
        assert_eq!(
            (&told["clusterDNS"], &told["clusterDomain"]),
            (&json!(["10.96.0.10"]), &json!("example.org"))
        );
        cluster.service_cidr = "10.96.0.0/30".into();
        assert!(kubelet(&cluster).unwrap_err().to_string().contains("too small"));
    }
}
