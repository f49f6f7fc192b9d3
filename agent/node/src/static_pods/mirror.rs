//! Mirror pods: read-only copies in the API of this node's static pods and of the control plane
//! components that share the agent's process. Deleting one only gets it created again.
// Differs from Kubernetes: the mirror pods of control plane components have no container behind
// them, so `kubectl exec` has nothing to enter.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, PodStatus};
use kijabi_common::ip::Dual;
use kijabi_common::supervisor;
use kijabi_model::well_known::MIRROR;
use kube::api::{Api, PostParams};
use kube::{Resource as _, ResourceExt as _};
use serde_json::json;

use super::bind;
use crate::api::{ApiError, ObjectSource};
use crate::components::{self, Run};
use crate::pod_manager::Known;
use crate::pod_manager::mirrors::COMPONENT_IMAGE;
use crate::pod_state::{is_ready, is_static};
use crate::time;

const SYNC_EVERY: Duration = Duration::from_secs(1);
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The node whose pods are mirrored.
#[derive(Clone, Copy)]
pub(crate) struct Mirrored<'a> {
    pub(crate) name: &'a str,
    pub(crate) ip: Dual<IpAddr>,
    pub(crate) known: &'a Known,
    pub(crate) source: &'a dyn ObjectSource,
}

/// Keeps the mirror pods up to date until dropped.
pub(crate) async fn publish(
    node: Mirrored<'_>,
    client: kube::Client,
    components: Vec<&'static str>,
) {
    let mut components: Vec<_> = components.iter().map(|name| Component::new(name, node)).collect();
    let mut publisher = Publisher { node, client, sent: BTreeMap::new() };
    let mut wait = SYNC_EVERY;
    loop {
        tokio::time::sleep(std::mem::replace(&mut wait, SYNC_EVERY)).await;
        let Some(mirrors) = node.known.mirrors.0.lock().clone() else { continue };
        let mut sources = node.known.pods();
        sources.retain(|pod| is_static(pod));
        let failures = supervisor::failures();
        for component in &mut components {
            let is_healthy = !failures.contains_key(component.name);
            sources.push(component.pod(is_healthy, node));
        }
        publisher.sent.retain(|uid, _| mirrors.iter().any(|it| it.metadata.uid == *uid));
        let mut results = Vec::new();
        for mirror in &mirrors {
            let position = sources
                .iter()
                .position(|it| it.metadata.uid.as_ref() == mirror.annotations().get(MIRROR));
            let source = position.map(|at| sources.swap_remove(at));
            results.push(publisher.update(mirror, source.as_deref()).await);
        }
        for source in &sources {
            results.push(publisher.create(source).await);
        }
        for result in results {
            if let Err(ApiError::Other(error) | ApiError::NotFound(error)) = result {
                tracing::warn!(error, "cannot update a mirror pod");
                wait = RETRY_EVERY;
            }
        }
    }
}

struct Publisher<'a> {
    node: Mirrored<'a>,
    client: kube::Client,
    /// The status last written, by UID of the mirror pod.
    sent: BTreeMap<Option<String>, PodStatus>,
}

impl Publisher<'_> {
    fn api(&self, pod: &Pod) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default())
    }

    async fn create(&self, source: &Pod) -> Result<(), ApiError> {
        // Without their Node the garbage collector would delete them as fast as they are created.
        let nodes = Api::<Node>::all(self.client.clone());
        let owner = nodes.get(self.node.name).await?.controller_owner_ref(&());
        let mut mirror = Pod { status: None, ..source.clone() };
        let hash = mirror.metadata.uid.take().unwrap_or_default();
        mirror.annotations_mut().insert(MIRROR.to_owned(), hash);
        mirror.owner_references_mut().extend(owner);
        self.api(source).create(&PostParams::default(), &mirror).await?;
        Ok(())
    }

    /// Copies the status of `source`, or deletes a mirror that is orphaned or terminating.
    async fn update(&mut self, mirror: &Pod, source: Option<&Pod>) -> Result<(), ApiError> {
        let (name, uid) = (mirror.name_any(), mirror.uid());
        let Some(source) = source.filter(|_| mirror.metadata.deletion_timestamp.is_none()) else {
            let namespace = mirror.namespace().unwrap_or_default();
            return self.node.source.delete_pod(&namespace, &name, &uid.unwrap_or_default()).await;
        };
        let Some(status) = &source.status else { return Ok(()) };
        let is_overwritten = mirror.status.as_ref().is_some_and(is_ready) != is_ready(status);
        if is_overwritten || self.sent.get(&uid) != Some(status) {
            let updated = Pod { status: Some(status.clone()), ..mirror.clone() };
            // After a lost reply the API may have either status.
            self.sent.remove(&uid);
            self.api(mirror).replace_status(&name, &PostParams::default(), &updated).await?;
            self.sent.insert(uid, status.clone());
        }
        Ok(())
    }
}

/// A component of this process. The process exits with the store or the API server; the others are
/// restarted by their supervisor, under the same name.
struct Component {
    name: &'static str,
    pod: Arc<Pod>,
    run: Run,
}

impl Component {
    fn new(name: &'static str, node: Mirrored<'_>) -> Self {
        let (key, description) = components::DESCRIPTION;
        let pod: Pod = kijabi_client::json::decode(&json!({
            "metadata": {
                "name": name, "namespace": "kube-system",
                "labels": {"component": name, "tier": "control-plane"},
                "annotations": {key: description},
            },
            "spec": {
                "hostNetwork": true, "priorityClassName": "system-node-critical",
                "containers": [{"name": name, "image": COMPONENT_IMAGE}],
            },
        }))
        .expect("the literal above is a pod");
        let run = Run { started_at: time::time(time::now()), restarts: 0, is_ready: true };
        let status = Some(components::status(&pod, &run, node.ip, &run.started_at));
        Self { name, pod: Arc::new(Pod { status, ..bind(pod, node.name) }), run }
    }

    /// Its pod, which is not ready after a failure and counts the recovery as a restart.
    fn pod(&mut self, is_healthy: bool, node: Mirrored<'_>) -> Arc<Pod> {
        if self.run.is_ready != is_healthy {
            let now = time::time(time::now());
            self.run.is_ready = is_healthy;
            if is_healthy {
                self.run.started_at.clone_from(&now);
                self.run.restarts = self.run.restarts.saturating_add(1);
            }
            let status = components::status(&self.pod, &self.run, node.ip, &now);
            Arc::make_mut(&mut self.pod).status = Some(status);
        }
        self.pod.clone()
    }
}
