//! Fences a machine that has been replaced.
//!
//! That is when a former peer recovered the cluster without it, the cluster dropped its CA, or a
//! clone of its disk runs under its name. Only responses verified by its own CAs count. The
//! decision is persisted, so that the machine does not come back while the other one reboots.
//!
//! A store that has had a quorum since the recovery is never fenced: it may have writes of its own,
//! so the operator chooses a side.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::future::{join_all, try_join_all};
use kijabi_common::clock;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::cluster::split::{self, RESPONSE_TIMEOUT};
use kijabi_lifecycle::cluster::{discovery, peer_port};
use kijabi_lifecycle::machine::address_state::{AddressState, KnownStore};
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{api, layout, pem};
use tokio::time::{sleep, timeout};

const FILE: &str = "fenced";
/// Part of the reason if the machine was fenced for another store. Earlier releases write it, too.
const OWN_WRITES: &str = "this machine may have writes that the other side lacks";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A member that has run is fenced only after so long without a quorum: it may be slow, or electing.
pub(super) const QUORUM_GRACE: Duration = Duration::from_secs(30);

/// Fails if the machine has been fenced.
pub(crate) fn check(data: &Path) -> anyhow::Result<()> {
    std::fs::read_to_string(data.join(FILE)).map_or(Ok(()), |why| Err(with_remedy(&why)))
}

/// Whether the machine was fenced as one side of a split cluster.
pub(crate) fn has_own_writes(data: &Path) -> bool {
    std::fs::read_to_string(data.join(FILE)).is_ok_and(|why| why.contains(OWN_WRITES))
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
    let mut state = AddressState::edit(data);
    state.store = None;
    state.save()?;
    match std::fs::remove_file(data.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove the file {FILE}")),
    }
}

/// Before the member starts and can vote: an error if the machine is fenced or replaced, or if it
/// seems to have moved while its member still runs at the old address.
pub(super) async fn check_start(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    check(data)?;
    check_peers(data, settings, true).await?;
    let (state, port) = (AddressState::load(data), settings.plane()?.store_peer_port);
    let Some(id) = state.member else { return Ok(()) };
    let former = state.former.iter().map(|old| SocketAddr::new(*old, port));
    let former = former.filter(|at| state.store.as_ref().is_none_or(|it| it.peers.contains(at)));
    try_join_all(former.map(|at| check_clone(data, at, id))).await.map(drop)
}

async fn check_clone(data: &Path, at: SocketAddr, id: u64) -> anyhow::Result<()> {
    if peer_port::runs_at(data, at, id).await {
        return Err(as_copy(data, at));
    }
    Ok(())
}

pub(super) fn as_copy(data: &Path, of: SocketAddr) -> anyhow::Error {
    fence(data, &format!("this machine is a copy of the one that runs at {}", of.ip()))
}

/// Fails if the disk is from before a finished CA rotation. Peers can still be verified, by their
/// cross certificate; they publish another CA and refuse this machine's administrator.
pub(super) async fn check_ca(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let port = settings.plane()?.bind_port;
    let has_dropped = async |server: SocketAddr| {
        let own = std::fs::read_to_string(data.join(layout::PKI_DIR).join("ca.crt"))?;
        let theirs = pem::certificates(&discovery::published_ca(server, &own).await?)?;
        if pem::certificates(&own)?.first().is_some_and(|signer| theirs.contains(signer)) {
            return anyhow::Ok(false);
        }
        let asked = api::client_via(data, server).await?.list_core_api_versions().await;
        Ok(matches!(asked, Err(kube::Error::Api(status)) if status.code == 401))
    };
    let peers = AddressState::load(data).store.into_iter().flat_map(|store| store.peers);
    let others = peers.map(|at| at.ip()).filter(|at| *at != settings.node_ip);
    let answers =
        join_all(others.map(|at| timeout(RESPONSE_TIMEOUT, has_dropped((at, port).into())))).await;
    if answers.iter().any(|answer| matches!(answer, Ok(Ok(true)))) {
        return Err(fence(
            data,
            "this machine has missed a CA rotation, and the cluster no longer trusts it",
        ));
    }
    Ok(())
}

