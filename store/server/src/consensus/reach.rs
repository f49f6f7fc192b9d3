//! Noticing that the end of the Raft log is gone, where no other member would.
//!
//! The only voter has nobody to get lost entries from, so all that it has applied is noted. For one
//! of several it is the last change of members: without that entry the founder would take itself for
//! the only voter again.

use std::io;
use std::path::Path;
use std::time::Duration;

use kijabi_base::tasks;
use kijabi_disk::reach::Reach;
use openraft::RaftMetrics;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;

use super::{Applier, LogStore, Raft, TypeConfig, is_only_voter};

/// How old an index is when it is noted: a follower may apply an entry just before it writes it.
const DELAY: Duration = Duration::from_millis(250);

/// An error if log and state end before what was noted.
pub(crate) fn check(
    reach: &Reach,
    (log, wal_dir): (&LogStore, &Path),
    applier: &Applier,
) -> io::Result<()> {
    let found = log.last_index().max(applier.last_applied()?.map(|id| id.index));
    let Some(noted) = reach.read().filter(|noted| found < Some(*noted)) else { return Ok(()) };
    let state = found.map_or_else(|| "is empty".to_owned(), |last| format!("ends at entry {last}"));
    let what = format!(
        "the raft log in {} {state}, but it has reached entry {noted}: a file is missing or cut \
         short. Replace the member or restore a backup; --force-new-cluster goes on with what is left",
        wal_dir.display()
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// Keeps the note current. Ends with Raft.
pub(crate) async fn keep(raft: Raft, reach: Reach) {
    let (mut metrics, mut noted) = (raft.metrics(), None);
    loop {
        let needed = needed(&metrics.borrow_watched());
        tokio::time::sleep(DELAY).await;
        if let Some(index) = needed.filter(|_| needed != noted) {
            let reach = reach.clone();
            if let Ok(Err(error)) = tasks::blocking(move || reach.write(index)).await {
                tracing::debug!(%error, "the log's reach was not noted");
            }
            noted = needed;
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// The last entry that this member must not lose.
fn needed(seen: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let applied = seen.last_applied?.index;
    if is_only_voter(seen.membership_config.voter_ids(), seen.id) {
        return Some(applied);
    }
    let members = *seen.committed_membership_config.log_id();
    members.map(|id| id.index.min(applied))
}
