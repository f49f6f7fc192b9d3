//! Requests to pod workers to kill their pod, for an eviction or a node shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A request to kill a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The reason in the pod's status.
    pub(crate) reason: &'static str,
    /// The message in the pod's status.
    pub(crate) message: String,
    /// Whether the pod gets the `DisruptionTarget` condition.
    pub(crate) is_disruption: bool,
    /// The grace period.
    pub(crate) grace: Duration,
}

/// A worker's wake-up signal and its pending request.
type Worker = (Arc<Notify>, Option<Order>);

/// The kill requests, by pod UID.
#[derive(Debug, Default)]
pub struct Orders(Mutex<BTreeMap<String, Worker>>);

impl Orders {
    pub(crate) fn register(&self, uid: &str, wake: &Arc<Notify>) {
        self.0.lock().insert(uid.to_owned(), (wake.clone(), None));
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    pub(crate) fn of(&self, uid: &str) -> Option<Order> {
        self.0.lock().get(uid)?.1.clone()
    }

    /// Asks a worker to kill its pod. Returns false if it was already asked or does not exist.
    pub(crate) fn request(&self, uid: &str, order: Order) -> bool {
        let mut all = self.0.lock();
        let Some((wake, place)) = all.get_mut(uid).filter(|it| it.1.is_none()) else {
            return false;
        };
        *place = Some(order);
        wake.notify_one();
        true
    }
}
