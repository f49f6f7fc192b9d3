//! Handing the lead to another member: on request, before a leader stops, and when it cannot work.
//!
//! Owns: whom, and waiting until it is done. Must not know: how Raft does it. A newcomer's trap:
//! from the moment Raft is asked, the old leader takes no more writes; they wait, and go to the new
//! one. If the new one cannot, the others elect somebody after a few election timeouts.

use std::time::Duration;

use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics};

use crate::error::Error;
use crate::replication::consensus::{Roster, TypeConfig};
use crate::replication::node::Node;

/// Hands the lead to `target`, and returns once it leads.
pub(crate) async fn to(node: &Node, target: u64, limit: Duration) -> Result<(), Error> {
    if !node.is_leader() {
        return Err(Error::NotLeader);
    }
    let raft = node.route.raft();
    let is_voter = {
        let metrics = raft.metrics();
        let seen = metrics.borrow_watched();
        seen.membership_config.voter_ids().any(|voter| voter == target)
    };
    if !is_voter {
        return Err(Error::BadLeaderTransferee);
    }
    if target == node.id() {
        return Ok(());
    }
    // One that is down or lags would leave the cluster without a leader until the others elect one.
    // Differs from etcd: there writes wait meanwhile.
    if !is_ready(node, target, limit).await {
        return Err(Error::TransferTimeout);
    }
    let mut standing = node.standing.clone();
    raft.trigger().transfer_leader(target).await.map_err(|_fatal| Error::Stopped)?;
    let leads = standing.wait_for(|standing| standing.leader == target);
    match tokio::time::timeout(limit, leads).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_closed)) => Err(Error::Stopped),
        Err(_elapsed) => Err(Error::TransferTimeout),
    }
}

/// Whether a member answers this one, which leads, and gets all that is committed now.
async fn is_ready(node: &Node, member: u64, limit: Duration) -> bool {
    let (raft, silence) = (node.route.raft(), node.election_timeout);
    let committed = raft.metrics().borrow_watched().local_committed;
    let ready = |seen: &RaftMetrics<TypeConfig>| {
        let answered = seen.heartbeat.as_ref().and_then(|answered| answered.get(&member)?.as_ref());
        let matched = seen.replication.as_ref().and_then(|matched| *matched.get(&member)?);
        answered.is_some_and(|at| at.elapsed() < silence) && matched >= committed
    };
    raft.wait(Some(limit)).metrics(ready, "the next leader is ready").await.is_ok()
}

/// Hands the lead to the member that is furthest, if this one has it, and stays until that one has
/// had an entry of its own committed: until then this member may be one of those it needs.
pub(crate) async fn before_stop(node: &Node) {
    let raft = node.route.raft();
    let (seen, limit) = (Roster::look(raft), node.election_timeout);
    let target = successor(&seen, node.id(), limit).filter(|_| seen.leads);
    let Some(target) = target else { return };
    match to(node, target, limit).await {
        Ok(()) => {
            let settled = |seen: &RaftMetrics<TypeConfig>| {
                seen.local_committed.is_some_and(|id| id.leader_id.term >= seen.current_term)
            };
            // If it takes longer, the others do it without this member.
            let _ = raft.wait(Some(limit)).metrics(settled, "the new leader commits").await;
            tracing::info!(to = %format_args!("{target:x}"), "transferred leadership");
        }
        Err(Error::NotLeader) => {}
        Err(error) => tracing::warn!(%error, "leadership transfer failed"),
    }
}

/// Hands the lead to a voter that answers, if this member has it and there is one. Heartbeats end
/// with that, so the others are free to elect also if that voter cannot win.
pub(crate) async fn resign(node: &Node, why: &str) {
    let raft = node.route.raft();
    let (seen, limit) = (Roster::look(raft), node.election_timeout);
    let target = successor(&seen, node.id(), limit);
    if let Some(target) = target.filter(|id| seen.leads && seen.answers(*id, limit)) {
        tracing::warn!(to = %format_args!("{target:x}"), why, "giving up leadership");
        // Raft itself may be stuck on the disk; it sends no heartbeats then.
        let _ = tokio::time::timeout(limit, raft.trigger().transfer_leader(target)).await;
    }
}

/// Resigns when only a minority has answered for two election timeouts. The voters that still hear
/// this leader would refuse their votes to everybody else.
pub(crate) async fn check_quorum(node: Node) {
    const LOOKS: u32 = 4;
    let limit = node.election_timeout;
    let mut in_minority = 0;
    loop {
        tokio::time::sleep(limit / 2).await;
        let seen = Roster::look(node.route.raft());
        let others = seen.voters.iter().filter(|id| seen.answers(**id, limit)).count();
        let holds_minority = seen.leads && (1..seen.voters.len() / 2).contains(&others);
        in_minority = if holds_minority { in_minority + 1 } else { 0 };
        if in_minority >= LOOKS {
            resign(&node, "no quorum answers").await;
        }
    }
}

/// Who is to lead after this member, which does: the other voter that has answered within `limit`
/// and has the longest log. One that is down may have as long a log as any, and the last leader may
/// have stopped a moment ago, so a recent answer counts for more.
pub(crate) fn successor(seen: &Roster, own: u64, limit: Duration) -> Option<u64> {
    let others = seen.voters.iter().copied().filter(|id| *id != own);
    others.max_by_key(|id| {
        (seen.answers(*id, limit), seen.answers(*id, limit / 4), seen.matched.get(id).copied())
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn the_lead_goes_to_one_that_is_there_to_take_it() {
        let limit = Duration::from_secs(1);
        let mut seen = Roster::default();
        seen.voters = BTreeSet::from([1, 2, 3, 4]);
        seen.matched = BTreeMap::from([(2, 90), (3, 80), (4, 100), (5, 100)]);
        let ago = |seconds| Duration::from_secs(seconds);
        seen.answered = BTreeMap::from([(2, ago(0)), (3, ago(0)), (4, ago(5)), (5, ago(0))]);
        assert_eq!(successor(&seen, 1, limit), Some(2), "4 is down, 5 only learns");
        seen.answered.insert(4, limit / 2);
        assert_eq!(successor(&seen, 1, limit), Some(2), "4 has just stopped");
        seen.answered.clear();
        assert_eq!(successor(&seen, 1, limit), Some(4), "nobody has answered yet");
        seen.voters = BTreeSet::from([1]);
        assert_eq!(successor(&seen, 1, limit), None);
    }
}
