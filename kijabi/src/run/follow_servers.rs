//! Keeps the balancer's list of API servers in line with the Service `kubernetes`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::servers::Servers;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::side::Side;
use kube::Client;

use super::balancer::Balancer;
use super::probe::{Health, Probe, RESPONSE_TIMEOUT};

/// How often a worker checks that it has a ready API server.
const SEARCH_PAUSE: Duration = Duration::from_secs(5);

/// Sends every change to the balancer until shutdown.
pub(super) async fn follow(
    servers: Servers,
    client: Client,
    balancer: Balancer,
    shutdown: Shutdown,
) {
    let mut changes = servers.lists(client);
    // After a restore the slice can name only dead servers. So the one in use stays in the file,
    // for the next start, until a listed one has taken its place.
    let (mut listed, mut unlisted) = (Vec::new(), None::<SocketAddr>);
    loop {
        let change = tokio::select! {
            () = shutdown.wait() => return,
            change = changes.next() => change,
            () = balancer.uses_one_of(servers.in_order(listed.clone())), if unlisted.is_some() => {
                unlisted = None;
                take(&servers, &listed, &balancer);
                continue;
            }
        };
        let Some(change) = change else { return };
        listed = change;
        let known = servers.in_order(listed.clone());
        unlisted = balancer.in_use().filter(|used| !known.contains(used));
        save(&servers, &[&listed[..], unlisted.as_slice()].concat());
        balancer.set_servers(known);
    }
}

/// On a worker: resolves when no listed server is ready but one of the fallbacks is, which is
/// then the list, or when a listed one has gone back to an older store. The roles have to restart.
pub(super) async fn fall_back(
    servers: &Servers,
    data: &Path,
    settings: &Settings,
    ca_pem: &str,
    balancer: &Balancer,
) -> anyhow::Result<()> {
    let probe = Probe::new(ca_pem)?;
    let side = Side { data, node_name: &settings.node_name, ca_pem };
    // The server whose revision is recorded, until it is next not ready.
    let mut noted = None;
    loop {
        tokio::time::sleep(SEARCH_PAUSE).await;
        let is_served = async || match balancer.in_use() {
            Some(used) => probe.check(used, RESPONSE_TIMEOUT).await == Health::Ready,
            None => false,
        };
        if is_served().await {
            if let Some(used) =
                balancer.in_use().filter(|it| noted != Some(*it) || side.misses_a_master())
            {
                match side.note(used).await {
                    Some(true) => return Ok(()),
                    found => noted = found.map(|_| used),
                }
            }
            continue;
        }
        noted = None;
        // Probe the listed servers last, with the same timeout: all may have just come back.
        if let Some(server) = side.first_ready(servers.fallbacks(settings).await).await
            && api::first_ready(servers.known(&settings.api_servers), ca_pem).await.is_none()
            && !is_served().await
        {
            tracing::info!(%server, "no listed API server is ready, but this one is");
            if servers.replace(&[server]).is_ok() {
                return Ok(());
            }
            // With a full disk, a restart would read the old list.
            balancer.set_servers(vec![server]);
        }
    }
}

/// Uses these servers from now on.
pub(super) fn take(servers: &Servers, found: &[SocketAddr], balancer: &Balancer) {
    if found.is_empty() {
        return;
    }
    save(servers, found);
    balancer.set_servers(servers.in_order(found.to_vec()));
}

fn save(servers: &Servers, found: &[SocketAddr]) {
    if let Err(error) = servers.replace(found) {
        tracing::warn!(%error, "cannot save the API servers' addresses");
    }
}
