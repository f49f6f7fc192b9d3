//! Builds generated ResourceClaims, and decides when a claim is released.

use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimStatus, ResourceClaimTemplate};
use kijabi_client::pod_view::PodView;
use kijabi_client::resource_claims::{allocation_of, consumers_of, is_protected};
use kube::api::ObjectMeta;

use crate::owner::reference_to;
use crate::pods::{is_finished, node_of};

/// On a generated claim: its entry in the pod's `spec.resourceClaims`.
pub(super) const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";

/// Whether the pod will never use its claims again.
pub(super) fn is_done(pod: &PodView) -> bool {
    is_finished(pod) || pod.metadata.deletion_timestamp.is_some() && node_of(pod).is_empty()
}

/// The claim for one entry of a pod. Its name depends on the pod's uid instead of being random, so
/// that a controller that restarts before recording it does not create a second one.
pub(super) fn generate(
    pod: &PodView,
    entry: &str,
    template: &ResourceClaimTemplate,
) -> ResourceClaim {
    let prefix = format!("{:.180}", pod.metadata.name.as_deref().unwrap_or_default());
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let template = template.spec.clone().unwrap_or_default();
    let metadata = template.metadata.unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME.to_owned(), entry.to_owned());
    ResourceClaim {
        metadata: ObjectMeta {
            name: Some(format!("{}-{entry}-{uid:.5}", prefix.trim_end_matches('.'))),
            labels: metadata.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![reference_to(pod)]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// The status without the consumers whose uids are in `finished`, if that is a change. An unused claim
/// is deallocated only if the scheduler allocated it, which its finalizer shows.
pub(super) fn release(claim: &ResourceClaim, finished: &[String]) -> Option<ResourceClaimStatus> {
    let is_deleted = claim.metadata.deletion_timestamp.is_some();
    let mut consumers = consumers_of(claim).to_vec();
    consumers.retain(|consumer| !finished.contains(&consumer.uid));
    let has_changed = consumers.len() < consumers_of(claim).len();
    if consumers.is_empty() && is_protected(claim) && (has_changed || is_deleted) {
        return allocation_of(claim).map(|_| ResourceClaimStatus::default());
    }
    let status = claim.status.clone().filter(|_| has_changed)?;
    Some(ResourceClaimStatus { reserved_for: Some(consumers), ..status })
}

#[cfg(test)]
mod tests {
    use kijabi_client::resource_claims::{FINALIZER, reserve_for};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_last_consumer_frees_only_what_the_scheduler_allocated() {
        let claim = json!({"metadata": {"finalizers": [FINALIZER]}, "status": {"allocation": {}}});
        let mut claim: ResourceClaim = serde_json::from_value(claim).unwrap();
        let pods = ["a".to_owned(), "b".to_owned()];
        for pod in &pods {
            reserve_for(&mut claim, pod, pod);
        }
        assert_eq!(release(&claim, &[]), None);
        let shared = release(&claim, &pods[..1]).unwrap();
        assert!(shared.allocation.is_some());
        assert_eq!(shared.reserved_for.unwrap()[0].uid, "b");
        assert_eq!(release(&claim, &pods), Some(ResourceClaimStatus::default()));
        claim.metadata.finalizers = None;
        assert!(release(&claim, &pods).unwrap().allocation.is_some());
    }
}
