//! NodeRestriction: a kubelet may modify only its own Node, pods and Lease. Reads are limited by
//! `authz/node.rs`.
//!
//! It must not change labels or taints in a way that attracts other pods, and with them their
//! Secrets.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use kijabi_credentials::CertificateRequest;
use kijabi_model::well_known::MIRROR;
use serde_json::Value;

use super::mirror_pod;
use super::{Attributes, ObjectAt, Objects, Operation, Plugin, node_audience, node_certificate};
use crate::backend::objects::is_mirror;
use crate::base::status::{ApiError, GroupResource};
use crate::base::user::NODES;
use crate::security::authz::Authorizer;

/// The signers whose certificates name a node.
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];
const LEASES: &str = "kube-node-lease";
/// Labels in Kubernetes' domains that a kubelet may set on its Node.
const NODE_LABELS: [&str; 12] = [
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "node.kubernetes.io/windows-build",
];
const NODE_LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

pub(super) struct NodeRestriction {
    objects: Arc<dyn Objects>,
    authorizer: Authorizer,
}

impl NodeRestriction {
    pub(super) fn new(objects: Arc<dyn Objects>, authorizer: Authorizer) -> Self {
        Self { objects, authorizer }
    }

    /// A mirror pod's owner must be the Node as it is now, not an earlier one of that name.
    async fn check_owner(&self, attributes: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
        let Some(name) = attributes.user.node() else { return Ok(()) };
        let at = ObjectAt { group: "", plural: "nodes", namespace: "", name };
        let missing = || ApiError::not_found(GroupResource::new("", "nodes"), name);
        let node = self.objects.get_live(at).await?.ok_or_else(missing)?;
        let (given, own) =
            (&pod["metadata"]["ownerReferences"][0]["uid"], &node["metadata"]["uid"]);
        if given == own {
            return Ok(());
        }
        Err(attributes.forbidden(&format!("node {name} UID mismatch: expected {given} got {own}")))
    }

    /// An eviction names a pod that is not part of the request.
    async fn check_eviction(&self, attributes: &Attributes<'_>) -> Result<(), ApiError> {
        let Some(node) = attributes.user.node() else { return Ok(()) };
        let (namespace, name) = (attributes.namespace, attributes.name);
        let at = ObjectAt { group: "", plural: "pods", namespace, name };
        let pod = self.objects.get_live(at).await?;
        let Some(pod) = pod else { return Err(ApiError::not_found(attributes.resource(), name)) };
        if pod["spec"]["nodeName"] == node {
            return Ok(());
        }
        let why = format!("node {node:?} can only evict pods with spec.nodeName set to itself");
        Err(attributes.forbidden(&why))
    }
}

impl Plugin for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation != Operation::Connect
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let checked = check(attributes, Some(object));
        let is_create = attributes.operation == Operation::Create;
        if checked.is_ok() && is_create && attributes.user.node().is_some() {
            match (attributes.kind.group, attributes.kind.plural, attributes.subresource) {
                ("", "pods", "eviction") => return Box::pin(self.check_eviction(attributes)),
                ("", "pods", "") => return Box::pin(self.check_owner(attributes, object)),
                ("certificates.k8s.io", "podcertificaterequests", "") => {
                    return Box::pin(node_certificate::check(
                        &*self.objects,
                        &self.authorizer,
                        attributes,
                        object,
                    ));
                }
                ("", "serviceaccounts", "token") => {
                    let (objects, authorizer) = (&*self.objects, &self.authorizer);
                    return Box::pin(node_audience::check(objects, authorizer, attributes, object));
                }
                _ => {}
            }
        }
        Box::pin(std::future::ready(checked))
    }
}

