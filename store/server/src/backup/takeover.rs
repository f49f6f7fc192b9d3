//! Taking over the data of an etcd member that ran alone or was just restored, at a start on it.
//!
//! Owns: for whom that is right, and the steps. Must not know: what else there may be in a data
//! folder (`member/folder.rs`). A newcomer's trap: etcd's folder `member` keeps its name until ours
//! is whole. A start that was cut off before that begins anew; after it, ours only has to get its
//! place ([`place`]).

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;

use kijabi_disk::etcd_wal::{self, Membership, Summary};
use kijabi_disk::state::State;
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::wal;
use kijabi_machine::exchange::Bucket;

use super::restore::{Founders, PLACE, Raise, STAGING, build, fingerprint};
use super::{BackupError, HashCheck, Import, Restored, Source, in_place};
use crate::config::Config;
use crate::identity::{self, Identity};
use crate::replication::consensus::Peer;

/// What etcd's folder `member` is called afterwards; a number follows if that is taken.
pub(crate) const KEPT: &str = "member.etcd";

/// Why data of etcd's is not taken over; one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    /// It cannot be read, or there is no room for a copy.
    #[error("the data of etcd in {} cannot be taken over, and is as it was: {why}", dir.display())]
    Failed {
        /// The data folder.
        dir: PathBuf,
        /// Why.
        why: BackupError,
    },
    /// The others have logs of their own, which may be ahead of this one.
    #[error(
        "{} has the data of one of {members} members of an etcd cluster, and they cannot be taken over one by one. {steps}",
        dir.display()
    )]
    Cluster {
        /// The data folder.
        dir: PathBuf,
        /// How many they are.
        members: usize,
        /// What to do instead.
        steps: String,
    },
    /// It has no cluster any more.
    #[error(
        "the etcd member in {0} was removed from its cluster: remove {0}/member to start afresh"
    )]
    Removed(String),
}

/// What etcd's database says of a member.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(default)]
struct Row {
    id: u64,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
}

impl Row {
    fn parse(json: &[u8]) -> Option<(u64, Peer)> {
        let Self { id, name, peer_urls } = serde_json::from_slice(json).ok()?;
        Some((id, Peer { name, peer_urls: peer_urls?, learner: false }))
    }
}

/// Makes a member of ours out of the etcd member in the data directory, in its place.
// Differs from etcd: a member of several is refused. Each of them has a log of its own, and members
// of etcd and of Kijabi do not speak to each other.
pub(crate) fn take_over(config: &Config) -> Result<(), TakeoverError> {
    let dir = &config.data_dir;
    let failed = |why| TakeoverError::Failed { dir: dir.clone(), why };
    let import =
        Import { path: dir.clone(), wal_dir: config.wal_dir.clone(), check: HashCheck::Skipped };
    let source = import.open().map_err(failed)?;
    let was = source.membership().map_err(failed)?;
    let log = source.log().cloned().unwrap_or_default();
    let mut members = members(&source, &was, &log).map_err(failed)?;
    // Whoever forces a new cluster wants this member's data and no other's.
    if config.force_new_cluster || was.cluster.iter().eq([&was.member_id]) {
        let own = members.remove(&was.member_id).map(|peer| peer.peer_urls);
        let peer_urls = own.unwrap_or_else(|| config.initial_advertise_peer_urls.clone());
        let peer = Peer { name: config.name.clone(), peer_urls, learner: false };
        members = BTreeMap::from([(was.member_id, peer)]);
    } else if !was.cluster.contains(&was.member_id) {
        return Err(TakeoverError::Removed(dir.display().to_string()));
    } else if !log.is_fresh_restore() || members.len() != was.cluster.len() {
        let steps = in_place::steps(config, log.last, &members);
        return Err(TakeoverError::Cluster { dir: dir.clone(), members: was.cluster.len(), steps });
    }
    tracing::info!(data_dir = %dir.display(), "taking over the data of an etcd member");
    let founders = |state: &State, term: u64| {
        // etcd's restore forgets the term, and gives one id to members with different data.
        let (cluster_id, term) = if log.is_fresh_restore() {
            let data = fingerprint(state, Raise::default(), term, members.len())?;
            (identity::restored_cluster_id(was.cluster_id, &data), term)
        } else {
            (was.cluster_id, term.max(log.term))
        };
        let identity = Identity { cluster_id, member_id: was.member_id, joined: false };
        Ok(Founders { identity, members, term })
    };
    let made = replace(config, &source, Raise::default(), founders).map_err(failed)?;
    if let Some(torn) = &made.torn {
        tracing::warn!(at = torn, "etcd's WAL ends with a partial record, as after a crash");
    }
    Ok(())
}

