//! Event handling and pod claiming for workloads that select their pods by labels. An owner is
//! looked up by name and verified by UID.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, ObjectChange, WorkQueue};
use kube::Client;
use kube::core::{Selector, SelectorExt as _};
use serde_json::Value;

use crate::caches::{Inputs, Watched};
use crate::error::Error;
use crate::owner::controller_of;
use crate::pods::is_finished;
use crate::{claims, owner};

/// A kind whose objects own pods.
pub(crate) trait PodOwner: Watched + claims::Object {
    /// Pod events within this time cause a single sync.
    const POD_BATCH_PERIOD: Duration = Duration::ZERO;

    /// Whether pods that have ended are adopted, released and counted.
    const CLAIMS_FINISHED: bool = true;

    fn selector(&self) -> Option<LabelSelector>;

    /// The patch that adopts a pod.
    fn adoption(owner: &OwnerReference, uid: &str) -> Value {
        owner::adoption(owner, uid)
    }
}

/// Queues owners when they or their pods change. Must be called before the watches start.
pub(crate) fn subscribe<O: PodOwner>(caches: &Inputs<'_>, queue: &Arc<WorkQueue<Key>>) {
    caches.feed::<O>(queue);
    let (owners, to) = (caches.of::<O>(), queue.clone());
    caches.of::<PodView>().subscribe(move |change| on_pod(change, &owners, &to));
}

fn on_pod<O: PodOwner>(change: &ObjectChange<PodView>, owners: &Cache<O>, queue: &WorkQueue<Key>) {
    let wake = |owner: Key| queue.add_after(owner, O::POD_BATCH_PERIOD);
    let owner = |pod: &Option<Arc<PodView>>| {
        pod.as_ref().and_then(|pod| owner_of(&pod.metadata, owners)).map(|one| Key::of(&*one))
    };
    [owner(&change.old), owner(&change.new)].into_iter().flatten().for_each(wake);
    let pod = change.latest();
    let is_orphan = change.new.as_ref().is_some_and(|pod| controller_of(&pod.metadata).is_none());
    let was_offered = change.old.as_ref().is_some_and(|old| {
        controller_of(&old.metadata).is_none() && old.metadata.labels == pod.metadata.labels
    });
    if is_orphan && !was_offered {
        for owner in matching(&pod.metadata, owners) {
            wake(Key::of(&*owner));
        }
    }
}

/// Resolves an object's controller reference in the cache.
pub(crate) fn owner_of<O: PodOwner>(object: &ObjectMeta, owners: &Cache<O>) -> Option<Arc<O>> {
    let reference = controller_of(object).filter(|owner| owner.kind == O::kind(&()))?;
    let namespace = object.namespace.clone().unwrap_or_default();
    let owner = owners.get(&Key::new(namespace, reference.name.clone()))?;
    (owner.meta().uid.as_ref() == Some(&reference.uid)).then_some(owner)
}

/// The owners whose selector matches an object.
pub(crate) fn matching<O: PodOwner>(object: &ObjectMeta, owners: &Cache<O>) -> Vec<Arc<O>> {
    let Some(labels) = object.labels.as_ref().filter(|labels| !labels.is_empty()) else {
        return Vec::new();
    };
    let matches = |owner: &Arc<O>| {
        selector_of(&**owner)
            .is_ok_and(|selector| !selector.selects_all() && selector.matches(labels))
    };
    let all = owners.in_namespace(object.namespace.as_deref().unwrap_or_default());
    all.into_iter().filter(matches).collect()
}

pub(crate) fn selector_of<O: PodOwner>(owner: &O) -> Result<Selector, Error> {
    Selector::try_from(owner.selector().unwrap_or_default())
        .map_err(|error| Error::Retry(format!("invalid label selector: {error}")))
}

/// At least those pods without a controller that the owner's selector matches.
fn orphans_for<O: PodOwner>(owner: &O, pods: &Cache<PodView>) -> Vec<Arc<PodView>> {
    let namespace = owner.meta().namespace.as_deref().unwrap_or_default();
    if pods.count_indexed("orphan", namespace) == 0 {
        return Vec::new();
    }
    let Some(labels) = owner.selector().and_then(|it| it.match_labels) else {
        return pods.indexed("orphan", namespace);
    };
    let mut found = crate::pods::candidates(pods, namespace, labels.iter());
    found.retain(|pod| controller_of(&pod.metadata).is_none());
    found
}

/// The pods of an owner, after adopting and releasing as its selector says.
pub(crate) async fn claim_pods<O: PodOwner>(
    client: &Client,
    owner: &O,
    pods: &Cache<PodView>,
    is_adoptable: impl Fn(&PodView) -> bool,
) -> Result<Vec<Arc<PodView>>, Error> {
    let selector = selector_of(owner)?;
    let meta = owner.meta();
    let orphans = orphans_for(owner, pods);
    let owned = pods.indexed("owner", meta.uid.as_deref().unwrap_or_default());
    let selects =
        |labels: &BTreeMap<String, String>| !selector.selects_all() && selector.matches(labels);
    let candidates = owned.into_iter().chain(orphans);
    let candidates =
        candidates.filter(|pod| O::CLAIMS_FINISHED || !is_finished(pod)).collect::<Vec<_>>();
    claims::claim_by(client, owner, candidates, selects, is_adoptable, O::adoption).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pod;
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use serde_json::json;

    fn sets() -> Arc<Cache<ReplicaSet>> {
        let sets = Cache::new(&[]);
        sets.upsert(
            serde_json::from_value(json!({
                "metadata": {"namespace": "default", "name": "web", "uid": "rs"},
                "spec": {"selector": {"matchLabels": {"app": "web"}}}}))
            .unwrap(),
        );
        sets
    }

    #[test]
    fn which_pods_wake_the_set() {
        let owned = json!({"owner": "rs", "labels": {"app": "web"}});
        let of_a_namesake = json!({"owner": "older", "labels": {"app": "web"}});
        for (extra, wakes) in [
            (owned, true),
            (of_a_namesake, false),
            (json!({"labels": {"app": "web"}}), true),
            (json!({"labels": {"app": "db"}}), false),
            (json!({}), false),
        ] {
            let queue = WorkQueue::new();
            let new = Some(pod("u", extra.clone()));
            on_pod(&ObjectChange { old: None, new }, &sets(), &queue);
            assert_eq!(!queue.is_empty(), wakes, "{extra}");
        }
    }
}
