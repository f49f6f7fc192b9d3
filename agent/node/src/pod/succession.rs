//! Keeps a pod from starting beside a pod that has left the API but still runs, and that has its name
//! or one of its claims.
//!
//! After a restore or a forced deletion, controllers take such a pod for stopped. Only its node knows
//! better, so only the node can keep two writers off one volume.
// Differs from Kubernetes: the kubelet starts the new pod at once.

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::events::{EventType, Recorder};

/// A pod that must stop first.
#[derive(Clone)]
pub(super) struct Predecessor {
    /// Its name, namespace and UID, as events show them.
    pub(super) id: String,
    pub(super) stopped: CancellationToken,
}

/// What one pod waits for, and what later pods may wait for.
#[derive(Clone)]
pub(super) struct Succession {
    /// Cancelled once the pod's containers have stopped for good. Its volumes may take much longer.
    pub(super) stopped: CancellationToken,
    predecessors: Vec<Predecessor>,
    /// Whether an event has named the last of `predecessors`.
    is_announced: bool,
}

impl Succession {
    pub(super) fn after(predecessors: Vec<Predecessor>) -> Self {
        Self { stopped: CancellationToken::new(), predecessors, is_announced: false }
    }

    /// Whether the pod may set its volumes up and start containers. If not, an event says why.
    pub(super) fn may_start(&mut self, pod: &Pod, events: &Recorder) -> bool {
        let Some(awaited) = self.predecessors.last() else { return true };
        if !std::mem::replace(&mut self.is_announced, true) {
            let text = format!("Waiting for the deleted pod {} to stop", awaited.id);
            events.pod(pod, EventType::Normal, "WaitingForDeletedPod", text);
        }
        false
    }

    /// Resolves when there is one predecessor less. May be cancelled.
    pub(super) async fn advance(&mut self) {
        let Some(awaited) = self.predecessors.last() else { return std::future::pending().await };
        awaited.stopped.cancelled().await;
        self.predecessors.pop();
        self.is_announced = false;
    }
}
