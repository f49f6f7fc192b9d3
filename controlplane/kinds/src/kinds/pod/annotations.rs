//! Annotations that change how a pod runs: AppArmor, seccomp, mirror pods, deletion cost.
//!
//! Pod Security admission does not look at updates of metadata. It relies on the rule here that the
//! AppArmor annotations of a pod never change.

use std::collections::BTreeSet;

use kijabi_model::field::{FieldError, go_quoted};
use kijabi_model::well_known::DELETION_COST;
use serde_json::{Value, json};

use super::volume_check::descending_path;
use super::{CONTAINER_LISTS, all_containers, placement_check};
use crate::check;
use crate::kinds::look::{EditFields, Look};
pub(super) use kijabi_model::well_known::{APPARMOR, MIRROR, SECCOMP_CONTAINER, SECCOMP_POD};

const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

/// Checks the annotations of a pod or a template at `path`.
pub(super) fn validate(pod: &Value, path: &str) -> Vec<FieldError> {
    let spec = pod.get_or_null("spec");
    let containers = CONTAINER_LISTS.iter().flat_map(|list| spec.list(list));
    let names: BTreeSet<_> = containers.map(|one| one.text("name")).collect();
    let mut errors = Vec::new();
    for (key, value) in pod.get_or_null("metadata").entries("annotations") {
        let value = value.as_str().unwrap_or_default();
        let invalid = |shown, detail: &str| check::invalid(format!("{path}[{key}]"), shown, detail);
        if key == MIRROR && spec.text("nodeName").is_empty() {
            errors.push(invalid(value, "must set spec.nodeName if mirror pod annotation is set"));
        } else if key == DELETION_COST && !is_deletion_cost(value) {
            errors.push(invalid(value, "must be a 32bit integer"));
        } else if key == TOLERATIONS && !value.is_empty() {
            errors.extend(validate_tolerations(value, path));
        } else if key == SECCOMP_POD || key.starts_with(SECCOMP_CONTAINER) {
            errors.extend(validate_seccomp(value, &format!("{path}.{key}")));
        } else if let Some(name) = key.strip_prefix(APPARMOR) {
            if !names.contains(name) {
                errors.push(invalid(name, "container not found"));
            }
            if !value.is_empty() && profile_of(value).is_none() {
                let detail = format!("invalid AppArmor profile name: {}", go_quoted(value));
                errors.push(invalid(value, &detail));
            }
        }
    }
    errors
}

fn is_deletion_cost(cost: &str) -> bool {
    let is_plain = !cost.starts_with('+') && (!cost.starts_with('0') || cost == "0");
    is_plain && cost.parse::<i32>().is_ok()
}

fn validate_tolerations(text: &str, path: &str) -> Vec<FieldError> {
    match serde_json::from_str::<Option<Vec<Value>>>(text) {
        Ok(list) => placement_check::tolerations(
            &json!({"tolerations": list}),
            &format!("{path}.{TOLERATIONS}"),
        ),
        Err(why) => vec![check::invalid(path, TOLERATIONS, &why.to_string())],
    }
}

fn validate_seccomp(value: &str, path: &str) -> Vec<FieldError> {
    match value.strip_prefix("localhost/") {
        Some(file) => descending_path(path, file),
        None if matches!(value, "runtime/default" | "docker/default" | "unconfined") => Vec::new(),
        None => vec![check::invalid(path, value, "must be a valid seccomp profile")],
    }
}

/// Converts an annotation's value to the equivalent profile field.
pub(super) fn profile_of(value: &str) -> Option<Value> {
    match value {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => Some(
            json!({"type": "Localhost", "localhostProfile": value.strip_prefix("localhost/")?}),
        ),
    }
}

/// Checks an update by any subresource: the AppArmor and mirror annotations are fixed.
pub(super) fn validate_update(pod: &Value, old: &Value) -> Vec<FieldError> {
    let (new, old) = (&pod["metadata"]["annotations"], &old["metadata"]["annotations"]);
    let mut errors = Vec::new();
    for (these, how) in [(old, "remove or update"), (new, "add")] {
        for key in these.as_object().into_iter().flat_map(|all| all.keys()) {
            let what = match key.as_str() {
                MIRROR => "mirror pod annotation",
                key if key.starts_with(APPARMOR) => "AppArmor annotations",
                _ => continue,
            };
            if new.get(key) != old.get(key) && (how != "add" || old.get(key).is_none()) {
                let detail = format!("may not {how} {what}");
                errors.push(FieldError::forbidden(format!("metadata.annotations[{key}]"), &detail));
            }
        }
    }
    errors
}

