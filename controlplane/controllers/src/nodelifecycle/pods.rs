//! Marks the pods of unhealthy nodes as not ready.
//!
//! It has workers of its own, so that a webhook on pods does not delay the nodes' taints.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use super::plan::is_unhealthy;
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct Readiness {
    client: Client,
    nodes: Arc<Cache<Node>>,
    pods: Arc<Cache<PodView>>,
    events: Recorder,
}

/// Starts the workers, and returns their queue of nodes.
pub(super) fn start(context: &Context) -> Arc<WorkQueue<Key>> {
    let (queue, caches) = (Arc::new(WorkQueue::new()), context.inputs());
    let controller = Arc::new(Readiness {
        client: context.client.clone(),
        nodes: caches.of(),
        pods: caches.of(),
        events: context.recorder("node-controller"),
    });
    worker::spawn(context, caches, controller, queue.clone(), limits::WORKERS);
    queue
}

impl Reconcile for Readiness {
    type Key = Key;
    const NAME: &'static str = "node-lifecycle-controller-pods";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        if !self.nodes.get(key).is_some_and(|node| is_unhealthy(&node)) {
            return Ok(None);
        }
        let pods = stream::iter(self.pods.indexed("node", &key.name));
        let requests = pods.map(|pod| async move { self.mark_not_ready(&pod).await });
        let outcomes: Vec<_> =
            requests.buffer_unordered(limits::REQUESTS_IN_FLIGHT).collect().await;
        outcomes.into_iter().collect::<Result<(), _>>().map(|()| None)
    }
}

impl Readiness {
    async fn mark_not_ready(&self, pod: &PodView) -> Result<(), Error> {
        if !crate::pods::is_ready(pod) {
            return Ok(());
        }
        let key = Key::of(pod);
        let patch = json!({"metadata": {"uid": pod.metadata.uid},
            "status": {"conditions": [{"type": "Ready", "status": "False",
            "lastTransitionTime": kijabi_client::time::now_time()}]}});
        let api: Api<PodView> = Api::namespaced(self.client.clone(), &key.namespace);
        let params = PatchParams::default();
        ignore_not_found(api.patch_status(&key.name, &params, &Patch::Strategic(patch)).await)?;
        let message = "Node is not ready".to_owned();
        self.events.note(pod, EventType::Warning, "NodeNotReady", "", message);
        Ok(())
    }
}
