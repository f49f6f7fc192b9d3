//! Stops a machine whose place has been taken.
//!
//! A former peer has recovered the cluster without it, the cluster has dropped its CA, or a copy of
//! its disk runs in its name. Only answers under its own CAs count. The finding is kept in a file, so
//! that the machine does not come back while the other one reboots.
//!
//! A cluster that has kept its quorum does not yield to a recovered peer. It writes a claim into that
//! peer's store, whose machines verify it and stop.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::future::{join_all, try_join_all};
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;
use tokio::time::{sleep, timeout};

use super::quorum::Quorum;
use crate::cluster::access::Access;
use crate::cluster::store::Client as StoreClient;
use crate::cluster::{discovery, peer_port};
use crate::machine::place::{KnownStore, Place};
use crate::machine::settings::Settings;
use crate::machine::{api, layout, pem};

const FILE: &str = "fenced";
/// The ids of the copy and of the original follow; the value is the client URL of one of its members.
const CLAIMS: &str = "/kijabi/claims/";
/// A claim that outlived its cause would fence the side that the operator has chosen to keep.
const CLAIM_TTL_SECONDS: i64 = 30;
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
    look(data, settings, &mut Quorum::default()).await
}

/// What a store member says of itself.
struct Answer {
    store: StoreClient,
    header: pb::ResponseHeader,
    members: Vec<pb::Member>,
}

/// `None` if the member does not answer, or if `needs_quorum` and it has none.
async fn ask(access: Access, needs_quorum: bool) -> Option<Answer> {
    let asked = async {
        let store = StoreClient::connect(&access).await?;
        let header = store.status().await?.header.unwrap_or_default();
        anyhow::Ok(Answer { header, members: store.members(needs_quorum).await?, store })
    };
    timeout(ANSWER_MAX, asked).await.ok()?.ok()
}

async fn look(data: &Path, settings: &Settings, quorum: &mut Quorum) -> anyhow::Result<()> {
    let Some(KnownStore { cluster_id, mut peers, .. }) = Place::load(data).store else {
        return Ok(());
    };
    peers.retain(|at| at.ip() != settings.node_ip);
    let (own, port) = (Access::of_machine(data), settings.plane()?.store_client_port);
    let url = |address| format!("https://{}", SocketAddr::new(address, port));
    let answers = join_all(peers.iter().map(|at| ask(own.at(vec![url(at.ip())]), false)));
    let (answers, agreed, claimed) =
        tokio::join!(answers, ask(own.clone(), true), check_claims(data, cluster_id));
    claimed?;

    let (mut place, now) = (Place::load(data), clock::wall_ms());
    if let Some(known) = place.store.as_mut().filter(|_| agreed.is_some()) {
        let ids = answers.iter().map(|answer| answer.as_ref().map(|it| it.header.cluster_id));
        let members = peers.iter().copied().zip(ids.map(|id| id == Some(cluster_id)));
        quorum.confirm(now, members, &mut known.absences);
        if let Err(error) = place.save(data) {
            tracing::debug!("cannot record which members are absent: {error:#}");
        }
    }
    let Some(known) = &place.store else { return Ok(()) };
    for (peer, answer) in peers.into_iter().zip(answers) {
        let Some(Answer { store, header, members }) = answer else { continue };
        if members.iter().filter_map(peer_port::address_of).any(|at| at.ip() == settings.node_ip) {
            continue;
        }
        // A recovery raises the revision to the time in microseconds: only the older side decides.
        if header.cluster_id != cluster_id && header.revision > known.revision {
            let claim = format!("{CLAIMS}{:x}/{cluster_id:x}", header.cluster_id);
            let began = header.revision.unsigned_abs() / 1_000;
            if !quorum.has_outlasted(peer, began, now, &known.absences) {
                // Another member may have seen more than this one.
                if matches!(timeout(ANSWER_MAX, store.get(&claim)).await, Ok(Ok(None))) {
                    return Err(as_replaced(data, peer));
                }
            } else if agreed.is_some() {
                tracing::warn!(at = %peer.ip(), "a copy of this cluster runs: `kijabi reset` there");
                let claiming = async {
                    let lease = store.grant_lease(CLAIM_TTL_SECONDS).await?;
                    store.put(claim.as_bytes(), url(settings.node_ip).into(), lease).await
                };
                // The next look tries again.
                let _ = timeout(ANSWER_MAX, claiming).await;
            }
        } else if let Some(own) = members.iter().find(|member| Some(member.id) == place.member)
            && let Some(at) = peer_port::address_of(own)
        {
            check_twin(data, at, own.id).await?;
        }
    }
    Ok(())
}

/// An error if this machine's store is a copy of one that has claimed so, and that has a quorum now.
async fn check_claims(data: &Path, cluster_id: u64) -> anyhow::Result<()> {
    let (own, prefix) = (Access::of_machine(data), format!("{CLAIMS}{cluster_id:x}/"));
    let claims = async { StoreClient::connect(&own).await?.below(&prefix).await };
    for claim in timeout(ANSWER_MAX, claims).await.into_iter().flatten().flatten() {
        let url = String::from_utf8_lossy(&claim.value).into_owned();
        let original = ask(own.at(vec![url.clone()]), true).await;
        if original.is_some_and(|it| claim.key == format!("{prefix}{:x}", it.header.cluster_id)) {
            let why =
                format!("this machine runs a copy of a cluster that has kept its quorum at {url}");
            return Err(with_own_writes(data, &why));
        }
    }
    Ok(())
}

fn as_replaced(data: &Path, by: SocketAddr) -> anyhow::Error {
    with_own_writes(
        data,
        &format!("the cluster was recovered without this machine, and runs at {}", by.ip()),
    )
}

fn with_own_writes(data: &Path, why: &str) -> anyhow::Error {
    let why = format!(
        "{why} (this machine may have writes that the other side lacks: to go on with those instead, \
         stop the other side, delete {} and start kijabi)",
        data.join(FILE).display()
    );
    fence(data, &why)
}

/// Keeps asking, since a partition may heal at any time, and resolves with the reason to stop.
pub(super) async fn watch(data: &Path, settings: &Settings) -> anyhow::Error {
    let mut quorum = Quorum::default();
    loop {
        // It fails until the member has had a quorum.
        if !matches!(timeout(ANSWER_MAX, remember(data)).await, Ok(Ok(())))
            && let Err(reason) = check_ca(data, settings).await
        {
            return reason;
        }
        if let Err(reason) = look(data, settings, &mut quorum).await {
            return reason;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Notes this machine's store and its members.
pub(super) async fn remember(data: &Path) -> anyhow::Result<()> {
    let store = StoreClient::connect(&Access::of_machine(data)).await?;
    let own = store.status().await?.header.unwrap_or_default();
    let peers = store.members(false).await?.iter().filter_map(peer_port::address_of).collect();
    let mut place = Place::load(data);
    let same = place.store.take().filter(|known| known.cluster_id == own.cluster_id);
    let (revision, absences) =
        same.map_or((own.revision, Vec::new()), |it| (it.revision, it.absences));
    place.store = Some(KnownStore { cluster_id: own.cluster_id, revision, peers, absences });
    place.save(data)
}
