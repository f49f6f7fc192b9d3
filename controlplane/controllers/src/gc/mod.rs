//! The garbage collector: deletes objects whose owners are gone, and completes foreground and
//! orphaning deletions.
//!
//! It never trusts its graph for a deletion: it reads the object and its owners live, and sends a
//! UID precondition.

mod graph;
mod object_counts;
mod plan;
#[cfg(test)]
mod plan_tests;
mod reconcile;
mod scan;
mod watch;

use std::collections::BTreeSet;
use std::sync::Arc;

use kijabi_client::WorkQueue;
use kijabi_client::metrics::Held;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use self::graph::Graph;
pub(crate) use self::object_counts::{CountChange, ObjectCounts};
use self::reconcile::Collector;
use crate::discovery::ServedKinds;
use crate::{Context, worker};

/// Kubernetes' `--concurrent-gc-syncs` defaults to 20.
const WORKERS: usize = 10;

/// What the watches and the workers share.
struct Shared {
    client: kube::Client,
    graph: Mutex<Graph>,
    kinds: RwLock<ServedKinds>,
    /// Notified when a CustomResourceDefinition or an APIService changes.
    kinds_changed: Notify,
    /// The names of deleted definitions whose deleted objects may still be in the graph.
    undefined: Mutex<BTreeSet<String>>,
    queue: Arc<WorkQueue<graph::Work>>,
    held: Held,
    object_counts: Arc<ObjectCounts>,
}

/// Starts the controller, which also keeps `object_counts` up to date.
pub(crate) fn start(context: &Context, object_counts: Arc<ObjectCounts>) {
    let queue = Arc::new(WorkQueue::new());
    let shared = Arc::new(Shared {
        client: context.client.clone(),
        graph: Mutex::default(),
        kinds: RwLock::default(),
        kinds_changed: Notify::new(),
        undefined: Mutex::default(),
        queue: queue.clone(),
        held: Held::by("garbage-collector"),
        object_counts,
    });
    watch::start(shared.clone(), context.caches.of(), context.term.clone());
    let controller =
        Arc::new(Collector { shared, absent: Mutex::default(), scans: Default::default() });
    // It reads no caches, but its own graph.
    worker::spawn(context, context.inputs(), controller, queue, WORKERS);
}
