//! Nodes that a failure detector suspects to be down, and what that means for Services.
// Differs from Kubernetes: endpoints on such a node are not ready before the node is `NotReady`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, WorkQueue};

use crate::pods::{is_ready, node_of};
use crate::service;

/// The key of the `NoSchedule` taint on a suspected node.
pub const TAINT: &str = "kijabi.io/unreachable";

/// Whether the node has that taint.
pub fn is_suspected(node: &Node) -> bool {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == TAINT)
}

/// Queues the Services with a pod on a node that comes, goes, or gets or loses the taint.
pub(crate) fn wake(
    nodes: &Cache<Node>,
    pods: Arc<Cache<PodView>>,
    services: Arc<Cache<Service>>,
    queue: Arc<WorkQueue<Key>>,
) {
    nodes.subscribe(move |change| {
        let [was, is] = [&change.old, &change.new].map(|it| it.as_deref().is_none_or(is_suspected));
        if was != is {
            let pods = pods.indexed("node", &Key::of(change.latest().as_ref()).name);
            for service in pods.iter().flat_map(|pod| service::selecting(&services, pod)) {
                queue.add(Key::of(service.as_ref()));
            }
        }
    });
}

/// Shows a Service's pods on suspected nodes as not ready, where others can take their traffic. A deleted
/// Node counts, too: its pods stay ready until they are collected.
pub(crate) fn mark_not_ready(service: &Service, pods: &mut [Arc<PodView>], nodes: &Cache<Node>) {
    let is_suspect = |pod: &PodView| {
        let node = node_of(pod);
        !node.is_empty() && nodes.get(&Key::new("", node)).is_none_or(|it| is_suspected(&it))
    };
    let serves = |pod: &&Arc<PodView>| {
        is_ready(pod)
            && pod.metadata.deletion_timestamp.is_none()
            && service::address_of(pod, service::families_of(service).first()).is_some()
            && !is_suspect(pod)
    };
    let has_other =
        |port| pods.iter().filter(serves).any(|pod| service::target_port(pod, port).is_some());
    let policy = service.spec.as_ref().and_then(|spec| spec.internal_traffic_policy.as_deref());
    if policy == Some("Local")
        || !pods.iter().any(|pod| serves(&pod))
        || !service::ports_of(service).iter().all(has_other)
    {
        return;
    }
    // A pod is the only endpoint of its own DNS name.
    let is_named = |pod: &PodView| {
        service::is_headless(service) && service::hostname_of(pod, service).is_some()
    };
    for pod in pods.iter_mut().filter(|pod| is_suspect(pod) && !is_named(pod)) {
        if let Some(status) = &mut Arc::make_mut(pod).status {
            status.conditions = None;
        }
    }
}
