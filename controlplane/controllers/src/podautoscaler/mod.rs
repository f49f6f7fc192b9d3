//! The HorizontalPodAutoscaler controller. It scales any kind with a `scale` subresource.

mod behavior;
#[cfg(test)]
mod extremes;
mod measure;
mod metric;
mod plan;
#[cfg(test)]
mod plan_tests;
mod reconcile;
mod replicas;

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};
use kijabi_model::version::Level;
use parking_lot::Mutex;

use self::reconcile::Autoscalers;
use crate::{Context, worker};

/// A sync mostly waits for metrics. With few workers, one slow adapter would occupy them all.
const WORKERS: usize = 64;

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let to = queue.clone();
    caches.of::<HorizontalPodAutoscaler>().subscribe(move |change| {
        // Every sync writes the status, which must not trigger another.
        let both = change.old.as_ref().zip(change.new.as_ref());
        if both.is_none_or(|(old, new)| old.spec != new.spec) {
            to.add(Key::of(&**change.latest()));
        }
    });
    let controller = Arc::new(Autoscalers {
        client: context.client.clone(),
        cache: caches.of::<HorizontalPodAutoscaler>(),
        pods: caches.of::<PodView>(),
        events: context.recorder("horizontal-pod-autoscaler"),
        has_1_37: context.has_level(Level::new(37)),
        known: Mutex::default(),
    });
    worker::spawn(context, caches, controller, queue, WORKERS);
}
