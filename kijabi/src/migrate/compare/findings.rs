//! Compares an object before and after a migration, and formats the report.
//!
//! Added fields are ignored, since newer versions have more defaults. Values may be secret, so only
//! field names are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kijabi_lifecycle::backup::node_marks;
use kijabi_model::well_known::CONTROL_PLANE;
use serde_json::Value;

use crate::migrate::arguments::is_unset;
use crate::migrate::own_names;

/// Objects or fields that one line names.
const NAMED_MAX: usize = 20;
/// The finalizers that Kijabi's API server and controllers remove.
const FINALIZERS: [&str; 10] = [
    "batch.kubernetes.io/job-tracking",
    "customresourcecleanup.apiextensions.k8s.io",
    "foregroundDeletion",
    "kijabi.io/uninstall",
    "kubernetes.io/pv-protection",
    "kubernetes.io/pvc-protection",
    "kubernetes.io/vac-protection",
    "networking.k8s.io/service-cidr-finalizer",
    "orphan",
    kijabi_client::resource_claims::FINALIZER,
];

#[derive(Default)]
pub(super) struct Findings {
    same: usize,
    /// Encrypted objects, compared by name only.
    encrypted: usize,
    /// Changed or removed by the controller that they belong to.
    managed: usize,
    different: usize,
    names: usize,
    absent_nodes: BTreeSet<String>,
    /// Each finding, with what it is about.
    notes: BTreeMap<String, Vec<String>>,
}

impl Findings {
    pub(super) fn note(&mut self, finding: impl Into<String>, subject: &str) {
        self.notes.entry(finding.into()).or_default().push(subject.to_owned());
    }

    pub(super) fn certificate(&mut self, old: &[String], new: &[String], domain: &str) {
        let canonical = |it: &String| {
            it.parse::<IpAddr>().map_or_else(|_| it.to_lowercase(), |it| it.to_string())
        };
        let new: BTreeSet<_> = new.iter().map(canonical).chain(own_names(domain)).collect();
        let old: BTreeSet<_> = old.iter().map(canonical).collect();
        self.names = old.intersection(&new).count();
        for name in old.difference(&new) {
            self.note("missing in the API server's certificate", name);
        }
    }

    pub(super) fn absent(&mut self, resource: &str, key: &str, old: &Value) {
        // `init` withdraws the old cluster's upload of its keys.
        let is_upload = (resource, key) == ("secrets", "kube-system/kubeadm-certs");
        if is_upload
            || is_managed(resource, old)
            || old["metadata"]["deletionTimestamp"].is_string()
        {
            self.managed += 1;
            return;
        }
        self.different += 1;
        let is_node = resource == "nodes";
        self.absent_nodes.extend(is_node.then(|| key.to_owned()));
        let is_master = is_node && old["metadata"]["labels"][CONTROL_PLANE].is_string();
        self.note(
            if is_master { "missing until they join" } else { "missing" },
            &format!("{resource} {key}"),
        );
    }

    /// `old` is `None` if it is encrypted.
    pub(super) fn present(&mut self, resource: &str, key: &str, old: Option<Value>, new: &Value) {
        let subject = format!("{resource} {key}");
        let finalizers = items(&new["metadata"]["finalizers"]).iter().map(text);
        for name in finalizers.filter(|it| !FINALIZERS.contains(it)) {
            self.note(
                format!("the finalizer {name} needs a controller that is not part of Kijabi"),
                &subject,
            );
        }
        let is_stranded =
            resource == "pods" && self.absent_nodes.contains(text(&new["spec"]["nodeName"]));
        if is_stranded && !is_managed(resource, new) {
            self.note("will be deleted with their Node, and no controller replaces them", &subject);
        }
        let Some(old) = old else {
            self.encrypted += 1;
            return;
        };
        let is_managed = is_managed(resource, &old);
        let changes = changes(resource, old, new);
        if changes.is_empty() {
            self.same += 1;
        } else if is_managed {
            self.managed += 1;
        } else {
            self.different += 1;
            self.note(format!("changed {}", listed(&changes)), &subject);
        }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let Self { same, encrypted, managed, different, names, .. } = self;
        let summary = format!(
            "old objects: {same} unchanged, {encrypted} encrypted and readable, {managed} updated by \
             their controllers, {different} different; {names} certificate names kept"
        );
        let notes =
            self.notes.iter().map(|(what, all)| format!("[WARNING] {what}: {}", listed(all)));
        [summary].into_iter().chain(notes.map(|it| it.replace(char::is_control, " "))).collect()
    }
}

