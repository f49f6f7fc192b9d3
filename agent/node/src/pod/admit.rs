//! Kubelet admission, whose rejections are final. It catches pods that bypassed the scheduler, and
//! what only the node can know.

use k8s_openapi::api::core::v1::Pod;

use super::{confinement, resources, spec};
use crate::node::host::Host;
use crate::node::machine::Pressure;
use crate::pod_spec::all_containers;
use crate::pod_state::is_critical;
use crate::runtime::Profile;

/// Kubernetes' safe sysctls, which are namespaced and cannot affect other pods.
const SAFE_SYSCTLS: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// A pod count, millicores and bytes of memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) pods: i64,
    pub(super) cpu: i64,
    pub(super) memory: i64,
}

impl std::ops::Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            pods: self.pods + other.pods,
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
        }
    }
}

impl Amount {
    /// A pod's effective requests.
    pub(super) fn of(pod: &Pod) -> Self {
        Self {
            pods: 1,
            cpu: resources::pod_request(pod, "cpu"),
            memory: resources::pod_request(pod, "memory"),
        }
    }
}

/// A reason and a message, in the kubelet's words.
pub(super) type Rejection = (&'static str, String);

/// Why this machine cannot run a pod, whatever else runs on it.
pub(super) fn unfit(pod: &Pod, host: &Host) -> Option<Rejection> {
    if host.is_shutting_down() {
        return Some(("NodeShutdown", "Pod was rejected as the node is shutting down.".to_owned()));
    }
    let mut profiles = all_containers(pod).filter_map(|it| confinement::apparmor(pod, it));
    if !host.has_apparmor && profiles.any(|it| it != Profile::Unconfined) {
        return Some((
            "AppArmor",
            "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned(),
        ));
    }
    let spec = pod.spec.as_ref();
    if spec.and_then(|it| it.os.as_ref()).is_some_and(|it| it.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS".to_owned();
        return Some(("PodOSNotSupported", message));
    }
    if let Some(refusal) = reserved_port(pod, host) {
        return Some(refusal);
    }
    let security = spec.and_then(|it| it.security_context.as_ref());
    let sysctls = security.and_then(|it| it.sysctls.as_ref());
    let is_allowed = |name: &str| {
        let mut patterns = host.settings.allowed_unsafe_sysctls.iter();
        SAFE_SYSCTLS.contains(&name)
            || patterns.any(|it| {
                it.strip_suffix('*').map_or(it == name, |prefix| name.starts_with(prefix))
            })
    };
    if let Some(it) =
        sysctls.into_iter().flatten().find(|it| !is_allowed(&spec::sysctl_name(&it.name)))
    {
        let message = format!("forbidden sysctl: {:?} not allowlisted", it.name);
        return Some(("SysctlForbidden", message));
    }
    if !host.features.lock().strict_groups
        && security.and_then(|it| it.supplemental_groups_policy.as_deref()) == Some("Strict")
    {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return Some(("SupplementalGroupsPolicyNotSupported", message.to_owned()));
    }
    None
}

/// Refuses a pod that eviction would end. One that was admitted before the agent restarted stays.
pub(super) fn under_pressure(pod: &Pod, pressure: Pressure) -> Option<Rejection> {
    let Pressure { memory, disk, pid } = pressure;
    let mut tolerations = pod.spec.iter().flat_map(|it| it.tolerations.iter().flatten());
    let tolerates_memory_pressure = resources::qos_class(pod) != "BestEffort"
        || tolerations.any(|it| {
            matches!(it.key.as_deref(), None | Some("" | "node.kubernetes.io/memory-pressure"))
                && matches!(it.effect.as_deref(), None | Some("" | "NoSchedule"))
                && it.value.as_deref().is_none_or(str::is_empty)
        });
    let is_new = pod.status.as_ref().is_none_or(|it| it.start_time.is_none());
    let is_unwanted = disk || pid || (memory && !tolerates_memory_pressure);
    (is_new && is_unwanted && !is_critical(pod)).then(|| {
        let all = [(memory, "MemoryPressure"), (disk, "DiskPressure"), (pid, "PIDPressure")];
        let names: Vec<_> = all.into_iter().filter_map(|(on, name)| on.then_some(name)).collect();
        ("Evicted", format!("The node had condition: [{}]. ", names.join(" ")))
    })
}

/// Refuses a pod that needs a feature which this node does not declare.
pub(super) fn missing_features(pod: &Pod) -> Option<Rejection> {
    let mut missing = kijabi_client::declared_features::required(pod.spec.as_ref()?);
    missing.retain(|name| !crate::DECLARED_FEATURES.contains(name));
    let message =
        || format!("Pod requires node features that are not available: {}", missing.join(", "));
    (!missing.is_empty()).then(|| ("PodFeatureUnsupported", message()))
}

/// Refuses a pod whose host port would divert one of the cluster's own ports.
// Differs from Kubernetes: the kubelet forwards any host port.
fn reserved_port(pod: &Pod, host: &Host) -> Option<Rejection> {
    // On the host's network nothing is forwarded: a port that is taken cannot be bound.
    if pod.spec.as_ref()?.host_network == Some(true) {
        return None;
    }
    let wanted = spec::ports(pod);
    let (protocol, port) = host.reserved_ports.all().find(|(protocol, port)| {
        wanted.iter().any(|it| it.protocol == *protocol && it.host_port == i32::from(*port))
    })?;
    Some(("NodePorts", format!("host port {port}/{protocol} is reserved for the node itself")))
}

/// Refuses a pod that needs a host port which one of `others` holds.
pub(super) fn port_conflict<'a>(
    pod: &Pod,
    others: impl Iterator<Item = &'a Pod>,
) -> Option<Rejection> {
    let wanted = spec::ports(pod);
    let is_any = |address: &str| matches!(address, "" | "0.0.0.0");
    let conflicts = others.flat_map(spec::ports).any(|held| {
        wanted.iter().any(|it| {
            (it.host_port, &it.protocol) == (held.host_port, &held.protocol)
                && (it.host_ip == held.host_ip || is_any(&it.host_ip) || is_any(&held.host_ip))
        })
    });
    let message =
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    conflicts.then(|| ("NodePorts", message.to_owned()))
}

