//! Replaces one of several etcd members with an import of its cluster's most up-to-date log.
//!
//! No acknowledged write is lost, for the reason that none is in a Raft election: a member accepts
//! only a log that is at least as up to date as its own, and the new cluster needs a majority that
//! accepted the same data, because its id follows from the data.

use super::{BackupError, HashCheck, Import, Source};
use crate::config::Config;

/// Opens and locks the etcd member in the data directory, if `source` may replace it.
pub(super) fn admit(config: &Config, source: &Source) -> Result<Source, BackupError> {
    let dir = &config.data_dir;
    let taken = || BackupError::DataDirTaken(dir.clone());
    let is_etcds = dir.join("member/snap/db").is_file();
    let offered = source.log().filter(|_| is_etcds).ok_or_else(taken)?.last;
    let import =
        Import { path: dir.clone(), wal_dir: config.wal_dir.clone(), check: HashCheck::Skipped };
    let own = import.open()?;
    let (ours, theirs) = (own.membership()?, source.membership()?);
    // Unrelated members that ran alone with the default flags have one cluster id.
    if ours.cluster.len() < 2 {
        return Err(taken());
    }
    let last = own.log().ok_or_else(taken)?.last;
    let (named, members) = (config.initial_members().len(), theirs.cluster.len());
    let why = if ours.cluster_id != theirs.cluster_id {
        format!("it is of cluster {:x}, the source of {:x}", ours.cluster_id, theirs.cluster_id)
    } else if offered < last {
        format!(
            "its log ({last}) is ahead of the source's ({offered}), so writes could be lost: \
             import the most up-to-date member on every machine"
        )
    } else if named != members {
        format!("the cluster has {members} members, but --initial-cluster names {named}")
    } else {
        return Ok(own);
    };
    Err(BackupError::Settings(format!(
        "the etcd member in {} is not replaced: {why}",
        dir.display()
    )))
}
