//! Announces a control plane machine's new address to the cluster.
//!
//! The store's membership is updated through a member that has a quorum. Workers learn it from the
//! API; those that reach no API server get a hint on UDP port 10250. Hints are untrusted: the
//! worker verifies the certificate at that address.

use std::convert::Infallible;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::ip::OfFamily as _;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::cluster::survey::other_endpoints;
use kijabi_lifecycle::cluster::{cluster_info, peer_port};
use kijabi_lifecycle::machine::address_state::AddressState;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::servers::Servers;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::side::Side;
use kijabi_store_client::Connection;
use kube::api::ListParams;
use kube::{Api, Client};
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

use super::balancer::Balancer;
use super::probe::{Health, Probe, RESPONSE_TIMEOUT};

/// An update first waits for silence at the old address.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(1);
/// The prefix of a hint; the API server's port follows.
const HINT: &[u8] = b"kijabi-api-server ";
/// A worker that has lost the API stays Ready for a while, so the first rounds go to all workers.
const FIRST_ROUNDS: u32 = 30;
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LATER_PAUSE: Duration = Duration::from_secs(15);

/// Replaces a former address of this machine in its member's peer URL. The member cannot start before
/// that, unless it leads; once it serves, its id is noted for the next time.
pub(super) async fn update_peer_url(data: &Path, settings: &Settings) -> Infallible {
    let own = access::of_machine(data);
    loop {
        let noted = async {
            let store = own.any().await?;
            let id = store.member_id().await?;
            {
                let mut state = AddressState::edit(data);
                state.member = Some(id);
                state.save()?;
            }
            update_member(data, &store, &AddressState::load(data), settings).await
        };
        let state = AddressState::load(data);
        let others = other_endpoints(data, settings).into_iter();
        let others = others.filter(|_| !state.former.is_empty()).map(|url| own.at(vec![url]));
        // One after the other: a second update would be refused while the first one is applied.
        for other in others {
            let told = async { update_member(data, &other.any().await?, &state, settings).await };
            if matches!(timeout(UPDATE_TIMEOUT, told).await, Ok(Ok(()))) {
                break;
            }
        }
        if matches!(timeout(UPDATE_TIMEOUT, noted).await, Ok(Ok(()))) {
            pending::<Infallible>().await;
        }
        sleep(PAUSE).await;
    }
}

async fn update_member(
    data: &Path,
    store: &Connection,
    state: &AddressState,
    settings: &Settings,
) -> anyhow::Result<()> {
    let port = settings.plane()?.store_peer_port;
    let url = |address: IpAddr| format!("https://{}", SocketAddr::new(address, port));
    // By its id, not its name: another machine may have taken this one's place meanwhile.
    let own = store.members().await?.into_iter().find(|member| Some(member.id) == state.member);
    let Some(own) = own else { return Ok(()) };
    if state.former.iter().any(|old| own.peer_ur_ls == [url(*old)]) {
        if let Some(old) = peer_port::address_of(&own) {
            let is_copy = peer_port::runs_at(data, old, own.id).await;
            anyhow::ensure!(!is_copy, "the member still runs at {old}");
        }
        store.update(own.id, vec![url(settings.node_ip)]).await?;
        tracing::info!(url = url(settings.node_ip), "the store knows this machine's new address");
    }
    Ok(())
}

/// If this machine's address has ever changed, publishes `own` for joining machines and sends hints
/// to the workers that may not know it.
pub(super) async fn notify_workers(data: &Path, admin: &Client, own: SocketAddr) -> Infallible {
    let former = AddressState::load(data).former;
    let former: Vec<_> = former.into_iter().map(|old| SocketAddr::new(old, own.port())).collect();
    if former.is_empty() {
        pending::<Infallible>().await;
    }
    let (mut rounds, mut is_described) = (0, false);
    loop {
        is_described =
            is_described || cluster_info::update_address(admin, &former, own).await.is_ok();
        match send_hints(admin, own, rounds < FIRST_ROUNDS).await {
            Ok(()) => rounds = FIRST_ROUNDS.min(rounds + 1),
            Err(error) => tracing::debug!("cannot tell the workers of this address: {error:#}"),
        }
        sleep(if rounds < FIRST_ROUNDS { FIRST_PAUSE } else { LATER_PAUSE }).await;
    }
}

async fn send_hints(admin: &Client, own: SocketAddr, to_all: bool) -> anyhow::Result<()> {
    let workers = ListParams::default().labels("!node-role.kubernetes.io/control-plane");
    let workers = Api::<Node>::all(admin.clone()).list(&workers.match_any()).await?;
    let socket = UdpSocket::bind((own.ip(), 0)).await?;
    let hint = [HINT, &own.port().to_be_bytes()].concat();
    let lost = workers.items.into_iter().filter(|node| to_all || api::ready(node).is_err());
    for worker in lost.filter_map(|node| api::agent_of(&node)) {
        // An unreachable worker gets the next hint.
        let _ = socket.send_to(&hint, worker).await;
    }
    Ok(())
}

/// On a worker, switches to a hinted API server if no other one is ready.
pub(super) async fn take_hints(
    data: &Path,
    settings: &Settings,
    ca_pem: &str,
    to: &Balancer,
) -> Infallible {
    if let Err(error) = listen(data, settings, ca_pem, to).await {
        tracing::warn!("this node will not notice if all API servers move: {error:#}");
    }
    pending().await
}

async fn listen(
    data: &Path,
    settings: &Settings,
    ca_pem: &str,
    balancer: &Balancer,
) -> anyhow::Result<()> {
    let (port, probe) = (settings.kubelet_port, Probe::new(ca_pem)?);
    let socket = UdpSocket::bind((settings.node_ip.family().unspecified(), port)).await;
    let socket = socket.with_context(|| format!("cannot listen on UDP port {port}"))?;
    let (servers, mut packet) = (Servers::new(data, None, &settings.node_name), [0; 64]);
    let side = Side { data, node_name: &settings.node_name, ca_pem };
    loop {
        let (length, from) = socket.recv_from(&mut packet).await?;
        let Some(&[high, low]) = packet[..length].strip_prefix(HINT) else { continue };
        let server = SocketAddr::new(from.ip().to_canonical(), u16::from_be_bytes([high, low]));
        let mut known = servers.known(&settings.api_servers);
        if known.contains(&server) {
            continue;
        }
        let seen = join_all(known.iter().map(|one| probe.check(*one, RESPONSE_TIMEOUT))).await;
        if !seen.contains(&Health::Ready) && side.is_other(server).await == Some(false) {
            tracing::info!(%server, "an API server has a new address");
            known.push(server);
            super::follow_servers::take(&servers, &known, balancer);
        }
        sleep(PAUSE).await;
    }
}
