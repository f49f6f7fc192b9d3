//! Node predicates that several controllers use.

use k8s_openapi::api::core::v1::Node;

/// Whether its Ready condition is True.
pub(crate) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

/// Whether an administrator has declared that it is shut down (KEP-2268).
pub(crate) fn is_out_of_service(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service")
}
