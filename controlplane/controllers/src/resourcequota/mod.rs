//! The ResourceQuota controller and its event handlers, which keep each quota's running sums.
//!
//! Admission adds the usage of new objects to the same status, so both write it conditionally.

mod charged;
mod ledger;
mod reconcile;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::quota::Sort;
use parking_lot::Mutex;

use self::charged::Charged;
use self::ledger::Ledger;
use self::reconcile::{Controller, Ledgers};
use crate::gc::ObjectCounts;
use crate::{Context, worker};

/// `--concurrent-resource-quota-syncs`.
const WORKERS: usize = 5;
/// Changes within this time share one write of the status, which competes with admission's.
const BATCH_PERIOD: Duration = Duration::from_millis(100);

/// What the event handlers share. It holds no cache, since the caches hold the handlers.
#[derive(Clone)]
struct Handlers {
    ledgers: Arc<Ledgers>,
    queue: Arc<WorkQueue<String>>,
}

impl Handlers {
    /// Applies `record` to the ledger of a namespace with quotas, and queues it if that says so.
    fn apply(&self, namespace: &str, record: impl FnOnce(&mut Ledger) -> bool) {
        let ledger = self.ledgers.lock().get(namespace).cloned();
        if ledger.is_some_and(|ledger| record(&mut ledger.lock())) {
            self.queue.add_after(namespace.to_owned(), BATCH_PERIOD);
        }
    }

    fn follow<K: Charged>(&self, cache: Arc<Cache<K>>) -> Arc<Cache<K>> {
        let handlers = self.clone();
        cache.subscribe(move |change| {
            let namespace = change.latest().meta().namespace.as_deref().unwrap_or_default();
            handlers.apply(namespace, |ledger| charged::record_change(ledger, change));
        });
        cache
    }
}

/// Starts the controller. `object_counts` serves plain object count quotas.
pub(crate) fn start(context: &Context, object_counts: &Arc<ObjectCounts>) {
    let queue = Arc::new(WorkQueue::<String>::new());
    let ledgers = Arc::new(Mutex::new(BTreeMap::new()));
    let handlers = Handlers { ledgers: ledgers.clone(), queue: queue.clone() };
    let caches = context.inputs();
    let quotas = caches.of::<ResourceQuota>();
    let to = queue.clone();
    quotas.subscribe(move |change| {
        let key = Key::of(change.latest().as_ref());
        match change.old {
            Some(_) => to.add_after(key.namespace, BATCH_PERIOD),
            None => to.add(key.namespace),
        }
    });
    let (to, all) = (queue.clone(), quotas.clone());
    let queue_all = move || all.all().iter().for_each(|it| to.add(Key::of(&**it).namespace));
    caches.on_resync(queue_all.clone());
    object_counts.subscribe(move |namespace| {
        // A kind has listed.
        if namespace.is_empty() {
            queue_all();
        }
    });
    let to = handlers.clone();
    object_counts.on_count(move |change| to.apply(change.namespace, |it| it.record_count(change)));
    // Claims are not waited for: they may not be served, and until they list their usage is pending.
    let (to, resource_claims) = (handlers.clone(), context.caches.of::<ResourceClaim>());
    resource_claims.subscribe(move |change| {
        let namespace = Key::of(change.latest().as_ref()).namespace;
        to.apply(&namespace, |ledger| ledger.charges.contains_key(&Sort::ResourceClaim));
    });
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        quotas,
        pods: handlers.follow(caches.of::<PodView>()),
        services: handlers.follow(caches.of::<Service>()),
        claims: handlers.follow(context.caches.of::<PersistentVolumeClaim>()),
        resource_claims,
        object_counts: object_counts.clone(),
        ledgers,
        stalled: Mutex::default(),
    });
    worker::spawn(context, caches, controller, queue, WORKERS);
}
