//! The StatefulSet controller and its event handlers. A pod's name is fixed by its ordinal, so a
//! replacement can be created only once the old pod is gone.

mod claims;
#[cfg(test)]
mod extremes;
mod identity;
mod plan;
mod reconcile;
mod status;
mod storage;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};

use self::reconcile::StatefulSets;
use self::storage::Storage;
use crate::history::{self, Revisioned};
use crate::pod_control::{EventFormat, PodControl};
use crate::pod_owner::{self, PodOwner};
use crate::{Context, refused};

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    pod_owner::subscribe::<StatefulSet>(&caches, &queue);
    let (to, sets) = (queue.clone(), caches.of::<StatefulSet>());
    caches.of::<ControllerRevision>().subscribe(move |change| {
        history::on_revision(change, &sets, &to);
    });
    // A new claim may need its owner, and a pending pod needs a deleted claim again.
    let (to, sets, pods) = (queue.clone(), caches.of::<StatefulSet>(), caches.of::<PodView>());
    caches.of::<PersistentVolumeClaim>().subscribe(move |change| {
        if change.old.is_some() && change.new.is_some() {
            return;
        }
        for pod in pods.indexed("claim", &Key::of(&**change.latest()).to_string()) {
            if let Some(set) = pod_owner::owner_of(&pod.metadata, &sets) {
                to.add(Key::of(&*set));
            }
        }
    });
    let events = context.recorder("statefulset-controller");
    let controller = Arc::new(StatefulSets {
        cache: caches.of::<StatefulSet>(),
        revisions: caches.of::<ControllerRevision>(),
        pods: caches.of::<PodView>(),
        control: PodControl {
            client: context.client.clone(),
            writes: context.own_writes(),
            events: events.clone(),
            queue: queue.clone(),
            owners: Default::default(),
            event_format: EventFormat::OfStatefulSets,
        },
        storage: Storage {
            client: context.client.clone(),
            cache: caches.of::<PersistentVolumeClaim>(),
            events,
        },
    });
    refused::spawn(context, caches, controller, queue);
}

impl PodOwner for StatefulSet {
    fn selector(&self) -> Option<LabelSelector> {
        Some(self.spec.selector.clone())
    }
}

impl Revisioned for StatefulSet {
    const HASH_LABEL: &'static str = "controller.kubernetes.io/hash";

    fn template(&self) -> PodTemplateSpec {
        self.spec.template.clone()
    }

    fn collisions(&self) -> Option<i32> {
        self.status.as_ref().and_then(|status| status.collision_count)
    }
}
