//! Executes one membership change on the leader.
//!
//! Each attempt validates it again, because another change may have come first. The entry is
//! appended only if the membership is still the validated one.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_common::clock;
use kijabi_proto::EtcdError;

use super::check::ClusterState;
use super::{ChangeResult, Cluster, POLL_INTERVAL};
use crate::base::identity;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::limits::LEADER_TRANSFER_TIMEOUTS_MAX;
use crate::replication::consensus::{ConfChangeError, MembershipView, Peer};
use crate::replication::transfer;

/// A membership change. Its URLs have passed `check::peer_urls`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Add { peer_urls: Vec<String>, is_learner: bool },
    Remove { id: MemberId },
    Update { id: MemberId, peer_urls: Vec<String> },
    Promote { id: MemberId },
}

/// The membership after a change.
struct TargetMembership {
    voters: BTreeSet<MemberId>,
    peers: BTreeMap<MemberId, Peer>,
    added: MemberId,
}

// === impl Cluster ===

impl Cluster {
    /// Executes a change, if this member is the leader.
    pub(crate) async fn change_as_leader(
        &self,
        change: &Change,
    ) -> Result<ChangeResult, EtcdError> {
        let Ok(_waiting) = self.0.waiting.try_acquire() else {
            return Err(EtcdError::TooManyRequests);
        };
        let timeout = self.0.store.config().request_timeout();
        let result = tokio::time::timeout(timeout, self.execute(change)).await;
        let result = result.unwrap_or(Err(EtcdError::Timeout));
        if matches!(change, Change::Promote { .. }) {
            match &result {
                // The retry on the actual leader counts it.
                Err(EtcdError::NotLeader) => {}
                Err(error) => self.0.store.metrics().peers.promoted(Err(error.text())),
                Ok(_) => self.0.store.metrics().peers.promoted(Ok(())),
            }
        }
        result
    }

