//! The pod state that the dispatcher sends to a worker.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::admit::Rejection;

/// The newest known state of a pod in the API.
#[derive(Clone, Debug)]
pub(super) struct Update {
    /// The pod, with the resources that the node has allocated to it.
    pub(super) pod: Arc<Pod>,
    /// Why those are not the resources that its spec in the API asks for.
    pub(super) pending_resize: Option<Rejection>,
    /// It is no longer in the API.
    pub(super) gone: bool,
}

impl Update {
    pub(super) fn new(pod: Arc<Pod>) -> Self {
        Self { pod, pending_resize: None, gone: false }
    }

    /// Whether the pod is to be stopped.
    pub(super) fn stops(&self) -> bool {
        self.gone || self.pod.metadata.deletion_timestamp.is_some()
    }
}
