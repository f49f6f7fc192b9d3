//! A pod's status as the agent knows it: the one that it computed last, with everybody else's
//! conditions as they were watched.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};

pub(crate) const RESIZE_PENDING: &str = "PodResizePending";
pub(crate) const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";

/// Whether the agent writes this condition.
pub(crate) fn is_own_condition(kind: &str) -> bool {
    let usual =
        ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
    usual.contains(&kind) || [RESIZE_PENDING, RESIZE_IN_PROGRESS].contains(&kind)
}

/// Both statuses, read as one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reported<'a> {
    own: Option<&'a PodStatus>,
    watched: Option<&'a PodStatus>,
}

impl<'a> Reported<'a> {
    pub(crate) fn of(pod: &'a Pod, own: Option<&'a PodStatus>) -> Self {
        Self { own, watched: pod.status.as_ref() }
    }

    /// For all but the conditions.
    pub(crate) fn status(self) -> Option<&'a PodStatus> {
        self.own.or(self.watched)
    }

    pub(crate) fn condition(self, kind: &str) -> Option<&'a PodCondition> {
        let status = if is_own_condition(kind) { self.status() } else { self.watched };
        status?.conditions.iter().flatten().find(|it| it.type_ == kind)
    }
}

/// The pod with that status.
pub(crate) fn with_status(pod: &Arc<Pod>, own: Option<&PodStatus>) -> Arc<Pod> {
    let Some(own) = own.filter(|own| pod.status.as_ref() != Some(own)) else { return pod.clone() };
    let watched = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut status = own.clone();
    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|it| is_own_condition(&it.type_));
    conditions.extend(watched.filter(|it| !is_own_condition(&it.type_)).cloned());
    Arc::new(Pod { metadata: pod.metadata.clone(), spec: pod.spec.clone(), status: Some(status) })
}

#[cfg(test)]
mod tests {
    use kijabi_client::json::decode;
    use serde_json::json;

    use super::*;

    #[test]
    fn kubelet_conditions_are_computed_and_others_come_from_the_watch() {
        let status = |phase, both| {
            let conditions = ["Ready", "gate"].map(|kind| json!({"type": kind, "status": both}));
            json!({"phase": phase, "conditions": conditions})
        };
        let pod: Arc<Pod> =
            Arc::new(decode(&json!({"status": status("Pending", "False")})).unwrap());
        let own: Pod = decode(&json!({"status": status("Running", "True")})).unwrap();
        let shown = with_status(&pod, own.status.as_ref());
        for reported in [Reported::of(&pod, own.status.as_ref()), Reported::of(&shown, None)] {
            assert_eq!(reported.status().unwrap().phase.as_deref(), Some("Running"));
            let found = ["Ready", "gate"].map(|kind| &reported.condition(kind).unwrap().status);
            assert_eq!(found, ["True", "False"]);
        }
        assert!(Arc::ptr_eq(&with_status(&pod, pod.status.as_ref()), &pod));
    }
}
