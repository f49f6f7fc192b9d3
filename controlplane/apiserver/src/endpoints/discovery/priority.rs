//! Kubernetes' priorities of the local groups and versions. Aggregated ones get theirs from an
//! APIService.

use kijabi_kinds::kind::Kind;

/// The priority of groups that custom resources make.
const CUSTOM: (i64, i64) = (1_000, 100);

/// The priority of a kind's group among groups, and of its version in the group.
pub(crate) fn priority(kind: &Kind) -> (i64, i64) {
    let (group, version) = (kind.group, kind.version);
    if kind.custom.is_some() {
        return CUSTOM;
    }
    let of_group = match group {
        "" => return (18_000, 1),
        "metrics.k8s.io" => return (100, 100),
        "apiregistration.k8s.io" => 18_000,
        "apps" => 17_800,
        "events.k8s.io" => 17_750,
        "authentication.k8s.io" => 17_700,
        "authorization.k8s.io" => 17_600,
        "autoscaling" => 17_500,
        "batch" => 17_400,
        "certificates.k8s.io" => 17_300,
        "networking.k8s.io" => 17_200,
        "policy" => 17_100,
        "rbac.authorization.k8s.io" => 17_000,
        "storage.k8s.io" => 16_800,
        "apiextensions.k8s.io" | "admissionregistration.k8s.io" => 16_700,
        "scheduling.k8s.io" => 16_600,
        "coordination.k8s.io" => 16_500,
        "node.k8s.io" => 16_300,
        "discovery.k8s.io" => 16_200,
        "flowcontrol.apiserver.k8s.io" => 16_100,
        "resource.k8s.io" => 15_900,
        "storagemigration.k8s.io" => 15_800,
        _ => 15_000,
    };
    (of_group, if (group, version) == ("autoscaling", "v2") { 30 } else { 15 })
}
