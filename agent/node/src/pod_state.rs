//! Predicates on pods: ready, terminal, static, mirror and critical.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
pub(crate) use kijabi_client::pods::has_ended;
use kijabi_model::well_known::MIRROR;
use kube::ResourceExt as _;

/// Hex digits in the UID of a static pod. The API server assigns UUIDs, which are longer.
pub(crate) const UID_LENGTH: usize = 32;

/// Kubernetes' `SystemCriticalPriority`.
pub(crate) const CRITICAL: i32 = 2_000_000_000;

/// Whether the `Ready` condition is true.
pub fn is_ready(status: &PodStatus) -> bool {
    status.conditions.iter().flatten().any(|it| it.type_ == "Ready" && it.status == "True")
}

/// Whether this is a pod's last status: it has ended, and so have its sidecars.
pub(crate) fn is_final(status: &PodStatus) -> bool {
    let mut all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    kijabi_client::pods::is_terminal(status.phase.as_deref())
        && all.all(|it| it.state.as_ref().is_none_or(|state| state.running.is_none()))
}

/// Whether a pod comes from a manifest file.
pub(crate) fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none()
        && pod.metadata.uid.as_deref().is_some_and(is_static_uid)
}

pub(crate) fn is_static_uid(uid: &str) -> bool {
    uid.len() == UID_LENGTH
}

pub(crate) fn is_mirror(pod: &Pod) -> bool {
    pod.annotations().contains_key(MIRROR)
}

/// Whether a pod is static or has a system priority.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|it| it.priority) >= Some(CRITICAL) || is_static(pod)
}
