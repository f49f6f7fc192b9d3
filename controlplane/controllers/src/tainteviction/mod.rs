//! Evicts pods from nodes with NoExecute taints that they do not tolerate. `tolerationSeconds` runs
//! from when the taint was added, not from the controller's start.

mod device_rules;
pub(crate) mod devices;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Taint};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use serde_json::json;

use self::plan::{Decision, EvictionStep};
use crate::error::{Error, ignore_not_found};
use crate::pods::{is_active, node_of};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct TaintEviction {
    client: Client,
    pods: Arc<Cache<PodView>>,
    nodes: Arc<Cache<Node>>,
    /// When each pod was first seen under a taint without a time.
    first_seen: Mutex<BTreeMap<Key, Timestamp>>,
    events: Recorder,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let to = queue.clone();
    let pods = caches.of::<PodView>();
    caches.of::<Node>().subscribe(move |change| {
        let taints = |node: &Option<Arc<Node>>| node.as_ref().map(|node| no_execute(node));
        let (before, after) = (taints(&change.old), taints(&change.new));
        if before.unwrap_or_default() != after.unwrap_or_default() {
            let name = Key::of(change.latest().as_ref()).name;
            for pod in pods.indexed("node", &name) {
                to.add(Key::of(pod.as_ref()));
            }
        }
    });
    let to = queue.clone();
    let nodes = caches.of::<Node>();
    caches.of::<PodView>().subscribe(move |change| {
        let node = nodes.get(&Key::new("", node_of(change.latest())));
        if change.new.is_none() || node.is_some_and(|node| !no_execute(&node).is_empty()) {
            to.add(Key::of(change.latest().as_ref()));
        }
    });
    let controller = Arc::new(TaintEviction {
        client: context.client.clone(),
        pods: caches.of::<PodView>(),
        nodes: caches.of::<Node>(),
        first_seen: Mutex::default(),
        events: context.recorder("taint-eviction-controller"),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

fn no_execute(node: &Node) -> Vec<Taint> {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    taints.into_iter().filter(|taint| taint.effect == "NoExecute").collect()
}

impl Reconcile for TaintEviction {
    type Key = Key;
    const NAME: &'static str = "taint-eviction-controller";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let pod = self.pods.get(key).filter(|pod| is_active(pod) && !node_of(pod).is_empty());
        let node = pod.as_ref().and_then(|pod| self.nodes.get(&Key::new("", node_of(pod))));
        let (Some(pod), Some(node)) = (pod, node) else {
            self.first_seen.lock().remove(key);
            return Ok(None);
        };
        let taints = no_execute(&node);
        if taints.is_empty() {
            self.first_seen.lock().remove(key);
            return Ok(None);
        }
        let seen = *self.first_seen.lock().entry(key.clone()).or_insert_with(now);
        match plan::plan(&pod, &taints, seen, now()) {
            Decision::Keep => Ok(None),
            Decision::EvictAfter(wait) => Ok(Some(wait)),
            Decision::Evict => {
                // The taint may have been removed since.
                let live = Api::<Node>::all(self.client.clone()).get_opt(node_of(&pod)).await?;
                let taints = live.as_ref().map_or(taints, no_execute);
                if taints.is_empty()
                    || !matches!(plan::plan(&pod, &taints, seen, now()), Decision::Evict)
                {
                    return Err(Error::CacheBehind);
                }
                self.evict(key, &pod).await?;
                Ok(None)
            }
        }
    }
}

impl TaintEviction {
    async fn evict(&self, key: &Key, pod: &PodView) -> Result<(), Error> {
        let message = format!("Marking for deletion Pod {key}");
        self.events.note(pod, EventType::Normal, "TaintManagerEviction", "", message);
        delete(&self.client, pod, "DeletionByTaintManager", "Taint manager").await
    }
}

/// Marks a pod as a `DisruptionTarget` and deletes it.
async fn delete(client: &Client, pod: &PodView, reason: &str, manager: &str) -> Result<(), Error> {
    let key = Key::of(pod);
    let api: Api<PodView> = Api::namespaced(client.clone(), &key.namespace);
    for step in plan::eviction(pod, reason, manager, now()) {
        let uid = pod.metadata.uid.clone();
        match step {
            EvictionStep::Mark(mark) => {
                let patch = json!({"metadata": {"uid": uid}, "status": {"conditions": [mark]}});
                let (patch, params) = (Patch::Strategic(patch), PatchParams::default());
                ignore_not_found(api.patch_status(&key.name, &params, &patch).await)?;
            }
            EvictionStep::Delete => {
                let params = DeleteParams::default()
                    .preconditions(Preconditions { uid, resource_version: None });
                ignore_not_found(api.delete(&key.name, &params).await)?;
            }
        }
    }
    Ok(())
}
