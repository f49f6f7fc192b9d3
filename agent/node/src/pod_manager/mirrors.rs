//! This node's mirror pods as the API has them.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use parking_lot::Mutex;

use crate::api::PodChange;
use crate::pod_spec::app_containers;
use crate::pod_state::is_mirror;

/// The image name in the mirror pods of control plane components.
pub(crate) const COMPONENT_IMAGE: &str = concat!("kijabi:", env!("CARGO_PKG_VERSION"));

/// This node's mirror pods as the pod watch shows them; `None` until the first list.
#[derive(Debug, Default)]
pub(crate) struct Mirrors(pub(crate) Mutex<Option<Vec<Arc<Pod>>>>);

impl Mirrors {
    pub(crate) fn observe(&self, change: &PodChange) {
        let mut mirrors = self.0.lock();
        match change {
            PodChange::Listed(pods) => {
                *mirrors =
                    Some(pods.iter().filter(|it| is_mirror(it)).cloned().map(Arc::new).collect());
            }
            PodChange::Applied(pod) | PodChange::Deleted(pod) => {
                let mirrors = mirrors.get_or_insert_default();
                mirrors.retain(|it| it.metadata.uid != pod.metadata.uid);
                if is_mirror(pod) && matches!(change, PodChange::Applied(_)) {
                    mirrors.push(Arc::new(Pod::clone(pod)));
                }
            }
        }
    }

    /// The mirror pods of control plane components.
    pub(crate) fn of_components(&self) -> Vec<Arc<Pod>> {
        let is_component = |pod: &&Arc<Pod>| {
            app_containers(pod).iter().all(|it| it.image.as_deref() == Some(COMPONENT_IMAGE))
                && pod.labels().get("tier").is_some_and(|tier| tier == "control-plane")
        };
        self.0.lock().iter().flatten().filter(is_component).cloned().collect()
    }

    pub(crate) fn find(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let is_named = |it: &&Arc<Pod>| {
            it.metadata.namespace.as_deref() == Some(namespace) && it.name_any() == name
        };
        self.0.lock().iter().flatten().find(is_named).cloned()
    }
}
