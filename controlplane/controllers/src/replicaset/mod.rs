//! The ReplicaSet and ReplicationController controllers.
//!
//! Pods have generated names, so only `OwnWrites` keeps a stale cache from causing too many.

mod plan;
pub(crate) mod rank;
mod reconcile;
mod replicationcontroller;

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};
use serde::Serialize;

use self::reconcile::ReplicaSets;
use crate::pod_control::{EventFormat, PodControl};
use crate::pod_owner::{self, PodOwner};
use crate::{Context, refused};

/// A ReplicaSet or a ReplicationController.
pub(crate) trait Replicated: PodOwner + Serialize {
    /// The controller's name in logs, and in events.
    const NAMES: (&'static str, &'static str);

    /// The object converted to a ReplicaSet.
    fn as_set(&self) -> Cow<'_, ReplicaSet>;

    /// The object with this status.
    fn with_status(&self, status: ReplicaSetStatus) -> Self;
}

pub(crate) fn start<O: Replicated>(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    pod_owner::subscribe::<O>(&caches, &queue);
    let controller = Arc::new(ReplicaSets {
        cache: caches.of::<O>(),
        pods: caches.of::<PodView>(),
        control: PodControl {
            client: context.client.clone(),
            writes: context.own_writes(),
            events: context.recorder(O::NAMES.1),
            queue: queue.clone(),
            owners: Default::default(),
            event_format: EventFormat::Common,
        },
    });
    refused::spawn(context, caches, controller, queue);
}

impl PodOwner for ReplicaSet {
    const CLAIMS_FINISHED: bool = false;

    fn selector(&self) -> Option<LabelSelector> {
        Some(self.spec.selector.clone())
    }
}

impl Replicated for ReplicaSet {
    const NAMES: (&'static str, &'static str) = ("replicaset", "replicaset-controller");

    fn as_set(&self) -> Cow<'_, ReplicaSet> {
        Cow::Borrowed(self)
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        Self { status: Some(status), ..self.clone() }
    }
}
