//! Stops a member that has been removed from the cluster.
//!
//! The removal entry may never reach it, because the leader stops replicating to it. So a member
//! without a leader asks its peers. So does one that a peer rejects: after `--force-new-cluster`,
//! the removed members may have their own leader.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};

use super::Cluster;
use crate::base::fatal::Fatal;

/// Polling interval. It also gives pending responses time to be sent before the member stops.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a query to a peer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// etcd's message.
pub(crate) const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Runs until shutdown or removal. `saved_peer_urls` are queried while the member has no
/// membership, as during a repair.
pub(crate) async fn watch(cluster: Cluster, saved_peer_urls: Vec<String>, fatal: Fatal) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let store = cluster.store();
        let is_removed = store.serializable().read().is_member_removed(store.member_id().0);
        let suspects_removal =
            store.router().activity().take_removal_report() || store.raft_status().leader.is_none();
        if is_removed
            || (suspects_removal && peers_report_removal(&cluster, &saved_peer_urls).await)
        {
            tracing::warn!(error = REMOVED, "server error");
            tracing::warn!("data-dir used by this member must be removed");
            return fatal.stop_removed(REMOVED);
        }
    }
}

async fn peers_report_removal(cluster: &Cluster, saved_peer_urls: &[String]) -> bool {
    let store = cluster.store();
    let (local_id, cluster_id) = (store.member_id(), store.node().cluster_id);
    let members = store.serializable().read().members();
    let mut others: Vec<_> =
        members.into_iter().filter(|it| it.id != local_id.0).map(|it| it.peer_urls).collect();
    if others.is_empty() {
        others = saved_peer_urls.iter().map(|url| vec![url.clone()]).collect();
    }
    let remote = &cluster.remote().within(store.node().identity().history);
    let requests = others.into_iter().map(|urls| async move {
        let response = remote.members(&urls, local_id, QUERY_TIMEOUT).await;
        response.is_ok_and(|response| response.cluster_id == cluster_id && response.removed)
    });
    requests.collect::<FuturesUnordered<_>>().any(std::future::ready).await
}
