//! Derives the member's Raft status (leader, term, indexes) from openraft's metrics, and reports
//! changes to a [`StatusListener`].
//!
//! A silent leader changes nothing in the metrics, so its liveness is polled.

use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;

use super::{Raft, is_only_voter};
use crate::base::fatal::Fatal;
use crate::base::ids::{MemberId, Term};
use crate::base::raft_status::RaftStatus;
use crate::base::task_group::Spawner;
use crate::replication::peer::LeaderContact;
use crate::replication::types::{LogId, TypeConfig};

/// The term in which this member is leader, if it is.
#[derive(Debug, Default)]
struct Leadership(Option<Term>);

impl Leadership {
    /// Returns whether this member is leader, if that has changed. A new term counts as a new
    /// leadership even if no step-down was observed in between (LEASE-1).
    fn changed(&mut self, term: Option<Term>) -> Option<bool> {
        let before = std::mem::replace(&mut self.0, term);
        (before != term).then_some(term.is_some())
    }
}

/// Decides whether the known leader is still alive.
pub(crate) struct LeaderLiveness {
    /// The last message from a leader.
    pub(crate) contact: LeaderContact,
    /// Silence after which the leader counts as lost.
    pub(crate) timeout: Duration,
    /// Polling interval.
    pub(crate) interval: Duration,
    /// A suspended member reports no leader, so that clients and monitoring turn to another one.
    pub(crate) is_suspended: watch::Receiver<bool>,
}

impl LeaderLiveness {
    /// Raft's current leader, unless contact has timed out: a leader's with its quorum, or a
    /// follower's with its leader.
    fn leader(
        &self,
        metrics: &openraft::RaftMetrics<TypeConfig>,
        leader_since: Option<Instant>,
    ) -> Option<MemberId> {
        let leader = metrics.current_leader?;
        let alive = if metrics.state == ServerState::Leader {
            let acknowledged = metrics.last_quorum_acked.map(|at| at.into_inner().elapsed());
            let tenure = leader_since.map(|since| since.elapsed()).unwrap_or_default();
            // A single voter needs no acknowledgements, even with learners.
            acknowledged.unwrap_or(tenure).min(tenure) < self.timeout
                || is_only_voter(metrics.membership_config.voter_ids(), metrics.id)
        } else {
            leader != metrics.id && self.contact.is_recent(leader, self.timeout)
        };
        (alive && !*self.is_suspended.borrow()).then_some(leader)
    }
}

/// Whether there are other members, voters or not.
fn has_peers(metrics: &openraft::RaftMetrics<TypeConfig>) -> bool {
    metrics.membership_config.membership().nodes().count() > 1
}

/// Whether the member was added as a learner. A voter that is still catching up is not one.
fn is_learner(metrics: &openraft::RaftMetrics<TypeConfig>, member_id: MemberId) -> bool {
    let peer = metrics.membership_config.membership().get_node(&member_id);
    peer.is_none_or(|peer| peer.learner)
}

/// Sampling interval of the indexes. A change of leader or term is seen at once.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Reacts to changes of the Raft status.
pub(crate) trait StatusListener: Send {
    /// Called after each sample, with the previous one.
    fn changed(&self, before: RaftStatus, now: RaftStatus);
    /// This member gained or lost leadership.
    fn leadership_changed(&self, is_leader: bool);
    /// This member started or stopped replicating to followers.
    fn replication_changed(&self, is_replicating: bool);
}

/// Changes with the vote, the role and the membership, and closes when Raft ends. Raft's own signal
/// also fires with each message of the leader, so it is filtered in Raft's task, where that is cheap.
pub(crate) fn changes(raft: &Raft, task_group: &Spawner) -> watch::Receiver<()> {
    let (sender, changes) = watch::channel(());
    let (mut metrics, mut last) = (raft.server_metrics(), None);
    task_group.spawn(async move {
        loop {
            let now = {
                let current = metrics.borrow_watched();
                let members = [&current.membership_config, &current.committed_membership_config];
                (
                    current.vote,
                    current.state,
                    current.current_leader,
                    members.map(|it| *it.log_id()),
                )
            };
            if last.replace(now) != Some(now) {
                sender.send_replace(());
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    });
    changes
}

/// Keeps `raft_status` current and notifies `listener`, until Raft stops. An unexpected stop is
/// fatal.
pub(crate) async fn observe(
    raft: Raft,
    mut server_changes: watch::Receiver<()>,
    liveness: LeaderLiveness,
    raft_status: watch::Sender<RaftStatus>,
    listener: impl StatusListener,
    fatal: Fatal,
) {
    let mut metrics = raft.metrics();
    // Raft reports a new leader slightly before the contact is recorded.
    let mut leader_contact = liveness.contact.watch();
    let mut suspension = liveness.is_suspended.clone();
    let mut leadership = Leadership::default();
    let (mut leader_since, mut is_stopped, mut was_replicating) = (None, false, false);
    loop {
        let (now, leader_term, with_peers, running) = {
            let current = metrics.borrow_watched();
            let member_id = current.id;
            let leader_term =
                (current.state == ServerState::Leader).then_some(current.current_term);
            if leader_term != leadership.0 {
                leader_since = leader_term.map(|_| clock::now());
            }
            let index = |id: &Option<LogId>| id.as_ref().map_or(0, |id| id.index);
            let now = RaftStatus {
                leader: liveness.leader(&current, leader_since),
                term: current.current_term,
                committed_index: index(&current.local_committed),
                applied_index: index(&current.last_applied),
                is_learner: is_learner(&current, member_id),
            };
            (now, leader_term, has_peers(&current), current.running_state.clone())
        };
        if let Some(is_leader) = leadership.changed(leader_term) {
            listener.leadership_changed(is_leader);
        }
        let is_replicating = leader_term.is_some() && with_peers;
        if is_replicating != was_replicating {
            listener.replication_changed(is_replicating);
            was_replicating = is_replicating;
        }
        let mut before = now;
        raft_status.send_if_modified(|raft_status| {
            before = std::mem::replace(raft_status, now);
            // Subscribers wait for leader changes, so do not wake them for each entry.
            (before.leader, before.term, before.is_learner)
                != (now.leader, now.term, now.is_learner)
        });
        listener.changed(before, now);
        if let Err(error) = running {
            // A graceful stop may have begun during this sample. It ends the task here.
            tokio::task::yield_now().await;
            return fatal.stop(error.to_string());
        }
        if is_stopped {
            return;
        }
        // Rate-limit the samples of the indexes.
        tokio::select! {
            // After Raft stops, sample once more to get the error.
            result = server_changes.changed() => {
                is_stopped = result.is_err();
                continue;
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        // Poll for a silent leader, unless there are no peers.
        let tick = tokio::time::sleep(liveness.interval);
        tokio::select! {
            result = metrics.changed() => is_stopped = result.is_err(),
            result = server_changes.changed() => is_stopped = result.is_err(),
            Ok(()) = leader_contact.changed() => {}
            Ok(()) = suspension.changed() => {}
            () = tick, if with_peers => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LEASE-1: between two samples this member may have lost and regained leadership. The lessor
    /// must be promoted again, to extend the leases for the leaderless period.
    #[test]
    fn a_new_term_of_the_same_leader_is_a_new_leadership() {
        let mut leadership = Leadership::default();
        let terms = [None, Some(3), Some(3), Some(5), Some(5), None, None, Some(6)];
        let changes = terms.map(|term| leadership.changed(term.map(Term)));
        let expected = [None, Some(true), None, Some(true), None, Some(false), None, Some(true)];
        assert_eq!(changes, expected);
    }
}
