//! Configures and starts openraft on this member's log, state machine and network.

mod applier;
mod commit_waiters;
mod decoded_entry;
pub(crate) mod election;
mod log_store;
mod membership;
mod network;
mod observer;
mod pipeline;
pub(crate) mod purge;
mod retention;
mod rollback;
pub(crate) mod seed;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::SnapshotPolicy;
use openraft::errors::{InitializeError, RaftError};

use crate::base::ids::MemberId;
pub(crate) use crate::replication::types::{Payload, Peer, TypeConfig};
pub(crate) use applier::{AppliedState, Applier, RAFT_APPLIED, SnapshotData, has_compaction};
pub(crate) use commit_waiters::CommitWaiters;
pub(crate) use log_store::LogStore;
pub(crate) use membership::{ConfChangeError, MembershipView};
pub(crate) use network::Network;
pub(crate) use observer::{LeaderLiveness, StatusListener, changes, observe};
pub(crate) use retention::Retention;
pub(crate) use rollback::Rollbacks;

use crate::base::limits::REPLICATION_MESSAGE_ENTRIES_MAX;
use crate::base::task_group::Spawner;
use crate::config::Config;
use crate::replication::runtime;

/// Raft with our types.
pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

/// Why consensus did not start.
#[derive(Debug, thiserror::Error)]
#[error("consensus cannot start: {0}")]
pub(crate) struct ConsensusError(String);

/// The components that Raft runs on.
pub(crate) struct RaftParts {
    pub(crate) member_id: MemberId,
    pub(crate) network: Network,
    pub(crate) log: LogStore,
    pub(crate) applier: Applier,
}

/// Bootstraps Raft, or restarts it from disk. `initial_members` applies only to a new cluster.
///
/// All initial members write the same first entry, so any of them can be elected first.
pub(crate) async fn start(
    task_group: &Spawner,
    config: &Config,
    RaftParts { member_id, network, log, applier }: RaftParts,
    initial_members: BTreeMap<MemberId, Peer>,
) -> Result<Raft, ConsensusError> {
    let to_error = |error: String| ConsensusError(error);
    let applied_info =
        applier.applied_info(member_id).map_err(|error| to_error(error.to_string()))?;
    let is_new = applied_info.applied.is_none() && log.last_index().is_none();
    let is_single_voter =
        if is_new { initial_members.len() == 1 } else { applied_info.is_only_voter };
    // A member under repair replays old memberships, in which it may be the only voter.
    let is_log_complete = network.rollbacks.is_log_complete(&log);
    let applied_info = AppliedState {
        is_only_voter: applied_info.is_only_voter && is_log_complete,
        ..applied_info
    };
    check_log(&log, &applied_info).map_err(|error| {
        let directory = config.wal_dir.as_ref().unwrap_or(&config.data_dir).display();
        to_error(format!("{error}: a .wal file below {directory} is missing or cut short"))
    })?;
    let raft_config =
        raft_config(config, is_single_voter).validate().map_err(|e| to_error(e.to_string()))?;
    let raft_config = Arc::new(raft_config);
    task_group.spawn(log.clone().write_after_sending());
    let rollbacks = network.rollbacks.clone();
    let starting = openraft::Raft::new(member_id, raft_config, network, log, applier);
    let raft = runtime::with_task_group(task_group, starting)
        .await
        .map_err(|e| to_error(e.to_string()))?;
    rollbacks.attach(&raft);
    if !is_log_complete {
        return Ok(raft);
    }
    // A member that joins an existing cluster gets the membership from the leader.
    if !initial_members.is_empty() {
        match raft.initialize(initial_members).await {
            Ok(()) => return Ok(raft),
            // Already initialized: a normal restart.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(to_error(error.to_string())),
        }
    }
    let is_single_voter = raft.with_raft_state(move |state| {
        is_only_voter(state.membership_state.effective().voter_ids(), member_id)
    });
    if is_single_voter.await.map_err(|e| to_error(e.to_string()))? {
        // A single voter need not wait for the election timeout.
        raft.trigger().elect(false).await.map_err(|e| to_error(e.to_string()))?;
    }
    Ok(raft)
}

/// Whether `member_id` is the only voter. There may be learners.
fn is_only_voter(voters: impl Iterator<Item = MemberId>, member_id: MemberId) -> bool {
    let mut voters = voters.peekable();
    voters.peek().is_some() && voters.all(|voter| voter == member_id)
}

/// A single voter has no peer to recover entries from: a log that ends before the applied index
/// would silently lose the writes acknowledged since the last flush of the state.
fn check_log(log: &LogStore, applied_info: &AppliedState) -> Result<(), String> {
    let last = log.last_index();
    match applied_info.applied {
        Some(applied) if applied_info.is_only_voter && last.is_none_or(|last| last < applied) => {
            let last = last.map_or_else(|| "is empty".into(), |last| format!("ends at {last}"));
            Err(format!("the state is at entry {applied}, but the raft log {last}"))
        }
        _ => Ok(()),
    }
}

fn raft_config(config: &Config, is_single_voter: bool) -> openraft::Config {
    let election_ms = config.election_timeout.as_millis() as u64;
    let heartbeat_ms = config.heartbeat_interval.as_millis() as u64;
    // Differs from etcd: five heartbeats in an election timeout are enough, and wake an idle
    // machine less often.
    let heartbeat_ms =
        heartbeat_ms.max(if is_single_voter { election_ms / 4 } else { election_ms / 5 });
    openraft::Config {
        cluster_name: config.initial_cluster_token.clone(),
        heartbeat_interval: heartbeat_ms,
        // `election.rs` decides when to campaign. The maximum timeout is also the leader lease: the
        // leader accepts writes while a quorum has acknowledged a request younger than this.
        enable_elect: false,
        election_timeout_min: (election_ms * 9 / 10).max(1),
        election_timeout_max: election_ms.max(2),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        // `purge.rs` decides how much log to keep.
        max_in_snapshot_log_to_keep: u64::MAX,
        // `rollback.rs` decides when Raft is told of a reverted log.
        allow_log_reversion: Some(true),
        max_payload_entries: REPLICATION_MESSAGE_ENTRIES_MAX,
        enable_pre_vote: Some(config.pre_vote),
        // A restarted leader's commit index may be stale, and so may its voter set until it has
        // read its log.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}
