//! Separates an object's desired state, which users write and `undo` restores, from its status and
//! the fields that controllers manage.

use kijabi_model::look::Look as _;
use serde_json::{Map, Value};

use crate::history_api::{Change, Operation};
use crate::objects::{self, meta};
use crate::yaml_lines::{remove, remove_if_empty};

/// Prefixes of the annotations in which controllers keep their state.
const CONTROLLERS_ANNOTATIONS: [&str; 11] = [
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner",
    "endpoints.kubernetes.io/",
    "node.alpha.kubernetes.io/",
    "kijabi.io/edit-sufficed",
    kijabi_client::ANNOUNCED_BY,
    DETACHED,
];
/// The annotation that holds owner references while `undo` replaces the owner.
pub(crate) const DETACHED: &str = "kijabi/detached-owners";
/// The field manager of undo's writes, until the original `managedFields` are restored.
pub(crate) const MANAGER: &str = "kijabi-undo";
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
/// Status fields that hold the completion time of a one-off task, such as a workflow or a backup.
const END_TIMES: [&str; 5] =
    ["completionTime", "completionTimestamp", "completedAt", "finishedAt", "stoppedAt"];

fn is_controllers(annotation: &str) -> bool {
    CONTROLLERS_ANNOTATIONS.iter().any(|start| annotation.starts_with(start))
}

/// The object without its status, server-set metadata and controller-managed fields.
pub(crate) fn desired_state(object: &Value) -> Value {
    let mut object = object.clone();
    remove(&mut object, "", &["status"]);
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        let kept = ["name", "namespace", "labels", "annotations"];
        metadata.retain(|key, _| kept.contains(&key.as_str()));
    }
    if let Some(all) = object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        all.retain(|key, _| !is_controllers(key));
    }
    remove_if_empty(&mut object, "/metadata", "annotations");
    // An administrator's write would sign a chart that has no signature, which may be a tenant's.
    if object["apiVersion"] == "helm.cattle.io/v1" && meta(&object, "namespace") != "kube-system" {
        let mark = &mut object["metadata"]["annotations"]["kijabi.io/cluster-admin"];
        if mark.is_null() || *mark == "true" {
            *mark = "false".into();
        }
    }
    match built_in_kind(&object).as_str() {
        "Pod" => remove(&mut object, "/spec", &["nodeName", "ephemeralContainers"]),
        "PersistentVolumeClaim" => remove(&mut object, "/spec", &["volumeName"]),
        "PersistentVolume" => remove(&mut object, "/spec/claimRef", &["uid", "resourceVersion"]),
        // Tolerations count from this time: an old one would evict at once.
        "DeviceTaintRule" => remove(&mut object, "/spec/taint", &["timeAdded"]),
        "Namespace" => remove(&mut object, "", &["spec"]),
        _ => {}
    }
    object
}

/// The kind, unless it is a custom resource's that happens to have the same name.
fn built_in_kind(object: &Value) -> String {
    let is_built_in = matches!(object.text("apiVersion"), "v1" | "batch/v1" | "resource.k8s.io/v1");
    if is_built_in { object.text("kind").to_owned() } else { String::new() }
}

/// Whether a user, rather than a controller, changed the desired state.
pub(crate) fn is_users_edit(change: &Change) -> bool {
    match (&change.before, &change.after) {
        (Some(before), Some(after)) => {
            !change.automatic
                && !change.is_status()
                && desired_state(before) != desired_state(after)
        }
        _ => {
            change.resource == "secrets"
                && change.operation == Operation::Updated
                && !change.automatic
        }
    }
}

/// Whether a change deleted an object that was not yet terminating, or set its `deletionTimestamp`.
pub(crate) fn begins_deletion(change: &Change) -> bool {
    let ends = change.operation == Operation::Deleted
        || change.after.as_ref().is_some_and(objects::is_terminating);
    ends && !change.before.as_ref().is_some_and(objects::is_terminating)
}