/// Refuses a pod whose request for ephemeral storage does not fit next to those of `others`.
pub(super) fn storage_rejection<'a>(
    pod: &Pod,
    others: impl Iterator<Item = &'a Pod>,
    capacity: i64,
) -> Option<Rejection> {
    let request = |pod: &Pod| resources::pod_request(pod, "ephemeral-storage");
    let wanted = Some(request(pod)).filter(|it| *it > 0)?;
    let used = others.map(request).fold(0, i64::saturating_add);
    let message = format!(
        "Node didn't have enough resource: ephemeral-storage, requested: {wanted}, used: {used}, \
         capacity: {capacity}"
    );
    (used.saturating_add(wanted) > capacity).then_some(("OutOfephemeral-storage", message))
}

/// Why a resize to the requests of `pod` is `Infeasible` or `Deferred`. `used` leaves the pod out.
pub(super) fn pending_resize(pod: &Pod, used: Amount, capacity: Amount) -> Option<Rejection> {
    let wanted = Amount::of(pod);
    for (what, wanted, capacity) in
        [("cpu", wanted.cpu, capacity.cpu), ("memory", wanted.memory, capacity.memory)]
    {
        if wanted > capacity {
            let message = format!(
                "Node didn't have enough capacity: {what}, requested: {wanted}, capacity: {capacity}"
            );
            return Some(("Infeasible", message));
        }
    }
    refusal(pod, Amount { pods: 0, ..used }, capacity).map(|(_, message)| ("Deferred", message))
}

/// Refuses a pod whose requests do not fit next to what is `used`.
pub(super) fn refusal(pod: &Pod, used: Amount, capacity: Amount) -> Option<Rejection> {
    let wanted = Amount::of(pod);
    [
        ("OutOfpods", "pods", wanted.pods, used.pods, capacity.pods),
        ("OutOfcpu", "cpu", wanted.cpu, used.cpu, capacity.cpu),
        ("OutOfmemory", "memory", wanted.memory, used.memory, capacity.memory),
    ]
    .into_iter()
    .find(|(_, _, wanted, used, capacity)| *wanted > 0 && used.saturating_add(*wanted) > *capacity)
    .map(|(reason, what, wanted, used, capacity)| {
        let message = format!(
            "Node didn't have enough resource: {what}, requested: {wanted}, used: {used}, \
             capacity: {capacity}"
        );
        (reason, message)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    fn cpu(name: &str, cpu: &str, sidecar: bool) -> Value {
        let mut it = json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        if sidecar {
            it["restartPolicy"] = json!("Always");
        }
        it
    }

    #[test]
    fn pod_requests_include_init_containers_sidecars_and_overhead() {
        let needs = |init: Vec<Value>, apps: Vec<Value>| {
            Amount::of(&pod(json!({"initContainers": init, "containers": apps}))).cpu
        };
        assert_eq!(needs(vec![], vec![cpu("a", "1", false), cpu("b", "1", false)]), 2_000);
        assert_eq!(needs(vec![cpu("i", "3", false)], vec![cpu("a", "1", false)]), 3_000);
        let with_sidecar = vec![cpu("s", "1", true), cpu("i", "3", false)];
        assert_eq!(needs(with_sidecar, vec![cpu("a", "1", false)]), 4_000);
        let overhead = json!({"containers": [cpu("a", "1", false)], "overhead": {"cpu": "250m"}});
        assert_eq!(Amount::of(&pod(overhead)).cpu, 1_250);
    }

    #[test]
    fn admission_rejects_pods_with_the_kubelets_messages() {
        let capacity = Amount { pods: 2, cpu: 1_000, memory: 1 << 20 };
        let used = Amount { pods: 1, cpu: 600, memory: 0 };
        let with = |container: Value| pod(json!({"containers": [container]}));
        let small = with(cpu("c", "400m", false));
        assert_eq!(refusal(&small, used, capacity), None);
        let (reason, message) = refusal(&with(cpu("c", "401m", false)), used, capacity).unwrap();
        assert_eq!(reason, "OutOfcpu");
        assert_eq!(
            message,
            "Node didn't have enough resource: cpu, requested: 401, used: 600, capacity: 1000"
        );
        let full = Amount { pods: 2, ..used };
        assert_eq!(refusal(&small, full, capacity).unwrap().0, "OutOfpods");
        let sysctl = |name: &str| {
            pod(json!({"containers": [],
                       "securityContext": {"sysctls": [{"name": name, "value": "1"}]}}))
        };
        assert_eq!(unfit(&sysctl("net.ipv4.tcp_syncookies"), &Host::default()), None);
        assert_eq!(unfit(&sysctl("kernel.msgmax"), &Host::default()).unwrap().0, "SysctlForbidden");
        let strict = pod(json!({"containers": [],
                                "securityContext": {"supplementalGroupsPolicy": "Strict"}}));
        let (reason, _) = unfit(&strict, &Host::default()).unwrap();
        assert_eq!(reason, "SupplementalGroupsPolicyNotSupported");
        let windows = pod(json!({"containers": [], "os": {"name": "windows"}}));
        assert_eq!(unfit(&windows, &Host::default()).unwrap().0, "PodOSNotSupported");
    }
}
