//! A member that was removed finds out, and leaves.
//!
//! Owns: noticing it. Must not know: who removed it. A newcomer's trap: the entry that removes a
//! member need not reach it, because the leader stops talking to it; a member that hears of no
//! leader therefore asks the others whether it is still one of them. So does one that another member
//! refuses: after `--force-new-cluster` the removed members may have a leader of their own.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};

use super::Cluster;
use crate::fatal::Fatal;

/// Between two looks; also the time that answers have to get out before the member goes.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long another member may take to answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// etcd's text.
pub(crate) const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Runs until the member stops, or was removed and is told to stop. `remembered` are the peer URLs
/// to ask while it knows no member, as during a repair.
pub(crate) async fn watch(cluster: Cluster, remembered: Vec<String>, fatal: Fatal) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let store = cluster.store();
        let known = store.machine().read().is_member_removed(store.member_id());
        let doubts = store.route().activity().take_disowned() || store.standing().leader == 0;
        if known || (doubts && others_say_so(&cluster, &remembered).await) {
            tracing::warn!(error = REMOVED, "server error");
            tracing::warn!("data-dir used by this member must be removed");
            return fatal.leave(REMOVED);
        }
    }
}

async fn others_say_so(cluster: &Cluster, remembered: &[String]) -> bool {
    let store = cluster.store();
    let (me, cluster_id) = (store.member_id(), store.header(0).cluster_id);
    let members = store.machine().read().members();
    let mut others: Vec<_> =
        members.into_iter().filter(|it| it.id != me).map(|it| it.peer_urls).collect();
    if others.is_empty() {
        others = remembered.iter().map(|url| vec![url.clone()]).collect();
    }
    let asked = others.into_iter().map(|urls| async move {
        let answer = cluster.remote().members(&urls, me, ASK_TIMEOUT).await;
        answer.is_ok_and(|answer| answer.cluster_id == cluster_id && answer.removed)
    });
    asked.collect::<FuturesUnordered<_>>().any(std::future::ready).await
}