/// Builds a member from `source` and swaps it for etcd's, whose files are moved aside as they are.
pub(super) fn replace(
    config: &Config,
    source: &Source,
    raise: Raise,
    founders: impl FnOnce(&State, u64) -> Result<Founders, BackupError>,
) -> Result<Restored, BackupError> {
    let dir = &config.data_dir;
    let (member, staging) = (dir.join(PLACE), dir.join(STAGING));
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| staging.join("wal"));
    clear(config)?;
    let made = build(&staging, &wal_dir, source, raise, founders).inspect_err(|_| {
        // What cannot be removed is a leftover that the next try removes.
        let _ = clear(config);
    })?;
    let kept = dir.join(kept_names().find(|name| !dir.join(name).exists()).unwrap_or_default());
    let moved = std::fs::rename(&member, &kept).and_then(|()| RealVfs.sync_dir(dir));
    moved.and_then(|()| place(config)).map_err(BackupError::io(&member))?;
    tracing::info!(
        revision = made.revision,
        rows = made.rows,
        log_entries = made.replayed,
        etcd_files = %kept.display(),
        "took over the data of an etcd member; etcd's own files are kept as they were"
    );
    Ok(made)
}

/// Gives a folder that is whole its place. Doing it again does no harm.
pub(crate) fn place(config: &Config) -> io::Result<()> {
    let dir = &config.data_dir;
    if let Some(wal_dir) = &config.wal_dir {
        // Alone with its log, etcd could begin an old store where nobody looks for one.
        let kept = kept_names().take_while(|name| dir.join(name).exists()).last();
        let aside = wal_dir.join(kept.as_deref().unwrap_or(KEPT));
        RealVfs.create_dir(&aside)?;
        for name in RealVfs.list(wal_dir)?.iter().filter(|name| etcd_wal::is_file_name(name)) {
            std::fs::rename(wal_dir.join(name), aside.join(name))?;
        }
        RealVfs.sync_dir(&aside)?;
        RealVfs.sync_dir(wal_dir)?;
    }
    std::fs::rename(dir.join(STAGING), dir.join(PLACE))?;
    RealVfs.sync_dir(dir)
}

/// What etcd's folders may be called, the first ones first.
fn kept_names() -> impl Iterator<Item = String> {
    std::iter::once(KEPT.to_owned()).chain((2..).map(|number: u32| format!("{KEPT}.{number}")))
}

/// The members of the cluster. The log has their latest URLs; the database has those whose entries
/// are purged, and the names of those that were added later.
fn members(
    source: &Source,
    was: &Membership,
    log: &Summary,
) -> Result<BTreeMap<u64, Peer>, BackupError> {
    let mut members: BTreeMap<u64, Peer> = BTreeMap::new();
    source.scan(Bucket::Members, &mut |_, value| {
        members.extend(Row::parse(value));
        ControlFlow::Continue(())
    })?;
    for (id, logged) in log.members.iter().filter_map(|json| Row::parse(json)) {
        let peer = members.entry(id).or_default();
        peer.peer_urls = logged.peer_urls;
        if peer.name.is_empty() {
            peer.name = logged.name;
        }
    }
    members.retain(|id, _| was.cluster.contains(id));
    Ok(members)
}

/// Removes what a start that was cut off has left: the folder that is not whole, and before it what
/// is in a log folder of its own, because only that folder tells that it is a leftover.
fn clear(config: &Config) -> Result<(), BackupError> {
    let staging = config.data_dir.join(STAGING);
    if !staging.exists() {
        return Ok(());
    }
    if let Some(wal_dir) = &config.wal_dir {
        let failed = BackupError::io(wal_dir);
        let removed = RealVfs.list(wal_dir).and_then(|names| {
            let mut ours = names.iter().filter(|name| wal::is_file_name(name));
            ours.try_for_each(|name| RealVfs.remove(&wal_dir.join(name)))
        });
        removed.map_err(failed)?;
    }
    RealVfs.remove_tree(&staging).map_err(BackupError::io(&staging))
}
