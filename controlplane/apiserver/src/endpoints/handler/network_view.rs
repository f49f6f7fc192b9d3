//! `view=network`: pods, Nodes and EndpointSlices with only the fields that a node's network reads.
//!
//! Every node watches all of them, so each byte is sent once per node. The parameter is a hint: any
//! request that it does not fit gets whole objects. Agents of other releases rely on these fields, so
//! an agent that needs more must ask for a view of another name.
// Differs from Kubernetes: it ignores the parameter.

use serde_json::Value;

use super::Call;
use crate::backend::cache::Entry;
use crate::backend::storage::EncodedObject;

/// The only selection of pods that has a view. It implies all that matters of their phase.
const PODS_WITH_ADDRESS: &str = "status.podIP!=,status.phase!=Succeeded,status.phase!=Failed";

/// Returns an entry's reduced object, which is made once.
pub(super) type Reduce = fn(&Entry) -> &EncodedObject;

/// The view that a list or watch asks for. Each resource has it for one selection.
pub(super) fn requested(call: &Call) -> Option<Reduce> {
    let parameter = |name| call.info.query.get(name).unwrap_or_default();
    let is_narrowed = [parameter("labelSelector"), &call.namespace, &call.info.name] != [""; 3];
    if parameter("view") != "network" || is_narrowed || !call.output.is_verbatim(&call.kind) {
        return None;
    }
    match (call.kind.group, call.kind.plural, parameter("fieldSelector")) {
        ("", "pods", PODS_WITH_ADDRESS) => Some(|entry| reduced(entry, pod)),
        ("", "nodes", "") => Some(|entry| reduced(entry, node)),
        ("discovery.k8s.io", "endpointslices", "") => Some(|entry| reduced(entry, slice)),
        _ => None,
    }
}

fn reduced(entry: &Entry, trim: fn(&mut Value)) -> &EncodedObject {
    entry.encoded.reduced(|| {
        let mut object = entry.object();
        remove(&mut object["metadata"], &["managedFields", "ownerReferences", "generation"]);
        trim(&mut object);
        EncodedObject::new(&object, entry.revision)
    })
}

fn pod(pod: &mut Value) {
    remove(pod, &["kind", "apiVersion"]);
    keep(pod.get_mut("metadata"), &["name", "namespace", "uid", "labels"]);
    keep(pod.get_mut("spec"), &["nodeName", "hostNetwork", "containers", "initContainers"]);
    keep(pod.get_mut("status"), &["podIP", "podIPs"]);
    for container in items(pod, "/spec/containers") {
        keep(Some(container), &["name", "image", "ports"]);
    }
    for container in items(pod, "/spec/initContainers") {
        keep(Some(container), &["name", "restartPolicy", "ports"]);
    }
}

fn node(node: &mut Value) {
    keep(node.get_mut("status"), &["addresses"]);
}

fn slice(slice: &mut Value) {
    for endpoint in items(slice, "/endpoints") {
        remove(endpoint, &["targetRef"]);
    }
}

fn items<'a>(object: &'a mut Value, pointer: &'static str) -> impl Iterator<Item = &'a mut Value> {
    object.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

fn keep(object: Option<&mut Value>, names: &[&str]) {
    if let Some(Value::Object(fields)) = object {
        fields.retain(|name, _| names.contains(&name.as_str()));
    }
}

fn remove(object: &mut Value, names: &[&str]) {
    if let Value::Object(fields) = object {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}
