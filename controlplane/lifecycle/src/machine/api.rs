//! Builds this machine's API clients, and waits for the API server to be ready.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kijabi_client::transport::RetryAfter;
use kijabi_client::transport::tls;
use kijabi_common::clock;
use kube::Client;
use kube::client::{Body, ConfigExt as _};
use kube::config::AuthInfo;

use super::settings::Settings;
use super::{layout, pem, service};
use crate::kubeconfig;

/// How long the roles may take to come up.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const READY_POLL: Duration = Duration::from_millis(200);
/// How long to wait for the cluster to answer, or for its store to accept another member, which it
/// does one at a time.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);
pub const CLUSTER_POLL: Duration = Duration::from_millis(500);
/// The timeout for verifying that a server belongs to this cluster.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes have certificates of the same CA for their addresses, but none for this name.
pub(super) const API_NAME: &str = "kubernetes.default.svc";

/// A client of the API server at `server`. Without a CA it skips TLS verification, so the caller
/// must verify responses by other means.
pub fn api_client(
    server: impl std::fmt::Display,
    ca_pem: Option<&str>,
    auth: AuthInfo,
) -> anyhow::Result<Client> {
    plain_client(&api_config(server, ca_pem, auth)?).context("cannot create an API client")
}

/// A client over HTTP/1.1 without timeouts of its own. Unlike kube's, it verifies certificates as Go does.
pub fn plain_client(config: &kube::Config) -> anyhow::Result<Client> {
    let identity = tls::identity(&config.auth_info).map_err(anyhow::Error::from_boxed)?;
    let names = tls::server_names(config).map_err(anyhow::Error::from_boxed)?;
    let tcp = kijabi_net::http::tcp(config.connect_timeout);
    let connector =
        hyper_rustls::HttpsConnector::new(tcp, tls::settings(config, identity)?, false, names);
    let pool = kijabi_net::http::client().build::<_, Body>(connector);
    let retry = config
        .default_retry
        .then(|| tower::retry::RetryLayer::new(RetryAfter::with_patient_reads()));
    let service = tower::ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(retry)
        .option_layer(config.auth_layer()?)
        .map_err(tower::BoxError::from)
        .service(pool);
    Ok(Client::new(service, config.default_namespace.clone()))
}

pub fn api_config(
    server: impl std::fmt::Display,
    ca_pem: Option<&str>,
    auth: AuthInfo,
) -> anyhow::Result<kube::Config> {
    let url = format!("https://{server}").parse().context("an address is part of a URL")?;
    let mut config = kube::Config::new(url);
    match ca_pem {
        Some(ca_pem) => config.root_cert = Some(pem::certificates(ca_pem)?),
        None => config.accept_invalid_certs = true,
    }
    config.auth_info = auth;
    config.connect_timeout = Some(std::time::Duration::from_secs(5));
    Ok(config)
}

/// The administrator's client of the cluster that this machine belongs to.
pub async fn client(data: &Path) -> anyhow::Result<Client> {
    // The kubeconfig may name a load balancer that does not work yet, or any more.
    match Settings::load(data)?.and_then(|settings| settings.control_plane) {
        Some(plane) => client_via(data, ([127, 0, 0, 1], plane.bind_port).into()).await,
        None => {
            let client =
                kubeconfig::client_of_file(&data.join(layout::ADMIN_KUBECONFIG), None).await;
            client.context("run this on a control plane machine")
        }
    }
}

/// The administrator's client of one API server.
pub async fn client_via(data: &Path, server: SocketAddr) -> anyhow::Result<Client> {
    kubeconfig::connect(admin_config(data, server).await?, None)
}

pub(super) async fn admin_config(data: &Path, server: SocketAddr) -> anyhow::Result<kube::Config> {
    let path = data.join(layout::ADMIN_KUBECONFIG);
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}", path.display()))?;
    kubeconfig::config(&text, Some(server)).await
}

/// Waits until this machine's API server is ready, and returns the administrator's client of it.
pub async fn wait_for_api(data: &Path) -> anyhow::Result<Client> {
    until("the API server", data, async || {
        let client = client(data).await?;
        is_ready(&client).await?;
        Ok(client)
    })
    .await
}

/// Fails if the API server is not ready.
pub async fn is_ready(client: &Client) -> anyhow::Result<()> {
    client.request_text(http::Request::get("/readyz").body(Vec::new())?).await?;
    Ok(())
}

/// Whether the API server at this address is ready; `None` unless one with these CAs answers there.
pub async fn readiness(server: SocketAddr, ca_pem: &str) -> Option<bool> {
    let mut config = api_config(server, Some(ca_pem), AuthInfo::default()).ok()?;
    (config.tls_server_name, config.default_retry) = (Some(API_NAME.to_owned()), false);
    let client = plain_client(&config).ok()?;
    let request = http::Request::get("/readyz?exclude=kms-providers").body(Body::empty()).ok()?;
    let ready = tokio::time::timeout(VERIFY_TIMEOUT, client.send(request));
    // Without a quorum, only this one is answered in time.
    let there = tokio::time::timeout(VERIFY_TIMEOUT, client.apiserver_version());
    match tokio::join!(ready, there) {
        (Ok(Ok(answer)), _) => Some(answer.status().is_success()),
        (_, Ok(Ok(_))) => Some(false),
        _ => None,
    }
}

/// The first of these addresses at which an API server with these CAs says that it is ready.
pub async fn first_ready(
    servers: impl IntoIterator<Item = SocketAddr>,
    ca_pem: &str,
) -> Option<SocketAddr> {
    let ask = |server| async move { readiness(server, ca_pem).await?.then_some(server) };
    let answers: FuturesUnordered<_> = servers.into_iter().map(ask).collect();
    answers.filter_map(std::future::ready).next().await
}

/// Fails if the Node is not ready.
pub fn ready(node: &Node) -> anyhow::Result<()> {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.into_iter().find(|condition| condition.type_ == "Ready");
    let ready = ready.context("the Node has no status yet")?;
    ensure!(ready.status == "True", "{}", ready.message.as_deref().unwrap_or("not ready"));
    Ok(())
}

/// Retries until success or timeout. The error has the last failure and points to the log.
pub async fn until<T>(
    what: &str,
    data: &Path,
    attempt: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = clock::now() + READY_TIMEOUT;
    loop {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) if clock::now() >= deadline => {
                return Err(error.context(format!(
                    "{what} was not ready within {} s; see {} or `journalctl -u kijabi`",
                    READY_TIMEOUT.as_secs(),
                    service::log(data).display()
                )));
            }
            Err(_) => tokio::time::sleep(READY_POLL).await,
        }
    }
}

/// Retries a store operation: another machine may be joining, or an election may be in progress.
pub async fn until_done<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = clock::now() + CLUSTER_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if clock::now() < deadline => tokio::time::sleep(CLUSTER_POLL).await,
            result => return result,
        }
    }
}

/// Where a Node's agent listens.
pub fn agent_of(node: &Node) -> Option<SocketAddr> {
    let status = node.status.as_ref()?;
    let port = status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
    let address = status.addresses.as_ref()?.iter().find(|one| one.type_ == "InternalIP")?;
    Some(SocketAddr::new(address.address.parse().ok()?, port.try_into().ok()?))
}

/// When a node last renewed its Lease, by its own clock.
pub async fn last_heartbeat(client: &Client, node: &str) -> kube::Result<Option<jiff::Timestamp>> {
    let lease =
        kube::Api::<Lease>::namespaced(client.clone(), "kube-node-lease").get_opt(node).await?;
    Ok(lease.and_then(|lease| Some(lease.spec?.renew_time?.0)))
}
