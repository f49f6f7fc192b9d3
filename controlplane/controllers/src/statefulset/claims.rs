//! A StatefulSet's PersistentVolumeClaims and their retention policy. Claims are matched by name
//! alone, so a replacement pod gets its predecessor's data.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kijabi_client::pod_view::PodView;
use kube::Resource;

use crate::owner::reference_to;

/// The change to a claim's owner references.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Owners {
    Keep,
    Set(Vec<OwnerReference>),
    /// Another controller owns the claim, so the policy does not apply.
    Foreign(Vec<OwnerReference>),
}

/// The volume names and claims for an ordinal.
pub(super) fn claims(set: &StatefulSet, ordinal: i32) -> Vec<(String, PersistentVolumeClaim)> {
    let spec = &set.spec;
    let name = set.metadata.name.as_deref().unwrap_or_default();
    let of = |template: &PersistentVolumeClaim| {
        let volume = template.metadata.name.clone().unwrap_or_default();
        let mut claim = template.clone();
        claim.metadata.name = Some(format!("{volume}-{name}-{ordinal}"));
        claim.metadata.namespace.clone_from(&set.metadata.namespace);
        let labels = claim.metadata.labels.get_or_insert_default();
        labels.extend(spec.selector.match_labels.clone().unwrap_or_default());
        claim.status = None;
        (volume, claim)
    };
    spec.volume_claim_templates.iter().flatten().map(of).collect()
}

/// Gives a new pod the volumes of its claims, in place of those of the same names.
pub(super) fn mount(set: &StatefulSet, ordinal: i32, pod: &mut Pod) {
    let claims = claims(set, ordinal);
    if claims.is_empty() {
        return;
    }
    let spec = pod.spec.get_or_insert_default();
    let mut others = spec.volumes.take().unwrap_or_default();
    others.retain(|volume| claims.iter().all(|(name, _)| *name != volume.name));
    let own = claims.into_iter().map(|(name, claim)| {
        let claim_name = claim.metadata.name.unwrap_or_default();
        let source = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
        Volume { name, persistent_volume_claim: Some(source), ..Volume::default() }
    });
    spec.volumes = Some(own.chain(others).collect());
}

fn is_named<O: Resource<DynamicType = ()>>(reference: &OwnerReference, owner: &O) -> bool {
    reference.kind == O::kind(&())
        && reference.api_version == O::api_version(&())
        && Some(&reference.name) == owner.meta().name.as_ref()
}

fn is_to<O: Resource<DynamicType = ()>>(reference: &OwnerReference, owner: &O) -> bool {
    Some(&reference.uid) == owner.meta().uid.as_ref()
}

/// Why a new pod cannot use an existing claim: it is terminating, or owned by an earlier pod.
pub(super) fn obstacle(claim: &PersistentVolumeClaim, pod: &PodView) -> Option<String> {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let is_terminating = claim.metadata.deletion_timestamp.is_some()
        || owners.any(|one| is_named(one, pod) && !is_to(one, pod));
    is_terminating.then(|| format!("pvc {name} is being deleted"))
}

