//! Token-based cluster discovery, as in `kubeadm join`.
//!
//! `cluster-info` is fetched anonymously, and is untrusted until the token's signature and, if
//! given, the CA's public key hash have been verified.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::ConfigMap;
use kijabi_credentials::{BootstrapToken, signature};
use kube::config::{AuthInfo, Kubeconfig};
use kube::{Api, Client};
use ring::digest;

use super::bootstrap_token;
use crate::machine::api::api_client;
use crate::machine::pem;

/// How to verify the discovered CA.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    /// Public key pins as `sha256:<hex>`; one must match.
    pub ca_cert_hashes: Vec<String>,
    /// Whether the token's signature alone is enough.
    pub skip_ca_verification: bool,
}

/// How long after `cluster-info` its first signature may come.
const FIRST_SIGNATURE_SECONDS: u64 = 300;

/// Marks an error that clears once the first machine's `init` has finished.
#[derive(Debug)]
pub struct Unfinished;

impl std::fmt::Display for Unfinished {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the cluster takes no machines yet")
    }
}

fn awaits_first_signature(info: &ConfigMap) -> bool {
    let now = kijabi_client::time::now().as_second();
    let made = info.metadata.creation_timestamp.as_ref().map_or(0, |it| it.0.as_second());
    now.abs_diff(made) < FIRST_SIGNATURE_SECONDS
        && !info.data.iter().flatten().any(|(key, _)| key.starts_with("jws-kubeconfig-"))
}

/// Discovers the CA of the cluster at `server`, which must know `token`.
pub async fn discover(
    server: &str,
    token: &BootstrapToken,
    trust: &Trust,
) -> anyhow::Result<String> {
    ensure!(
        trust.skip_ca_verification || !trust.ca_cert_hashes.is_empty(),
        "give --discovery-token-ca-cert-hash, which `kijabi token create --print-join-command` \
         prints, or --discovery-token-unsafe-skip-ca-verification"
    );
    let client = api_client(server, None, AuthInfo::default())?;
    let maps: Api<ConfigMap> = Api::namespaced(client, "kube-public");
    let info = maps.get("cluster-info").await;
    let is_early = match &info {
        Err(kube::Error::Api(status)) => matches!(status.code, 403 | 404),
        other => other.as_ref().is_ok_and(awaits_first_signature),
    };
    let ca_pem = info
        .with_context(|| format!("cannot read cluster-info from {server}"))
        .and_then(|info| verified(&info.data.unwrap_or_default(), token))
        .map_err(|error| if is_early { error.context(Unfinished) } else { error })?;
    if !trust.ca_cert_hashes.is_empty() {
        check_hashes(&ca_pem, &trust.ca_cert_hashes)?;
    }
    // Fetch again with TLS verification, to prove that the server has a certificate from this CA.
    let client = api_client(server, Some(&ca_pem), AuthInfo::default())?;
    let maps: Api<ConfigMap> = Api::namespaced(client, "kube-public");
    maps.get("cluster-info").await.with_context(|| {
        format!(
            "{server} is not a server of the cluster it describes, or that needs this address as \
             --node-external-ip or --tls-san"
        )
    })?;
    if pem::certificates(&ca_pem)?.len() == 1 {
        return Ok(ca_pem);
    }
    // The hash covers only the first CA, and the token signs whatever is written into cluster-info.
    let first = ca_pem.split_inclusive("-----END CERTIFICATE-----").next().unwrap_or(&ca_pem);
    servers_ca(&bootstrap_client(server, first, token)?).await
}

pub fn bootstrap_client(
    server: &str,
    ca_pem: &str,
    token: &BootstrapToken,
) -> anyhow::Result<Client> {
    let auth = AuthInfo { token: Some(bootstrap_token::text(token).into()), ..AuthInfo::default() };
    api_client(server, Some(ca_pem), auth)
}

/// The CAs in the API server's own files, which any authenticated user may read.
pub async fn servers_ca(client: &Client) -> anyhow::Result<String> {
    let request = http::Request::get("/kijabi/ca.crt").body(Vec::new())?;
    client.request_text(request).await.context("cannot ask the API server for its CAs")
}

