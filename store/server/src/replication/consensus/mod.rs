//! Consensus: openraft behind the few things the member needs of it.
//!
//! Owns: starting Raft on the log, the applier and the network, and what is known of the cluster.
//! Must not know: gRPC, or what commands mean.

mod applier;
mod awaited;
pub(crate) mod election;
mod log_store;
mod network;
mod pipeline;
pub(crate) mod purge;
mod replay;
mod retention;
mod rollback;
mod roster;
pub(crate) mod seed;
mod standing;
#[cfg(test)]
mod tests;
mod work;

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::SnapshotPolicy;
use openraft::errors::{InitializeError, RaftError};

pub(crate) use crate::replication::types::{Payload, Peer, TypeConfig};
pub(crate) use applier::{Applier, RAFT_APPLIED, Stored, has_compaction};
pub(crate) use awaited::Awaited;
pub(crate) use log_store::LogStore;
pub(crate) use network::Network;
pub(crate) use retention::Retention;
pub(crate) use rollback::Rollbacks;
pub(crate) use roster::{Roster, RosterError};
pub(crate) use standing::{Follow, Liveness, changes, observe};

use crate::config::Config;
use crate::crew::Spawner;
use crate::limits::REPLICATION_MESSAGE_ENTRIES_MAX;
use crate::replication::runtime;

/// Raft with our types.
pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

/// Why consensus did not start.
#[derive(Debug, thiserror::Error)]
#[error("consensus cannot start: {0}")]
pub(crate) struct ConsensusError(String);

/// What Raft is made of.
pub(crate) struct RaftParts {
    pub(crate) member_id: u64,
    pub(crate) network: Network,
    pub(crate) log: LogStore,
    pub(crate) applier: Applier,
}

/// Starts Raft, or continues from what is on disk. `first_members` is the membership of a new
/// cluster; it does not count for one that exists.
///
/// All first members begin with the same one entry, so it does not matter who is elected first.
pub(crate) async fn start(
    crew: &Spawner,
    config: &Config,
    RaftParts { member_id, network, log, applier }: RaftParts,
    first_members: BTreeMap<u64, Peer>,
) -> Result<Raft, ConsensusError> {
    let failed = |error: String| ConsensusError(error);
    let stored = applier.stored(member_id).map_err(|error| failed(error.to_string()))?;
    let is_new = stored.applied.is_none() && log.last_index().is_none();
    let alone = if is_new { first_members.len() == 1 } else { stored.is_only_voter };
    // A member that is being repaired passes through old memberships, in which it may be alone.
    let is_whole = network.rollbacks.is_whole(&log);
    let stored = Stored { is_only_voter: stored.is_only_voter && is_whole, ..stored };
    check_log(&log, &stored).map_err(|error| {
        let directory = config.wal_dir.as_ref().unwrap_or(&config.data_dir).display();
        failed(format!("{error}: a .wal file below {directory} is missing or cut short"))
    })?;
    let settings = settings(config, alone).validate().map_err(|e| failed(e.to_string()))?;
    let settings = Arc::new(settings);
    crew.spawn(log.clone().write_after_sending());
    let rollbacks = network.rollbacks.clone();
    let starting = openraft::Raft::new(member_id, settings, network, log, applier);
    let raft = runtime::starting_in(crew, starting).await.map_err(|e| failed(e.to_string()))?;
    rollbacks.watch(&raft);
    if !is_whole {
        return Ok(raft);
    }
    // One that was added to a cluster that existed gets what it needs from the leader.
    if !first_members.is_empty() {
        match raft.initialize(first_members).await {
            Ok(()) => return Ok(raft),
            // It exists already: the usual restart.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(failed(error.to_string())),
        }
    }
    let alone = raft.with_raft_state(move |state| {
        is_only_voter(state.membership_state.effective().voter_ids(), member_id)
    });
    if alone.await.map_err(|e| failed(e.to_string()))? {
        // Nobody else could lead, so there is nobody to wait for.
        raft.trigger().elect(false).await.map_err(|e| failed(e.to_string()))?;
    }
    Ok(raft)
}

/// Whether a member decides alone: others may be there, but only learn.
fn is_only_voter(voters: impl Iterator<Item = u64>, member_id: u64) -> bool {
    let mut voters = voters.peekable();
    voters.peek().is_some() && voters.all(|voter| voter == member_id)
}

/// The only voter has nobody to get lost entries from: a log that ends before the state would
/// silently lose what was acknowledged since the state was last flushed.
fn check_log(log: &LogStore, stored: &Stored) -> Result<(), String> {
    let last = log.last_index();
    match stored.applied {
        Some(applied) if stored.is_only_voter && last.is_none_or(|last| last < applied) => {
            let last = last.map_or_else(|| "is empty".into(), |last| format!("ends at {last}"));
            Err(format!("the state is at entry {applied}, but the raft log {last}"))
        }
        _ => Ok(()),
    }
}

fn settings(config: &Config, alone: bool) -> openraft::Config {
    let election_ms = config.election_timeout.as_millis() as u64;
    let heartbeat_ms = config.heartbeat_interval.as_millis() as u64;
    // Differs from etcd: five heartbeats in an election timeout are enough, and wake an idle
    // machine less often.
    let heartbeat_ms = heartbeat_ms.max(if alone { election_ms / 4 } else { election_ms / 5 });
    openraft::Config {
        cluster_name: config.initial_cluster_token.clone(),
        heartbeat_interval: heartbeat_ms,
        // `election.rs` decides when to campaign. The longest timeout is also the leader's lease:
        // it takes writes while a quorum has answered a request that is younger than this.
        enable_elect: false,
        election_timeout_min: (election_ms * 9 / 10).max(1),
        election_timeout_max: election_ms.max(2),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        // `purge.rs` decides.
        max_in_snapshot_log_to_keep: u64::MAX,
        // `rollback.rs` decides when Raft learns of one.
        allow_log_reversion: Some(true),
        max_payload_entries: REPLICATION_MESSAGE_ENTRIES_MAX,
        enable_pre_vote: Some(config.pre_vote),
        // What a restarted leader knows to be committed may be old, and so may what it knows of the
        // voters until it has read its log.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}