    async fn execute(&self, change: &Change) -> Result<ChangeResult, EtcdError> {
        let guard = self.0.change_lock.lock().await;
        let (config, started) = (self.0.store.config(), clock::now());
        let (required_index, mut may_transfer) = (self.0.store.applied_index(), true);
        let (index, added) = loop {
            let membership = MembershipView::current(&self.0.raft);
            if !membership.is_leader {
                return Err(EtcdError::NotLeader);
            }
            let applied = self.0.store.serializable().read().applied_index();
            if !membership.is_committed || applied < membership.index() {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            let target = match self.target_membership(change, &membership) {
                // A new leader has not heard from all followers yet.
                Err(EtcdError::Unhealthy) if !self.connectivity_is_known(&membership) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                target => target?,
            };
            // A voter that is being repaired answers, but commits nothing until it has caught up.
            if matches!(change, Change::Remove { .. })
                && config.strict_reconfig_check
                && !self.can_commit(&target, &membership, required_index)
            {
                if started.elapsed() > config.request_timeout() / 2 {
                    return Err(EtcdError::Unhealthy);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            if may_transfer && !target.voters.contains(&self.0.store.member_id()) {
                // Let the next leader remove this member, so that the cluster is never leaderless.
                may_transfer = false;
                self.transfer_leadership(&membership).await;
                continue;
            }
            match membership.propose_change(&self.0.raft, target.voters, target.peers).await {
                Ok(index) => break (index, target.added),
                Err(ConfChangeError::InProgress) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(ConfChangeError::NotLeader) => return Err(EtcdError::NotLeader),
                Err(ConfChangeError::LeaderChanged) => return Err(EtcdError::LeaderChanged),
                Err(ConfChangeError::Stopped) => return Err(EtcdError::Stopped),
                Err(error @ ConfChangeError::Rejected(_)) => {
                    tracing::error!(%error, ?change, "raft refused a membership change");
                    return Err(EtcdError::Unhealthy);
                }
            }
        };
        drop(guard);
        tracing::info!(?change, index, "applied a configuration change through raft");
        if let Change::Promote { id } = change {
            self.wait_until_voter(*id).await;
        }
        let members = self.0.store.serializable().read().members();
        Ok(ChangeResult { members, added, index })
    }

    fn target_membership(
        &self,
        change: &Change,
        membership: &MembershipView,
    ) -> Result<TargetMembership, EtcdError> {
        let state = self.cluster_state(membership);
        let mut target = TargetMembership {
            voters: membership.voters.clone(),
            peers: membership.peers.clone(),
            added: MemberId(0),
        };
        match change {
            Change::Add { peer_urls, is_learner } => {
                state.check_add(peer_urls, *is_learner)?;
                target.added = self.new_id(peer_urls);
                let peer = Peer {
                    name: String::new(),
                    peer_urls: peer_urls.clone(),
                    learner: *is_learner,
                };
                target.peers.insert(target.added, peer);
            }
            Change::Remove { id } => {
                state.check_remove(*id)?;
                target.peers.remove(id);
                target.voters.remove(id);
            }
            Change::Update { id, peer_urls } => {
                state.check_update(*id, peer_urls)?;
                if let Some(peer) = target.peers.get_mut(id) {
                    peer.peer_urls.clone_from(peer_urls);
                }
            }
            Change::Promote { id } => {
                state.check_promote(*id)?;
                if let Some(peer) = target.peers.get_mut(id) {
                    peer.learner = false;
                }
            }
        }
        Ok(target)
    }

    /// Whether a quorum of the target's voters has the log up to `index`.
    fn can_commit(
        &self,
        target: &TargetMembership,
        membership: &MembershipView,
        index: LogIndex,
    ) -> bool {
        let is_caught_up = |id: &&MemberId| {
            **id == self.0.store.member_id() || membership.matched.get(id) >= Some(&index)
        };
        target.voters.iter().filter(is_caught_up).count() > target.voters.len() / 2
    }

    fn connectivity_is_known(&self, membership: &MembershipView) -> bool {
        self.0.connectivity.lock().is_known(clock::now(), self.0.store.member_id(), membership)
    }

    fn cluster_state(&self, membership: &MembershipView) -> ClusterState {
        let config = self.0.store.config();
        let connected = {
            let (now, mut connectivity) = (clock::now(), self.0.connectivity.lock());
            connectivity.observe(now, membership);
            connectivity.connected(now)
        };
        ClusterState {
            members: self.0.store.serializable().read().members(),
            leader: self.0.store.member_id(),
            connected,
            voters: membership.voters.clone(),
            matched: membership.matched.clone(),
            last_index: membership.last_index,
            strict: config.strict_reconfig_check,
            learners_max: config.max_learners,
        }
    }

    /// A member id that was never used. etcd hashes the current second, and fails if the same URLs
    /// were added and removed within it.
    fn new_id(&self, peer_urls: &[String]) -> MemberId {
        let machine = self.0.store.serializable().read();
        let is_used =
            |id: &MemberId| machine.member(id.0).is_some() || machine.is_member_removed(id.0);
        let now = clock::wall_ms() / 1000;
        let ids = (now..).map(|seconds| identity::added_member_id(peer_urls, seconds));
        ids.into_iter().find(|id| *id != MemberId(0) && !is_used(id)).unwrap_or_default()
    }

    /// Tries for a bounded time to transfer leadership to another voter.
    async fn transfer_leadership(&self, membership: &MembershipView) {
        let timeout = self.0.store.config().election_timeout;
        let next = transfer::transferee(membership, self.0.store.member_id(), timeout);
        let Some(next) = next else { return };
        tracing::info!(to = %format_args!("{next:x}"), "transferring leadership before being removed");
        if self.0.raft.trigger().transfer_leader(next).await.is_err() {
            return;
        }
        let deadline = clock::now() + LEADER_TRANSFER_TIMEOUTS_MAX * timeout;
        while MembershipView::current(&self.0.raft).is_leader && clock::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Delays the `MemberPromote` response until the member is a Raft voter. After the timeout, the
    /// promotion still completes in the background.
    async fn wait_until_voter(&self, id: MemberId) {
        let deadline = clock::now() + self.0.store.config().request_timeout() / 2;
        while clock::now() < deadline {
            let membership = MembershipView::current(&self.0.raft);
            if !membership.is_leader
                || membership.voters.contains(&id)
                || !membership.peers.contains_key(&id)
            {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
