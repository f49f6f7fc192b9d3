//! A pod's total requests and limits, its QoS class and its cgroup.

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod, ResourceRequirements};

use crate::pod_spec::{
    Bounds, all_containers, amount, app_containers, bounds, init_containers, is_sidecar, pod_level,
};

pub(crate) fn overhead_of(pod: &Pod, name: &str) -> i64 {
    amount(pod.spec.as_ref().and_then(|it| it.overhead.as_ref()), name).unwrap_or(0)
}

/// The greatest sum over containers that run at the same time; `None` if any has no amount.
pub(crate) fn peak(pod: &Pod, of: impl Fn(&ApiContainer) -> Option<i64>) -> Option<i64> {
    // Init containers run one after the other, each beside the sidecars before it.
    let (mut running, mut peak) = (0_i64, 0);
    for it in init_containers(pod) {
        let with = running.saturating_add(of(it)?);
        if is_sidecar(it) {
            running = with;
        }
        peak = peak.max(with);
    }
    for it in app_containers(pod) {
        running = running.saturating_add(of(it)?);
    }
    Some(peak.max(running))
}

/// What the pod requests as a whole, overhead included.
pub(crate) fn pod_request(pod: &Pod, name: &str) -> i64 {
    let summed = || peak(pod, |it| bounds(it.resources.as_ref(), name).0.or(Some(0)));
    bounds(pod_level(pod), name)
        .0
        .or_else(summed)
        .unwrap_or(0)
        .saturating_add(overhead_of(pod, name))
}

/// What the pod is limited to as a whole, overhead included.
pub(crate) fn pod_limit(pod: &Pod, name: &str) -> Option<i64> {
    let summed = || peak(pod, |it| bounds(it.resources.as_ref(), name).1);
    Some(bounds(pod_level(pod), name).1.or_else(summed)?.saturating_add(overhead_of(pod, name)))
}

/// `Guaranteed`, `Burstable` or `BestEffort`.
pub(crate) fn qos_class(pod: &Pod) -> &'static str {
    let both = |resources: Option<&ResourceRequirements>| {
        [bounds(resources, "cpu"), bounds(resources, "memory")]
    };
    let is_unset = |(request, limit): &Bounds| request.unwrap_or(0) == 0 && limit.is_none();
    let mut all = both(pod_level(pod)).to_vec();
    if all.iter().all(is_unset) {
        all = all_containers(pod).flat_map(|it| both(it.resources.as_ref())).collect();
    }
    if all.iter().all(is_unset) {
        "BestEffort"
    } else if all.iter().all(|(request, limit)| limit.is_some() && request == limit) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// The pod's cgroup below the node's.
pub(crate) fn cgroup(node: &str, pod: &Pod) -> String {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    match qos_class(pod) {
        "Guaranteed" => crate::cgroup_names::of_pod(node, "", uid),
        class => crate::cgroup_names::of_pod(node, &class.to_lowercase(), uid),
    }
}