fn listed(all: &[String]) -> String {
    match all.split_at_checked(NAMED_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => all.join(", "),
    }
}

/// Whether the control plane itself rewrites or replaces the object in ordinary operation.
fn is_managed(resource: &str, object: &Value) -> bool {
    let metadata = &object["metadata"];
    let has = |part: &str, key: &str| !metadata[part][key].is_null();
    let is_api = metadata["name"] == "kubernetes" && metadata["namespace"] == "default";
    match resource.split('.').next().unwrap_or_default() {
        "pods" | "jobs" | "csinodes" | "endpointslices" => {
            is_api || !items(&metadata["ownerReferences"]).is_empty()
        }
        "endpoints" => {
            is_api
                || has("labels", "endpoints.kubernetes.io/managed-by")
                || has("annotations", "endpoints.kubernetes.io/last-change-trigger-time")
        }
        "apiservices" => has("labels", "kube-aggregator.kubernetes.io/automanaged"),
        "clusterroles" => object["aggregationRule"].is_object(),
        _ => metadata["annotations"]["apf.kubernetes.io/autoupdate-spec"] == "true",
    }
}

/// The fields of `old` that differ in `new`. Status is ignored, except for a Service's addresses.
fn changes(resource: &str, mut old: Value, new: &Value) -> Vec<String> {
    let mut found = Vec::new();
    if resource == "services" {
        let addresses = |it: &Value| -> Vec<String> {
            let all = items(&it["status"]["loadBalancer"]["ingress"]).iter();
            all.map(|it| it["ip"].as_str().unwrap_or(text(&it["hostname"])).to_owned()).collect()
        };
        let (before, now) = (addresses(&old), addresses(new));
        if before.iter().any(|it| !now.contains(it)) {
            found.push(format!("addresses from [{}] to [{}]", listed(&before), listed(&now)));
        }
    }
    if resource == "nodes" {
        // A recreated Node has another pod CIDR, and lacks the old components' annotations.
        if old["metadata"]["uid"] != new["metadata"]["uid"] {
            let node = serde_json::from_value(old.clone()).unwrap_or_default();
            let mut marks = serde_json::json!(node_marks::marks(&node));
            marks["metadata"]["labels"] = old["metadata"]["labels"].take();
            marks["spec"]["providerID"] = old["spec"]["providerID"].take();
            old = marks;
        }
        let before = old.pointer_mut("/spec/taints").map(Value::take).unwrap_or_default();
        for taint in items(&before).iter().filter(|it| node_marks::is_given_taint(text(&it["key"])))
        {
            let is_same = |it: &Value| {
                ["key", "value", "effect"].iter().all(|part| text(&it[part]) == text(&taint[part]))
            };
            if !items(&new["spec"]["taints"]).iter().any(is_same) {
                found.push(format!("taint {}", text(&taint["key"])));
            }
        }
    }
    for part in ["uid", "labels", "annotations", "ownerReferences"] {
        walk(part, &old["metadata"][part], &new["metadata"][part], &mut found);
    }
    for (field, value) in old.as_object().into_iter().flatten() {
        if !["apiVersion", "kind", "metadata", "status"].contains(&field.as_str()) {
            walk(field, value, &new[field], &mut found);
        }
    }
    // The migration hands k3s' charts to Kijabi's controller.
    found.retain(|it| it != "annotations.helmcharts.cattle.io/managed-by");
    found
}

/// Adds the paths at which `new` lacks what `old` has.
fn walk(path: &str, old: &Value, new: &Value, found: &mut Vec<String>) {
    match old {
        _ if old == new || old.is_null() => {}
        Value::Object(fields) => {
            for (field, value) in fields {
                walk(&format!("{path}.{field}"), value, &new[field], found);
            }
        }
        Value::Array(all) => {
            for (at, value) in all.iter().enumerate() {
                walk(&format!("{path}[{at}]"), value, &new[at], found);
            }
        }
        // Go leaves zero values out, but a label counts without a value.
        _ if new.is_null() && (is_unset(old) || old == false) && !path.starts_with("labels.") => {}
        _ => found.push(path.to_owned()),
    }
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
