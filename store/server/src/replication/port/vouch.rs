//! Whether somebody is a member whom this member does not know.
//!
//! Owns: asking the others, and remembering what they said. Must not know: what the sender wants. A
//! newcomer's trap: a member that was down may know none of those who are members now. Raft needs
//! its vote all the same, or there may never be a leader who could tell it.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_base::tasks;
use kijabi_proto::command::MembersResponse;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::limits::STRANGERS_ASKED_ABOUT_MAX;
use crate::replication::consensus::Raft;
use crate::replication::node::Node;

/// What is known of senders. Cloning shares.
#[derive(Clone)]
pub(super) struct Vouchers(Arc<Inner>);

struct Inner {
    node: Node,
    /// Members that this one does not know yet, but others do. No more than there have been.
    vouched: Mutex<BTreeSet<u64>>,
    asking: Semaphore,
}

/// Who the members are as far as this one knows.
struct Known {
    members: Vec<u64>,
    voters: Vec<u64>,
}

// === impl Vouchers ===

impl Vouchers {
    pub(super) fn new(node: Node) -> Self {
        let asking = Semaphore::new(STRANGERS_ASKED_ABOUT_MAX);
        Self(Arc::new(Inner { node, vouched: Mutex::default(), asking }))
    }

    /// Whether a sender is a member as far as this member knows, or else as far as those do that it
    /// knows.
    pub(super) async fn know(&self, sender: u64) -> bool {
        let known = Known::look(self.0.node.route.raft());
        // A joiner replays the log from before it was added. The memberships it passes through are
        // history: their members may be gone, and their addresses may be its own now.
        if !known.members.contains(&self.0.node.id()) || known.members.contains(&sender) {
            return true;
        }
        if self.0.node.machine.read().is_member_removed(sender) {
            return false;
        }
        if self.0.vouched.lock().contains(&sender) {
            return true;
        }
        // In a task of its own: the sender may not wait for the answer, but it will ask again.
        let this = self.clone();
        let asking = async move { this.ask(sender, &known).await };
        tasks::spawn("vouch", asking).await.unwrap_or(false)
    }

    async fn ask(&self, sender: u64, known: &Known) -> bool {
        let Ok(_place) = self.0.asking.try_acquire() else { return false };
        let (node, own) = (&self.0.node, self.0.node.id());
        let limit = node.election_timeout;
        let others = known.members.iter().filter(|id| **id != own);
        let asked = others.filter_map(|id| node.route.to(*id)).map(|link| async move {
            let answer = link.members(limit).await.ok()?;
            verdict(&answer, node.identity.cluster_id, own, sender)
        });
        let mut answers: FuturesUnordered<_> = asked.collect();
        let mut denied = false;
        while let Some(answer) = answers.next().await {
            if answer == Some(true) {
                self.0.vouched.lock().insert(sender);
                return true;
            }
            denied |= answer == Some(false);
        }
        // All that it knows may have been replaced while it was down.
        let replaced = !denied && known.may_be_outdated(own) && node.standing().leader == 0;
        if replaced {
            tracing::warn!(
                sender = %format_args!("{sender:x}"),
                "no other member answers; treating the sender as a new member"
            );
            self.0.vouched.lock().insert(sender);
        }
        replaced
    }
}

/// What an answer says of `sender`. Whoever listens at a former member's address now may belong to
/// another cluster, or be a joiner that has not reached the entry that added `own`: it says nothing.
fn verdict(answer: &MembersResponse, cluster_id: u64, own: u64, sender: u64) -> Option<bool> {
    let lists = |id: u64| answer.members.iter().any(|member| member.id == id);
    (answer.cluster_id == cluster_id && (lists(sender) || lists(own))).then(|| lists(sender))
}

// === impl Known ===

impl Known {
    fn look(raft: &Raft) -> Self {
        let metrics = raft.metrics();
        let seen = metrics.borrow_watched();
        let members = seen.membership_config.membership().nodes().map(|(id, _)| *id).collect();
        Self { members, voters: seen.membership_config.voter_ids().collect() }
    }

    /// Whether the others could have changed the members without this one.
    fn may_be_outdated(&self, own: u64) -> bool {
        self.voters.iter().filter(|id| **id != own).count() > self.voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::etcdserverpb::Member;

    use super::*;

    #[test]
    fn only_a_member_of_this_cluster_that_knows_the_asker_can_deny() {
        let said = |cluster_id, ids: &[u64]| {
            let members = ids.iter().map(|id| Member { id: *id, ..Member::default() }).collect();
            verdict(&MembersResponse { cluster_id, members, removed: false }, 0xc, 1, 9)
        };
        assert_eq!(said(0xc, &[1, 9]), Some(true));
        assert_eq!(said(0xc, &[1, 2]), Some(false));
        assert_eq!(said(0xc, &[7]), None, "it replays an old membership");
        assert_eq!(said(0xd, &[1, 9]), None, "another cluster");
    }

    #[test]
    fn only_who_is_not_needed_for_a_change_may_have_missed_one() {
        for (voters, expected) in [
            (vec![1], false),
            (vec![1, 2], false),
            (vec![1, 2, 3], true),
            (vec![2], true),
            (vec![2, 3], true),
        ] {
            let known = Known { members: vec![1, 2, 3], voters };
            assert_eq!(known.may_be_outdated(1), expected, "{:?}", known.voters);
        }
    }
}
