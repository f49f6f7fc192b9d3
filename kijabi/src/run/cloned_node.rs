//! Fences a worker while a clone of its disk runs as the same Node, which would run each pod twice.
//!
//! The one that starts later yields. The proof is the node's serving certificate at another address.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kijabi_lifecycle::machine::address_state::{self, AddressState};
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::identity::NodeIdentity;
use kijabi_lifecycle::machine::settings::Settings;
use kube::config::AuthInfo;
use kube::{Api, Client};
use tokio::time::timeout;

use super::fence;

/// Static pods start later by this much if the API does not answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Before the Node is written: an error if the worker is fenced, or its Node is another machine's.
pub(super) async fn check_start(
    data: &Path,
    settings: &Settings,
    server: SocketAddr,
) -> anyhow::Result<()> {
    fence::check(data)?;
    let registered = async {
        let nodes = Api::<Node>::all(NodeIdentity::new(data).client(server).ok()?);
        api::agent_of(&nodes.get(&settings.node_name).await.ok()?)
    };
    let former =
        AddressState::load(data).former.first().map(|old| (*old, settings.kubelet_port).into());
    match timeout(RESPONSE_TIMEOUT, registered).await.ok().flatten().or(former) {
        Some(at) => check(data, settings, at).await,
        None => Ok(()),
    }
}

/// Handles clones that started while partitioned. The one that moved away from the other's address
/// yields when the other writes the Node.
pub(super) async fn watch(data: &Path, settings: &Settings, client: &Client) -> anyhow::Error {
    let former = AddressState::load(data).former;
    if !former.is_empty() {
        let nodes = Api::<Node>::all(client.clone());
        let mut changes = kijabi_client::watch::object_paced(nodes, &settings.node_name);
        while let Some(change) = changes.next().await {
            let at = change.ok().flatten().and_then(|node| api::agent_of(&node));
            if let Some(at) = at.filter(|at| former.contains(&at.ip()))
                && let Err(reason) = check(data, settings, at).await
            {
                return reason;
            }
        }
    }
    std::future::pending().await
}

async fn check(data: &Path, settings: &Settings, at: SocketAddr) -> anyhow::Result<()> {
    if at.ip() == settings.node_ip
        || address_state::assigned().iter().any(|own| at.ip() == own.net.addr())
    {
        return Ok(());
    }
    let ca_pem = NodeIdentity::new(data).ca_pem()?;
    let mut config = api::api_config(at, Some(&ca_pem), AuthInfo::default())?;
    config.tls_server_name = Some(settings.node_name.clone());
    let (client, request) =
        (api::plain_client(&config)?, http::Request::get("/healthz").body(Vec::new().into())?);
    match timeout(RESPONSE_TIMEOUT, client.send(request)).await {
        Ok(Ok(_)) => Err(fence::as_copy(data, at)),
        _ => Ok(()),
    }
}
