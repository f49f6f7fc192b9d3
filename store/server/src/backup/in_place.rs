//! Replaces one of several etcd members with an import of its cluster's most up-to-date log.
//!
//! No acknowledged write is lost, for the reason that none is in a Raft election: a member accepts
//! only a log that is at least as up to date as its own, and the new cluster needs a majority that
//! accepted the same data, because its id follows from the data.

use kijabi_snapshot::HashCheck;

use super::{BackupError, Import, Source};
use crate::config::Config;

/// Opens and locks the etcd member in the data directory, if `source` may replace it.
pub(super) fn check_replaceable(config: &Config, source: &Source) -> Result<Source, BackupError> {
    let dir = &config.data_dir;
    let not_empty = || BackupError::DataDirTaken(dir.clone());
    let is_etcd_dir = dir.join("member/snap/db").is_file();
    let source_last = source.log().filter(|_| is_etcd_dir).ok_or_else(not_empty)?.last;
    let import =
        Import { path: dir.clone(), wal_dir: config.wal_dir.clone(), check: HashCheck::Skipped };
    let local = import.open()?;
    let (ours, remote) = (local.membership()?, source.membership()?);
    // Unrelated members that ran alone with the default flags have one cluster id.
    if ours.cluster.len() < 2 {
        return Err(not_empty());
    }
    let last = local.log().ok_or_else(not_empty)?.last;
    let (configured, members) = (config.initial_members().len(), remote.cluster.len());
    let reason = if ours.cluster_id != remote.cluster_id {
        format!("it is of cluster {:x}, the source of {:x}", ours.cluster_id, remote.cluster_id)
    } else if source_last < last {
        format!(
            "its log ({last}) is ahead of the source's ({source_last}), so writes could be lost: \
             import the most up-to-date member on every machine"
        )
    } else if configured != members {
        format!("the cluster has {members} members, but --initial-cluster names {configured}")
    } else {
        return Ok(local);
    };
    Err(BackupError::Settings(format!(
        "the etcd member in {} is not replaced: {reason}",
        dir.display()
    )))
}