fn check(attributes: &Attributes<'_>, object: Option<&Value>) -> Result<(), ApiError> {
    if !attributes.user.is_in(NODES) {
        return Ok(());
    }
    let Some(node) = attributes.user.node() else {
        let why = format!("could not determine node from user {:?}", attributes.user.name);
        return Err(attributes.forbidden(&why));
    };
    let refused = match (attributes.kind.group, attributes.kind.plural) {
        ("", "pods") => pod(attributes, node, object),
        ("", "nodes") => own_node(attributes, node, object),
        ("", "persistentvolumes") => volume(attributes, node, object),
        ("", "persistentvolumeclaims") => claim(attributes, node, object),
        ("coordination.k8s.io", "leases") => lease(attributes, node, object),
        ("resource.k8s.io", "resourceslices") if attributes.operation == Operation::Create => {
            let why = "can only create ResourceSlice with the same NodeName as the requesting node";
            (!is_on(object, node)).then(|| why.to_owned())
        }
        ("certificates.k8s.io", "certificatesigningrequests")
            if attributes.operation == Operation::Create =>
        {
            object.and_then(|request| certificate_request(node, &request["spec"]))
        }
        ("certificates.k8s.io", "podcertificaterequests") => (attributes.operation
            != Operation::Create)
            .then(|| format!("unexpected operation {}", attributes.operation.as_str())),
        ("storage.k8s.io", "csinodes") => (name_of(attributes, object) != Some(node)).then(|| {
            "can only access CSINode with the same name as the requesting node".to_owned()
        }),
        _ => None,
    };
    refused.map_or(Ok(()), |why| Err(attributes.forbidden(&why)))
}

/// A node asks for node certificates in its own name only. The signer checks the rest.
fn certificate_request(node: &str, spec: &Value) -> Option<String> {
    if !NODE_SIGNERS.iter().any(|signer| spec["signerName"] == *signer) {
        return None;
    }
    let pem = STANDARD.decode(spec["request"].as_str().unwrap_or_default()).unwrap_or_default();
    let own = format!("system:node:{node}");
    match CertificateRequest::parse(&pem) {
        Ok(request) if request.common_name() == own => None,
        Ok(_) => Some(format!("can only create a node CSR with CN={own}")),
        Err(error) => Some(format!("unable to parse csr: {error}")),
    }
}

fn name_of<'a>(attributes: &Attributes<'a>, object: Option<&'a Value>) -> Option<&'a str> {
    match attributes.name {
        "" => object?["metadata"]["name"].as_str(),
        name => Some(name),
    }
}

/// A node may only report the progress of a volume's expansion.
fn claim(attributes: &Attributes<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let protected = |claim: &Value| {
        let mut claim = claim.clone();
        let resize = ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"];
        for (part, free) in
            [("status", &resize[..]), ("metadata", &["resourceVersion", "managedFields"])]
        {
            if let Some(fields) = claim.get_mut(part).and_then(Value::as_object_mut) {
                fields.retain(|name, _| !free.contains(&name.as_str()));
            }
        }
        ["metadata", "spec", "status"].map(|part| claim.get_mut(part).map(Value::take))
    };
    (attributes.subresource != "status" || object.map(protected) != attributes.old.map(protected)).then(|| {
        format!("node {node:?} is not allowed to update fields other than status.capacity and status.conditions")
    })
}

fn is_on(pod: Option<&Value>, node: &str) -> bool {
    pod.is_none_or(|pod| pod["spec"]["nodeName"] == node)
}

fn pod(attributes: &Attributes<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let own =
        |what: &str| format!("node {node:?} can only {what} with spec.nodeName set to itself");
    match (attributes.subresource, attributes.operation) {
        ("", Operation::Create) => created_pod(node, object?),
        ("", Operation::Delete) => (!is_on(attributes.old, node)).then(|| own("delete pods")),
        ("status", Operation::Update) => {
            if !is_on(attributes.old, node) {
                return Some(own("update pod status for pods"));
            }
            let (old, new) = (attributes.old?, object?);
            // The node authorizer trusts these fields.
            let fields = ["resourceClaimStatuses", "extendedResourceClaimStatus"];
            if fields.iter().any(|field| !same(&old["status"][field], &new["status"][field])) {
                return Some(format!("node {node:?} cannot update resource claim statuses"));
            }
            (!same(&old["metadata"]["labels"], &new["metadata"]["labels"]))
                .then(|| format!("node {node:?} cannot update labels through pod status"))
        }
        // `check_eviction` looks up the pod afterwards.
        ("eviction", Operation::Create) => None,
        ("", _) => Some(format!("unexpected operation on pods by node {node:?}")),
        (other, _) => Some(format!(
            "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
        )),
    }
}

