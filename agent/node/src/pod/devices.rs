//! The pod worker's part of dynamic resource allocation. Simulated nodes have no drivers and skip it.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::PodError;
use super::execute::RETRY_MILLIS;
use super::worker::Worker;
use crate::events::EventType;

const FAILED: &str = "FailedPrepareDynamicResources";

impl Worker {
    /// Prepares the pod's claims. A failure delays the sandbox and is reported as an event.
    pub(super) async fn prepare_resource_claims(&mut self, pod: &Pod) -> Result<(), PodError> {
        let Some(volumes) = &self.shared.volumes else { return Ok(()) };
        let outcome = volumes.resource_claims().prepare(pod, &*self.shared.source).await;
        outcome.map_err(|error| {
            self.local.sandbox_retry_at = self.now() + RETRY_MILLIS;
            let message = format!("Failed to prepare dynamic resources: {error}");
            self.shared.events.pod(pod, EventType::Warning, FAILED, message);
            PodError::new(FAILED, error)
        })
    }

    /// The CDI devices that the runtime adds to a container.
    pub(super) fn cdi_devices(&self, pod: &Pod, of: &Container) -> Result<Vec<String>, PodError> {
        let Some(volumes) = &self.shared.volumes else { return Ok(Vec::new()) };
        let devices = volumes.resource_claims().cdi_devices(pod, of);
        devices.map_err(|error| PodError::new("CreateContainerConfigError", error))
    }
}
