//! A handle on the local Raft node.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::router::Router;
use crate::base::disk_space::DiskSpace;
use crate::base::identity::Identity;
use crate::base::ids::MemberId;
use crate::base::machine_lock::MachineLock;
use crate::base::raft_status::RaftStatus;
use crate::base::storage_health::StorageHealth;

/// The member's identity, state machine, Raft status and routes to its peers. Clones share state.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: MemberId,
    pub(crate) router: Router,
    pub(crate) machine: Arc<MachineLock>,
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    pub(crate) health: StorageHealth,
    pub(crate) space: DiskSpace,
    pub(crate) election_timeout: Duration,
}

impl Node {
    pub(crate) fn id(&self) -> MemberId {
        self.member_id
    }

    /// The history id in it may be completed while the member runs.
    pub(crate) fn identity(&self) -> Identity {
        self.router.peers().identity()
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        *self.raft_status.borrow()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft_status().leader == Some(self.id())
    }
}