/// Where both an annotation and a field name a profile, they must agree. `path` is the spec's.
pub(super) fn match_fields(pod: &Value, path: &str) -> Vec<FieldError> {
    let (annotations, spec) = (&pod["metadata"]["annotations"], &pod["spec"]);
    if annotations.is_null() {
        return Vec::new();
    }
    let mut errors = Vec::new();
    let mut compare = |what: &str, key: &str, profile: &Value, path: String| {
        let Some(value) = annotations[key].as_str().filter(|_| profile.has("type")) else { return };
        let value =
            if (what, value) == ("seccomp", "docker/default") { "runtime/default" } else { value };
        let said = profile_of(value).unwrap_or_default();
        let (field, word) = match profile.text("type") {
            kind if kind != said.text("type") => ("type", "type"),
            "Localhost" if said["localhostProfile"] != profile["localhostProfile"] => {
                ("localhostProfile", "profile")
            }
            _ => return,
        };
        let detail = format!("{what} {word} in annotation and field must match");
        errors.push(FieldError::forbidden(format!("{path}.{field}"), &detail));
    };
    let of_pod = &spec["securityContext"];
    compare(
        "seccomp",
        SECCOMP_POD,
        &of_pod["seccompProfile"],
        format!("{path}.securityContext.seccompProfile"),
    );
    for (container, path) in all_containers(spec, path) {
        let (name, own) = (container.text("name"), &container["securityContext"]);
        let at = |field: &str| format!("{path}.securityContext.{field}");
        compare(
            "seccomp",
            &format!("{SECCOMP_CONTAINER}{name}"),
            &own["seccompProfile"],
            at("seccompProfile"),
        );
        if spec["os"] != json!({"name": "windows"}) {
            let context = if own.has("appArmorProfile") { own } else { of_pod };
            compare(
                "apparmor",
                &format!("{APPARMOR}{name}"),
                &context["appArmorProfile"],
                at("appArmorProfile"),
            );
        }
    }
    errors
}

/// Gives each container of a new pod the AppArmor profile that only its annotation names.
pub(super) fn copy_apparmor_to_fields(pod: &mut Value) {
    let mut annotations = pod["metadata"].entries("annotations");
    annotations.retain(|(key, _)| key.starts_with(APPARMOR));
    if annotations.is_empty() || pod["spec"]["os"].text("name") == "windows" {
        return;
    }
    let annotations = pod["metadata"]["annotations"].clone();
    let of_pod = pod["spec"]["securityContext"]["appArmorProfile"].clone();
    for list in CONTAINER_LISTS {
        for container in pod.child("spec").items_mut(list) {
            let value = annotations.text(&format!("{APPARMOR}{}", container.text("name")));
            let is_usable = |profile: &Value| {
                let file = profile["localhostProfile"].as_str();
                *profile != of_pod
                    && file.is_none_or(|file| !file.is_empty() && file.trim() == file)
            };
            if let Some(profile) = profile_of(value).filter(is_usable) {
                container.child("securityContext").default_to("appArmorProfile", profile);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::by_kind;

    fn pod(annotations: Value) -> Value {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"annotations": annotations},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
        super::super::defaults::pod(&mut pod);
        pod
    }

    #[test]
    fn no_update_changes_the_apparmor_or_mirror_annotation() {
        let kind = by_kind("", "v1", "Pod").unwrap();
        for key in [MIRROR.to_owned(), format!("{APPARMOR}c")] {
            let with = |value: &str| pod(json!({&key: value}));
            let (none, confined, free) =
                (pod(json!({})), with("runtime/default"), with("unconfined"));
            for (new, old, refused) in
                [(&free, &none, 1), (&free, &confined, 1), (&none, &confined, 1), (&free, &free, 0)]
            {
                for errors in [
                    kind.update_errors_by(kind.rules(), new, old),
                    kind.status_update_errors(new, old),
                ] {
                    let fields: Vec<_> = errors.into_iter().map(|error| error.field).collect();
                    assert_eq!(fields, vec![format!("metadata.annotations[{key}]"); refused]);
                }
            }
        }
    }

    #[test]
    fn a_mirror_pod_needs_a_node() {
        let mut mirror = pod(json!({MIRROR: "x"}));
        assert_eq!(validate(&mirror, "a"), []);
        mirror["spec"].drop_field("nodeName");
        assert_eq!(validate(&mirror, "a")[0].field, format!("a[{MIRROR}]"));
    }
}
