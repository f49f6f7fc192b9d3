//! An in-memory API with the objects and watches that a node needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestStatus};
use k8s_openapi::api::core::v1::{
    ConfigMap, Event, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service,
};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kijabi_agent::api::{ApiError, ObjectChanges, ObjectSource, PodChange, StatusTurn};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{broadcast, watch};

#[derive(Default)]
struct Objects {
    pods: BTreeMap<String, Value>,
    config_maps: BTreeMap<String, ConfigMap>,
    events: Vec<Event>,
    counter: u64,
}

pub(crate) struct FakeApi {
    objects: Mutex<Objects>,
    changes: broadcast::Sender<PodChange>,
    /// Signals a changed ConfigMap.
    map_changes: watch::Sender<()>,
    itself: std::sync::Weak<Self>,
    /// The namespace of each turn, and whether it was a retry. They wait while a test holds the lock.
    pub(crate) status_turns: tokio::sync::Mutex<Vec<(String, bool)>>,
    /// Counts status patches; they wait while a test holds the lock.
    pub(crate) status_patches: tokio::sync::Mutex<usize>,
    /// How many of the next status patches fail.
    pub(crate) failing_patches: Mutex<usize>,
}

impl FakeApi {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new_cyclic(|itself| Self {
            objects: Mutex::default(),
            changes: broadcast::channel(1_024).0,
            map_changes: watch::Sender::default(),
            itself: itself.clone(),
            status_turns: tokio::sync::Mutex::default(),
            status_patches: tokio::sync::Mutex::default(),
            failing_patches: Mutex::default(),
        })
    }

    pub(crate) fn pods(&self) -> Vec<Value> {
        self.objects.lock().pods.values().cloned().collect()
    }

    pub(crate) fn pod(&self, uid: &str) -> Option<Value> {
        self.objects.lock().pods.get(uid).cloned()
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        self.objects.lock().events.clone()
    }

    /// Creates a pod bound to the node.
    pub(crate) fn create(&self, mut pod: Value) -> String {
        let mut objects = self.objects.lock();
        objects.counter += 1;
        let uid = format!("00000000-0000-0000-0000-{:012}", objects.counter);
        pod["metadata"]["uid"] = json!(uid);
        pod["spec"]["nodeName"] = json!("node");
        pod["status"] = json!({"phase": "Pending"});
        objects.pods.insert(uid.clone(), pod.clone());
        self.tell(&pod);
        uid
    }

    /// Creates a ConfigMap, or replaces it.
    pub(crate) fn config_map(&self, name: &str, data: &[(&str, &str)]) {
        let data: BTreeMap<_, _> = data.iter().copied().collect();
        let map = serde_json::from_value(json!({"data": data})).unwrap();
        self.objects.lock().config_maps.insert(name.to_owned(), map);
        self.map_changes.send_replace(());
    }

    /// Marks a pod for deletion, as `kubectl delete` does.
    pub(crate) fn delete(&self, uid: &str, grace: i64) {
        let mut objects = self.objects.lock();
        let pod = objects.pods.get_mut(uid).unwrap();
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
        let pod = pod.clone();
        self.tell(&pod);
    }

    fn tell(&self, pod: &Value) {
        let pod: Pod = serde_json::from_value(pod.clone()).unwrap();
        let _ = self.changes.send(PodChange::Applied(Box::new(pod)));
    }
}

/// Merges as a strategic merge patch does with a pod's status.
fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in fields {
        let merge_key = match key.as_str() {
            "conditions" => Some("type"),
            "podIPs" | "hostIPs" => Some("ip"),
            _ => None,
        };
        match (merge_key, value) {
            (_, Value::Null) => {
                target.as_object_mut().unwrap().remove(key);
            }
            (Some(by), Value::Array(items)) => {
                let mut list = target[key].as_array().cloned().unwrap_or_default();
                for item in items {
                    let known = list.iter().position(|it| it[by] == item[by]);
                    match known {
                        Some(at) if item["$patch"] == "delete" => drop(list.remove(at)),
                        Some(at) => list[at] = item.clone(),
                        None => list.push(item.clone()),
                    }
                }
                target[key] = Value::Array(list);
            }
            (None, Value::Object(_)) => merge(&mut target[key], value),
            _ => target[key] = value.clone(),
        }
    }
}

