//! Orders to the workers of pods to end them: for an eviction, or because the machine shuts down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Why a pod has to go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The reason in the pod's status.
    pub reason: &'static str,
    /// A sentence.
    pub message: String,
    /// Whether it goes for the node's sake, not for its own doing.
    pub is_disruption: bool,
    /// How long it may take.
    pub grace: Duration,
}

/// How a pod's worker is woken, and what it was told.
type Worker = (Arc<Notify>, Option<Order>);

/// The orders to the workers of pods, by uid.
#[derive(Debug, Default)]
pub struct Orders(Mutex<BTreeMap<String, Worker>>);

impl Orders {
    /// Notes a pod's worker.
    pub(crate) fn register(&self, uid: &str, wake: &Arc<Notify>) {
        self.0.lock().insert(uid.to_owned(), (wake.clone(), None));
    }

    /// Forgets a pod that is gone.
    pub(crate) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    /// What a worker was told.
    pub(crate) fn of(&self, uid: &str) -> Option<Order> {
        self.0.lock().get(uid)?.1.clone()
    }

    /// Tells a worker to end its pod. False: it was told before, or there is none.
    pub(crate) fn give(&self, uid: &str, order: Order) -> bool {
        let mut all = self.0.lock();
        let Some((wake, place)) = all.get_mut(uid).filter(|it| it.1.is_none()) else {
            return false;
        };
        *place = Some(order);
        wake.notify_one();
        true
    }
}
