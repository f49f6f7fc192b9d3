//! Decoding a pod, and what its phase means.

use k8s_openapi::api::core::v1::Pod;

/// A pod from its JSON.
pub fn decode(text: &str) -> serde_json::Result<Pod> {
    kijabi_codec::decode(text)
}

/// Decodes a pod for caching, without spare capacity. A decoded list reserves at least four items,
/// and a volume or container takes kilobytes.
pub fn decode_to_keep(text: &str) -> serde_json::Result<Pod> {
    let mut pod = decode(text)?;
    pod.metadata.managed_fields = None;
    shrink(&mut pod.metadata.owner_references);
    if let Some(spec) = &mut pod.spec {
        spec.containers.shrink_to_fit();
        shrink(&mut spec.ephemeral_containers);
        shrink(&mut spec.tolerations);
        for container in spec.containers.iter_mut().chain(shrink(&mut spec.init_containers)) {
            shrink(&mut container.env);
            shrink(&mut container.ports);
            shrink(&mut container.volume_mounts);
        }
        for projected in shrink(&mut spec.volumes).iter_mut().flat_map(|it| &mut it.projected) {
            shrink(&mut projected.sources);
        }
    }
    if let Some(status) = &mut pod.status {
        shrink(&mut status.conditions);
        shrink(&mut status.container_statuses);
        shrink(&mut status.init_container_statuses);
    }
    Ok(pod)
}

/// Releases a list's spare capacity.
pub(crate) fn shrink<T>(list: &mut Option<Vec<T>>) -> &mut [T] {
    let Some(list) = list else { return &mut [] };
    list.shrink_to_fit();
    list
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_pod_is_the_same_without_spare_room() {
        let text = r#"{"metadata":{"name":"p"},"spec":{"containers":[{"name":"c"}],
            "volumes":[{"name":"v","projected":{"sources":[{}]}}]}}"#;
        let kept = decode_to_keep(text).unwrap();
        assert_eq!(kept, decode(text).unwrap());
        let spec = kept.spec.unwrap();
        assert_eq!([spec.containers.capacity(), spec.volumes.unwrap().capacity()], [1, 1]);
    }
}
