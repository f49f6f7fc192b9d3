//! Builds the PersistentVolume for a `local-path` claim, and plans its expansion.

use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
    PersistentVolumeClaimStatus,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kijabi_client::events::reference_to;
use kijabi_client::quantity::whole;
use kijabi_client::volumes::{PROVISIONED_BY, annotation};
use kijabi_model::well_known::HOSTNAME;
use serde_json::json;

use super::{FINALIZER, NODE_LABEL, PROVISIONER, ROOT_NOTE};

const RESIZE_PENDING: &str = "FileSystemResizePending";

/// The volume for a claim: a path on the node that the scheduler has chosen. With an `fsType` the
/// node makes a file system of the claim's size there, and otherwise a directory.
pub(crate) fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: Option<&Node>,
) -> Result<PersistentVolume, String> {
    let Some(node) = node else {
        return Err("configuration error, no node was specified".to_owned());
    };
    let spec = claim.spec.clone().unwrap_or_default();
    let modes = spec.access_modes.clone().unwrap_or_default();
    if modes.iter().any(|mode| !matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod")) {
        return Err("only ReadWriteOnce and ReadWriteOncePod are possible for volumes of one node"
            .to_owned());
    }
    if spec.selector.is_some() {
        return Err("claim.Spec.Selector is not supported".to_owned());
    }
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err("volumes of blocks are not supported".to_owned());
    }
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Err("volumes cannot be filled from a data source".to_owned());
    }
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME));
    let (Some(root), Some(hostname)) = (annotation(&node.metadata, ROOT_NOTE), label) else {
        return Err(format!("node {name:?} has no room for local volumes"));
    };
    let size = spec.resources.and_then(|resources| resources.requests?.get("storage").cloned());
    let enforce_size = class.parameters.as_ref().and_then(|it| it.get("enforceSize"));
    let fs_type = match enforce_size.map(String::as_str) {
        None | Some("true") => Some("ext4"),
        Some("false") => None,
        Some(other) => return Err(format!("invalid value {other:?} for parameter enforceSize")),
    };
    // A simulated node has no data to remove.
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    let is_simulated = info.is_some_and(|it| it.container_runtime_version.starts_with("hollow://"));
    let finalizers = Vec::from_iter((!is_simulated).then_some(FINALIZER));
    let volume = volume_name(claim);
    let volume = json!({
        "metadata": {
            "name": volume,
            "labels": {NODE_LABEL: name},
            // The node creates the data only while it is pending, so that a loss is noticed.
            "annotations": {PROVISIONED_BY: PROVISIONER, "kijabi/data": "pending"},
            "finalizers": finalizers,
        },
        "spec": {
            "accessModes": modes,
            "capacity": {"storage": size},
            "claimRef": reference_to(claim),
            "local": {"path": format!("{root}/{volume}"), "fsType": fs_type},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": HOSTNAME, "operator": "In", "values": [hostname]}]}]}},
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "storageClassName": class.metadata.name,
            "volumeMode": "Filesystem",
        },
    });
    kijabi_client::json::decode(&volume).map_err(|error| error.to_string())
}

/// The name of the volume that is made for a claim.
pub(crate) fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The size that a bound claim requests, if that is more than it has.
pub(super) fn expansion(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<Quantity> {
    let requested = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?;
    let granted = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?;
    let is_bound = kijabi_client::volumes::is_bound_to(volume, claim);
    (is_bound && whole(requested) > whole(granted)).then(|| requested.clone())
}

/// Notes in a claim's status that its volume has a new capacity. A directory has no size, so it is done
/// at once; a file system waits for its node.
pub(super) fn mark_expanded(
    status: &mut PersistentVolumeClaimStatus,
    volume: &PersistentVolume,
    now: Time,
) {
    let Some(spec) = &volume.spec else { return };
    status.allocated_resources.clone_from(&spec.capacity);
    if spec.local.as_ref().is_none_or(|local| local.fs_type.is_none()) {
        status.capacity.clone_from(&spec.capacity);
        return;
    }
    status.allocated_resource_statuses =
        Some([("storage".to_owned(), "NodeResizePending".to_owned())].into());
    let conditions = status.conditions.get_or_insert_default();
    if conditions.iter().all(|it| it.type_ != RESIZE_PENDING) {
        conditions.push(PersistentVolumeClaimCondition {
            type_: RESIZE_PENDING.to_owned(),
            status: "True".to_owned(),
            message: Some("The node grows the file system when a pod uses the volume.".to_owned()),
            last_transition_time: Some(now),
            ..PersistentVolumeClaimCondition::default()
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::{from, set_fields};

    #[test]
    fn a_claim_gets_a_folder_of_its_node_or_the_reason() {
        let class: StorageClass = from(json!({"metadata": {"name": "local-path"},
            "provisioner": PROVISIONER, "reclaimPolicy": "Delete"}));
        let node = |note: &str| -> Node {
            from(json!({"metadata": {"name": "a", "labels": {HOSTNAME: "host-a"},
                "annotations": {note: "/data/volumes"}}}))
        };
        let ready = node(ROOT_NOTE);
        let claim = |extra: Value| -> PersistentVolumeClaim {
            let mut spec = json!({"accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}});
            set_fields(&mut spec, &extra);
            from(json!({"metadata": {"namespace": "n", "name": "c", "uid": "u"}, "spec": spec}))
        };
        let made = volume(&claim(json!({})), &class, Some(&ready)).unwrap();
        assert_eq!(made.metadata.name.as_deref(), Some("pvc-u"));
        let spec = made.spec.unwrap();
        assert_eq!(spec.local.unwrap().path, "/data/volumes/pvc-u");
        assert_eq!(spec.claim_ref.unwrap().uid.as_deref(), Some("u"));
        for (spec, node) in [
            (json!({}), None),
            (json!({}), Some(&node("other"))),
            (json!({"accessModes": ["ReadWriteMany"]}), Some(&ready)),
            (json!({"volumeMode": "Block"}), Some(&ready)),
            (json!({"selector": {}}), Some(&ready)),
        ] {
            assert!(volume(&claim(spec.clone()), &class, node).is_err(), "{spec}");
        }
    }
}
