//! The disruption controller: maintains the status of PodDisruptionBudgets, which the API server
//! consults for evictions.

mod evictions;
#[cfg(test)]
mod extremes;
mod plan;
mod reconcile;
mod scale;
mod stale;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};
use kube::core::{Selector, SelectorExt as _};
use parking_lot::RwLock;

use self::evictions::Evictions;
use self::reconcile::Budgets;
use self::scale::Scales;
use crate::{Context, limits, worker};

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let selectors = Arc::new(Selectors::default());
    let known = selectors.clone();
    caches.of::<PodDisruptionBudget>().subscribe(move |change| {
        let key = Key::of(change.latest().as_ref());
        known.set(key, change.new.as_deref().and_then(selector_of));
    });
    caches.feed::<PodDisruptionBudget>(&queue);
    let to = queue.clone();
    caches.of::<PodView>().subscribe(move |change| {
        for pod in [&change.old, &change.new].into_iter().flatten() {
            selectors.budgets_of(pod).into_iter().for_each(|budget| to.add(budget));
        }
    });
    let controller = Arc::new(Budgets {
        writes: context.own_writes(),
        cache: caches.of::<PodDisruptionBudget>(),
        pods: caches.of::<PodView>(),
        evictions: Evictions::default(),
        scales: Scales {
            client: context.client.clone(),
            controllers: caches.of::<ReplicationController>(),
            deployments: caches.of::<Deployment>(),
            replica_sets: caches.of::<ReplicaSet>(),
            stateful_sets: caches.of::<StatefulSet>(),
        },
        events: context.recorder("controllermanager"),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
    stale::start(context);
}

/// The selectors of all budgets that have one: pods change too often to compile them each time.
#[derive(Default)]
struct Selectors(RwLock<BTreeMap<Key, Selector>>);

// === impl Selectors ===

impl Selectors {
    fn set(&self, budget: Key, selector: Option<Selector>) {
        match selector {
            Some(selector) => drop(self.0.write().insert(budget, selector)),
            None => drop(self.0.write().remove(&budget)),
        }
    }

    /// The budgets that select a pod.
    fn budgets_of(&self, pod: &PodView) -> Vec<Key> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let all = self.0.read();
        let here = all.range(Key::new(namespace, "")..);
        here.take_while(|(key, _)| key.namespace == namespace)
            .filter(|(_, selector)| selects(selector, pod))
            .map(|(key, _)| key.clone())
            .collect()
    }
}

/// A missing selector matches no pods, and an empty one all in the namespace.
fn selector_of(budget: &PodDisruptionBudget) -> Option<Selector> {
    Selector::try_from(budget.spec.as_ref()?.selector.clone()?).ok()
}

fn selects(selector: &Selector, pod: &PodView) -> bool {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    selector.matches(pod.metadata.labels.as_ref().unwrap_or(&NONE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_wakes_the_budgets_of_its_namespace_that_select_it() {
        let selectors = Selectors::default();
        for (namespace, name, selector) in [
            ("a", "all", json!({})),
            ("a", "none", json!(null)),
            ("a", "web", json!({"matchLabels": {"app": "web"}})),
            ("b", "other", json!({})),
        ] {
            let budget = json!({"spec": {"selector": selector}});
            let budget = serde_json::from_value(budget).unwrap();
            selectors.set(Key::new(namespace, name), selector_of(&budget));
        }
        let woken = |labels| {
            let pod = json!({"metadata": {"namespace": "a", "labels": labels}});
            let all = selectors.budgets_of(&serde_json::from_value(pod).unwrap());
            all.into_iter().map(|key| key.name).collect::<Vec<_>>()
        };
        assert_eq!(woken(json!({"app": "web"})), ["all", "web"]);
        assert_eq!(woken(json!(null)), ["all"]);
        selectors.set(Key::new("a", "all"), None);
        assert!(woken(json!(null)).is_empty());
    }
}
