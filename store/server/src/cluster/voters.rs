//! The leader's loop that promotes caught-up members to voters, and samples connectivity.
//!
//! Promotion is not a step of `MemberAdd`, because the leader may change between the two entries;
//! any leader continues it.

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use tokio::sync::watch;

use super::Cluster;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::limits::VOTER_LAG_ENTRIES_MAX;
use crate::replication::consensus::{ConfChangeError, MembershipView};

/// Polling interval.
const INTERVAL: Duration = Duration::from_millis(200);
/// Polling interval in a single-member cluster.
const INTERVAL_SINGLE: Duration = Duration::from_secs(1);
/// Polling interval while a member is catching up, since its startup waits for the promotion.
const INTERVAL_JOINING: Duration = Duration::from_millis(20);

/// Runs until the member stops.
pub(crate) async fn run(cluster: Cluster, mut changes: watch::Receiver<()>) {
    let mut has_changed = true;
    let mut rounds = CatchUpRounds::default();
    loop {
        let membership = MembershipView::current(&cluster.0.raft);
        let timeout = cluster.0.store.config().election_timeout;
        sync_links(&cluster, &membership);
        if membership.is_leader {
            cluster.0.connectivity.lock().observe(clock::now(), &membership);
            let mut caught_up = rounds.completed(clock::now(), &membership, timeout).into_iter();
            if let Some(id) = caught_up.find(|id| has_started(&cluster, *id)) {
                promote(&cluster, id, timeout).await;
            }
        } else {
            rounds = CatchUpRounds::default();
            cluster.0.connectivity.lock().reset();
        }
        let delay = if membership.peers.len() < 2 && !has_changed {
            INTERVAL_SINGLE
        } else if membership.is_leader && joining(&membership, timeout).next().is_some() {
            INTERVAL_JOINING
        } else {
            INTERVAL
        };
        // Raft's metrics may lag slightly behind the notification.
        has_changed = match tokio::time::timeout(delay, changes.changed()).await {
            Ok(Ok(())) => true,
            Ok(Err(_closed)) => return,
            Err(_elapsed) => false,
        };
    }
}

/// Updates the links' URLs and names, and drops the links to removed members.
fn sync_links(cluster: &Cluster, membership: &MembershipView) {
    let local_id = cluster.0.store.member_id();
    for (id, peer) in membership.peers.iter().filter(|(id, _)| **id != local_id) {
        cluster.0.peers.link(*id, &peer.peer_urls);
        let name = cluster.0.store.serializable().read().member(id.0).map(|row| row.name.clone());
        cluster.0.peers.set_name(*id, name.as_ref().unwrap_or(&peer.name));
    }
    cluster.0.peers.retain(|id| membership.peers.contains_key(&id));
}

/// The responsive members that were added as voters but are still Raft learners.
fn joining(membership: &MembershipView, timeout: Duration) -> impl Iterator<Item = MemberId> {
    let waiting = membership
        .peers
        .iter()
        .filter(|(id, peer)| !peer.learner && !membership.voters.contains(id));
    let is_active =
        move |id: &MemberId| membership.last_ack_age.get(id).is_some_and(|age| *age < timeout);
    waiting.map(|(id, _)| *id).filter(is_active)
}

/// Whether a member has published its name. It did so through the leader, so it can reach the
/// cluster, too, and knows who leads.
fn has_started(cluster: &Cluster, id: MemberId) -> bool {
    let machine = cluster.0.store.serializable().read();
    machine.member(id.0).is_some_and(|row| !row.name.is_empty() || !row.client_urls.is_empty())
}

/// Catch-up rounds (section 4.2.1 of Ongaro's dissertation): for each joiner, when its round began
/// and where the leader's log ended then.
#[derive(Debug, Default)]
struct CatchUpRounds(BTreeMap<MemberId, (Instant, LogIndex)>);

