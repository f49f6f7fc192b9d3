//! Names the history of a cluster that several members founded.
//!
//! The same flags give the same ids again, so a machine from an earlier founding would look like a
//! member with a longer log. The history is named after the first committed batch, whose id is
//! random: Raft has agreed on it, also among members of earlier versions.

use kijabi_common::tasks;
use kijabi_disk::wal::Wal;

use super::history_check::{majority_history, save};
use crate::base::history_id::{HistoryId, digest};
use crate::replication::peer::connect::Dial;
use crate::replication::types::BATCH;
use crate::store::Store;

/// Completes `history`, if the log still has its beginning.
pub(super) fn from_log(history: HistoryId, wal: &Wal) -> HistoryId {
    if !history.lacks_founding() {
        return history;
    }
    // A log that a snapshot has overtaken may hold entries that were never committed.
    let Some(committed) = wal.committed().filter(|id| wal.has(*id)) else { return history };
    // Only the first membership and one entry for each leader precede that batch.
    let mut entries =
        (0..=committed.index).map_while(|index| wal.read(index..index + 1, 1).ok()?.pop());
    let founding = entries.find(|entry| entry.kind == BATCH).map(|entry| digest(&entry.data));
    HistoryId { founding, ..history }
}

/// Called once the member has applied an entry of its own, and before it serves.
pub(super) async fn settle(store: &Store, wal: Wal) {
    let history = store.node().identity().history;
    let history = tasks::blocking(move || from_log(history, &wal)).await;
    adopt(store, history.ok().and_then(|it| it.founding)).await;
}

/// For a member that has caught up, but whose log has lost its beginning.
pub(super) async fn ask_peers(store: Store, dial: Dial) {
    let local = store.node().identity().history;
    if local.lacks_founding() {
        let remote = majority_history(store.config(), &dial, |it| {
            !local.conflicts(it.history()) && it.has_started(store.member_id()).is_some()
        });
        adopt(&store, remote.await.and_then(|it| it.founding)).await;
    }
}

async fn adopt(store: &Store, founding: Option<u64>) {
    if founding.is_some() {
        let history = HistoryId { founding, ..store.node().identity().history };
        store.router().peers().set_history(history);
        save(store, history).await;
    }
}
