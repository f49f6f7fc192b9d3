//! Decoding a pod, and what its phase means.

use k8s_openapi::api::core::v1::Pod;

/// A pod from its JSON.
pub fn decode(text: &str) -> serde_json::Result<Pod> {
    kijabi_codec::decode(text)
}

/// The pod's phase; empty if none is reported yet.
pub fn phase_of(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Whether a pod in this phase never runs again.
pub fn is_terminal(phase: Option<&str>) -> bool {
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Whether the pod's phase is terminal.
pub fn has_ended(pod: &Pod) -> bool {
    is_terminal(Some(phase_of(pod)))
}