/// The owner references that implement the retention policy. `is_wanted` is false for a pod that is
/// being scaled down.
pub(super) fn owners(
    claim: &PersistentVolumeClaim,
    set: &StatefulSet,
    pod: &PodView,
    is_wanted: bool,
) -> Owners {
    let policy = set.spec.persistent_volume_claim_retention_policy.clone();
    let policy = policy.unwrap_or_default();
    let deletes = |when: &Option<String>| when.as_deref() == Some("Delete");
    let (when_scaled, when_deleted) = (deletes(&policy.when_scaled), deletes(&policy.when_deleted));
    let before = claim.metadata.owner_references.clone().unwrap_or_default();
    let is_named_so = |one: &OwnerReference| is_named(one, set) || is_named(one, pod);
    let is_ours = |one: &OwnerReference| is_to(one, set) || is_to(one, pod);
    // It belongs to an earlier set or pod of the same name.
    if before.iter().any(|one| is_named_so(one) && !is_ours(one)) {
        return Owners::Keep;
    }
    let mut after: Vec<_> = before.iter().filter(|one| !is_ours(one)).cloned().collect();
    let is_foreign = after.iter().any(|one| one.controller == Some(true));
    if (when_scaled || when_deleted) && is_foreign {
        return Owners::Foreign(after);
    }
    if when_scaled && !is_wanted {
        after.push(reference_to(pod));
    } else if when_deleted {
        after.push(reference_to(set));
    }
    if after == before { Owners::Keep } else { Owners::Set(after) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn set(policy: &Value) -> StatefulSet {
        serde_json::from_value(json!({
            "metadata": {"name": "db", "namespace": "n", "uid": "s"},
            "spec": {"selector": {"matchLabels": {"app": "db"}}, "template": {},
                "persistentVolumeClaimRetentionPolicy": policy,
                "volumeClaimTemplates": [{"metadata": {"name": "data", "labels": {"x": "y"}},
                    "spec": {"accessModes": ["ReadWriteOnce"]}}]}}))
        .unwrap()
    }

    fn pod<P: serde::de::DeserializeOwned>() -> P {
        serde_json::from_value(json!({"metadata": {"name": "db-3", "uid": "p"}, "spec": {
            "containers": [], "volumes": [{"name": "data", "emptyDir": {}}, {"name": "tmp"}]}}))
        .unwrap()
    }

    #[test]
    fn a_pod_gets_the_claims_of_its_ordinal() {
        let (set, mut pod) = (set(&json!({})), pod::<Pod>());
        mount(&set, 3, &mut pod);
        let volumes = pod.spec.unwrap().volumes.unwrap();
        let names: Vec<_> = volumes.iter().map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["data", "tmp"]);
        let source = volumes[0].persistent_volume_claim.as_ref().unwrap();
        assert_eq!(source.claim_name, "data-db-3");
        let (_, claim) = claims(&set, 3).remove(0);
        assert_eq!(json!(claim.metadata.labels), json!({"app": "db", "x": "y"}));
    }

    #[test]
    fn claim_owners_follow_the_retention_policy() {
        let policy =
            |deleted: &str, scaled: &str| json!({"whenDeleted": deleted, "whenScaled": scaled});
        for (policy, is_wanted, expected) in [
            (json!(null), true, None),
            (policy("Retain", "Retain"), false, None),
            (policy("Delete", "Retain"), true, Some("StatefulSet")),
            (policy("Delete", "Retain"), false, Some("StatefulSet")),
            (policy("Retain", "Delete"), true, None),
            (policy("Retain", "Delete"), false, Some("Pod")),
            (policy("Delete", "Delete"), true, Some("StatefulSet")),
            (policy("Delete", "Delete"), false, Some("Pod")),
        ] {
            let (set, pod) = (set(&policy), pod());
            let mut claim = PersistentVolumeClaim::default();
            let kind = match owners(&claim, &set, &pod, is_wanted) {
                Owners::Set(owners) => {
                    claim.metadata.owner_references = Some(owners.clone());
                    owners.first().map(|owner| owner.kind.clone())
                }
                _ => None,
            };
            assert_eq!(kind.as_deref(), expected, "{policy} {is_wanted}");
            assert_eq!(owners(&claim, &set, &pod, is_wanted), Owners::Keep, "{policy}");
        }
    }

    #[test]
    fn claims_with_another_controller_are_left_alone() {
        let set = set(&json!({"whenDeleted": "Delete", "whenScaled": "Delete"}));
        let owned = |kind: &str, name: &str, uid: &str| -> PersistentVolumeClaim {
            let version = if kind == "Pod" { "v1" } else { "apps/v1" };
            serde_json::from_value(json!({"metadata": {"name": "c", "ownerReferences": [
                {"apiVersion": version, "kind": kind, "name": name, "uid": uid, "controller": true}]}}))
            .unwrap()
        };
        let other = owned("Deployment", "x", "x");
        assert!(matches!(owners(&other, &set, &pod(), true), Owners::Foreign(_)));
        let earlier = owned("Pod", "db-3", "earlier");
        assert_eq!(owners(&earlier, &set, &pod(), true), Owners::Keep);
        assert_eq!(obstacle(&earlier, &pod()).as_deref(), Some("pvc c is being deleted"));
        assert_eq!(obstacle(&owned("Pod", "db-3", "p"), &pod()), None);
    }
}