async fn has_quorum(data: &Path) -> bool {
    let asked = async { anyhow::Ok(access::own_member(data).await?.members().await?) };
    matches!(timeout(RESPONSE_TIMEOUT, asked).await, Ok(Ok(_)))
}

/// Asks each peer once, and returns whether this store has a quorum; an error if the machine has to stop.
async fn check_peers(data: &Path, settings: &Settings, may_yield: bool) -> anyhow::Result<bool> {
    let AddressState { store: Some(known), member, .. } = AddressState::load(data) else {
        return Ok(false);
    };
    let (now, mut other_side) = (clock::wall_ms(), Vec::new());
    let (answers, has_quorum) =
        tokio::join!(split::ask_all(data, settings, &known), has_quorum(data));
    let present = 1 + answers.iter().filter(|it| it.includes(settings)).count();
    for answer in &answers {
        if let Some(other) = answer.other_side(settings, &known).await {
            if other.is_newer && has_quorum {
                // The next check retries.
                let _ = answer.notify(settings, &known).await;
            } else if other.is_newer
                && may_yield
                && known.quorum_ms < answer.began_ms()
                && answer.lacks_notice(&known).await
            {
                return Err(as_replaced(data, other.address));
            }
            if !known.other_side.contains(&other) {
                tracing::warn!("{other}; see `kijabi status`");
            }
            other_side.push(other);
        } else if !answer.includes(settings)
            && let Some(own) = answer.members.iter().find(|it| Some(it.id) == member)
            && let Some(at) = peer_port::address_of(own)
        {
            check_clone(data, at, own.id).await?;
        }
    }
    let mut state = AddressState::edit(data);
    if let Some(store) = &mut state.store {
        store.other_side = other_side;
        if has_quorum && present < store.peers.len() {
            store.quorum_ms = now;
        }
    }
    if let Err(error) = state.save() {
        tracing::debug!("cannot record the state of the store: {error:#}");
    }
    Ok(has_quorum)
}

fn as_replaced(data: &Path, by: IpAddr) -> anyhow::Error {
    let why = format!(
        "the cluster was recovered without this machine, and runs at {by} ({OWN_WRITES}: to go on with \
         those instead, stop the other side, delete {} and start kijabi)",
        data.join(FILE).display()
    );
    fence(data, &why)
}

/// Keeps checking, since a partition may heal at any time, and resolves with the reason to stop.
pub(super) async fn watch(data: &Path, settings: &Settings, grace: Duration) -> anyhow::Error {
    let mut last_quorum = clock::now();
    loop {
        // It fails until the member has had a quorum.
        if !matches!(timeout(RESPONSE_TIMEOUT, remember(data)).await, Ok(Ok(())))
            && let Err(reason) = check_ca(data, settings).await
        {
            return reason;
        }
        match check_peers(data, settings, last_quorum.elapsed() >= grace).await {
            Ok(true) => last_quorum = clock::now(),
            Ok(false) => {}
            Err(reason) => return reason,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Notes this machine's store and its members.
pub(super) async fn remember(data: &Path) -> anyhow::Result<()> {
    let store = access::own_member(data).await?;
    let own = store.status().await?.header.unwrap_or_default();
    let peers =
        store.member_list(false).await?.members.iter().filter_map(peer_port::address_of).collect();
    let mut state = AddressState::edit(data);
    let same = state.store.take().filter(|known| known.cluster_id == own.cluster_id);
    let (revision, quorum_ms, other_side) =
        same.map_or((own.revision, 0, Vec::new()), |it| (it.revision, it.quorum_ms, it.other_side));
    state.store =
        Some(KnownStore { cluster_id: own.cluster_id, revision, peers, quorum_ms, other_side });
    state.save()
}