/// The body of an update that reverts `current` to `earlier`.
pub(crate) fn update(current: &Value, earlier: &Value) -> Value {
    let wanted = desired_state(earlier);
    let mut annotations = Map::new();
    let noted = current["metadata"].entries("annotations").into_iter();
    let noted = noted.filter(|(key, _)| is_controllers(key));
    for (key, value) in noted.chain(wanted["metadata"].entries("annotations")) {
        annotations.insert(key.to_owned(), value.clone());
    }
    let mut metadata = current["metadata"].clone();
    metadata["labels"] = wanted["metadata"]["labels"].clone();
    metadata["annotations"] = annotations.into();
    let mut object = wanted;
    object["metadata"] = metadata;
    remove(&mut object, "/metadata", &["managedFields"]);
    remove_if_empty(&mut object, "/metadata", "labels");
    remove_if_empty(&mut object, "/metadata", "annotations");
    if built_in_kind(current) == "Node" {
        remove(&mut object, "/spec", &["podCIDR", "podCIDRs"]);
        object["spec"]["taints"] = restored_taints(current, earlier);
        remove_if_empty(&mut object, "/spec", "taints");
    }
    // Keep the values that the cluster allocated to this object.
    let assigned: &[&str] = match built_in_kind(current).as_str() {
        "Pod" => &["nodeName", "ephemeralContainers"],
        "PersistentVolumeClaim" => &["volumeName"],
        "PersistentVolume" => &["claimRef"],
        "Service" if earlier["spec"].has("clusterIP") => &["clusterIP", "clusterIPs"],
        // Its agent may still use the earlier range.
        "Node" if current["spec"]["podCIDR"] != earlier["spec"]["podCIDR"] => {
            &["podCIDR", "podCIDRs", "unschedulable"]
        }
        "Node" => &["podCIDR", "podCIDRs"],
        "Namespace" => &["finalizers"],
        _ => &[],
    };
    for field in assigned.iter().filter(|field| current["spec"].has(field)) {
        object["spec"][field] = current["spec"][field].clone();
    }
    // Custom resources without the subresource have their status written with the rest.
    if let Some(status) = current.get("status") {
        object["status"] = status.clone();
    }
    object
}

/// The body of a create request that restores a deleted object.
pub(crate) fn creation(earlier: &Value) -> Value {
    let mut object = desired_state(earlier);
    let is_own = |name: &&Value| *name != "foregroundDeletion" && *name != "orphan";
    let finalizers = earlier["metadata"].list("finalizers").iter().filter(is_own);
    object["metadata"]["finalizers"] = finalizers.cloned().collect();
    object["metadata"]["ownerReferences"] = earlier["metadata"]["ownerReferences"].clone();
    if built_in_kind(earlier) == "Job" && !earlier["spec"].flag("manualSelector") {
        remove(&mut object, "/spec", &["selector"]);
        remove(&mut object, "/metadata/labels", &JOB_LABELS);
        remove(&mut object, "/spec/template/metadata/labels", &JOB_LABELS);
    }
    for field in ["finalizers", "ownerReferences"] {
        remove_if_empty(&mut object, "/metadata", field);
    }
    object
}

/// `written` with the field managers of `earlier`. Those of the status stay.
pub(crate) fn with_managers(written: &Value, earlier: &Value) -> Value {
    let of = |object: &Value, is_status: bool| {
        let mut entries = object["metadata"].list("managedFields").to_vec();
        entries.retain(|it| (it.text("subresource") == "status") == is_status);
        entries
    };
    let (mut object, managers) = (written.clone(), of(earlier, false));
    if !managers.is_empty() {
        object["metadata"]["managedFields"] = [managers, of(written, true)].concat().into();
    }
    object
}

/// Whether an undo wrote `current` but was interrupted before restoring its owners and field managers.
pub(crate) fn is_unfinished(current: &Value, earlier: &Value) -> bool {
    let is_ours =
        |it: &Value| it["metadata"].list("managedFields").iter().any(|it| it["manager"] == MANAGER);
    is_ours(current) && !is_ours(&with_managers(current, earlier)) && !differs(current, earlier)
}

pub(crate) fn differs(current: &Value, earlier: &Value) -> bool {
    desired_state(&update(current, earlier)) != desired_state(current)
}

/// A redacted Secret: its keys, and whether each value is the same in `other`.
pub(crate) fn masked(secret: &Value, other: Option<&Value>, label: &str) -> Value {
    let mut masked = secret.clone();
    for place in ["/data", "/metadata/annotations"] {
        for (key, value) in
            masked.pointer_mut(place).and_then(Value::as_object_mut).into_iter().flatten()
        {
            let is_same = other.and_then(|it| it.pointer(place)).is_none_or(|it| it[key] == *value);
            *value = if is_same { "(hidden)".into() } else { format!("(hidden, {label})").into() };
        }
    }
    masked
}

