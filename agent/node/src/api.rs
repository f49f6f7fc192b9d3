//! The Kubernetes API as the pod workers use it: `Kube` in production, another [`ObjectSource`]
//! in tests.
//!
//! `None` means that an object does not exist, which an optional reference tolerates. An error
//! means that its state is unknown, and must never be treated as absence.

mod status_queue;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestStatus};
use k8s_openapi::api::core::v1::{
    ConfigMap, Event, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service,
    ServiceAccount,
};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kijabi_client::cache::Cache;
use kijabi_client::errors::is_reason;
use kijabi_client::watch::{self, Decoded};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{Request, Resource as _};
use kube::runtime::watcher;
use serde_json::Value;

pub use self::status_queue::StatusTurn;
use self::status_queue::{Priority, StatusQueue};

/// Pod status writes in flight for one node, and for all simulated nodes of a process. With one for
/// each pod, a slow API server would get ever more of them, until all timed out.
const STATUS_WRITES_MAX: (usize, usize) = (16, 128);

/// A failed API request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The object does not exist (any more).
    #[error("{0}")]
    NotFound(String),
    /// A UID or resource version precondition failed.
    #[error("{0}")]
    Conflict(String),
    /// Anything else; trying again may help.
    #[error("{0}")]
    Other(String),
}

impl From<watcher::Error> for ApiError {
    fn from(error: watcher::Error) -> Self {
        match error {
            watcher::Error::InitialListFailed(error)
            | watcher::Error::WatchStartFailed(error)
            | watcher::Error::WatchFailed(error) => error.into(),
            watcher::Error::WatchError(status) => Self::Other(status.message),
            watcher::Error::NoResourceVersion => Self::Other(error.to_string()),
        }
    }
}

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> Self {
        match &error {
            kube::Error::Api(status) if status.reason == "NotFound" => {
                Self::NotFound(status.message.clone())
            }
            kube::Error::Api(status) if status.reason == "Conflict" => {
                Self::Conflict(status.message.clone())
            }
            kube::Error::Api(status) => Self::Other(status.message.clone()),
            _ => Self::Other(error.to_string()),
        }
    }
}

/// A change of the pods bound to a node.
#[derive(Clone, Debug)]
pub enum PodChange {
    /// A full list, which replaces all earlier state.
    Listed(Vec<Pod>),
    /// New or changed.
    Applied(Box<Pod>),
    /// Gone.
    Deleted(Box<Pod>),
}

/// An object's current and later states; `None` while it does not exist. The stream retries as soon
/// as it is polled after an error, so the reader must back off.
pub type ObjectChanges<K> = BoxStream<'static, Result<Option<K>, ApiError>>;

