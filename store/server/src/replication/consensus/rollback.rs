//! Handles a member whose disk was rolled back, losing acknowledged entries and perhaps a vote.
//!
//! Leader and member both detect it when the member rejects an entry that it had acknowledged. The
//! leader resends the entries only after enough *other* voters have confirmed its term, because the
//! lost vote may have elected another leader. Until it has the entries again, the member votes for
//! no candidate that lacks them, itself included.
// Differs from etcd: there such a member panics ("tocommit is out of range") and must be replaced.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use openraft::RaftMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tonic::Status;

use super::{LogStore, MembershipView, Raft};
use crate::base::ids::{LogIndex, MemberId, Term};
use crate::replication::types::{LogId, TypeConfig};

/// Detected log rollbacks of this member and its followers. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Rollbacks(Arc<Inner>);

#[derive(Default)]
struct Inner {
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    /// On the leader, by member.
    detections: Mutex<BTreeMap<MemberId, Detection>>,
    /// The last entry that this member is known to have lost.
    lost: Mutex<Option<LogId>>,
}

/// A follower's rollback.
#[derive(Clone, Copy)]
struct Detection {
    /// The leader's term, and the last index that the member had acknowledged in it.
    acknowledged: (Term, LogIndex),
    detected_at: Instant,
    is_confirmed: bool,
}

impl Rollbacks {
    /// Called once Raft runs.
    pub(super) fn attach(&self, raft: &Raft) {
        let _ = self.0.metrics.set(raft.metrics());
    }

    /// Checks whether Raft may be told that `target` rejected the entry `conflict`. If not, the RPC
    /// counts as failed: it does not renew the leader lease, and is retried.
    pub(super) fn check_conflict(&self, target: MemberId, conflict: &LogId) -> Result<(), Status> {
        let Some(metrics) = self.0.metrics.get() else { return Ok(()) };
        let (local_id, membership) = {
            let metrics = metrics.borrow_watched();
            (metrics.id, MembershipView::from_metrics(&metrics))
        };
        let matched = membership.matched.get(&target).copied().unwrap_or(0);
        if matched == 0 || conflict.index > matched {
            return Ok(());
        }
        let (acknowledged, member_id) = ((membership.term, matched), format!("{target:x}"));
        let mut detections = self.0.detections.lock();
        detections.retain(|id, detection| *id != target || detection.acknowledged == acknowledged);
        let detection = detections.entry(target).or_insert_with(|| {
            tracing::warn!(
                member_id,
                acknowledged = matched,
                "a member has lost log entries that it had acknowledged (was it repaired, or its disk rolled back?); \
                 it is caught up once the other voters have confirmed this leader"
            );
            Detection { acknowledged, detected_at: clock::now(), is_confirmed: false }
        });
        if !detection.is_confirmed
            && is_confirmed(&membership, local_id, target, detection.detected_at.elapsed())
        {
            detection.is_confirmed = true;
            tracing::info!(member_id, "sending a member the log entries that it has lost");
        }
        if detection.is_confirmed {
            return Ok(());
        }
        Err(Status::failed_precondition("its log was rolled back"))
    }

    /// This member has rejected a heartbeat. A heartbeat names the last entry that the member has
    /// acknowledged, so that entry is lost.
    pub(crate) fn record_lost(&self, entry: LogId) {
        let mut lost = self.0.lost.lock();
        if *lost < Some(entry) {
            *lost = Some(entry);
            tracing::warn!(
                acknowledged = entry.index,
                "this member has lost log entries that it had acknowledged (was its disk rolled back?); \
                 it votes for nobody who lacks them. If it does not become ready, start the other \
                 members, or replace this one"
            );
        }
    }

    /// Records that a repair discarded the log, which may have had entries up to `last`.
    pub(crate) fn record_discarded_log(&self, last: LogId) {
        *self.0.lost.lock() = Some(last);
    }

    /// Whether the log has regained all entries known to be lost.
    pub(crate) fn is_log_complete(&self, log: &LogStore) -> bool {
        self.check_candidate(log.last()).is_ok()
    }

    /// Raft's election restriction for a candidate whose log ends at `last`, applied to this
    /// member's log as it was acknowledged.
    pub(crate) fn check_candidate(&self, last: Option<LogId>) -> Result<(), Status> {
        if last >= *self.0.lost.lock() {
            return Ok(());
        }
        Err(Status::failed_precondition("the candidate lacks entries that were acknowledged"))
    }
}

/// Whether every majority that `target` could have been part of has another voter that accepted
/// this leader within the last `since`.
fn is_confirmed(
    membership: &MembershipView,
    local_id: MemberId,
    target: MemberId,
    since: Duration,
) -> bool {
    let accepts = |id: &MemberId| {
        *id == local_id || membership.last_ack_age.get(id).is_some_and(|ago| *ago < since)
    };
    let others = membership.voters.iter().copied().filter(|id| *id != target);
    let silent = others.filter(|id| !accepts(id)).count();
    !membership.voters.contains(&target) || silent < membership.voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::types::from_disk_id;

    #[test]
    fn leader_is_confirmed_when_silent_and_rolled_back_voters_are_a_minority() {
        let confirmed = |voters: u64, target, acks: &[(u64, u64)]| {
            let mut membership = MembershipView::default();
            membership.voters = (1..=voters).map(MemberId).collect();
            membership.last_ack_age =
                acks.iter().map(|(id, ago)| (MemberId(*id), Duration::from_secs(*ago))).collect();
            is_confirmed(&membership, MemberId(1), target, Duration::from_secs(5))
        };
        assert!(confirmed(2, MemberId(2), &[]));
        assert!(!confirmed(3, MemberId(2), &[(2, 0)]), "2 and 3 may have elected 3");
        assert!(
            !confirmed(3, MemberId(2), &[(3, 6)]),
            "3 answered before the rollback was noticed"
        );
        assert!(confirmed(3, MemberId(2), &[(3, 1)]));
        assert!(confirmed(4, MemberId(2), &[(3, 1)]));
        assert!(!confirmed(5, MemberId(2), &[(3, 1)]));
        assert!(confirmed(5, MemberId(2), &[(3, 1), (4, 1)]));
        assert!(confirmed(3, MemberId(9), &[]), "a learner has not voted");
    }

    #[test]
    fn rolled_back_member_rejects_candidates_without_the_lost_entries() {
        let id = |term, index| from_disk_id(kijabi_disk::wal::LogId { term, index });
        let rollbacks = Rollbacks::default();
        assert!(rollbacks.check_candidate(None).is_ok());
        rollbacks.record_lost(id(2, 50));
        rollbacks.record_lost(id(2, 10));
        let admitted = [None, Some(id(1, 90)), Some(id(2, 49)), Some(id(2, 50)), Some(id(3, 20))]
            .map(|last| rollbacks.check_candidate(last).is_ok());
        assert_eq!(admitted, [false, false, false, true, true]);
    }
}
