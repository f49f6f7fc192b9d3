//! Refuses a member's first start with this release while a peer is older than the previous one.
//!
//! Later starts do not ask, so that one forgotten machine cannot keep the others down. Its
//! heartbeats are refused instead.

use std::time::Duration;

use futures::future::join_all;
use kijabi_common::release;

use super::repair::{self, PeersFile};
use super::start_error::StartCause;
use crate::base::identity::Identity;
use crate::base::ids::MemberId;
use crate::cluster::rpc::MembershipRpc;
use crate::config::Config;
use crate::replication::peer::reads;
use crate::store::files::MemberFiles;

/// A peer that is starting itself does not answer, and must not hold this one up.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs before the log and the state are opened.
pub(super) async fn check(
    config: &Config,
    identity: Identity,
    remote: &MembershipRpc,
) -> Result<(), StartCause> {
    let saved = PeersFile::load(&MemberFiles::from_config(config));
    if !saved.map_or(identity.joined, |it| it.release != release::OWN) {
        return Ok(());
    }
    let urls = repair::repair_peers(config).map(|it| it.urls).unwrap_or_default();
    let answers = join_all(urls.chunks(1).map(|url| is_older(url, identity, remote))).await;
    match urls.into_iter().zip(answers).find(|(_, is_older)| *is_older) {
        Some((url, _)) => Err(StartCause::OlderPeer(url)),
        None => Ok(()),
    }
}

/// Peers do not name their release, but the stream of reads came with 0.5.0.
async fn is_older(url: &[String], identity: Identity, remote: &MembershipRpc) -> bool {
    let Ok(listed) = remote.members(url, MemberId(0), TIMEOUT).await else { return false };
    let Some(peer) = listed.members.iter().find(|it| it.peer_ur_ls.contains(&url[0])) else {
        return false;
    };
    let asking = reads::is_unimplemented(remote.channel(url), identity, MemberId(peer.id));
    tokio::time::timeout(TIMEOUT, asking).await.unwrap_or(false)
}