/// `object` with the fields of the earlier status that its own lacks. Generations start again at 1.
pub(crate) fn with_status(object: &Value, earlier: &Value) -> Value {
    let (mut object, mut status) = (object.clone(), earlier["status"].clone());
    remove(&mut status, "", &["observedGeneration"]);
    for index in 0..status.list("conditions").len() {
        remove(&mut status, &format!("/conditions/{index}"), &["observedGeneration"]);
    }
    if let Some(fields) = status.as_object_mut() {
        fields.extend(object["status"].as_object().cloned().unwrap_or_default());
        object["status"] = status;
    }
    object
}

/// The condition without which an HPA treats a target at zero replicas as manually stopped.
pub(crate) fn scaled_to_zero(autoscaler: &Value) -> Option<&Value> {
    objects::condition(&autoscaler["status"], "ScaledToZero", "True")
}

/// `object` with this condition in place of the one of its type.
pub(crate) fn with_condition(object: &Value, condition: &Value) -> Value {
    let others =
        object["status"].list("conditions").iter().filter(|it| it["type"] != condition["type"]);
    let (mut changed, mut own) = (object.clone(), condition.clone());
    remove(&mut own, "", &["observedGeneration"]);
    changed["status"]["conditions"] = others.cloned().chain([own]).collect();
    changed
}

/// The earlier taints of users, and the current ones that controllers derive from the Node's state.
fn restored_taints(current: &Value, earlier: &Value) -> Value {
    let is_derived = |taint: &Value| {
        let key = taint.text("key");
        key.strip_prefix("node.kubernetes.io/").is_some_and(|it| it != "out-of-service")
    };
    let (now, then) = (current["spec"].list("taints"), earlier["spec"].list("taints"));
    let kept = now.iter().filter(|it| is_derived(it) || then.contains(it));
    kept.chain(then.iter().filter(|it| !is_derived(it) && !now.contains(it))).cloned().collect()
}

/// A Node that has registered again, with the labels and users' taints that it lost.
pub(crate) fn reregistered(current: &Value, earlier: &Value) -> Value {
    let mut node = current.clone();
    for (key, value) in earlier["metadata"].entries("labels") {
        if !current["metadata"]["labels"].has(key) {
            node["metadata"]["labels"][key] = value.clone();
        }
    }
    let taints = current["spec"].list("taints");
    let lost = earlier["spec"].list("taints").iter().filter(|old| {
        !["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"]
            .iter()
            .any(|it| old.text("key").starts_with(it))
            && taints.iter().all(|it| it["key"] != old["key"] || it["effect"] != old["effect"])
    });
    node["spec"]["taints"] = taints.iter().chain(lost).cloned().collect();
    remove_if_empty(&mut node, "/spec", "taints");
    node
}

/// Whether it has data or an address that its controller could not recreate.
pub(crate) fn holds_state(object: &Value) -> bool {
    matches!(built_in_kind(object).as_str(), "ConfigMap" | "Service")
}

/// Whether the cluster creates this object automatically.
pub(crate) fn is_generated(object: &Value) -> bool {
    objects::controller(object).is_some()
        || match built_in_kind(object).as_str() {
            "ConfigMap" => meta(object, "name") == "kube-root-ca.crt",
            "Endpoints" => object["metadata"]["labels"].has("endpoints.kubernetes.io/managed-by"),
            _ => false,
        }
}

/// Whether it is a Job, pod or custom resource that has ended, and would run again if it were created.
pub(crate) fn has_ended(object: &Value) -> bool {
    let status = &object["status"];
    match built_in_kind(object).as_str() {
        "Pod" => matches!(status.text("phase"), "Succeeded" | "Failed"),
        "Job" => ["Complete", "Failed", "SuccessCriteriaMet", "FailureTarget"]
            .iter()
            .any(|it| objects::condition(status, it, "True").is_some()),
        _ => END_TIMES.iter().any(|field| objects::time(&status[field]).is_some()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_users_taints_are_taken_back() {
        let node = |key: &str| {
            let spec = json!({"taints": [{"key": format!("node.kubernetes.io/{key}")}]});
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {}, "spec": spec})
        };
        assert!(!differs(&node("unschedulable"), &node("not-ready")));
        assert!(differs(&node("out-of-service"), &node("not-ready")));
        assert!(differs(&node("not-ready"), &node("out-of-service")));
    }

    #[test]
    fn an_unsigned_chart_comes_back_without_more_rights() {
        let chart = json!({"apiVersion": "helm.cattle.io/v1", "metadata": {"namespace": "a"}});
        for written in [creation(&chart), update(&chart, &chart)] {
            assert_eq!(written["metadata"]["annotations"]["kijabi.io/cluster-admin"], "false");
        }
    }
}
