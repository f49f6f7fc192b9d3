//! The Deployment controller and its event handlers. It creates and scales ReplicaSets, and never
//! modifies pods.

mod cleanup;
#[cfg(test)]
mod extremes;
mod plan;
#[cfg(test)]
mod plan_tests;
mod reconcile;
mod revision;
mod rolling;
mod rounding;
mod scaling;
mod set;
mod status;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, ObjectChange, WorkQueue};
use kube::core::{Selector, SelectorExt as _};

use self::reconcile::Deployments;
use crate::consistency::AlteredUpdates;
use crate::owner::controller_of;
use crate::{Context, refused, template};

/// The longest name of a ReplicaSet.
const NAME_MAX: usize = 253;

/// The name of the set for the deployment's present template.
fn set_name(deployment: &Deployment) -> String {
    let name = deployment.metadata.name.as_deref().unwrap_or_default();
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
    let hash = template::hash(&deployment.spec.template, collisions);
    let name = name.get(..NAME_MAX - 1 - hash.len()).unwrap_or(name);
    format!("{}-{hash}", name.trim_end_matches('.'))
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Deployment>(&queue);
    let to = queue.clone();
    let deployments = caches.of::<Deployment>();
    caches.of::<ReplicaSet>().subscribe(move |change| {
        for key in deployments_for_set(change, || {
            deployments.in_namespace(&Key::of(change.latest().as_ref()).namespace)
        }) {
            to.add(key);
        }
    });
    let to = queue.clone();
    let sets = caches.of::<ReplicaSet>();
    caches.of::<PodView>().subscribe(move |change| {
        // Only pod termination matters: a Recreate rollout waits for it.
        let gone = change.new.is_none()
            || change.new.as_ref().is_some_and(|pod| crate::pods::is_finished(pod));
        if !gone {
            return;
        }
        let pod = change.latest();
        let Some(owner) = controller_of(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet")
        else {
            return;
        };
        let key = Key::new(Key::of(pod.as_ref()).namespace, owner.name.clone());
        if let Some(deployment) = sets.get(&key).and_then(|set| owner_key(&set)) {
            to.add(deployment);
        }
    });
    let controller = Arc::new(Deployments {
        client: context.client.clone(),
        cache: caches.of::<Deployment>(),
        replica_sets: caches.of::<ReplicaSet>(),
        pods: caches.of::<PodView>(),
        altered: AlteredUpdates::new(&caches.of::<ReplicaSet>(), |one, other| {
            let seconds = |set: &ReplicaSet| set.spec.min_ready_seconds.unwrap_or(0);
            one.metadata.annotations == other.metadata.annotations && seconds(one) == seconds(other)
        }),
        events: context.recorder("deployment-controller"),
    });
    refused::spawn(context, caches, controller, queue);
}

fn owner_key(set: &ReplicaSet) -> Option<Key> {
    let owner = controller_of(&set.metadata).filter(|owner| owner.kind == "Deployment")?;
    Some(Key::new(Key::of(set).namespace, owner.name.clone()))
}

/// The Deployments to queue for a changed set: its old and new owners or, for an orphan, all whose
/// selector matches.
fn deployments_for_set(
    change: &ObjectChange<ReplicaSet>,
    deployments: impl Fn() -> Vec<Arc<Deployment>>,
) -> Vec<Key> {
    let mut keys: Vec<Key> =
        [&change.old, &change.new].into_iter().flatten().filter_map(|set| owner_key(set)).collect();
    if let Some(new) = &change.new
        && controller_of(&new.metadata).is_none()
    {
        let labels = new.metadata.labels.clone().unwrap_or_default();
        keys.extend(deployments().iter().filter_map(|deployment| {
            let selector = deployment.spec.selector.clone();
            let selector = Selector::try_from(selector).ok()?;
            (!selector.selects_all() && selector.matches(&labels))
                .then(|| Key::of(deployment.as_ref()))
        }));
    }
    keys.dedup();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::set_fields;
    use serde_json::{Value, json};

    fn set(extra: Value) -> Option<Arc<ReplicaSet>> {
        let mut meta = json!({"namespace": "default", "name": "web-1", "labels": {"app": "web"}});
        set_fields(&mut meta, &extra);
        serde_json::from_value(json!({ "metadata": meta })).ok()
    }

    #[test]
    fn which_deployments_a_changed_set_wakes() {
        let owner = |kind: &str, name: &str| json!({"ownerReferences": [{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": "u", "controller": true}]});
        let deployment = |name: &str, app: &str| -> Arc<Deployment> {
            serde_json::from_value(json!({"metadata": {"namespace": "default", "name": name},
                "spec": {"selector": {"matchLabels": {"app": app}}, "template": {}}}))
            .unwrap()
        };
        for (old, new, woken) in [
            (None, set(owner("Deployment", "web")), vec!["web"]),
            (set(owner("Deployment", "web")), None, vec!["web"]),
            (set(owner("Deployment", "a")), set(owner("Deployment", "b")), vec!["a", "b"]),
            (set(owner("Deployment", "web")), set(json!({})), vec!["web"]),
            (None, set(json!({})), vec!["web"]),
            (None, set(owner("Other", "web")), vec![]),
        ] {
            let change = ObjectChange { old, new };
            let all = || vec![deployment("web", "web"), deployment("db", "db")];
            let keys = deployments_for_set(&change, all);
            let names: Vec<&str> = keys.iter().map(|key| key.name.as_str()).collect();
            assert_eq!(names, woken, "{change:?}");
        }
    }
}