/// Objects of the Kubernetes API.
#[async_trait::async_trait]
pub trait ObjectSource: Send + Sync + 'static {
    /// Watches the pods bound to a node.
    fn pods(&self, node: &str) -> BoxStream<'static, PodChange>;
    /// A ConfigMap.
    async fn config_map(&self, ns: &str, name: &str) -> Result<Option<ConfigMap>, ApiError>;
    /// A Secret.
    async fn secret(&self, ns: &str, name: &str) -> Result<Option<Secret>, ApiError>;
    /// A PersistentVolumeClaim.
    async fn claim(&self, ns: &str, name: &str) -> Result<Option<PersistentVolumeClaim>, ApiError>;
    /// A PersistentVolume.
    async fn volume(&self, name: &str) -> Result<Option<PersistentVolume>, ApiError>;
    /// A CSIDriver.
    async fn csi_driver(&self, name: &str) -> Result<Option<CSIDriver>, ApiError>;
    /// A VolumeAttachment.
    async fn attachment(&self, name: &str) -> Result<Option<VolumeAttachment>, ApiError>;
    /// A ConfigMap and its changes.
    fn watch_config_map(&self, ns: &str, name: &str) -> ObjectChanges<ConfigMap>;
    /// A Secret and its changes.
    fn watch_secret(&self, ns: &str, name: &str) -> ObjectChanges<Secret>;
    /// The labels of a Node; none if this source has no such object.
    async fn node_labels(&self, _name: &str) -> Result<Option<BTreeMap<String, String>>, ApiError> {
        Ok(None)
    }
    /// A client for trust bundles and pod certificates; none if this source has no server.
    fn client(&self) -> Option<kube::Client> {
        None
    }
    /// The handler that a RuntimeClass names.
    async fn runtime_handler(&self, class: &str) -> Result<Option<String>, ApiError>;
    /// A ResourceClaim, which must exist.
    async fn resource_claim(&self, ns: &str, name: &str) -> Result<ResourceClaim, ApiError>;
    /// All services of a namespace.
    async fn services(&self, ns: &str) -> Result<Vec<Arc<Service>>, ApiError>;
    /// A token for a service account.
    async fn token(
        &self,
        ns: &str,
        account: &str,
        request: &TokenRequest,
    ) -> Result<TokenRequestStatus, ApiError>;
    /// Waits until a pod of this namespace may write its status. Build the patch afterwards, and keep
    /// the turn until it is answered. A source without a limit grants it at once.
    async fn status_turn(&self, _ns: &str, _is_retry: bool) -> StatusTurn {
        StatusTurn::default()
    }
    /// Waits before the start of a pod and before an Event. Simulated nodes share one process, in which
    /// more such work would hold up the statuses and heartbeats of all.
    async fn yield_to_statuses(&self, _ns: &str) {}
    /// Changes a pod's status (strategic merge patch); returns its new resourceVersion.
    async fn patch_pod_status(
        &self,
        ns: &str,
        name: &str,
        patch: Value,
    ) -> Result<String, ApiError>;
    /// Removes a pod at once, if it still has this uid.
    async fn delete_pod(&self, ns: &str, name: &str, uid: &str) -> Result<(), ApiError>;
    /// Records an event.
    async fn create_event(&self, event: &Event) -> Result<(), ApiError>;
    /// Updates a repeated event.
    async fn patch_event(&self, ns: &str, name: &str, patch: &Value) -> Result<(), ApiError>;
}

/// The real API.
#[derive(Clone)]
pub(crate) struct Kube {
    client: kube::Client,
    services: Arc<Cache<Service>>,
    status_writes: Arc<StatusQueue>,
    is_shared: bool,
}

impl Kube {
    /// Services come from the cache; all other objects are read on demand.
    pub(crate) fn new(client: kube::Client, services: Arc<Cache<Service>>) -> Self {
        Self::for_nodes(1, client, services)
    }

    /// The same for several simulated nodes.
    pub(crate) fn for_nodes(
        nodes: usize,
        client: kube::Client,
        services: Arc<Cache<Service>>,
    ) -> Self {
        let status_writes =
            StatusQueue::new((nodes * STATUS_WRITES_MAX.0).min(STATUS_WRITES_MAX.1));
        Self { client, services, status_writes, is_shared: nodes > 1 }
    }
}

/// What is decoded of the response to a write.
#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct WrittenMetadata {
    resource_version: String,
}