#[async_trait::async_trait]
impl ObjectSource for FakeApi {
    fn pods(&self, _: &str) -> BoxStream<'static, PodChange> {
        let changes = self.changes.subscribe();
        let all = self.objects.lock().pods.values().cloned().collect::<Vec<_>>();
        let all = all.into_iter().map(|pod| serde_json::from_value(pod).unwrap()).collect();
        let rest = tokio_stream::wrappers::BroadcastStream::new(changes);
        let rest = rest.filter_map(|change| async { change.ok() });
        futures::stream::once(async { PodChange::Listed(all) }).chain(rest).boxed()
    }

    async fn config_map(&self, _: &str, name: &str) -> Result<Option<ConfigMap>, ApiError> {
        Ok(self.objects.lock().config_maps.get(name).cloned())
    }

    fn watch_config_map(&self, _: &str, name: &str) -> ObjectChanges<ConfigMap> {
        let (api, name) = (self.itself.upgrade().unwrap(), name.to_owned());
        let changes = tokio_stream::wrappers::WatchStream::new(self.map_changes.subscribe());
        changes.map(move |()| Ok(api.objects.lock().config_maps.get(&name).cloned())).boxed()
    }

    fn watch_secret(&self, _: &str, _: &str) -> ObjectChanges<Secret> {
        futures::stream::once(async { Ok(None) }).chain(futures::stream::pending()).boxed()
    }

    async fn secret(&self, _: &str, _: &str) -> Result<Option<Secret>, ApiError> {
        Ok(None)
    }

    async fn claim(&self, _: &str, _: &str) -> Result<Option<PersistentVolumeClaim>, ApiError> {
        Ok(None)
    }

    async fn volume(&self, _: &str) -> Result<Option<PersistentVolume>, ApiError> {
        Ok(None)
    }

    async fn csi_driver(&self, _: &str) -> Result<Option<CSIDriver>, ApiError> {
        Ok(None)
    }

    async fn attachment(&self, _: &str) -> Result<Option<VolumeAttachment>, ApiError> {
        Ok(None)
    }

    async fn resource_claim(&self, ns: &str, name: &str) -> Result<ResourceClaim, ApiError> {
        Err(ApiError::NotFound(format!("{ns}/{name}")))
    }

    async fn runtime_handler(&self, _: &str) -> Result<Option<String>, ApiError> {
        Ok(None)
    }

    async fn services(&self, _: &str) -> Result<Vec<Arc<Service>>, ApiError> {
        Ok(Vec::new())
    }

    async fn token(
        &self,
        _: &str,
        account: &str,
        _: &TokenRequest,
    ) -> Result<TokenRequestStatus, ApiError> {
        Ok(serde_json::from_value(json!({
            "token": format!("token-of-{account}"),
            "expirationTimestamp": "2100-01-01T00:00:00Z",
        }))
        .unwrap())
    }

    async fn status_turn(&self, ns: &str, is_retry: bool) -> StatusTurn {
        self.status_turns.lock().await.push((ns.to_owned(), is_retry));
        StatusTurn::default()
    }

    async fn patch_pod_status(
        &self,
        _: &str,
        name: &str,
        patch: Value,
    ) -> Result<String, ApiError> {
        *self.status_patches.lock().await += 1;
        let failing = *self.failing_patches.lock();
        if failing > 0 {
            *self.failing_patches.lock() = failing - 1;
            return Err(ApiError::Other("unavailable".to_owned()));
        }
        let mut objects = self.objects.lock();
        let uid = patch["metadata"]["uid"].as_str().unwrap_or_default();
        let Some(pod) = objects.pods.get_mut(uid) else {
            return Err(ApiError::NotFound(format!("pods {name:?} not found")));
        };
        merge(&mut pod["status"], &patch["status"]);
        let pod = pod.clone();
        self.tell(&pod);
        Ok(pod["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned())
    }

    async fn delete_pod(&self, _: &str, _: &str, uid: &str) -> Result<(), ApiError> {
        let pod = self.objects.lock().pods.remove(uid);
        if let Some(pod) = pod {
            let pod = Box::new(serde_json::from_value(pod).unwrap());
            let _ = self.changes.send(PodChange::Deleted(pod));
        }
        Ok(())
    }

    async fn create_event(&self, event: &Event) -> Result<(), ApiError> {
        self.objects.lock().events.push(event.clone());
        Ok(())
    }

    async fn patch_event(&self, _: &str, _: &str, _: &Value) -> Result<(), ApiError> {
        Ok(())
    }
}
