//! Stores and renews the node agent's client and serving certificates, in the `node` directory.
//!
//! A control plane machine signs its own with the cluster CA; a worker submits CSRs.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Node;
use kijabi_common::backoff::Backoff;
use kijabi_common::clock;
use kijabi_common::metrics::Component;
use kijabi_pki::{PublicKey, is_issued_by, write_private};
use kube::api::{Patch, PatchParams, PostParams};
use kube::config::AuthInfo;
use kube::{Api, Client};
use serde_json::json;

use super::csr::{self, Purpose};
use super::settings::Settings;
use super::{expiry, metrics};

/// The message for a node whose certificate the API servers reject.
pub const REFUSED: &str = "the cluster refuses this node's certificate, as after a rotation of \
    its CA: run here what `kijabi token create --print-join-command` prints; its pods stay";

const RETRY: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(15) };

/// The files of one node.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    folder: PathBuf,
}

impl NodeIdentity {
    pub fn new(data: &Path) -> Self {
        Self { folder: data.join("node") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    fn put(&self, name: &str, text: &str) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.folder)
            .with_context(|| format!("cannot create {}", self.folder.display()))?;
        Ok(write_private(&self.path(name), text.as_bytes())?)
    }

    fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.path(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// The cluster's CA bundle.
    pub fn ca_pem(&self) -> anyhow::Result<String> {
        let lost = || {
            format!(
                "{}; on a worker, `kijabi join` again restores it",
                self.path("ca.crt").display()
            )
        };
        let text = self.read("ca.crt").with_context(lost)?;
        super::pem::certificates(&text).with_context(lost)?;
        Ok(text)
    }

    pub fn put_ca(&self, ca_pem: &str) -> anyhow::Result<()> {
        self.put("ca.crt", ca_pem)
    }

    /// Whether the current signing CA, the first in the bundle, issued the certificate.
    fn is_of_current_ca(&self, name: &str) -> bool {
        let read = |name| self.read(name).unwrap_or_default();
        is_issued_by(&read(name), &read("ca.crt"))
    }

    /// Whether the current CA issued both certificates.
    pub fn is_current(&self) -> bool {
        self.is_of_current_ca("client.pem") && self.is_of_current_ca("serving.crt")
    }

    /// Whether the API server rejects this node's certificate.
    pub async fn is_refused(&self, server: SocketAddr) -> bool {
        let Ok(client) = self.client(server) else { return false };
        let asked = client.list_core_api_versions().await;
        matches!(asked, Err(kube::Error::Api(status)) if status.code == 401)
    }

    /// Saves the CA and the client certificate.
    pub fn put_client(&self, signed: &csr::Signed, ca_pem: &str) -> anyhow::Result<()> {
        self.put("ca.crt", ca_pem)?;
        // One file, as the kubelet keeps it: a crash leaves the old pair or the new one.
        self.put("client.pem", &format!("{}{}", signed.cert_pem, signed.key_pem))
    }

    /// Whether a join got as far as a certificate.
    pub fn is_known(&self) -> bool {
        self.path("client.pem").exists() && self.path("ca.crt").exists()
    }

    /// Whether the API servers still accept the client certificate.
    pub fn can_authenticate(&self) -> bool {
        expiry::is_valid(&self.path("client.pem")) && self.is_pair("client.pem", "client.pem")
    }

    /// Whether one file has the private key of the certificate in the other.
    fn is_pair(&self, cert: &str, key: &str) -> bool {
        let of_cert = self.read(cert).ok().and_then(|text| PublicKey::all_from_pem(&text).ok());
        let key = self.read(key).ok().and_then(|text| kijabi_pki::PrivateKey::from_pem(&text).ok());
        of_cert.zip(key).is_some_and(|(of_cert, key)| of_cert.first() == Some(key.public()))
    }

    pub(crate) fn can_serve(&self) -> bool {
        expiry::is_valid(&self.path("serving.crt")) && self.is_pair("serving.crt", "serving.key")
    }

    /// Saves the serving certificate.
    pub fn put_serving(&self, cert: &str, key: &str, ca_pem: &str) -> anyhow::Result<()> {
        self.put("ca.crt", ca_pem)?;
        self.put("serving.key", key)?;
        self.put("serving.crt", cert)
    }

    /// The configuration of the node agent's server.
    pub fn server(&self, bind: SocketAddr) -> kijabi_agent::ServerConfig {
        kijabi_agent::ServerConfig {
            bind,
            cert: self.path("serving.crt"),
            key: self.path("serving.key"),
            client_ca: self.path("ca.crt"),
        }
    }

    /// An API client that authenticates as this node.
    pub fn client(&self, server: SocketAddr) -> anyhow::Result<Client> {
        crate::kubeconfig::connect(self.config(server)?, Some(Component::Kubelet))
    }

    pub(super) fn config(&self, server: SocketAddr) -> anyhow::Result<kube::Config> {
        let pair = self.path("client.pem").display().to_string();
        let auth = AuthInfo {
            client_certificate: Some(pair.clone()),
            client_key: Some(pair),
            ..AuthInfo::default()
        };
        crate::machine::api::api_config(server, Some(&self.ca_pem()?), auth)
    }

    /// Requests the certificates that are missing or about to expire, waiting for the cluster if it
    /// is unavailable.
    ///
    /// Fails only if the node cannot work with its current certificates; otherwise the next expiry
    /// check retries.
    pub async fn renew(&self, settings: &Settings, server: SocketAddr) -> anyhow::Result<()> {
        let mut failures = 0;
        loop {
            match self.request(settings, server, false).await {
                Err(error) if self.can_authenticate() && self.can_serve() => {
                    tracing::warn!("cannot renew the node's certificates: {error:#}");
                    return Ok(());
                }
                Err(error) if is_transient(&error) => {
                    tracing::warn!("waiting for the node's serving certificate: {error:#}");
                }
                renewed => return renewed,
            }
            tokio::time::sleep(RETRY.jittered(failures)).await;
            failures += 1;
        }
    }

    /// Asks for the certificates that are due, or for `all`.
    pub async fn request(
        &self,
        settings: &Settings,
        server: SocketAddr,
        all: bool,
    ) -> anyhow::Result<()> {
        ensure!(
            self.can_authenticate(),
            "this node's certificate {} has expired or is damaged: run `kijabi join` again with a new \
             token; its pods stay",
            self.path("client.pem").display()
        );
        let (node, address) = (&settings.node_name, settings.addresses());
        let ca_pem = self.ca_pem()?;
        let now = clock::wall_ms() / 1_000;
        let is_due = |name| expiry::is_due(&self.path(name), now) || !self.is_of_current_ca(name);
        if all || is_due("client.pem") {
            let signed = csr::sign(&self.client(server)?, node, Purpose::Client).await;
            self.put_client(&signed.inspect_err(|_| metrics::client_renewal_failed())?, &ca_pem)?;
        }
        let serving = self.path("serving.crt");
        let fits = self.can_serve() && address.iter().all(|it| expiry::has_address(&serving, it));
        if all || !fits || is_due("serving.crt") {
            let client = self.client(server)?;
            announce(&client, settings).await?;
            let signed = csr::sign(&client, node, Purpose::Serving(address)).await;
            let signed = signed.inspect_err(|_| metrics::server_renewal_failed())?;
            self.put_serving(&signed.cert_pem, &signed.key_pem, &ca_pem)?;
        }
        Ok(())
    }
}

/// Whether the API was unreachable or unavailable, as opposed to rejecting the request.
fn is_transient(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) => status.code == 429 || status.code >= 500,
        other => other.is_some(),
    }
}

