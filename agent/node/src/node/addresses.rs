//! The addresses in the status of a dual-stack Node and its pods.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{HostIP, NodeAddress, NodeStatus, Pod, PodIP, PodStatus};
use kijabi_common::ip::{Family, OfFamily as _};
use serde_json::{Value, json};

/// A pod's addresses, with the one of the node's primary family first, as the kubelet has them.
pub(crate) fn in_order(pod: &[String], node: IpAddr) -> Vec<String> {
    let mut all = pod.to_vec();
    all.sort_by_key(|it| Family::of_text(it) != node.family());
    all
}

/// Puts the second address after the first.
pub(crate) fn show_on_node(second: Option<IpAddr>, status: &mut NodeStatus) {
    if let Some((second, all)) = second.zip(status.addresses.as_mut()) {
        all.insert(1, NodeAddress { type_: "InternalIP".to_owned(), address: second.to_string() });
    }
}

/// Adds the second address to the host's, and to the pod's own if it is on the host's network.
pub(crate) fn show_on_pod(second: Option<IpAddr>, pod: &Pod, status: &mut PodStatus) {
    let Some(ip) = second.map(|it| it.to_string()) else { return };
    status.host_ips.get_or_insert_default().push(HostIP { ip: ip.clone() });
    if pod.spec.as_ref().and_then(|it| it.host_network) == Some(true) {
        status.pod_ips.get_or_insert_default().push(PodIP { ip });
    }
}

/// Makes a strategic patch replace the addresses if there are two internal ones, before or after: the
/// list merges by type.
pub(crate) fn fit_patch(before: &NodeStatus, after: &NodeStatus, patch: &mut Value) {
    let has_two = |status: &NodeStatus| {
        status.addresses.iter().flatten().filter(|it| it.type_ == "InternalIP").count() > 1
    };
    if let Some(Value::Array(list)) = patch.get_mut("addresses")
        && (has_two(before) || has_two(after))
    {
        list.push(json!({"$patch": "replace"}));
    }
}
