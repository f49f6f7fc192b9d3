//! `--force-new-cluster`: makes a single-member cluster from this member's data, deliberately
//! bypassing Raft's rules for membership changes.
//!
//! Uncommitted entries are kept, so a write with an unknown outcome may take effect. The other
//! members must never start again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use kijabi_disk::wal::Wal;
use openraft::Membership;
use openraft::entry::EntryPayload;
use openraft::storage::RaftLogStorage as _;
use openraft::vote::RaftTerm as _;
use openraft::vote::leader_id_std::CommittedLeaderId;
use tokio::sync::oneshot;

use crate::base::identity::{self, Identity};
use crate::base::ids::{LogIndex, Term};
use crate::config::Config;
use crate::replication::consensus::{Applier, LogStore, Peer};
use crate::replication::log_tail;
use crate::replication::types::{
    Entry, LogId, StoredMembership, Vote, decode, from_disk, to_disk, to_disk_id,
};

/// Appends a membership of only this member, in a new term. Raft then elects it and commits all
/// earlier entries. The identity in `dir` gets a new history id.
pub(crate) async fn force_new_cluster(
    wal: &Wal,
    applier: &Applier,
    config: &Config,
    dir: &Path,
    identity: &mut Identity,
) -> io::Result<()> {
    let member_id = identity.member_id;
    let mut log = LogStore::new(wal.clone());
    let (last, before) = read_end(wal, applier)?;
    // Without data it bootstraps a new cluster anyway.
    let Some(last) = last else { return Ok(()) };
    if !wal.has(to_disk_id(&last)) {
        // The log was truncated below the applied index.
        wal.purge(to_disk_id(&last)).map_err(io::Error::other)?;
    }
    let vote = wal.vote().map(|vote| decode::<Vote>(&vote)).transpose()?;
    let term = last.leader_id.term.max(vote.map_or(Term(0), |vote| vote.leader_id.term)).next();
    log.save_vote(&Vote::new(term, member_id)).await?;
    let peer = before.membership().get_node(&member_id).cloned().unwrap_or_else(|| Peer {
        name: config.name.clone(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
        learner: false,
    });
    let membership = Membership::new(
        vec![BTreeSet::from([member_id])],
        BTreeMap::from([(member_id, Peer { learner: false, ..peer })]),
    );
    let entry = Entry {
        log_id: LogId::new(CommittedLeaderId::new(term), last.index + 1),
        payload: EntryPayload::Membership(membership.map_err(io::Error::other)?),
    };
    let (done, durable) = oneshot::channel();
    let callback = Box::new(move |result| {
        let _ = done.send(result);
    });
    let _writes = wal.append(vec![to_disk(entry)?], callback).map_err(io::Error::other)?;
    durable.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
    // Last, so that the member can still rejoin its cluster if an earlier step fails.
    identity.history = identity.history.force();
    identity::save(dir, *identity).map_err(io::Error::other)?;
    tracing::warn!(
        "forcing a new cluster of this member alone; the other members must never start again"
    );
    if before.voter_ids().any(|voter| voter != member_id) {
        warn_of_lag(last.leader_id.term, last.index);
    }
    Ok(())
}

/// For a member that had peers, with the end of its log.
pub(crate) fn warn_of_lag(term: Term, index: LogIndex) {
    tracing::warn!(
        "the new cluster may lack acknowledged writes if this member lagged: its log ends at term \
         {term}, index {index}"
    );
}

/// The last entry, and the membership that it leaves.
fn read_end(wal: &Wal, applier: &Applier) -> io::Result<(Option<LogId>, StoredMembership)> {
    let (mut last, mut membership) = applier.last_applied()?;
    for entry in log_tail::read_wal(wal, last.map_or(0, |id| id.index + 1)) {
        let entry = from_disk(entry?)?;
        last = Some(entry.log_id);
        if let EntryPayload::Membership(changed) = entry.payload {
            membership = StoredMembership::new(last, changed);
        }
    }
    Ok((last, membership))
}