/// Writes the address to the Node, because a serving certificate is signed only for addresses
/// listed there. The agent reports the rest of the status later.
async fn announce(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let (name, address) = (settings.node_name.as_str(), settings.node_ip);
    let nodes: Api<Node> = Api::all(client.clone());
    let known = nodes.get_opt(name).await.context("cannot get the Node")?;
    let mut shown = known.iter().filter_map(|it| it.status.as_ref()?.addresses.as_ref()).flatten();
    if settings.cloud.external_provider && shown.any(|it| it.address == address.to_string()) {
        return Ok(());
    }
    if known.is_none() {
        // A node may set its taints only when it registers.
        let spec = json!({"taints": settings.taints()?});
        let notes = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        let node = json!({"metadata": {"name": name, "annotations": notes}, "spec": spec});
        let mut node: Node = kijabi_client::json::decode(&node).context("a name makes a Node")?;
        settings.cloud.register(&mut node, address);
        nodes.create(&PostParams::default(), &node).await.context("cannot register the Node")?;
    }
    let internal =
        settings.addresses().iter().map(|it| json!({"type": "InternalIP", "address": it}));
    let mut addresses: Vec<_> = internal.collect();
    addresses.push(json!({"type": "Hostname", "address": name}));
    if settings.second_node_ip.is_some() {
        // The list merges by type.
        addresses.push(json!({"$patch": "replace"}));
    }
    let patch = Patch::Strategic(json!({"status": {"addresses": addresses}}));
    nodes
        .patch_status(name, &PatchParams::default(), &patch)
        .await
        .context("cannot set the Node's address")
        .map(|_| ())
}
