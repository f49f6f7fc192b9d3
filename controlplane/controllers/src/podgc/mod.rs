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

use self::plan::{Doomed, Why};
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

const PERIOD: Duration = Duration::from_secs(20);

/// The delay when a finalizer holds a deleted pod that has no node.
const SOON: Duration = Duration::from_secs(1);

/// The only queue key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Everything;

impl fmt::Display for Everything {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("all pods")
    }
}

struct PodGc {
    client: Client,
    pods: Arc<Cache<PodView>>,
    nodes: Arc<Cache<Node>>,
    missing_since: Mutex<BTreeMap<String, Timestamp>>,
    over_max: usize,
}

pub(crate) fn start(context: &Context, over_max: usize) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::new());
    queue.add(Everything);
    let to = queue.clone();
    caches.of::<PodView>().subscribe(move |change| {
        if let Some(pod) = &change.new
            && pod.metadata.deletion_timestamp.is_some()
            && crate::pods::node_of(pod).is_empty()
            && !crate::pods::is_over(pod)
        {
            to.add_after(Everything, SOON);
        }
    });
    let controller = Arc::new(PodGc {
        client: context.client.clone(),
        pods: caches.of::<PodView>(),
        nodes: caches.of::<Node>(),
        missing_since: Mutex::default(),
        over_max,
    });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for PodGc {
    type Key = Everything;
    const NAME: &'static str = "pod-garbage-collector";

    async fn reconcile(&self, _: &Everything) -> Result<Option<Duration>, Error> {
        let pods = self.pods.all();
        let doomed = {
            let mut missing_since = self.missing_since.lock();
            let is_there = |name: &str| self.nodes.get(&Key::new("", name)).is_some();
            plan::note_missing(&mut missing_since, &pods, is_there, now());
            plan::plan(
                &pods,
                &missing_since,
                &plan::out_of_service(&self.nodes.all()),
                now(),
                self.over_max,
            )
        };
        // One pod that cannot be removed must not hold up the others; the next pass tries again.
        let remove = |one: Doomed| async move {
            if let Err(error) = self.remove(&one).await {
                tracing::warn!(pod = %Key::of(&*one.pod), %error, "cannot garbage-collect the pod");
            }
        };
        stream::iter(doomed).for_each_concurrent(limits::REQUESTS_IN_FLIGHT, remove).await;
        Ok(Some(PERIOD))
    }
}

impl PodGc {
    async fn remove(&self, doomed: &Doomed) -> Result<(), Error> {
        let key = Key::of(doomed.pod.as_ref());
        let api: Api<PodView> = Api::namespaced(self.client.clone(), &key.namespace);
        // Confirm the node's absence with a live read.
        let nodes: Api<Node> = Api::all(self.client.clone());
        if doomed.why == Why::NodeGone
            && nodes.get_opt(crate::pods::node_of(&doomed.pod)).await?.is_some()
        {
            return Ok(());
        }
        // A Job waits for a terminal phase before it counts and replaces a pod.
        if !crate::pods::is_over(&doomed.pod) {
            let mut status = json!({"metadata": {"uid": doomed.pod.metadata.uid}, "status": {"phase": "Failed"}});
            if doomed.why == Why::NodeGone {
                status["status"]["conditions"] = json!([{
                    "type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC",
                    "message": "PodGC: node no longer exists", "lastTransitionTime": now_time()}]);
            }
            let params = PatchParams::default();
            ignore_not_found(
                api.patch_status(&key.name, &params, &Patch::Strategic(status)).await,
            )?;
        }
        let same = Preconditions { uid: doomed.pod.metadata.uid.clone(), resource_version: None };
        let params = DeleteParams::default().grace_period(0).preconditions(same);
        ignore_not_found(api.delete(&key.name, &params).await)?;
        tracing::info!(pod = %key, why = ?doomed.why, "garbage-collected a pod");
        Ok(())
    }
}
