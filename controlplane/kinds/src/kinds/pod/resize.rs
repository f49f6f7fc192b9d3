//! Updates through the `resize` subresource (KEP-1287): CPU and memory only.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::resources::qos_class;
use crate::check;
use crate::check::only_new;
use crate::kinds::equality::bump_generation_for;
use crate::kinds::look::{EditFields, Look, same};

const LISTS: [&str; 2] = ["initContainers", "containers"];
const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// Drops every change from `object` except those to resources and resize policies.
pub fn prepare_resize(object: &mut Value, old: &Value) {
    let desired = object.child("spec").clone();
    object.copy_field("spec", old);
    object.copy_field("status", old);
    let spec = object.child("spec");
    spec.copy_field("resources", &desired);
    for list in LISTS {
        if names(spec, list) != names(&desired, list) {
            // Kept so that validation rejects it.
            spec.copy_field(list, &desired);
        }
        for (container, desired) in spec.items_mut(list).iter_mut().zip(desired.list(list)) {
            container.copy_field("resources", desired);
            container.copy_field("resizePolicy", desired);
        }
    }
    let metadata = object.child("metadata");
    for field in ["annotations", "deletionTimestamp", "finalizers", "labels", "ownerReferences"] {
        metadata.copy_field(field, old.get_or_null("metadata"));
    }
    bump_generation_for("spec", object, old);
}

/// Validates a prepared resize: same containers, same QoS class, no request or limit removed.
pub fn validate_resize(object: &Value, old: &Value) -> Vec<FieldError> {
    if old.get_or_null("metadata").get_or_null("annotations").has("kubernetes.io/config.mirror") {
        return vec![FieldError::forbidden("", "static pods cannot be resized")];
    }
    let (spec, before) = (object.get_or_null("spec"), old.get_or_null("spec"));
    if before.get_or_null("os").text("name") == "windows" {
        return vec![FieldError::forbidden("", "windows pods cannot be resized")];
    }
    let mut errors = only_new(super::check::pod(object), || super::check::pod(old));
    if qos_class(spec) != qos_class(before) {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(check::invalid("spec", qos_class(before), detail));
    }
    errors.extend(validate_resources(spec, before, "spec"));
    for list in LISTS {
        if spec.list(list).len() != before.list(list).len() {
            let detail = format!("{list} may not be added or removed on resize");
            errors.push(FieldError::forbidden(format!("spec.{list}"), &detail));
            continue;
        }
        for (index, (new, old)) in spec.list(list).iter().zip(before.list(list)).enumerate() {
            let path = format!("spec.{list}[{index}]");
            if new.text("name") == old.text("name") {
                errors.extend(validate_resources(new, old, &path));
                errors.extend(validate_policies(new, old, list == "initContainers", &path));
            } else {
                let detail = format!("{list} may not be renamed or reordered on resize");
                errors.push(FieldError::forbidden(format!("{path}.name"), &detail));
            }
        }
    }
    errors
}

fn names<'a>(spec: &'a Value, list: &str) -> Vec<&'a str> {
    spec.list(list).iter().map(|container| container.text("name")).collect()
}

/// A resize policy cannot change, and an init container that runs to its end is not restarted.
fn validate_policies(new: &Value, old: &Value, is_init: bool, path: &str) -> Option<FieldError> {
    if new.list("resizePolicy") != old.list("resizePolicy") {
        let path = if is_init { path } else { "spec" };
        return Some(FieldError::forbidden(path, "only cpu and memory resources are mutable"));
    }
    let restarts = |policy: &Value| policy.text("restartPolicy") == "RestartContainer";
    let is_refused = is_init
        && new.text("restartPolicy") != "Always"
        && new.list("resizePolicy").iter().any(restarts)
        && !same(new.get_or_null("resources"), old.get_or_null("resources"));
    let detail =
        "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
    is_refused.then(|| FieldError::forbidden(path, detail))
}

/// Compares the `resources` field of two containers or two pod specs.
fn validate_resources(new: &Value, old: &Value, path: &str) -> Vec<FieldError> {
    let (new, old) = (new.get_or_null("resources"), old.get_or_null("resources"));
    let mut errors = Vec::new();
    let mut others_changed = new.list("claims") != old.list("claims");
    for side in ["requests", "limits"] {
        let (after, before) = (new.get_or_null(side), old.get_or_null(side));
        if RESIZABLE.iter().any(|name| before.has(name) && !after.has(name)) {
            let detail = format!("resource {side} cannot be removed");
            errors.push(FieldError::forbidden(format!("{path}.resources.{side}"), &detail));
        }
        let mut all = new.entries(side).into_iter().chain(old.entries(side));
        others_changed |=
            all.any(|(name, _)| !RESIZABLE.contains(&name) && after.get(name) != before.get(name));
    }
    if others_changed {
        errors.push(FieldError::forbidden("spec", "only cpu and memory resources are mutable"));
    }
    errors
}
