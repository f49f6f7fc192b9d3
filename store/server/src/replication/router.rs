//! Maps a member id to its connections, using Raft's current membership.

use std::time::Duration;

use kijabi_common::clock::Instant;
use openraft::RaftMetrics;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;

use super::consensus::{Raft, TypeConfig};
use super::peer::{Link, PeerActivity, Peers};
use crate::base::ids::MemberId;

/// Routes requests to the current members. Clones share state.
#[derive(Clone)]
pub(crate) struct Router {
    raft: Raft,
    peers: Peers,
}

// === impl Router ===

impl Router {
    pub(crate) fn new(raft: Raft, peers: Peers) -> Self {
        Self { raft, peers }
    }

    /// The connections to a member; `None` if there is no such member.
    pub(crate) fn link(&self, member_id: MemberId) -> Option<Link> {
        let metrics = self.raft.metrics();
        let urls = {
            let current = metrics.borrow_watched();
            current.membership_config.membership().get_node(&member_id)?.peer_urls.clone()
        };
        Some(self.peers.link(member_id, &urls))
    }

    /// Whether a peer has been continuously connected since `start`.
    pub(crate) fn was_connected(&self, member_id: MemberId, start: Instant) -> bool {
        self.peers.activity().active_since(member_id).is_some_and(|since| since < start)
    }

    /// Whether a quorum, counting `local_id`, has been continuously connected since `start`.
    pub(crate) fn was_quorum_connected(&self, local_id: MemberId, start: Instant) -> bool {
        let voters: Vec<MemberId> = {
            let metrics = self.raft.metrics();
            let current = metrics.borrow_watched();
            current.membership_config.voter_ids().collect()
        };
        let connected = |id: &&MemberId| **id == local_id || self.was_connected(**id, start);
        voters.iter().filter(connected).count() > voters.len() / 2
    }

    /// Whether dials to a peer have been failing for `period`.
    pub(crate) fn is_unreachable(&self, member_id: MemberId, period: Duration) -> bool {
        self.peers.activity().is_unreachable(member_id, period)
    }

    /// The connection pool.
    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// The state of the connections.
    pub(crate) fn activity(&self) -> &PeerActivity {
        self.peers.activity()
    }

    /// Waits until a member added as a voter has been promoted, so that an operator who sees it
    /// ready can safely stop another one. After `timeout` it serves anyway.
    pub(crate) async fn wait_until_voter(&self, timeout: Duration) {
        let is_settled = |current: &RaftMetrics<TypeConfig>| {
            let membership = current.membership_config.membership();
            let is_learner = membership.get_node(&current.id).is_none_or(|peer| peer.learner);
            is_learner || membership.voter_ids().any(|voter| voter == current.id)
        };
        if self.raft.wait(Some(timeout)).metrics(is_settled, "it votes").await.is_err() {
            tracing::warn!("the member serves, but is not counted for the quorum yet");
        }
    }

    /// The local Raft node.
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }
}
