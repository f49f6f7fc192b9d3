//! From a member's id to its connections, by the membership that Raft has now.

use std::time::Duration;

use kijabi_base::clock::Instant;
use openraft::RaftMetrics;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;

use super::consensus::{Raft, TypeConfig};
use super::peer::{Activity, Link, Peers};

/// The way to the other members of the current membership. Cloning shares.
#[derive(Clone)]
pub(crate) struct Route {
    raft: Raft,
    peers: Peers,
}

// === impl Route ===

impl Route {
    pub(crate) fn new(raft: Raft, peers: Peers) -> Self {
        Self { raft, peers }
    }

    /// The connections to a member; `None` if there is no such member.
    pub(crate) fn to(&self, member_id: u64) -> Option<Link> {
        let metrics = self.raft.metrics();
        let urls = {
            let seen = metrics.borrow_watched();
            seen.membership_config.membership().get_node(&member_id)?.peer_urls.clone()
        };
        Some(self.peers.link(member_id, &urls))
    }

    /// Whether there has been a connection to a member all the time since `start`.
    pub(crate) fn was_connected(&self, member_id: u64, start: Instant) -> bool {
        self.peers.activity().since(member_id).is_some_and(|since| since < start)
    }

    /// The same for enough voters to decide something, `own` being this member.
    pub(crate) fn was_quorum_connected(&self, own: u64, start: Instant) -> bool {
        let voters: Vec<u64> = {
            let metrics = self.raft.metrics();
            let seen = metrics.borrow_watched();
            seen.membership_config.voter_ids().collect()
        };
        let connected = |id: &&u64| **id == own || self.was_connected(**id, start);
        voters.iter().filter(connected).count() > voters.len() / 2
    }

    /// Whether attempts to connect to a member have been failing for `long`.
    pub(crate) fn is_unreachable(&self, member_id: u64, long: Duration) -> bool {
        self.peers.activity().is_unreachable(member_id, long)
    }

    /// The state of the connections.
    pub(crate) fn activity(&self) -> &Activity {
        self.peers.activity()
    }

    /// Waits until a member that was added to vote does, so that whoever sees it ready may take another
    /// one down. One that does not catch up in time serves all the same.
    pub(crate) async fn await_vote(&self, limit: Duration) {
        let votes = |seen: &RaftMetrics<TypeConfig>| {
            let membership = seen.membership_config.membership();
            let only_learns = membership.get_node(&seen.id).is_none_or(|peer| peer.learner);
            only_learns || membership.voter_ids().any(|voter| voter == seen.id)
        };
        if self.raft.wait(Some(limit)).metrics(votes, "it votes").await.is_err() {
            tracing::warn!("the member serves, but is not counted for the quorum yet");
        }
    }

    /// Raft itself.
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }
}
