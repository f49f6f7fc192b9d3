//! A member whose disk went back in time: it has lost entries that it had acknowledged, and perhaps
//! a vote.
//!
//! The leader notices when the member rejects an entry it was known to have, and the member notices
//! by the same rejection. The leader sends the entries again, but only after enough *other* voters
//! have confirmed its term: the forgotten vote may have elected somebody else. Until the member has
//! the entries again, it helps elect nobody who lacks them, itself included.
// Differs from etcd: there such a member panics ("tocommit is out of range") and must be replaced.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kijabi_base::clock::{self, Instant};
use openraft::RaftMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tonic::Status;

use super::{LogStore, Raft, Roster};
use crate::replication::types::{LogId, TypeConfig};

/// What is known of rolled-back logs, this member's and others'. Cloning shares.
#[derive(Clone, Default)]
pub(crate) struct Rollbacks(Arc<Inner>);

#[derive(Default)]
struct Inner {
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    /// On the leader, by member.
    noticed: Mutex<BTreeMap<u64, Noticed>>,
    /// The last entry that this member is known to have lost.
    lost: Mutex<Option<LogId>>,
}

/// One rollback of another member.
#[derive(Clone, Copy)]
struct Noticed {
    /// The leader's term, and the last index that the member had acknowledged in it.
    at: (u64, u64),
    when: Instant,
    is_confirmed: bool,
}

impl Rollbacks {
    /// Called once Raft runs.
    pub(super) fn watch(&self, raft: &Raft) {
        let _ = self.0.metrics.set(raft.metrics());
    }

    /// Whether Raft may be told that `target` rejected the entry `conflict`. If not, the answer
    /// counts as a failed request: it is no sign of life, and the member is asked again.
    pub(super) fn admit_conflict(&self, target: u64, conflict: &LogId) -> Result<(), Status> {
        let Some(metrics) = self.0.metrics.get() else { return Ok(()) };
        let (own, seen) = {
            let metrics = metrics.borrow_watched();
            (metrics.id, Roster::of(&metrics))
        };
        let matched = seen.matched.get(&target).copied().unwrap_or(0);
        if matched == 0 || conflict.index > matched {
            return Ok(());
        }
        let (at, member_id) = ((seen.term, matched), format!("{target:x}"));
        let mut all = self.0.noticed.lock();
        all.retain(|id, noticed| *id != target || noticed.at == at);
        let noticed = all.entry(target).or_insert_with(|| {
            tracing::warn!(
                member_id,
                acknowledged = matched,
                "a member has lost log entries that it had acknowledged (was it repaired, or its disk rolled back?); \
                 it is caught up once the other voters have confirmed this leader"
            );
            Noticed { at, when: clock::now(), is_confirmed: false }
        });
        if !noticed.is_confirmed && is_confirmed(&seen, own, target, noticed.when.elapsed()) {
            noticed.is_confirmed = true;
            tracing::info!(member_id, "sending a member the log entries that it has lost");
        }
        if noticed.is_confirmed {
            return Ok(());
        }
        Err(Status::failed_precondition("its log was rolled back"))
    }

    /// This member has rejected a heartbeat. A heartbeat names the last entry that the member has
    /// acknowledged, so that entry is lost.
    pub(crate) fn lost(&self, entry: LogId) {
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

    /// This member's log was set aside for a repair, and may have had entries up to `last`.
    pub(crate) fn set_aside(&self, last: LogId) {
        *self.0.lost.lock() = Some(last);
    }

    /// Whether this member's log has all again that it is known to have lost.
    pub(crate) fn is_whole(&self, log: &LogStore) -> bool {
        self.admit_candidate(log.last()).is_ok()
    }

    /// Whether this member may help elect a candidate whose log ends with `last`: Raft's election
    /// restriction, applied to the log as it was acknowledged.
    pub(crate) fn admit_candidate(&self, last: Option<LogId>) -> Result<(), Status> {
        if last >= *self.0.lost.lock() {
            return Ok(());
        }
        Err(Status::failed_precondition("the candidate lacks entries that were acknowledged"))
    }
}

/// Whether every majority that `target` could have been part of has another voter that accepted
/// this leader within the last `since`.
fn is_confirmed(seen: &Roster, own: u64, target: u64, since: Duration) -> bool {
    let accepts = |id: &u64| *id == own || seen.answered.get(id).is_some_and(|ago| *ago < since);
    let others = seen.voters.iter().copied().filter(|id| *id != target);
    let silent = others.filter(|id| !accepts(id)).count();
    !seen.voters.contains(&target) || silent < seen.voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::types::from_disk_id;

    #[test]
    fn a_leader_is_confirmed_when_the_silent_voters_and_the_rolled_back_one_are_no_majority() {
        let confirmed = |voters: u64, target, answered: &[(u64, u64)]| {
            let mut seen = Roster::default();
            seen.voters = (1..=voters).collect();
            seen.answered =
                answered.iter().map(|(id, ago)| (*id, Duration::from_secs(*ago))).collect();
            is_confirmed(&seen, 1, target, Duration::from_secs(5))
        };
        assert!(confirmed(2, 2, &[]));
        assert!(!confirmed(3, 2, &[(2, 0)]), "2 and 3 may have elected 3");
        assert!(!confirmed(3, 2, &[(3, 6)]), "3 answered before the rollback was noticed");
        assert!(confirmed(3, 2, &[(3, 1)]));
        assert!(confirmed(4, 2, &[(3, 1)]));
        assert!(!confirmed(5, 2, &[(3, 1)]));
        assert!(confirmed(5, 2, &[(3, 1), (4, 1)]));
        assert!(confirmed(3, 9, &[]), "a learner has not voted");
    }

    #[test]
    fn a_member_that_has_lost_entries_helps_elect_nobody_who_lacks_them() {
        let id = |term, index| from_disk_id(kijabi_disk::wal::LogId { term, index });
        let rollbacks = Rollbacks::default();
        assert!(rollbacks.admit_candidate(None).is_ok());
        rollbacks.lost(id(2, 50));
        rollbacks.lost(id(2, 10));
        let admitted = [None, Some(id(1, 90)), Some(id(2, 49)), Some(id(2, 50)), Some(id(3, 20))]
            .map(|last| rollbacks.admit_candidate(last).is_ok());
        assert_eq!(admitted, [false, false, false, true, true]);
    }
}
