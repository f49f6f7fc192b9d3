//! Converts requests and limits to cgroup settings. A missing request defaults to the limit, and no
//! CPU request means two shares.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod};

use crate::cgroups::memory_qos::Protection;
use crate::cgroups::{CPU_PERIOD_MICROS, Limits};
use crate::node::host::Host;
pub(super) use crate::pod_resources::{cgroup, pod_request, qos_class};
use crate::pod_resources::{overhead_of, pod_limit};
use crate::pod_spec::{bounds, effective, pod_level};
use crate::quantity::binary;
use crate::runtime::Resources;

/// Least quota the kernel takes: one millisecond a period.
const CPU_QUOTA_MIN: i64 = 1_000;

/// The kernel's greatest quota.
const CPU_QUOTA_MAX: i64 = (1 << 44) - 1;

/// CPU shares for a request in millicores.
pub(super) fn shares(millicores: i64) -> i64 {
    (millicores.saturating_mul(1_024) / 1_000).clamp(2, 262_144)
}

fn quota(millicores: i64) -> i64 {
    millicores.saturating_mul(CPU_PERIOD_MICROS / 1_000).clamp(CPU_QUOTA_MIN, CPU_QUOTA_MAX)
}

/// A limit for each page size that the machine has pages of. `of` gets the resource's name.
pub(super) fn huge_pages(host: &Host, of: impl Fn(&str) -> i64) -> BTreeMap<String, i64> {
    let pools = host.machine.huge_pages.iter().filter(|(_, bytes)| **bytes > 0);
    let sizes = pools.map(|(size, _)| binary(*size as i64));
    sizes.map(|size| (size.replace('i', "B"), of(&format!("hugepages-{size}")))).collect()
}

/// The limits of the pod cgroup.
pub(super) fn pod_limits(pod: &Pod, host: &Host) -> Limits {
    Limits {
        cpu_shares: shares(pod_request(pod, "cpu")),
        cpu_quota: pod_limit(pod, "cpu").map(quota),
        memory_bytes: pod_limit(pod, "memory"),
        memory_high: pod_memory_high(pod, host),
        protection: protection(pod, host),
        pids: host.settings.pod_pids_limit.filter(|it| *it > 0),
        huge_pages: huge_pages(host, |name| pod_request(pod, name)),
    }
}

/// A pod with resources of its own is throttled as a whole.
fn pod_memory_high(pod: &Pod, host: &Host) -> Option<i64> {
    pod_level(pod)?;
    host.settings.memory_qos.high(pod_request(pod, "memory"), pod_limit(pod, "memory")?)
}

/// How much of the pod's memory is kept from reclaim.
pub(super) fn protection(pod: &Pod, host: &Host) -> Protection {
    host.settings.memory_qos.protection(qos_class(pod), pod_request(pod, "memory"))
}

/// The cgroup files of memory QoS for a container.
pub(super) fn memory_qos(pod: &Pod, wanted: &ApiContainer, host: &Host) -> Vec<(String, String)> {
    if !host.cgroups.has_memory_qos() {
        return Vec::new();
    }
    let (request, limit) = bounds(wanted.resources.as_ref(), "memory");
    let has_pod_limit = bounds(pod_level(pod), "memory").1.is_some();
    let limit = limit.or_else(|| (!has_pod_limit).then(|| host.allocatable().1));
    host.settings.memory_qos.files(qos_class(pod), request.unwrap_or(0), limit)
}

/// The kernel's limits for a container. `memory_total` is the node's.
pub(crate) fn limits(pod: &Pod, wanted: &ApiContainer, memory_total: i64) -> Resources {
    let (cpu_request, cpu_limit) = effective(pod, wanted, "cpu");
    let (memory_request, memory_limit) = effective(pod, wanted, "memory");
    Resources {
        cpu_shares: shares(cpu_request.or(cpu_limit).unwrap_or(0)),
        cpu_quota: cpu_limit.map_or(0, quota),
        cpu_period: CPU_PERIOD_MICROS,
        memory_bytes: memory_limit.unwrap_or(0),
        oom_score_adj: oom_score_adj(pod, memory_request.unwrap_or(0), memory_total),
    }
}

/// The overhead of the pod's RuntimeClass as the kernel's limits, if there is any.
pub(crate) fn overhead(pod: &Pod) -> Option<Resources> {
    let (cpu, memory_bytes) = (overhead_of(pod, "cpu"), overhead_of(pod, "memory"));
    (cpu > 0 || memory_bytes > 0).then(|| Resources {
        cpu_shares: shares(cpu),
        cpu_quota: if cpu > 0 { quota(cpu) } else { 0 },
        cpu_period: CPU_PERIOD_MICROS,
        memory_bytes,
        oom_score_adj: 0,
    })
}

/// As in Kubernetes, BestEffort pods are killed first, and Guaranteed and node-critical ones last.
fn oom_score_adj(pod: &Pod, request: i64, total: i64) -> i64 {
    let priority = pod.spec.as_ref().and_then(|it| it.priority_class_name.as_deref());
    match (qos_class(pod), priority) {
        ("Guaranteed", _) | (_, Some("system-node-critical")) => -997,
        ("BestEffort", _) => 1_000,
        _ => (1_000 - request.saturating_mul(1_000) / total.max(1)).clamp(3, 999),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod_spec::app_containers;

    fn pod(resources: &serde_json::Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"uid": "u"},
            "spec": {"containers": [{"name": "web", "resources": resources}]},
        }))
        .unwrap()
    }

    #[test]
    fn absurd_amounts_do_not_overflow() {
        let pod = pod(&json!({"requests": {"cpu": "1"}, "limits": {"cpu": "9P", "memory": "7Ei"}}));
        assert_eq!(limits(&pod, &app_containers(&pod)[0], 1 << 30).oom_score_adj, 3);
        assert_eq!(pod_limits(&pod, &Host::default()).cpu_quota, Some(CPU_QUOTA_MAX));
    }

    #[test]
    fn requests_and_limits_become_cgroup_values() {
        let cases = [
            (json!({}), "BestEffort", (2, 0, 0, 1_000), "/n/besteffort/podu"),
            (
                json!({"requests": {"cpu": "100m", "memory": "64Mi"}}),
                "Burstable",
                (102, 0, 0, 938),
                "/n/burstable/podu",
            ),
            (
                json!({"limits": {"cpu": "500m", "memory": "64Mi"}}),
                "Guaranteed",
                (512, 50_000, 64 << 20, -997),
                "/n/podu",
            ),
            (
                json!({"requests": {"cpu": "1m"}, "limits": {"cpu": "1m"}}),
                "Burstable",
                (2, 1_000, 0, 999),
                "/n/burstable/podu",
            ),
        ];
        for (resources, class, (shares, quota, memory, oom), group) in cases {
            let pod = pod(&resources);
            let limits = limits(&pod, &app_containers(&pod)[0], 1 << 30);
            assert_eq!(qos_class(&pod), class, "{resources}");
            assert_eq!(
                (limits.cpu_shares, limits.cpu_quota, limits.memory_bytes, limits.oom_score_adj),
                (shares, quota, memory, oom),
                "{resources}"
            );
            assert_eq!(cgroup("/n", &pod), group);
        }
    }
}