impl CatchUpRounds {
    /// The joiners that have completed a round within `timeout`. A small lag alone proves nothing:
    /// in a short log, a member that has stopped following has one, too.
    fn completed(
        &mut self,
        now: Instant,
        membership: &MembershipView,
        timeout: Duration,
    ) -> Vec<MemberId> {
        let before = std::mem::take(&mut self.0);
        let mut completed = Vec::new();
        for id in joining(membership, timeout) {
            let matched = membership.matched.get(&id).copied().unwrap_or(0);
            let mut round = (now, membership.last_index);
            match before.get(&id) {
                Some(open) if matched < open.1 => round = *open,
                Some((started, _)) if now.duration_since(*started) < timeout => {
                    completed.extend(is_ready(membership, id, timeout).then_some(id));
                }
                _ => {}
            }
            self.0.insert(id, round);
        }
        completed
    }
}

/// Whether a joiner has the current membership and nearly all of the log, and a change is possible.
fn is_ready(membership: &MembershipView, id: MemberId, timeout: Duration) -> bool {
    let matched = membership.matched.get(&id).copied().unwrap_or(0);
    membership.is_committed
        && joining(membership, timeout).any(|joiner| joiner == id)
        && matched >= membership.index().max(1)
        && matched + VOTER_LAG_ENTRIES_MAX >= membership.last_index
}

async fn promote(cluster: &Cluster, id: MemberId, timeout: Duration) {
    let _guard = cluster.0.change_lock.lock().await;
    // Check again: another change may have come first.
    let membership = MembershipView::current(&cluster.0.raft);
    if !membership.is_leader || !is_ready(&membership, id, timeout) {
        return;
    }
    let mut voters = membership.voters.clone();
    voters.insert(id);
    let member_id = format!("{id:x}");
    match membership.propose_change(&cluster.0.raft, voters, membership.peers.clone()).await {
        Ok(_) => tracing::info!(member_id, "promoted a learner that has caught up"),
        Err(
            ConfChangeError::InProgress
            | ConfChangeError::NotLeader
            | ConfChangeError::LeaderChanged,
        ) => {}
        Err(error) => tracing::warn!(member_id, %error, "cannot promote a learner"),
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::replication::consensus::Peer;

    const TIMEOUT: Duration = Duration::from_secs(1);

    /// A single voter's view of a second member.
    fn membership(matched: u64, last_index: u64) -> MembershipView {
        let mut membership = MembershipView::default();
        membership.is_committed = true;
        membership.voters = [1].map(MemberId).into();
        membership.peers =
            BTreeMap::from([(MemberId(1), Peer::default()), (MemberId(2), Peer::default())]);
        membership.last_index = last_index;
        membership.matched = BTreeMap::from([(MemberId(2), matched)]);
        membership.last_ack_age = BTreeMap::from([(MemberId(2), Duration::from_millis(10))]);
        membership
    }

    #[test]
    fn only_a_member_that_answers_and_has_caught_up_becomes_a_voter() {
        let ready = |change: fn(&mut MembershipView)| {
            let mut membership = membership(100_000, 100_000);
            change(&mut membership);
            is_ready(&membership, MemberId(2), TIMEOUT)
        };
        assert!(ready(|_| {}));
        assert!(!ready(|membership| membership.last_index *= 2), "far behind");
        assert!(
            !ready(
                |membership| membership.last_ack_age = BTreeMap::from([(MemberId(2), 2 * TIMEOUT)])
            ),
            "silent"
        );
        assert!(
            !ready(|membership| membership.peers.get_mut(&MemberId(2)).unwrap().learner = true),
            "a learner"
        );
        assert!(!ready(|membership| membership.is_committed = false), "another change");
    }

    #[test]
    fn a_joiner_must_reach_a_recent_end_of_the_log() {
        let (mut rounds, start) = (CatchUpRounds::default(), clock::now());
        let mut completes = |ms, matched, last_index| {
            let now = start + Duration::from_millis(ms);
            rounds.completed(now, &membership(matched, last_index), TIMEOUT) == [MemberId(2)]
        };
        assert!(!completes(0, 8, 325));
        assert!(!completes(20, 8, 325), "it is stuck near the beginning of a short log");
        assert!(!completes(5_000, 325, 400), "that round took too long");
        assert!(completes(5_020, 400, 410));
    }
}
