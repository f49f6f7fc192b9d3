//! Decides when a damaged member that still runs may stop for its repair.
//!
//! Until then it replicates, votes and answers what it can read: a read that meets the damage
//! fails, so nothing that it serves is wrong.

use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock;

use crate::base::fatal::Fatal;
use crate::base::ids::MemberId;
use crate::replication::consensus::MembershipView;
use crate::replication::transfer;
use crate::store::Store;

/// Interval between warnings while the repair is deferred.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// A responsive voter that lags by less than an election timeout.
#[derive(Clone, Copy, Debug)]
struct Voter {
    id: MemberId,
    is_damaged: bool,
}

/// What the repair of member `local_id` waits for, if anything.
fn blocker(local_id: MemberId, voters: usize, others: &[Voter]) -> Option<&'static str> {
    if others.len() <= voters / 2 {
        Some("the other voters are no quorum without this one: start or add members")
    } else if others.iter().all(|it| it.is_damaged) {
        Some("all other voters are damaged too: restore a backup")
    } else if others.iter().any(|it| it.is_damaged && it.id < local_id) {
        Some("another damaged member goes first")
    } else {
        None
    }
}

/// Runs until the member stops, or stops it for a repair.
pub(crate) async fn schedule(store: Store, fatal: Fatal) {
    let (local_id, timeout) = (store.member_id(), store.config().election_timeout);
    let mut report_at = clock::now();
    loop {
        let applied = store.applied_index();
        tokio::time::sleep(timeout).await;
        let Some(fault) = store.health().damage() else { continue };
        if store.integrity().is_corrupt() {
            return fatal.stop(fault.to_string());
        }
        let voters = MembershipView::current(store.router().raft()).voters;
        let requests = voters.iter().copied().filter(|id| *id != local_id).map(|id| {
            let link = store.router().link(id);
            async move {
                let position = link?.raft_position(local_id, timeout).await.ok()?;
                (position.last?.index >= applied)
                    .then_some(Voter { id, is_damaged: position.is_damaged })
            }
        });
        let others: Vec<Voter> = join_all(requests).await.into_iter().flatten().collect();
        // A damaged leader cannot send the snapshots that repairs need.
        for healthy in others.iter().filter(|it| !it.is_damaged) {
            // Also fails if this member is not the leader, which is fine.
            let _ = transfer::transfer_to(store.node(), healthy.id, timeout).await;
        }
        match blocker(local_id, voters.len(), &others) {
            None => {
                store.health().set_fatal(fault.clone());
                return fatal.stop(fault.to_string());
            }
            Some(reason) if voters.len() > 1 && clock::now() >= report_at => {
                report_at = clock::now() + REPORT_INTERVAL;
                tracing::warn!(why = %fault, because = reason, "the repair of this member is put off");
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_needs_a_remaining_quorum_and_a_healthy_copy() {
        let (healthy, damaged) =
            (|id| Voter { id, is_damaged: false }, |id| Voter { id, is_damaged: true });
        for (voters, others, may_stop) in [
            (1, &[][..], false),
            (2, &[healthy(MemberId(1))], false),
            (3, &[healthy(MemberId(1))], false),
            (3, &[healthy(MemberId(1)), healthy(MemberId(3))], true),
            (3, &[healthy(MemberId(1)), damaged(MemberId(3))], true),
            (3, &[damaged(MemberId(1)), healthy(MemberId(3))], false),
            (3, &[damaged(MemberId(3)), damaged(MemberId(4))], false),
            (5, &[healthy(MemberId(1)), healthy(MemberId(3))], false),
            (5, &[healthy(MemberId(1)), healthy(MemberId(3)), healthy(MemberId(4))], true),
            // A learner.
            (1, &[healthy(MemberId(1))], true),
        ] {
            assert_eq!(
                blocker(MemberId(2), voters, others).is_none(),
                may_stop,
                "{voters} {others:?}"
            );
        }
    }
}
