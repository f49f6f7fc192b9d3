//! Restrictions on mirror pods. A node creates its own, so a reference in one must never give it
//! access to another object.

use serde_json::Value;

use crate::backend::objects::items;

/// Volume sources that need no API object, except for a `secretRef`. All others are refused, also those
/// of later versions.
const SELF_CONTAINED: [&str; 22] = [
    "awsElasticBlockStore",
    "azureDisk",
    "cephfs",
    "cinder",
    "downwardAPI",
    "emptyDir",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

/// The sources of all volumes by field name. A projected volume is replaced by its own sources.
fn sources(spec: &Value) -> impl Iterator<Item = (&str, &Value)> {
    items(&spec["volumes"])
        .iter()
        .flat_map(|volume| std::iter::once(volume).chain(items(&volume["projected"]["sources"])))
        .filter_map(Value::as_object)
        .flatten()
        .map(|(field, source)| (field.as_str(), source))
        .filter(|(field, source)| !matches!(*field, "name" | "projected") && !source.is_null())
}

fn environment_has(spec: &Value, key_ref: &str, whole_ref: &str) -> bool {
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    lists.into_iter().flat_map(|list| items(&spec[list])).any(|container| {
        items(&container["env"]).iter().any(|env| !env["valueFrom"][key_ref].is_null())
            || items(&container["envFrom"]).iter().any(|from| !from[whole_ref].is_null())
    })
}

pub(super) fn references_secret(spec: &Value) -> bool {
    let in_volume = |(field, source): (&str, &Value)| {
        matches!(field, "secret" | "azureFile")
            || !source["secretRef"].is_null()
            || !source["nodePublishSecretRef"].is_null()
    };
    !items(&spec["imagePullSecrets"]).is_empty()
        || environment_has(spec, "secretKeyRef", "secretRef")
        || sources(spec).any(in_volume)
}

/// What kind of other object a pod spec refers to, if any.
pub(super) fn referenced(spec: &Value) -> Option<&'static str> {
    if spec["serviceAccountName"].as_str().is_some_and(|name| !name.is_empty()) {
        return Some("serviceaccounts");
    }
    if references_secret(spec) {
        return Some("secrets");
    }
    if environment_has(spec, "configMapKeyRef", "configMapRef") {
        return Some("configmaps");
    }
    if !items(&spec["resourceClaims"]).is_empty() {
        return Some("resourceclaims");
    }
    let (field, _) = sources(spec).find(|(field, _)| !SELF_CONTAINED.contains(field))?;
    Some(match field {
        "configMap" => "configmaps",
        "csi" => "csidrivers (via CSI volumes)",
        "glusterfs" => "endpoints (via glusterFS volumes)",
        "persistentVolumeClaim" => "persistentvolumeclaims",
        "ephemeral" => "persistentvolumeclaims (via ephemeral volumes)",
        "serviceAccountToken" => "serviceaccounts (via projected volumes)",
        "clusterTrustBundle" => "clustertrustbundles",
        "podCertificate" => "podcertificates",
        _ => "an unknown volume type",
    })
}

/// Why the owners are not those of a mirror pod of `node`. The UID is checked by the caller.
pub(super) fn wrong_owner(pod: &Value, node: &str) -> Option<&'static str> {
    let is_node = |owner: &Value| {
        owner["apiVersion"] == "v1" && owner["kind"] == "Node" && owner["name"] == node
    };
    match items(&pod["metadata"]["ownerReferences"]) {
        [_, _, ..] => Some("can only create pods with a single owner reference set to itself"),
        [owner] if is_node(owner) && owner["controller"] != true => {
            Some("can only create pods with a controller owner reference set to itself")
        }
        [owner] if is_node(owner) => (owner["blockOwnerDeletion"] == true)
            .then_some("must not set blockOwnerDeletion on an owner reference"),
        _ => Some("can only create pods with an owner reference set to itself"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_volumes_that_need_no_object_are_allowed() {
        let secret = json!({"name": "private"});
        for (volume, wanted) in [
            (json!({"hostPath": {"path": "/a"}}), None),
            (json!({"cephfs": {"monitors": ["m"]}}), None),
            (json!({"projected": {"sources": [{"downwardAPI": {}}]}}), None),
            (json!({"csi": {"driver": "d", "nodePublishSecretRef": secret}}), Some("secrets")),
            (json!({"cephfs": {"secretRef": secret}}), Some("secrets")),
            (json!({"flexVolume": {"secretRef": secret}}), Some("secrets")),
            (json!({"azureFile": {"secretName": "private"}}), Some("secrets")),
            (json!({"projected": {"sources": [{"secret": secret}]}}), Some("secrets")),
            (json!({"csi": {"driver": "d"}}), Some("csidrivers (via CSI volumes)")),
            (json!({"glusterfs": {}}), Some("endpoints (via glusterFS volumes)")),
            (json!({"ephemeral": {}}), Some("persistentvolumeclaims (via ephemeral volumes)")),
            (json!({"emptyDir": {}, "configMap": {}}), Some("configmaps")),
            (json!({"ofNextYear": {}}), Some("an unknown volume type")),
        ] {
            assert_eq!(referenced(&json!({"volumes": [volume]})), wanted, "{volume}");
        }
    }
}
