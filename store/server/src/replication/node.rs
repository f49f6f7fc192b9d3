//! This member as one node of the cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::route::Route;
use crate::condition::Condition;
use crate::identity::Identity;
use crate::machine_lock::MachineLock;
use crate::standing::Standing;

/// Who it is, what it has applied, and how it reaches the others. Cloning shares.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) identity: Identity,
    pub(crate) route: Route,
    pub(crate) machine: Arc<MachineLock>,
    pub(crate) standing: watch::Receiver<Standing>,
    pub(crate) condition: Condition,
    pub(crate) election_timeout: Duration,
}

impl Node {
    pub(crate) fn id(&self) -> u64 {
        self.identity.member_id
    }

    pub(crate) fn standing(&self) -> Standing {
        *self.standing.borrow()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.standing().leader == self.id()
    }
}
