//! The per-pod state that starting sandboxes and containers needs.

use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::Pod;

use super::Shared;
use crate::volume::{Mounted, Places};

#[derive(Clone)]
pub(super) struct Launcher {
    pub(super) shared: Arc<Shared>,
    pub(super) uid: String,
    /// Where the volumes are.
    pub(super) places: Arc<Places>,
    /// The ConfigMaps and Secrets for environments and pulls.
    pub(super) objects: Arc<Mounted>,
    /// The runtime handler that a sandbox of the pod was made with.
    pub(super) handler: Arc<OnceLock<String>>,
}

impl Launcher {
    /// What the pod's RuntimeClass names; empty without one.
    pub(super) async fn runtime_handler(&self, pod: &Pod) -> Result<String, String> {
        if let Some(handler) = self.handler.get() {
            return Ok(handler.clone());
        }
        let class = pod.spec.as_ref().and_then(|it| it.runtime_class_name.as_deref());
        let Some(class) = class.filter(|it| !it.is_empty()) else { return Ok(String::new()) };
        let failed = |why: &str| format!("failed to get runtime handler: {why}");
        match self.shared.source.runtime_handler(class).await {
            Ok(Some(handler)) => Ok(handler),
            Ok(None) => Err(failed(&format!("RuntimeClass {class:?} not found"))),
            Err(error) => Err(failed(&error.to_string())),
        }
    }
}
