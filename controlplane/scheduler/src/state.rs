//! The state that the scheduling loop shares with its watches and binding cycles.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::queue::Queue;

#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) state: Mutex<State>,
    pub(crate) wake: Notify,
    /// Wakes binding cycles that wait for volumes or devices.
    pub(crate) storage_changed: Notify,
}

/// The cache and the queue, which are updated under one lock.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) cluster: Cluster,
    pub(crate) queue: Queue,
}