/// Fails unless the certificate of `server` chains to one of these CAs.
pub async fn verify_server(server: &str, ca_pem: &str) -> anyhow::Result<()> {
    match api_client(server, Some(ca_pem), AuthInfo::default())?.apiserver_version().await {
        Ok(_) | Err(kube::Error::Api(_)) => Ok(()),
        Err(error) => Err(error).context("the API server cannot be verified with that CA"),
    }
}

/// Fails until machines can join with the token.
pub async fn is_signed(client: &Client, token: &BootstrapToken) -> anyhow::Result<()> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-public");
    verified(&maps.get("cluster-info").await?.data.unwrap_or_default(), token).map(|_| ())
}

/// Verifies the token's signature of `cluster-info`, and returns its CA.
fn verified(data: &BTreeMap<String, String>, token: &BootstrapToken) -> anyhow::Result<String> {
    let kubeconfig = data.get("kubeconfig").context("cluster-info is empty")?;
    let signature = data.get(&format!("jws-kubeconfig-{}", token.id())).with_context(|| {
        format!(
            "the cluster does not know the token {}: it has expired, or is another cluster's",
            token.id()
        )
    })?;
    ensure!(
        *signature == signature::detached(kubeconfig, token),
        "the token {} has not signed cluster-info: its secret part is wrong",
        token.id()
    );
    ca_in(kubeconfig)
}

/// The CAs that the cluster at `server` publishes. Its certificate must chain to one of `known`.
pub async fn published_ca(server: std::net::SocketAddr, known: &str) -> anyhow::Result<String> {
    let client = api_client(server, Some(known), AuthInfo::default())?;
    let info = Api::<ConfigMap>::namespaced(client, "kube-public").get("cluster-info").await?;
    ca_in(info.data.unwrap_or_default().get("kubeconfig").context("cluster-info is empty")?)
}

fn ca_in(kubeconfig: &str) -> anyhow::Result<String> {
    let kubeconfig = Kubeconfig::from_yaml(kubeconfig).context("in cluster-info")?;
    let cluster = kubeconfig.clusters.into_iter().find_map(|named| named.cluster);
    let ca = cluster.and_then(|cluster| cluster.certificate_authority_data);
    let ca = ca.context("cluster-info names no CA")?;
    let ca = STANDARD.decode(ca).context("in its CA")?;
    String::from_utf8(ca).context("in its CA")
}

/// The hash of a certificate's public key (RFC 7469), as `sha256:<hex>`.
pub fn ca_cert_hash(ca_pem: &str) -> anyhow::Result<String> {
    let der = pem::certificates(ca_pem)?.swap_remove(0);
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).context("in the CA")?;
    let hash = digest::digest(&digest::SHA256, certificate.public_key().raw);
    Ok(format!("sha256:{}", base16ct::lower::encode_string(hash.as_ref())))
}

fn check_hashes(ca_pem: &str, wanted: &[String]) -> anyhow::Result<()> {
    if let Some(odd) = wanted.iter().find(|hash| !hash.starts_with("sha256:")) {
        bail!("{odd:?} is not a hash of the form sha256:<hex>");
    }
    let found = ca_cert_hash(ca_pem)?;
    ensure!(
        wanted.iter().any(|hash| hash.eq_ignore_ascii_case(&found)),
        "the cluster's CA has the hash {found}, not the one that was named: this is another cluster, or the connection is intercepted"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> BootstrapToken {
        "abcdef.0123456789abcdef".parse().unwrap()
    }

    #[test]
    fn cluster_info_without_a_valid_token_signature_is_rejected() {
        let mut data = BTreeMap::from([("kubeconfig".to_owned(), "clusters: []".to_owned())]);
        let refused = |data: &_| verified(data, &token()).unwrap_err().to_string();
        assert!(refused(&data).contains("does not know the token abcdef"));
        data.insert("jws-kubeconfig-abcdef".into(), signature::detached("else", &token()));
        assert!(refused(&data).contains("secret part is wrong"));
        data.insert("jws-kubeconfig-abcdef".into(), signature::detached("clusters: []", &token()));
        assert!(refused(&data).contains("names no CA"));
    }
}