fn created_pod(node: &str, pod: &Value) -> Option<String> {
    if !is_mirror(pod) {
        return Some(format!(
            "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
        ));
    }
    if !is_on(Some(pod), node) {
        return Some(format!(
            "node {node:?} can only create pods with spec.nodeName set to itself"
        ));
    }
    if let Some(why) = mirror_pod::wrong_owner(pod, node) {
        return Some(format!("node {node:?} {why}"));
    }
    mirror_pod::referenced(&pod["spec"])
        .map(|what| format!("node {node:?} can not create pods that reference {what}"))
}

fn own_node(attributes: &Attributes<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let name = match attributes.name {
        "" => object?["metadata"]["name"].as_str().unwrap_or_default(),
        name => name,
    };
    if name != node {
        return Some(format!("node {node:?} is not allowed to modify node {name:?}"));
    }
    let new = object?;
    let source = &new["spec"]["configSource"];
    if !source.is_null() && attributes.old.is_none_or(|old| old["spec"]["configSource"] != *source)
    {
        return Some(format!("node {node:?} is not allowed to set a new non-nil configSource"));
    }
    let labels = |node: Option<&Value>| {
        node.and_then(|node| node["metadata"]["labels"].as_object().cloned()).unwrap_or_default()
    };
    let (was, is) = (labels(attributes.old), labels(Some(new)));
    let changed = was.keys().chain(is.keys()).filter(|key| was.get(*key) != is.get(*key));
    let mut forbidden: Vec<&str> =
        changed.map(String::as_str).filter(|label| is_restricted(label)).collect();
    forbidden.sort_unstable();
    forbidden.dedup();
    match attributes.operation {
        Operation::Create => {
            if !forbidden.is_empty() {
                let list = forbidden.join(", ");
                return Some(format!(
                    "node {node:?} is not allowed to set the following labels: {list}"
                ));
            }
            let owned =
                new["metadata"]["ownerReferences"].as_array().is_some_and(|o| !o.is_empty());
            owned.then(|| format!("node {node:?} is not allowed to set ownerReferences"))
        }
        Operation::Update => {
            let old = attributes.old?;
            if !same(&old["metadata"]["ownerReferences"], &new["metadata"]["ownerReferences"]) {
                return Some(format!("node {node:?} is not allowed to modify ownerReferences"));
            }
            if !same(&old["spec"]["taints"], &new["spec"]["taints"]) {
                return Some(format!("node {node:?} is not allowed to modify taints"));
            }
            (!forbidden.is_empty()).then(|| {
                let list = forbidden.join(", ");
                format!("is not allowed to modify labels: {list}")
            })
        }
        Operation::Delete | Operation::Connect => None,
    }
}

/// A node notes that it has created a volume's data, and takes its finalizer off when the data is gone.
fn volume(attributes: &Attributes<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let rest = |volume: &Value| {
        let mut rest = volume.clone();
        for field in ["finalizers", "managedFields", "resourceVersion"] {
            rest["metadata"][field] = Value::Null;
        }
        rest["metadata"]["annotations"]["kijabi/data"] = Value::Null;
        rest
    };
    let is_same = attributes.old.map(&rest) == object.map(&rest);
    let is_fine = attributes.subresource.is_empty() && is_same;
    (!is_fine).then(|| format!("node {node:?} can only take finalizers off persistent volumes"))
}

/// Whether a label is in Kubernetes' domains and not one that a kubelet may set.
fn is_restricted(label: &str) -> bool {
    let Some((domain, _)) = label.split_once('/') else { return false };
    let below = |parent: &str| domain == parent || domain.ends_with(&format!(".{parent}"));
    if below("node-restriction.kubernetes.io") {
        return true;
    }
    (below("kubernetes.io") || below("k8s.io"))
        && !NODE_LABELS.contains(&label)
        && !NODE_LABEL_DOMAINS.iter().any(|allowed| below(allowed))
}

fn lease(attributes: &Attributes<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    if attributes.namespace != LEASES {
        return Some(format!("can only access leases in the {LEASES:?} system namespace"));
    }
    let name = match attributes.name {
        "" => object?["metadata"]["name"].as_str().unwrap_or_default(),
        name => name,
    };
    (name != node)
        .then(|| "can only access node lease with the same name as the requesting node".to_owned())
}

/// Semantic equality: absent, null and empty are equal.
fn same(a: &Value, b: &Value) -> bool {
    let is_empty = |value: &Value| match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    };
    a == b || (is_empty(a) && is_empty(b))
}
