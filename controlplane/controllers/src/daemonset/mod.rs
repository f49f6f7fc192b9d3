//! The DaemonSet controller and its event handlers. Nodes are updated constantly, so only changes
//! to their labels and taints requeue the sets.

mod placement;
mod plan;
mod pod;
mod reconcile;
mod retries;
mod rolling;
mod status;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};

use self::reconcile::DaemonSets;
use self::retries::FailedPodsBackoff;
use crate::history::{self, Revisioned};
use crate::pod_control::{EventFormat, PodControl};
use crate::pod_owner::{self, PodOwner};
use crate::{Context, limits, refused};

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    pod_owner::subscribe::<DaemonSet>(&caches, &queue);
    let (to, sets) = (queue.clone(), caches.of::<DaemonSet>());
    caches.of::<ControllerRevision>().subscribe(move |change| {
        history::on_revision(change, &sets, &to);
    });
    let (to, sets) = (queue.clone(), caches.of::<DaemonSet>());
    caches.of::<Node>().subscribe(move |change| {
        let of =
            |node: &Option<Arc<Node>>| node.as_ref().map(|node| placement::labels_and_taints(node));
        if of(&change.old) != of(&change.new) {
            for set in sets.all() {
                to.add_after(Key::of(&*set), limits::NODES_BATCH_PERIOD);
            }
        }
    });
    let controller = Arc::new(DaemonSets {
        cache: caches.of::<DaemonSet>(),
        revisions: caches.of::<ControllerRevision>(),
        nodes: caches.of::<Node>(),
        pods: caches.of::<PodView>(),
        retries: FailedPodsBackoff::default(),
        control: PodControl {
            client: context.client.clone(),
            writes: context.own_writes(),
            events: context.recorder("daemonset-controller"),
            queue: queue.clone(),
            owners: Default::default(),
            event_format: EventFormat::Common,
        },
    });
    refused::spawn(context, caches, controller, queue);
}

impl PodOwner for DaemonSet {
    fn selector(&self) -> Option<LabelSelector> {
        Some(self.spec.selector.clone())
    }
}

impl Revisioned for DaemonSet {
    const HASH_LABEL: &'static str = history::POD_LABEL;

    fn template(&self) -> PodTemplateSpec {
        self.spec.template.clone()
    }

    fn collisions(&self) -> Option<i32> {
        self.status.as_ref().and_then(|status| status.collision_count)
    }
}
