//! Removes the tracking finalizer from pods that no Job will count. Otherwise the pods of a deleted
//! Job would stay terminating forever.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;

use super::pod::has_finalizer;
use super::reconcile::release;
use super::{finished_condition, is_managed_externally};
use crate::error::Error;
use crate::owner::controller_of;
use crate::pod_owner::owner_of;
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct Orphans {
    client: Client,
    jobs: Arc<Cache<Job>>,
    pods: Arc<Cache<PodView>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let (to, pods) = (queue.clone(), caches.of::<PodView>());
    caches.of::<Job>().subscribe(move |change| {
        let job = change.latest();
        if change.new.is_none() || finished_condition(job).is_some() {
            let owned = pods.indexed("owner", job.metadata.uid.as_deref().unwrap_or_default());
            let held = owned.iter().filter(|pod| has_finalizer(pod));
            held.for_each(|pod| to.add(Key::of(&**pod)));
        }
    });
    let (to, jobs) = (queue.clone(), caches.of::<Job>());
    caches.of::<PodView>().subscribe(move |change| {
        if let Some(pod) = change.new.as_ref().filter(|pod| is_orphaned(pod, &jobs)) {
            to.add(Key::of(&**pod));
        }
    });
    let controller = Arc::new(Orphans {
        client: context.client.clone(),
        jobs: caches.of::<Job>(),
        pods: caches.of::<PodView>(),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

/// Whether a pod has the finalizer, but no Job that will remove it.
fn is_orphaned(pod: &PodView, jobs: &Cache<Job>) -> bool {
    let is_counted =
        |job: Arc<Job>| finished_condition(&job).is_none() || is_managed_externally(&job);
    let is_others = controller_of(&pod.metadata).is_some_and(|owner| owner.kind != "Job");
    has_finalizer(pod) && !is_others && !owner_of(&pod.metadata, jobs).is_some_and(is_counted)
}

impl Reconcile for Orphans {
    type Key = Key;
    const NAME: &'static str = "job-orphans";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        if let Some(pod) = self.pods.get(key).filter(|pod| is_orphaned(pod, &self.jobs)) {
            // A Job may be adopting it just now.
            release(&self.client, &[pod], true).await?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn pods_of_finished_or_deleted_jobs_lose_the_finalizer() {
        let job = |name: &str, spec: Value, status: Value| -> Job {
            serde_json::from_value(json!({
                "metadata": {"name": name, "namespace": "default", "uid": name},
                "spec": spec, "status": status}))
            .unwrap()
        };
        let over = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let jobs = Cache::new(&[]);
        jobs.upsert(job("runs", json!({"template": {}}), json!({})));
        jobs.upsert(job("over", json!({"template": {}}), over.clone()));
        jobs.upsert(job("foreign", json!({"template": {}, "managedBy": "a.b/c"}), over));
        for (owner, uid, expected) in [
            ("runs", "runs", false),
            ("runs", "an earlier one", true),
            ("over", "over", true),
            ("foreign", "foreign", false),
            ("gone", "gone", true),
        ] {
            let pod: PodView = serde_json::from_value(json!({"metadata": {
                "name": "p", "namespace": "default", "finalizers": [super::super::pod::FINALIZER],
                "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": owner,
                    "uid": uid, "controller": true}]}}))
            .unwrap();
            assert_eq!(is_orphaned(&pod, &jobs), expected, "{owner} {uid}");
        }
        assert!(!is_orphaned(&PodView::default(), &jobs));
    }
}
