//! Pods without containers that represent parts of the `kijabi` process to kubectl.
//!
//! The control plane's components are mirror pods (`static_pods/mirror.rs`). The service proxy and
//! the DNS server appear as pods of the DaemonSet `kube-proxy` and the Deployment `coredns`, which
//! `kijabi init` creates. Both run whether or not such a pod is bound to the node.
// Differs from Kubernetes: no `exec` and no `debug` for these pods.

mod addons;
mod log;
mod usage;

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kijabi_common::ip::Dual;
use serde_json::json;

pub(crate) use self::addons::{Reporter, report, spread};
pub use self::log::Logs;
pub(crate) use self::log::log_path;
pub(crate) use self::usage::add_usage;
pub use crate::pod_manager::addons::{DNS, PROXY};
use crate::pod_spec::app_containers;

/// The label of Nodes whose agent has the add-ons: not of simulated nodes, nor of a kubelet's.
pub const AGENT_LABEL: &str = "kijabi.io/agent";
/// The annotation by which `kubectl describe` says what such a pod is.
pub const DESCRIPTION: (&str, &str) = (
    "kubernetes.io/description",
    "No container: shows the health and log of a part of the node's kijabi process, which runs with \
     or without this pod.",
);

/// The current run of a component.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Run {
    pub(crate) started_at: Time,
    pub(crate) restarts: i32,
    pub(crate) is_ready: bool,
}

/// The status of a pod whose only container is this run. `now` is when its readiness last changed.
pub(crate) fn status(pod: &Pod, run: &Run, node: Dual<IpAddr>, now: &Time) -> PodStatus {
    let (node_ip, all) =
        (node.first(), node.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>());
    let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref());
    let started = started.unwrap_or(&run.started_at);
    let ready = if run.is_ready { "True" } else { "False" };
    let conditions = [
        ("PodReadyToStartContainers", "True", started),
        ("Initialized", "True", started),
        ("Ready", ready, now),
        ("ContainersReady", ready, now),
        ("PodScheduled", "True", started),
    ]
    .map(|(kind, status, at)| {
        json!({
            "type": kind, "status": status, "lastTransitionTime": at,
            "observedGeneration": pod.metadata.generation,
        })
    });
    let containers = app_containers(pod).iter().map(|container| {
        json!({
            "name": container.name, "image": container.image, "imageID": "",
            "ready": run.is_ready, "started": true, "restartCount": run.restarts,
            "state": {"running": {"startedAt": run.started_at}},
        })
    });
    let mut status = json!({
        "phase": "Running", "startTime": started, "conditions": conditions,
        "hostIP": node_ip, "hostIPs": all, "observedGeneration": pod.metadata.generation,
        "containerStatuses": containers.collect::<Vec<_>>(),
    });
    if pod.spec.as_ref().and_then(|it| it.host_network) == Some(true) {
        status["podIP"] = json!(node_ip);
        status["podIPs"] = json!(all);
    }
    kijabi_client::json::decode(&status).expect("the literal above is a pod's status")
}
