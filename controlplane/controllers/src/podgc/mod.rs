//! The pod garbage collector: periodically deletes pods of deleted nodes, unscheduled terminating
//! pods and excess terminated pods.
//!
//! A node may be missing from the cache briefly, so its pods are deleted only after a quarantine.

mod plan;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::{now, now_time};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use serde_json::json;

use self::plan::{Garbage, Reason};
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

const PERIOD: Duration = Duration::from_secs(20);

/// The delay when a finalizer holds a deleted pod that has no node.
const SOON: Duration = Duration::from_secs(1);

/// The only queue key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AllPods;

impl fmt::Display for AllPods {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("all pods")
    }
}

struct PodGc {
    client: Client,
    pods: Arc<Cache<PodView>>,
    nodes: Arc<Cache<Node>>,
    missing_since: Mutex<BTreeMap<String, Timestamp>>,
    terminated_max: usize,
}

pub(crate) fn start(context: &Context, terminated_max: usize) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::new());
    queue.add(AllPods);
    let to = queue.clone();
    caches.of::<PodView>().subscribe(move |change| {
        if let Some(pod) = &change.new
            && pod.metadata.deletion_timestamp.is_some()
            && crate::pods::node_of(pod).is_empty()
            && !crate::pods::is_finished(pod)
        {
            to.add_after(AllPods, SOON);
        }
    });
    let controller = Arc::new(PodGc {
        client: context.client.clone(),
        pods: caches.of::<PodView>(),
        nodes: caches.of::<Node>(),
        missing_since: Mutex::default(),
        terminated_max,
    });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for PodGc {
    type Key = AllPods;
    const NAME: &'static str = "pod-garbage-collector";

    async fn reconcile(&self, _: &AllPods) -> Result<Option<Duration>, Error> {
        let pods = self.pods.all();
        let garbage = {
            let mut missing_since = self.missing_since.lock();
            let exists = |name: &str| self.nodes.get(&Key::new("", name)).is_some();
            plan::track_missing(&mut missing_since, &pods, exists, now());
            plan::plan(
                &pods,
                &missing_since,
                &plan::out_of_service(&self.nodes.all()),
                now(),
                self.terminated_max,
            )
        };
        // One pod that cannot be removed must not hold up the others; the next sync tries again.
        let remove = |one: Garbage| async move {
            if let Err(error) = self.remove(&one).await {
                tracing::warn!(pod = %Key::of(&*one.pod), %error, "cannot garbage-collect the pod");
            }
        };
        stream::iter(garbage).for_each_concurrent(limits::REQUESTS_IN_FLIGHT, remove).await;
        Ok(Some(PERIOD))
    }
}

impl PodGc {
    async fn remove(&self, garbage: &Garbage) -> Result<(), Error> {
        let key = Key::of(garbage.pod.as_ref());
        let api: Api<PodView> = Api::namespaced(self.client.clone(), &key.namespace);
        // Confirm the node's absence with a live read.
        let nodes: Api<Node> = Api::all(self.client.clone());
        if garbage.reason == Reason::NodeGone
            && nodes.get_opt(crate::pods::node_of(&garbage.pod)).await?.is_some()
        {
            return Ok(());
        }
        // A Job waits for a terminal phase before it counts and replaces a pod.
        if !crate::pods::is_finished(&garbage.pod) {
            let mut status = json!({"metadata": {"uid": garbage.pod.metadata.uid}, "status": {"phase": "Failed"}});
            if garbage.reason == Reason::NodeGone {
                status["status"]["conditions"] = json!([{
                    "type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC",
                    "message": "PodGC: node no longer exists", "lastTransitionTime": now_time()}]);
            }
            let params = PatchParams::default();
            ignore_not_found(
                api.patch_status(&key.name, &params, &Patch::Strategic(status)).await,
            )?;
        }
        let same = Preconditions { uid: garbage.pod.metadata.uid.clone(), resource_version: None };
        let params = DeleteParams::default().grace_period(0).preconditions(same);
        ignore_not_found(api.delete(&key.name, &params).await)?;
        tracing::info!(pod = %key, why = ?garbage.reason, "garbage-collected a pod");
        Ok(())
    }
}
