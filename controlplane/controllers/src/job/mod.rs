//! The Job controller. Pods carry a tracking finalizer, which `orphans` removes if their Job is
//! deleted.

mod condition;
mod count;
#[cfg(test)]
mod extremes;
mod failure;
mod indexes;
mod names;
mod orphans;
mod plan;
mod pod;
mod reconcile;
mod replace;
mod retry;
mod track;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};
use serde_json::{Value, json};

pub(crate) use self::condition::{COMPLETE, finished_condition};
use self::reconcile::Jobs;
use crate::pod_control::{EventFormat, PodControl};
use crate::pod_owner::{self, PodOwner};
use crate::{Context, limits, owner, refused};

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    pod_owner::subscribe::<Job>(&caches, &queue);
    let controller = Arc::new(Jobs {
        cache: caches.of::<Job>(),
        pods: caches.of::<PodView>(),
        backoffs: Default::default(),
        control: PodControl {
            client: context.client.clone(),
            writes: context.own_writes(),
            events: context.recorder("job-controller"),
            queue: queue.clone(),
            owners: Default::default(),
            event_format: EventFormat::Common,
        },
    });
    refused::spawn(context, caches, controller, queue);
    orphans::start(context);
}

impl PodOwner for Job {
    const POD_BATCH_PERIOD: Duration = limits::JOB_BATCH_PERIOD;

    fn selector(&self) -> Option<LabelSelector> {
        self.spec.as_ref().and_then(|spec| spec.selector.clone())
    }

    fn adoption(owner: &OwnerReference, uid: &str) -> Value {
        let mut patch = owner::adoption(owner, uid);
        patch["metadata"]["finalizers"] = json!([pod::FINALIZER]);
        patch
    }
}

/// Whether `managedBy` names another controller.
fn is_managed_externally(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
    manager.is_some_and(|manager| manager != "kubernetes.io/job-controller")
}
