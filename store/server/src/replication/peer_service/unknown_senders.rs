//! Asks the other members whether a sender that is missing from the local membership is a member.
//!
//! A member that was down may know none of the current members. Raft may still need its vote, or no
//! leader could be elected to bring it up to date.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_common::tasks;
use kijabi_proto::command::MembersResponse;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::base::ids::MemberId;
use crate::base::limits::UNKNOWN_SENDER_QUERIES_MAX;
use crate::replication::consensus::Raft;
use crate::replication::node::Node;

/// Checks unknown senders and caches those admitted. Clones share state.
#[derive(Clone)]
pub(super) struct UnknownSenders(Arc<Inner>);

struct Inner {
    node: Node,
    /// Senders that a peer confirmed as members, or that were admitted because no peer could tell.
    admitted: Mutex<BTreeSet<MemberId>>,
    queries: Semaphore,
}

/// The membership as known locally.
struct LocalMembership {
    members: Vec<MemberId>,
    voters: Vec<MemberId>,
}

// === impl UnknownSenders ===

impl UnknownSenders {
    pub(super) fn new(node: Node) -> Self {
        let queries = Semaphore::new(UNKNOWN_SENDER_QUERIES_MAX);
        Self(Arc::new(Inner { node, admitted: Mutex::default(), queries }))
    }

    /// Whether the local membership, or else a known peer's, contains `sender`. Also true while
    /// this member is joining, or if it may be outdated, has no leader and no peer denies it.
    pub(super) async fn is_member(&self, sender: MemberId) -> bool {
        let local = LocalMembership::current(self.0.node.router.raft());
        // A joiner replays the log from before it was added. The memberships it passes through are
        // history: their members may be gone, and their addresses may be its own now.
        if !local.members.contains(&self.0.node.id()) || local.members.contains(&sender) {
            return true;
        }
        if self.0.node.machine.read().is_member_removed(sender.0) {
            return false;
        }
        if self.0.admitted.lock().contains(&sender) {
            return true;
        }
        // In its own task: the sender may time out first, but it will retry.
        let this = self.clone();
        let query = async move { this.query_peers(sender, &local).await };
        tasks::spawn("vouch", query).await.unwrap_or(false)
    }

    async fn query_peers(&self, sender: MemberId, local: &LocalMembership) -> bool {
        let Ok(_permit) = self.0.queries.try_acquire() else { return false };
        let (node, local_id) = (&self.0.node, self.0.node.id());
        let timeout = node.election_timeout;
        let others = local.members.iter().filter(|id| **id != local_id);
        let requests = others.filter_map(|id| node.router.link(*id)).map(|link| async move {
            let response = link.members(timeout).await.ok()?;
            lists_sender(&response, node.cluster_id, local_id, sender)
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        let mut denied = false;
        while let Some(response) = responses.next().await {
            if response == Some(true) {
                self.0.admitted.lock().insert(sender);
                return true;
            }
            denied |= response == Some(false);
        }
        // All known peers may have been replaced while this member was down.
        let is_outdated =
            !denied && local.may_be_outdated(local_id) && node.raft_status().leader.is_none();
        if is_outdated {
            tracing::warn!(
                sender = %format_args!("{sender:x}"),
                "no other member answers; treating the sender as a new member"
            );
            self.0.admitted.lock().insert(sender);
        }
        is_outdated
    }
}

/// Whether a response lists `sender`. `None` if it is inconclusive: a former member's address may
/// now belong to another cluster, or to a joiner that has not reached the entry that added
/// `local_id`.
fn lists_sender(
    response: &MembersResponse,
    cluster_id: u64,
    local_id: MemberId,
    sender: MemberId,
) -> Option<bool> {
    let lists = |id: MemberId| response.members.iter().any(|member| member.id == id.0);
    (response.cluster_id == cluster_id && (lists(sender) || lists(local_id))).then(|| lists(sender))
}

// === impl LocalMembership ===

impl LocalMembership {
    fn current(raft: &Raft) -> Self {
        let metrics = raft.metrics();
        let current = metrics.borrow_watched();
        let members = current.membership_config.membership().nodes().map(|(id, _)| *id).collect();
        Self { members, voters: current.membership_config.voter_ids().collect() }
    }

    /// Whether the other voters could have changed the membership without this one.
    fn may_be_outdated(&self, local_id: MemberId) -> bool {
        self.voters.iter().filter(|id| **id != local_id).count() > self.voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::etcdserverpb::Member;

    use super::*;

    #[test]
    fn only_a_peer_that_lists_this_member_can_deny_a_sender() {
        let check = |cluster_id, ids: &[u64]| {
            let members = ids.iter().map(|id| Member { id: *id, ..Member::default() }).collect();
            lists_sender(
                &MembersResponse { cluster_id, members, removed: false },
                0xc,
                MemberId(1),
                MemberId(9),
            )
        };
        assert_eq!(check(0xc, &[1, 9]), Some(true));
        assert_eq!(check(0xc, &[1, 2]), Some(false));
        assert_eq!(check(0xc, &[7]), None, "it replays an old membership");
        assert_eq!(check(0xd, &[1, 9]), None, "another cluster");
    }

    #[test]
    fn membership_may_be_outdated_only_if_the_others_form_a_quorum() {
        for (voters, expected) in [
            (vec![1], false),
            (vec![1, 2], false),
            (vec![1, 2, 3], true),
            (vec![2], true),
            (vec![2, 3], true),
        ] {
            let voters = voters.into_iter().map(MemberId).collect();
            let local = LocalMembership { members: [1, 2, 3].map(MemberId).into(), voters };
            assert_eq!(local.may_be_outdated(MemberId(1)), expected, "{:?}", local.voters);
        }
    }
}
