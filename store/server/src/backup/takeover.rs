//! The files of a takeover: reading an etcd member's, and putting a member of ours in their place.
//!
//! etcd's directory `member` keeps its name until ours is whole. A start that was cut off before
//! that begins anew; after it, ours only has to be renamed ([`place`]).

use std::io;

use kijabi_disk::etcd_wal::{self, EtcdWalError};
use kijabi_disk::state::State;
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::wal;

use super::etcd_members::{self, Members};
use super::origin::Log;
use super::restore::{Founders, PLACE, Raise, STAGING, build};
use super::{BackupError, HashCheck, Import, Restored, Source};
use crate::config::Config;
use crate::history::{History, Lineage, Origin};
use crate::identity::{self, Identity};

/// What etcd's folder `member` is called afterwards; a number follows if that is taken.
pub(crate) const KEPT: &str = "member.etcd";
/// How the names of directories begin that an operator has moved aside to leave a history.
pub(crate) const ABANDONED: &str = "member.kijabi";

/// The etcd member in the data directory.
pub(crate) struct EtcdMember {
    config: Config,
    pub(crate) source: Source,
    pub(crate) log: Log,
    pub(crate) has_v2_keys: bool,
}

impl EtcdMember {
    /// Reads and checks its files, and keeps etcd from starting on them. With `may_run`, the files
    /// of a running etcd are read too, except for its keys.
    pub(crate) fn open(config: &Config, may_run: bool) -> Result<Self, BackupError> {
        let (path, wal_dir) = (config.data_dir.clone(), config.wal_dir.clone());
        let source = Import { path, wal_dir, check: HashCheck::Skipped }.open_member(may_run)?;
        let summary = source.log().cloned().unwrap_or_default();
        let missing = || BackupError::Settings("etcd's log is missing or empty".into());
        let ids = summary.ids.ok_or_else(missing)?;
        let (data, checksum) = source.verify()?;
        let applied = data.span.applied;
        let (committed_members, members) =
            etcd_members::read(&source, &summary, applied, config.max_learners)?;
        let (last, committed) = (summary.last, summary.committed());
        // A log that has lost its end must not vote: it may have had the only copy in a majority.
        if applied > last.index && members.len() > 1 && !config.force_new_cluster && !source.runs()
        {
            return Err(EtcdWalError::Missing { committed: applied, last: last.index }.into());
        }
        let restored = summary.is_fresh_restore().then_some(checksum);
        let mut log = Log {
            lineage: Lineage { cluster_id: ids.cluster_id, restored },
            member_id: ids.node_id,
            term: summary.term,
            last: (last.term, last.index),
            members,
            committed: (committed.term, committed.index),
            committed_members,
            data: Some(data),
        };
        if config.force_new_cluster {
            let mut own = log.members.remove(&log.member_id).unwrap_or_default();
            own.learner = false;
            log.members = Members::from([(log.member_id, own)]);
            log.committed_members.clone_from(&log.members);
        }
        if let Some(own) = log.members.get_mut(&log.member_id) {
            own.name.clone_from(&config.name);
            if own.peer_urls.is_empty() {
                own.peer_urls.clone_from(&config.initial_advertise_peer_urls);
            }
        }
        Ok(Self { config: config.clone(), source, log, has_v2_keys: summary.has_v2_keys })
    }

    /// Stages a member with all the data, from which leaders go on above `term`.
    pub(crate) fn convert(&self, term: u64) -> Result<(), BackupError> {
        let Log { lineage, member_id, last, .. } = self.log;
        // etcd's restore forgets the term, and clients shun a cluster whose term falls under one id.
        let renewed = lineage.restored.map(|_| kijabi_base::rng::positive_i64().unsigned_abs());
        let cluster_id = renewed.unwrap_or(lineage.cluster_id);
        let origin = Origin { lineage, last, cluster_id };
        let history = History::found(Some(origin));
        let founders = |_: &State, last_term: u64| {
            let identity = Identity { cluster_id, member_id, joined: false, history };
            let term = term.max(last_term);
            Ok(Founders { identity, members: self.log.members.clone(), term, vote_term: term })
        };
        let made = stage(&self.config, &self.source, Raise::default(), founders)?;
        if let Some(torn) = &made.torn {
            tracing::warn!(at = torn, "etcd's WAL ends with a partial record, as after a crash");
        }
        let Restored { revision, rows, replayed, .. } = made;
        tracing::info!(revision, rows, log_entries = replayed, "converted etcd's data");
        let staging = self.config.data_dir.join(STAGING);
        origin.save(&staging).map_err(BackupError::io(&staging))
    }

    /// Stages an empty member, which gets its data from the leader.
    pub(crate) fn follow(&self, origin: Origin, history: History) -> Result<(), BackupError> {
        clear(&self.config)?;
        let staging = self.config.data_dir.join(STAGING);
        let identity = Identity {
            cluster_id: origin.cluster_id,
            member_id: self.log.member_id,
            joined: true,
            history,
        };
        RealVfs
            .create_dir(&staging)
            .and_then(|()| identity::save(&staging, identity).map_err(io::Error::other))
            .and_then(|()| origin.save(&staging))
            .map_err(BackupError::io(&staging))
    }
}

/// Builds a member from `source` beside etcd's.
pub(super) fn stage(
    config: &Config,
    source: &Source,
    raise: Raise,
    founders: impl FnOnce(&State, u64) -> Result<Founders, BackupError>,
) -> Result<Restored, BackupError> {
    let staging = config.data_dir.join(STAGING);
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| staging.join("wal"));
    clear(config)?;
    build(&staging, &wal_dir, source, raise, founders).inspect_err(|_| {
        // What cannot be removed is a leftover that the next try removes.
        let _ = clear(config);
    })
}

/// Swaps the staged member for etcd's, whose files are moved aside as they are.
pub(crate) fn swap(config: &Config) -> Result<(), BackupError> {
    let (dir, member) = (&config.data_dir, config.data_dir.join(PLACE));
    let kept = dir.join(kept_names().find(|name| !dir.join(name).exists()).unwrap_or_default());
    let moved = std::fs::rename(&member, &kept).and_then(|()| RealVfs.sync_dir(dir));
    moved.and_then(|()| place(config)).map_err(BackupError::io(&member))?;
    tracing::info!(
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