#[async_trait::async_trait]
impl ObjectSource for Kube {
    fn pods(&self, node: &str) -> BoxStream<'static, PodChange> {
        let config = watcher::Config::default().fields(&format!("spec.nodeName={node}"));
        let pods = Api::<Pod>::all(self.client.clone());
        let stream =
            watch::events_with("agent-pods", pods, config, kijabi_client::pods::decode_to_keep);
        // A pod that cannot be decoded is passed on without a spec: it exists, and that is all we know.
        let pod = |pod: Decoded<Pod>| {
            pod.unwrap_or_else(|meta| Pod { metadata: *meta, ..Pod::default() })
        };
        // Collects the events between Init and InitDone into one change.
        let listed: Option<Vec<Pod>> = None;
        let changes = stream.scan(listed, move |listed, event| {
            let change = match event {
                watcher::Event::Init => {
                    *listed = Some(Vec::new());
                    None
                }
                watcher::Event::InitApply(one) => {
                    listed.get_or_insert_default().push(pod(one));
                    None
                }
                watcher::Event::InitDone => listed.take().map(PodChange::Listed),
                watcher::Event::Apply(one) => Some(PodChange::Applied(Box::new(pod(one)))),
                watcher::Event::Delete(one) => Some(PodChange::Deleted(Box::new(pod(one)))),
            };
            futures::future::ready(Some(change))
        });
        changes.filter_map(futures::future::ready).boxed()
    }

    async fn config_map(&self, ns: &str, name: &str) -> Result<Option<ConfigMap>, ApiError> {
        Ok(Api::<ConfigMap>::namespaced(self.client.clone(), ns).get_opt(name).await?)
    }

    async fn secret(&self, ns: &str, name: &str) -> Result<Option<Secret>, ApiError> {
        Ok(Api::<Secret>::namespaced(self.client.clone(), ns).get_opt(name).await?)
    }

    async fn claim(&self, ns: &str, name: &str) -> Result<Option<PersistentVolumeClaim>, ApiError> {
        Ok(Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), ns).get_opt(name).await?)
    }

    async fn volume(&self, name: &str) -> Result<Option<PersistentVolume>, ApiError> {
        Ok(Api::<PersistentVolume>::all(self.client.clone()).get_opt(name).await?)
    }

    async fn csi_driver(&self, name: &str) -> Result<Option<CSIDriver>, ApiError> {
        Ok(Api::<CSIDriver>::all(self.client.clone()).get_opt(name).await?)
    }

    async fn attachment(&self, name: &str) -> Result<Option<VolumeAttachment>, ApiError> {
        Ok(Api::<VolumeAttachment>::all(self.client.clone()).get_opt(name).await?)
    }

    fn watch_config_map(&self, ns: &str, name: &str) -> ObjectChanges<ConfigMap> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), ns);
        watch::object(maps, name).map_err(ApiError::from).boxed()
    }

    fn watch_secret(&self, ns: &str, name: &str) -> ObjectChanges<Secret> {
        let secrets = Api::<Secret>::namespaced(self.client.clone(), ns);
        watch::object(secrets, name).map_err(ApiError::from).boxed()
    }

    async fn resource_claim(&self, ns: &str, name: &str) -> Result<ResourceClaim, ApiError> {
        Ok(Api::namespaced(self.client.clone(), ns).get(name).await?)
    }

    async fn node_labels(&self, name: &str) -> Result<Option<BTreeMap<String, String>>, ApiError> {
        let node = Api::<Node>::all(self.client.clone()).get_metadata_opt(name).await?;
        Ok(node.map(|node| node.metadata.labels.unwrap_or_default()))
    }

    fn client(&self) -> Option<kube::Client> {
        Some(self.client.clone())
    }

    async fn runtime_handler(&self, class: &str) -> Result<Option<String>, ApiError> {
        let classes = Api::<RuntimeClass>::all(self.client.clone());
        Ok(classes.get_opt(class).await?.map(|class| class.handler))
    }

    async fn services(&self, ns: &str) -> Result<Vec<Arc<Service>>, ApiError> {
        self.services.wait_synced().await;
        Ok(self.services.in_namespace(ns))
    }

    async fn token(
        &self,
        ns: &str,
        account: &str,
        request: &TokenRequest,
    ) -> Result<TokenRequestStatus, ApiError> {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), ns);
        let answer =
            accounts.create_token_request(account, &PostParams::default(), request).await?;
        answer.status.ok_or_else(|| ApiError::Other("the token request has no status".to_owned()))
    }

    async fn status_turn(&self, ns: &str, is_retry: bool) -> StatusTurn {
        self.status_writes.turn(ns, if is_retry { Priority::Retry } else { Priority::Status }).await
    }

    async fn yield_to_statuses(&self, ns: &str) {
        if self.is_shared {
            self.status_writes.turn(ns, Priority::Spare).await;
        }
    }

    async fn patch_pod_status(
        &self,
        ns: &str,
        name: &str,
        patch: Value,
    ) -> Result<String, ApiError> {
        let request = Request::new(Pod::url_path(&(), Some(ns)))
            .patch_subresource("status", name, &PatchParams::default(), &Patch::Strategic(patch))
            .map_err(kube::Error::BuildRequest)?;
        let written = self.client.request_text(request).await?;
        let metadata = kijabi_client::json::metadata::<WrittenMetadata>(&written);
        Ok(metadata.map_err(kube::Error::SerdeError)?.resource_version)
    }

    async fn delete_pod(&self, ns: &str, name: &str, uid: &str) -> Result<(), ApiError> {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), ns);
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions {
                uid: Some(uid.to_owned()),
                resource_version: None,
            }),
            ..DeleteParams::default()
        };
        Ok(kijabi_client::requests::delete(pods, name, &params).await?)
    }

    async fn create_event(&self, event: &Event) -> Result<(), ApiError> {
        let ns = event.metadata.namespace.clone().unwrap_or_default();
        self.yield_to_statuses(&ns).await;
        let body = serde_json::to_vec(event).map_err(kube::Error::SerdeError)?;
        let request = Request::new(Event::url_path(&(), Some(&ns)))
            .create(&PostParams::default(), body)
            .map_err(kube::Error::BuildRequest)?;
        match self.client.request_text(request).await {
            // A namespace that is being deleted takes no events; nobody would read them.
            Err(error) if is_reason(&error, "Forbidden") => Ok(()),
            other => Ok(other.map(drop)?),
        }
    }

    async fn patch_event(&self, ns: &str, name: &str, patch: &Value) -> Result<(), ApiError> {
        self.yield_to_statuses(ns).await;
        let events: Api<Event> = Api::namespaced(self.client.clone(), ns);
        events.patch(name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use kube::client::Body;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_gets_few_status_writes_at_a_time() {
        for (nodes, at_once) in [(1, 16), (1_000, 128)] {
            let received = Arc::new(AtomicUsize::new(0));
            let counter = received.clone();
            let server = tower::service_fn(move |_: http::Request<Body>| {
                counter.fetch_add(1, Ordering::Relaxed);
                async {
                    tokio::time::sleep(Duration::from_secs(10)).await;
                    http::Response::builder().status(504).body(Body::empty())
                }
            });
            let api = Kube::for_nodes(nodes, kube::Client::new(server, ""), Cache::new(&[]));
            let writes = (0..500).map(|_| async {
                let _turn = api.status_turn("a", false).await;
                api.patch_pod_status("a", "b", Value::Null).await
            });
            let writes = futures::future::join_all(writes);
            let _ = tokio::time::timeout(Duration::from_secs(15), writes).await;
            assert_eq!(received.load(Ordering::Relaxed), 2 * at_once);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_simulated_nodes_hold_back_events_while_statuses_wait() {
        for (nodes, at_once, is_held) in [(1, 16, false), (1_000, 128, true)] {
            let server = tower::service_fn(async |_: http::Request<Body>| {
                http::Response::builder().body(Body::empty())
            });
            let api = Kube::for_nodes(nodes, kube::Client::new(server, ""), Cache::new(&[]));
            let turns = (0..at_once).map(|_| api.status_turn("a", false));
            let (turns, mut event) = (futures::future::join_all(turns).await, Event::default());
            event.metadata.namespace = Some("a".into());
            let write = || tokio::time::timeout(Duration::from_secs(1), api.create_event(&event));
            assert_eq!(write().await.is_err(), is_held);
            drop(turns);
            write().await.unwrap().unwrap();
        }
    }
}
