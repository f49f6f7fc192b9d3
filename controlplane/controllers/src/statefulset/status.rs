//! Computes a StatefulSet's status, and detects the end of a rollout.

use k8s_openapi::api::apps::v1::StatefulSetStatus;
use kijabi_client::pod_view::PodView;

use super::identity::revision_of;
use super::plan::{View, is_running_and_ready};

/// `observedGeneration` advances only if `has_acted`.
pub(crate) fn status(view: &View<'_>, has_acted: bool) -> StatefulSetStatus {
    let before = view.set.status.clone().unwrap_or_default();
    let count = |holds: &dyn Fn(&PodView) -> bool| {
        view.pods.values().filter(|pod| holds(pod)).count() as i32
    };
    let some = |count: i32| (count != 0).then_some(count);
    let is_of = |pod: &PodView, revision: &str| {
        pod.metadata.deletion_timestamp.is_none() && revision_of(pod) == revision
    };
    let ready = count(&is_running_and_ready);
    let updated = count(&|pod| is_of(pod, view.update));
    let replicas = count(&|_| true);
    let wanted = view.replicas();
    let is_complete = [updated, ready, replicas].iter().all(|count| *count == wanted);
    let (current, revision) = if is_complete {
        (updated, view.update)
    } else {
        (count(&|pod| is_of(pod, view.current)), view.current)
    };
    StatefulSetStatus {
        available_replicas: Some(count(&|pod| view.is_available(pod))),
        collision_count: Some(before.collision_count.unwrap_or(0)),
        conditions: before.conditions,
        current_replicas: some(current),
        current_revision: Some(revision.to_owned()),
        observed_generation: if has_acted {
            view.set.metadata.generation
        } else {
            before.observed_generation
        },
        ready_replicas: some(ready),
        replicas,
        update_revision: Some(view.update.to_owned()),
        updated_replicas: some(updated),
    }
}
