//! Stops a machine whose place has been taken.
//!
//! A former peer has recovered the cluster without it, the cluster has dropped its CA, or a copy of
//! its disk runs in its name. Only answers under its own CAs count. The finding is kept in a file, so
//! that the machine does not come back while the other one reboots.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::future::{join_all, try_join_all};
use tokio::time::{sleep, timeout};

use crate::cluster::access::Access;
use crate::cluster::store::Client as StoreClient;
use crate::cluster::{discovery, peer_port};
use crate::machine::place::{KnownStore, Place};
use crate::machine::settings::Settings;
use crate::machine::{api, layout, pem};

const FILE: &str = "fenced";
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A peer that is off delays the start of the API server by this much.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// An error if the machine has been fenced.
pub(crate) fn check(data: &Path) -> anyhow::Result<()> {
    std::fs::read_to_string(data.join(FILE)).map_or(Ok(()), |why| Err(with_remedy(&why)))
}

fn fence(data: &Path, why: &str) -> anyhow::Error {
    if let Err(error) = kijabi_pki::write_private(&data.join(FILE), why.as_bytes()) {
        tracing::warn!(%error, "cannot record that this machine is fenced");
    }
    with_remedy(why)
}

fn with_remedy(why: &str) -> anyhow::Error {
    anyhow!("{why}; to bring this machine back, run `kijabi reset` and then `kijabi join`")
}

/// Forgets the store and its peers, before a recovery replaces it.
pub(crate) fn forget(data: &Path) -> anyhow::Result<()> {
    let mut place = Place::load(data);
    place.store = None;
    place.save(data)?;
    match std::fs::remove_file(data.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove the file {FILE}")),
    }
}

/// Before the member starts and can vote: an error if the machine is fenced, or if it seems to have
/// moved while its member still runs at the old address.
pub(super) async fn check_start(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    check(data)?;
    let (place, port) = (Place::load(data), settings.plane()?.store_peer_port);
    let Some(id) = place.member else { return Ok(()) };
    let former = place.former.iter().map(|old| SocketAddr::new(*old, port));
    let former = former.filter(|at| place.store.as_ref().is_none_or(|it| it.peers.contains(at)));
    try_join_all(former.map(|at| check_twin(data, at, id))).await.map(drop)
}

async fn check_twin(data: &Path, at: SocketAddr, id: u64) -> anyhow::Result<()> {
    if peer_port::runs_at(data, at, id).await {
        return Err(as_copy(data, at));
    }
    Ok(())
}

pub(super) fn as_copy(data: &Path, of: SocketAddr) -> anyhow::Error {
    fence(data, &format!("this machine is a copy of the one that runs at {}", of.ip()))
}

/// An error if the disk is from before a finished CA rotation. Peers can still be verified, by their
/// cross certificate; they publish another CA and refuse this machine's administrator.
pub(super) async fn check_ca(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let port = settings.plane()?.bind_port;
    let has_dropped = async |server: SocketAddr| {
        let own = std::fs::read_to_string(data.join(layout::PKI_FOLDER).join("ca.crt"))?;
        let theirs = pem::certificates(&discovery::published_ca(server, &own).await?)?;
        if pem::certificates(&own)?.first().is_some_and(|signer| theirs.contains(signer)) {
            return anyhow::Ok(false);
        }
        let asked = api::client_via(data, server).await?.list_core_api_versions().await;
        Ok(matches!(asked, Err(kube::Error::Api(status)) if status.code == 401))
    };
    let peers = Place::load(data).store.into_iter().flat_map(|store| store.peers);
    let others = peers.map(|at| at.ip()).filter(|at| *at != settings.node_ip);
    let answers =
        join_all(others.map(|at| timeout(ANSWER_MAX, has_dropped((at, port).into())))).await;
    if answers.iter().any(|answer| matches!(answer, Ok(Ok(true)))) {
        return Err(fence(
            data,
            "this machine has missed a CA rotation, and the cluster no longer trusts it",
        ));
    }
    Ok(())
}

/// Asks each peer once; an error if the machine has to stop.
pub(super) async fn ask_peers(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let place = Place::load(data);
    let Some(known) = &place.store else { return Ok(()) };
    let others = known.peers.iter().filter(|at| at.ip() != settings.node_ip);
    try_join_all(others.map(|at| ask(data, settings, known, place.member, *at))).await.map(drop)
}

async fn ask(
    data: &Path,
    settings: &Settings,
    known: &KnownStore,
    id: Option<u64>,
    peer: SocketAddr,
) -> anyhow::Result<()> {
    let url =
        format!("https://{}", SocketAddr::new(peer.ip(), settings.plane()?.store_client_port));
    let asked = async {
        let store = StoreClient::connect(&Access::of_machine(data).at(vec![url])).await?;
        anyhow::Ok((store.status().await?.header.unwrap_or_default(), store.members(false).await?))
    };
    let Ok(Ok((theirs, members))) = timeout(ANSWER_MAX, asked).await else { return Ok(()) };
    if members.iter().filter_map(peer_port::address_of).any(|at| at.ip() == settings.node_ip) {
        return Ok(());
    }
    // A recovery raises the revision beyond any that the old store reaches: only one side yields.
    if theirs.cluster_id != known.cluster_id && theirs.revision > known.revision {
        let why =
            format!("the cluster was recovered without this machine, and runs at {}", peer.ip());
        return Err(fence(data, &why));
    }
    let own = members.iter().find(|member| Some(member.id) == id);
    match own.and_then(peer_port::address_of).zip(id) {
        Some((at, id)) => check_twin(data, at, id).await,
        None => Ok(()),
    }
}

/// Keeps asking, since a partition may heal at any time, and resolves with the reason to stop.
pub(super) async fn watch(data: &Path, settings: &Settings) -> anyhow::Error {
    loop {
        // It fails until the member has had a quorum.
        if !matches!(timeout(ANSWER_MAX, remember(data)).await, Ok(Ok(())))
            && let Err(reason) = check_ca(data, settings).await
        {
            return reason;
        }
        sleep(LOOK_EVERY).await;
        if let Err(reason) = ask_peers(data, settings).await {
            return reason;
        }
    }
}

/// Notes this machine's store and its members.
pub(super) async fn remember(data: &Path) -> anyhow::Result<()> {
    let store = StoreClient::connect(&Access::of_machine(data)).await?;
    let own = store.status().await?.header.unwrap_or_default();
    let peers = store.members(false).await?.iter().filter_map(peer_port::address_of).collect();
    let mut place = Place::load(data);
    let same = place.store.take().filter(|known| known.cluster_id == own.cluster_id);
    let revision = same.map_or(own.revision, |known| known.revision);
    place.store = Some(KnownStore { cluster_id: own.cluster_id, revision, peers });
    place.save(data)
}
