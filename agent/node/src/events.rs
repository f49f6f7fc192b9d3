//! The kubelet's events about pods and containers, through the shared recorder.
//!
//! Recording never waits and never fails; when the queue is full the event is dropped.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Event, ObjectReference, Pod};
use kijabi_client::events;
pub(crate) use kijabi_client::events::EventType;
use kijabi_common::tasks::Shutdown;
use serde_json::Value;

use crate::api::{ApiError, ObjectSource};
use crate::limits::EVENT_QUEUE_MAX;

/// Records events. Clones share the queue.
#[derive(Clone)]
pub struct Recorder(events::Recorder);

impl Recorder {
    /// Starts the task that sends.
    pub fn start(source: Arc<dyn ObjectSource>, node: &str, shutdown: Shutdown) -> Self {
        let sink = Box::new(Source(source));
        Self(events::Recorder::spawn_on_node(sink, "kubelet", node, EVENT_QUEUE_MAX, shutdown))
    }

    /// Records an event about a pod.
    pub fn pod(&self, pod: &Pod, kind: EventType, reason: &str, message: impl Into<String>) {
        self.record(pod, None, kind, reason, message.into());
    }

    /// Records an event about one of its containers.
    pub(crate) fn container(
        &self,
        pod: &Pod,
        container: &str,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let spec = pod.spec.as_ref();
        let is_init = spec
            .and_then(|spec| spec.init_containers.as_ref())
            .is_some_and(|all| all.iter().any(|it| it.name == container));
        let is_ephemeral = spec
            .and_then(|spec| spec.ephemeral_containers.as_ref())
            .is_some_and(|all| all.iter().any(|it| it.name == container));
        let list = match (is_init, is_ephemeral) {
            (true, _) => "initContainers",
            (_, true) => "ephemeralContainers",
            _ => "containers",
        };
        let path = format!("spec.{list}{{{container}}}");
        self.record(pod, Some(path), kind, reason, message.into());
    }

    fn record(
        &self,
        pod: &Pod,
        field_path: Option<String>,
        kind: EventType,
        reason: &str,
        message: String,
    ) {
        let about = ObjectReference { field_path, ..events::reference_to(pod) };
        self.0.record(about, kind, reason, message);
    }
}

struct Source(Arc<dyn ObjectSource>);

impl events::Sink for Source {
    fn create<'a>(&'a self, event: &'a Event) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { self.0.create_event(event).await.map_err(|error| error.to_string()) })
    }

    fn merge<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: &'a Value,
    ) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async {
            match self.0.patch_event(namespace, name, change).await {
                Ok(()) => Ok(true),
                Err(ApiError::NotFound(_)) => Ok(false),
                Err(error) => Err(error.to_string()),
            }
        })
    }
}
