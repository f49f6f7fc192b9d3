//! Membership changes: forwards them to the leader, which executes one at a time.
//!
//! Only Raft's membership is changed here. The members table, the source of truth, follows it entry
//! by entry (`consensus/applier.rs`). Every new member starts as a Raft learner, and `voters.rs`
//! promotes it once it has caught up, so adding one never risks the quorum or waits for it to
//! start.
// Differs from etcd: there a voter counts from the start, and the second member of two can block
// the first one.

mod change;
mod check;
mod connectivity;
pub(crate) mod downgrade;
pub(crate) mod join;
mod quorum;
pub(crate) mod removal;
pub(crate) mod rpc;
mod voters;

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_common::tasks::{Shutdown, spawn_until};
use kijabi_proto::command::MemberAttributes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tonic::Status;

pub(crate) use change::Change;
pub(crate) use check::peer_urls;
use connectivity::Connectivity;
use kijabi_proto::EtcdError;
use rpc::MembershipRpc;

use crate::base::fatal::Fatal;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::limits::MEMBER_CHANGES_WAITING_MAX;
use crate::replication::consensus::Raft;
use crate::replication::peer::Peers;
use crate::store::Store;

/// Executes membership changes. Clones share state.
#[derive(Clone)]
pub(crate) struct Cluster(Arc<Inner>);

struct Inner {
    store: Store,
    raft: Raft,
    remote: MembershipRpc,
    peers: Peers,
    /// Serializes the changes.
    change_lock: tokio::sync::Mutex<()>,
    /// Bounds the queued changes.
    waiting: Semaphore,
    connectivity: Mutex<Connectivity>,
}

/// The result of a change.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeResult {
    /// The members after it.
    pub(crate) members: Vec<MemberAttributes>,
    /// The id of the added member, or 0.
    pub(crate) added: MemberId,
    /// The index of its log entry.
    pub(crate) index: LogIndex,
}

/// Polling interval while a change waits for a leader or a precondition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

// === impl Cluster ===

impl Cluster {
    /// `is_new` tells whether this start bootstraps the cluster.
    pub(crate) fn new(
        store: Store,
        raft: Raft,
        remote: MembershipRpc,
        peers: Peers,
        is_new: bool,
    ) -> Self {
        // Two election timeouts, so that a busy member does not count as down.
        let timeout = 2 * store.config().election_timeout;
        let connectivity = Connectivity::new(timeout, is_new.then(clock::now));
        Self(Arc::new(Inner {
            store,
            raft,
            remote,
            peers,
            change_lock: tokio::sync::Mutex::new(()),
            waiting: Semaphore::new(MEMBER_CHANGES_WAITING_MAX),
            connectivity: Mutex::new(connectivity),
        }))
    }

    pub(crate) fn store(&self) -> &Store {
        &self.0.store
    }

    pub(crate) fn remote(&self) -> &MembershipRpc {
        &self.0.remote
    }

    /// Executes a change on the leader, and returns once it is also applied locally.
    pub(crate) async fn change(&self, change: Change) -> Result<ChangeResult, Status> {
        self.0.store.resumed().await?;
        let started = clock::now();
        let timeout = self.0.store.config().request_timeout();
        loop {
            let remaining = timeout.saturating_sub(started.elapsed());
            match self.attempt(&change, remaining).await {
                Attempt::Done(changed) => {
                    // A member may never receive the entry that removes it.
                    if change != (Change::Remove { id: self.0.store.member_id() }) {
                        self.wait_applied(changed.index, timeout).await;
                    }
                    return Ok(changed);
                }
                Attempt::Failed(status) => return Err(status),
                Attempt::NoLeader if remaining.is_zero() => return Err(EtcdError::NoLeader.into()),
                Attempt::NoLeader => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn attempt(&self, change: &Change, remaining: Duration) -> Attempt {
        let store = &self.0.store;
        let Some(leader) = store.raft_status().leader else { return Attempt::NoLeader };
        if leader == store.member_id() {
            return match self.change_as_leader(change).await {
                Ok(changed) => Attempt::Done(changed),
                Err(EtcdError::NotLeader) => Attempt::NoLeader,
                Err(error) => Attempt::Failed(error.into()),
            };
        }
        let urls = store.serializable().read().member(leader.0).map(|row| row.peer_urls.clone());
        let client = if store.router().activity().tunnels.is_open(leader) {
            store.router().link(leader).map(|link| link.membership)
        } else {
            urls.map(|urls| self.0.remote.client(&urls))
        };
        match client {
            Some(client) => self.0.remote.change(client, change, remaining).await,
            None => Attempt::NoLeader,
        }
    }

    /// Lets the client read its change on this member.
    async fn wait_applied(&self, index: LogIndex, timeout: Duration) {
        let mut applied = self.0.store.watch_applied();
        let applied = applied.wait_for(|applied| *applied >= index);
        let _ = tokio::time::timeout(timeout, applied).await;
    }
}

/// Spawns the membership background tasks, which run until `shutdown`.
pub(crate) fn run(
    cluster: &Cluster,
    saved_peer_urls: Vec<String>,
    changes: watch::Receiver<()>,
    shutdown: &Shutdown,
    fatal: &Fatal,
) {
    spawn_until("voters", shutdown.clone(), voters::run(cluster.clone(), changes));
    spawn_until("quorum", shutdown.clone(), quorum::watch(cluster.0.store.node().clone()));
    let removal_watch = removal::watch(cluster.clone(), saved_peer_urls, fatal.clone());
    spawn_until("departure", shutdown.clone(), removal_watch);
    spawn_until("cluster-version", shutdown.clone(), downgrade::run(cluster.0.store.clone()));
}

/// The result of one attempt to reach the leader.
pub(crate) enum Attempt {
    Done(ChangeResult),
    /// The leader rejected the change, or the outcome is unknown.
    Failed(Status),
    /// The target was not the leader; nothing was done.
    NoLeader,
}
