//! Decides when a damaged member that still runs may stop for its repair.
//!
//! Until then it replicates, votes and answers what it can read: a read that meets the damage
//! fails, so nothing that it serves is wrong.

use std::time::Duration;

use futures::future::join_all;
use kijabi_base::clock;

use crate::fatal::Fatal;
use crate::replication::consensus::Roster;
use crate::replication::transfer;
use crate::store::Store;

/// Between two log lines while the repair is put off.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Another voter that answers, and lags by less than an election timeout.
#[derive(Clone, Copy, Debug)]
struct Voter {
    id: u64,
    is_damaged: bool,
}

/// What the repair of member `own` waits for, if anything.
fn obstacle(own: u64, voters: usize, others: &[Voter]) -> Option<&'static str> {
    if others.len() <= voters / 2 {
        Some("the other voters are no quorum without this one: start or add members")
    } else if others.iter().all(|it| it.is_damaged) {
        Some("all other voters are damaged too: restore a backup")
    } else if others.iter().any(|it| it.is_damaged && it.id < own) {
        Some("another damaged member goes first")
    } else {
        None
    }
}

/// Runs until the member stops, or stops it for a repair.
pub(crate) async fn schedule(store: Store, fatal: Fatal) {
    let (own, timeout) = (store.member_id(), store.config().election_timeout);
    let mut report_at = clock::now();
    loop {
        let applied = store.applied_index();
        tokio::time::sleep(timeout).await;
        let Some(why) = store.condition().damage() else { continue };
        if store.integrity().is_corrupt() {
            return fatal.stop(why.to_string());
        }
        let voters = Roster::look(store.route().raft()).voters;
        let asked = voters.iter().copied().filter(|id| *id != own).map(|id| {
            let link = store.route().to(id);
            async move {
                let position = link?.position(own, timeout).await.ok()?;
                (position.last?.index >= applied)
                    .then_some(Voter { id, is_damaged: position.is_damaged })
            }
        });
        let others: Vec<Voter> = join_all(asked).await.into_iter().flatten().collect();
        // A damaged leader cannot send the snapshots that repairs need.
        for sound in others.iter().filter(|it| !it.is_damaged) {
            // That it does not lead, or no longer does, is an error too.
            let _ = transfer::to(store.node(), sound.id, timeout).await;
        }
        match obstacle(own, voters.len(), &others) {
            None => {
                store.condition().stop_for(why.clone());
                return fatal.stop(why.to_string());
            }
            Some(because) if voters.len() > 1 && clock::now() >= report_at => {
                report_at = clock::now() + REPORT_INTERVAL;
                tracing::warn!(%why, because, "the repair of this member is put off");
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_member_at_a_time_leaves_a_quorum_that_has_a_good_copy() {
        let (sound, damaged) =
            (|id| Voter { id, is_damaged: false }, |id| Voter { id, is_damaged: true });
        for (voters, others, may_leave) in [
            (1, &[][..], false),
            (2, &[sound(1)], false),
            (3, &[sound(1)], false),
            (3, &[sound(1), sound(3)], true),
            (3, &[sound(1), damaged(3)], true),
            (3, &[damaged(1), sound(3)], false),
            (3, &[damaged(3), damaged(4)], false),
            (5, &[sound(1), sound(3)], false),
            (5, &[sound(1), sound(3), sound(4)], true),
            // A learner.
            (1, &[sound(1)], true),
        ] {
            assert_eq!(obstacle(2, voters, others).is_none(), may_leave, "{voters} {others:?}");
        }
    }
}
