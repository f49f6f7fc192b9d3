//! Taking over the data of an etcd member that ran alone, when a member starts with its flags.
//!
//! Owns: for whom that is right, and the steps. Must not know: what else there may be in a data
//! folder (`member/folder.rs`). A newcomer's trap: etcd's folder `member` keeps its name until ours
//! is whole. A start that was cut off before that begins anew; after it, ours only has to get its
//! place ([`place`]).

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;

use kijabi_disk::etcd_wal::{self, Membership};
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::wal;
use kijabi_machine::exchange::Bucket;

use super::restore::{Founders, PLACE, Raise, STAGING, build};
use super::{BackupError, HashCheck, Import, Source};
use crate::config::Config;
use crate::consensus::Peer;
use crate::identity::Identity;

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
    /// The others have logs of their own, and only etcd could tell which entries count.
    #[error(
        "{} has the data of one of {members} members of an etcd cluster, and they cannot be taken over one by one: \
         save a snapshot (etcdctl snapshot save FILE), stop all of them, and on each run: {commands}",
        dir.display()
    )]
    Cluster {
        /// The data folder.
        dir: PathBuf,
        /// How many they are.
        members: usize,
        /// What makes a member here out of the snapshot.
        commands: String,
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

/// Makes a member of ours out of the etcd member in the data folder, with the same ids, and puts
/// it in its place. etcd's files are moved aside as they are.
// Differs from etcd: a member of several is refused. Each of them has a log of its own, and members
// of etcd and of Kijabi do not speak to each other.
pub(crate) fn take_over(config: &Config) -> Result<(), TakeoverError> {
    let dir = &config.data_dir;
    let failed = |why| TakeoverError::Failed { dir: dir.clone(), why };
    let import =
        Import { path: dir.clone(), wal_dir: config.wal_dir.clone(), check: HashCheck::Skipped };
    let source = import.open().map_err(failed)?;
    let member = dir.join(PLACE);
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
    let was = Membership::read(&member.join("snap"), &wal_dir);
    let was = was.map_err(|error| failed(error.into()))?;
    let rows = rows(&source).map_err(failed)?;
    // Whoever forces a new cluster wants this member's data and no other's.
    if !config.force_new_cluster {
        check_alone(config, &was, &rows)?;
    }
    tracing::info!(data_dir = %dir.display(), "taking over the data of an etcd member");
    let made = clear(config).and_then(|()| make(config, &source, &was, &rows));
    let made = made.map_err(|why| {
        // What cannot be removed is a leftover that the next try removes.
        let _ = clear(config);
        failed(why)
    })?;
    let kept = dir.join(kept_names().find(|name| !dir.join(name).exists()).unwrap_or_default());
    let moved = std::fs::rename(&member, &kept).and_then(|()| RealVfs.sync_dir(dir));
    let moved = moved.and_then(|()| place(config));
    moved.map_err(|error| failed(BackupError::io(&member)(error)))?;
    if let Some(torn) = &made.torn {
        tracing::warn!(at = torn, "etcd's WAL ends with a partial record, as after a crash");
    }
    tracing::info!(
        revision = made.revision,
        rows = made.rows,
        log_entries = made.replayed,
        etcd_files = %kept.display(),
        "took over the data of an etcd member; etcd's own files are kept as they were"
    );
    Ok(())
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

fn make(
    config: &Config,
    source: &Source,
    was: &Membership,
    rows: &BTreeMap<u64, Row>,
) -> Result<super::Restored, BackupError> {
    let staging = config.data_dir.join(STAGING);
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| staging.join("wal"));
    let described = was.described.as_ref();
    let described = described.and_then(|json| serde_json::from_slice::<Row>(json).ok());
    let peer_urls = described
        .and_then(|row| row.peer_urls)
        .or_else(|| rows.get(&was.member_id)?.peer_urls.clone())
        .unwrap_or_else(|| config.initial_advertise_peer_urls.clone());
    let peer = Peer { name: config.name.clone(), peer_urls, learner: false };
    let identity = Identity { cluster_id: was.cluster_id, member_id: was.member_id, joined: false };
    let members = BTreeMap::from([(was.member_id, peer)]);
    build(&staging, &wal_dir, source, Raise::default(), |_| Ok(Founders { identity, members }))
}

/// The members that etcd's database knows by name.
fn rows(source: &Source) -> Result<BTreeMap<u64, Row>, BackupError> {
    let mut rows = BTreeMap::new();
    source.scan(Bucket::Members, &mut |_, value| {
        if let Ok(row) = serde_json::from_slice::<Row>(value) {
            rows.insert(row.id, row);
        }
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

fn check_alone(
    config: &Config,
    was: &Membership,
    rows: &BTreeMap<u64, Row>,
) -> Result<(), TakeoverError> {
    let dir = &config.data_dir;
    if !was.cluster.contains(&was.member_id) {
        return Err(TakeoverError::Removed(dir.display().to_string()));
    }
    if was.cluster.len() == 1 {
        return Ok(());
    }
    let mut first = Vec::new();
    for row in rows.values().filter(|row| was.cluster.contains(&row.id)) {
        let urls = row.peer_urls.iter().flatten();
        first.extend(urls.map(|url| format!("{}={url}", row.name)));
    }
    let folders = [Some(dir), config.wal_dir.as_ref()].into_iter().flatten();
    let mut commands: Vec<String> =
        folders.map(|path| format!("mv {0} {0}.etcd", path.display())).collect();
    let wal_dir = config.wal_dir.as_ref();
    let wal_dir = wal_dir.map(|path| format!(" --wal-dir {}", path.display())).unwrap_or_default();
    commands.push(format!(
        "kijabi backup restore FILE --data-dir {}{wal_dir} --name {} --initial-advertise-peer-urls {} --initial-cluster {}",
        dir.display(),
        config.name,
        config.initial_advertise_peer_urls.join(","),
        first.join(",")
    ));
    let (members, commands) = (was.cluster.len(), commands.join(" && "));
    Err(TakeoverError::Cluster { dir: dir.clone(), members, commands })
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
