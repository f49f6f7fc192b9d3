//! Defaults, validation and table rows for core/v1 PersistentVolumeClaim, and helpers shared with
//! PersistentVolume.
//!
//! The spec is mostly immutable, but a claim can be resized, and given a class if it has none.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::well_known::STORAGE_CLASS;
use serde_json::{Value, json};

use super::check;
use super::equality::same_at;
use super::golang;
use super::look::{EditFields, Look};
use super::pod::resources::{amount, round_lists, round_up};
use super::show;
use crate::strategy::Strategy;

pub(crate) const MODES_SORTED: &[&str] = &["Block", "Filesystem"];
const ACCESS_MODES: &[(&str, &str)] = &[
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOnce", "RWO"),
    ("ReadWriteOncePod", "RWOP"),
];
const SIZE: &str = "spec.resources.requests.storage";
const IMMUTABLE_SPEC: &str = "spec is immutable after creation except resources.requests and \
                     volumeAttributesClassName for bound claims";

/// The strategy for PersistentVolumeClaims.
#[derive(Debug)]
pub(crate) struct PersistentVolumeClaim;

impl Strategy for PersistentVolumeClaim {
    fn default(&self, object: &mut Value) {
        default_claim_spec(object.child("spec"));
        object.child("status").default_text("phase", "Pending");
        round_lists(object.child("status"), &["capacity", "allocatedResources"]);
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({"phase": "Pending"}));
        align_sources(object.child("spec"), &Value::Null);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        align_sources(object.child("spec"), old.get_or_null("spec"));
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        claim_spec(object.get_or_null("spec"), "spec")
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        errors.extend(validate_immutable(object, old));
        errors
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        validate_status(object.get_or_null("status"))
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let mut texts = Vec::new();
        if object.get_or_null("metadata").get_or_null("annotations").has(STORAGE_CLASS) {
            texts.push(format!(
                r#"metadata.annotations[{STORAGE_CLASS}]: deprecated since v1.8; use "storageClassName" attribute instead"#
            ));
        }
        for list in ["requests", "limits"] {
            let size = &object["spec"]["resources"][list]["storage"];
            if amount(size).is_some_and(|amount| amount.milli() % 1000 != 0) {
                let shown = size.as_str().unwrap_or_default();
                texts.push(format!(
                    "spec.resources.{list}[storage]: fractional byte value {shown:?} is invalid, must be an integer"
                ));
            }
        }
        texts
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let going = object.get_or_null("metadata").has("deletionTimestamp");
        let volume = spec.text("volumeName");
        let (capacity, modes) = if volume.is_empty() {
            ("", String::new())
        } else {
            let capacity = status.get_or_null("capacity").text("storage");
            (show::or(capacity, "0"), access_modes(status.list("accessModes")))
        };
        let class = spec.text("volumeAttributesClassName");
        vec![
            show::name(object),
            if going { "Terminating" } else { status.text("phase") }.into(),
            volume.into(),
            capacity.into(),
            modes.into(),
            class_of(object).into(),
            show::or(class, "<unset>").into(),
            show::age(object, now),
            show::or(spec.text("volumeMode"), "<unset>").into(),
        ]
    }
}

/// The defaults of a claim's spec, also in a template.
pub(crate) fn default_claim_spec(spec: &mut Value) {
    spec.default_to("volumeMode", "Filesystem");
    if let Some(resources) = spec.child_if("resources") {
        round_up(resources);
    }
}

/// The storage class of a volume or claim. The beta annotation takes precedence.
pub fn class_of(object: &Value) -> &str {
    let notes = object.get_or_null("metadata").get_or_null("annotations");
    if notes.has(STORAGE_CLASS) {
        return notes.text(STORAGE_CLASS);
    }
    object.get_or_null("spec").text("storageClassName")
}

/// Whether a claim sets a storage class. The empty string counts, and means no class.
pub fn names_class(claim: &Value) -> bool {
    claim["metadata"]["annotations"].has(STORAGE_CLASS) || claim["spec"].has("storageClassName")
}

/// Abbreviates access modes, in a fixed order.
pub(crate) fn access_modes(modes: &[Value]) -> String {
    let order = ["ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany", "ReadWriteOncePod"];
    let short =
        |mode: &&str| ACCESS_MODES.iter().find(|(long, _)| long == mode).map(|(_, short)| *short);
    let given = order.iter().filter(|mode| modes.iter().any(|one| one == **mode));
    given.filter_map(short).collect::<Vec<_>>().join(",")
}

/// Checks that the access modes are valid and compatible.
pub(crate) fn modes(modes: &[Value], path: &str) -> Vec<FieldError> {
    let known: Vec<&str> = ACCESS_MODES.iter().map(|(long, _)| *long).collect();
    let mut errors: Vec<_> = modes
        .iter()
        .flat_map(|mode| check::one_of(path, mode.as_str().unwrap_or(""), &known))
        .collect();
    let alone = "ReadWriteOncePod";
    let others = modes.iter().filter_map(Value::as_str).filter(|one| *one != alone);
    if modes.iter().any(|mode| mode == alone) && others.into_iter().any(|one| known.contains(&one))
    {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden(path, detail));
    }
    errors
}

pub(crate) fn claim_spec(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let at = format!("{path}.accessModes");
    if spec.list("accessModes").is_empty() {
        errors.push(FieldError::required(at.clone(), "at least 1 access mode is required"));
    }
    errors.extend(check::label_selector(&format!("{path}.selector"), spec.get_or_null("selector")));
    errors.extend(modes(spec.list("accessModes"), &at));
    let asked = spec.get_or_null("resources").get_or_null("requests").get_or_null("storage");
    let at = format!("{path}.resources[storage]");
    match amount(asked) {
        None => errors.push(FieldError::required(at, "")),
        Some(amount) if amount.sign() <= 0 => {
            errors.push(FieldError::invalid(at, asked, "must be greater than zero"));
        }
        Some(_) => {}
    }
    let class = |field: &str| match spec.text(field) {
        "" => Vec::new(),
        name => check::dns_subdomain(&format!("{path}.{field}"), name),
    };
    errors.extend(class("storageClassName"));
    if spec.has("volumeMode") {
        let mode = spec.text("volumeMode");
        errors.extend(check::one_of(&format!("{path}.volumeMode"), mode, MODES_SORTED));
    }
    errors.extend(validate_data_sources(spec, path));
    errors.extend(class("volumeAttributesClassName"));
    errors
}

// === data sources ===

/// Whether a data source is of the kinds that `dataSource` has always accepted.
fn is_old_kind(source: &Value) -> bool {
    let is = |kind, group| source.text("kind") == kind && source.text("apiGroup") == group;
    is("PersistentVolumeClaim", "") || is("VolumeSnapshot", "snapshot.storage.k8s.io")
}

/// Copies `dataSource` to `dataSourceRef` or the reverse, if only one is set. Cross-namespace
/// sources are unsupported, as by default in Kubernetes.
fn align_sources(spec: &mut Value, before: &Value) {
    let (old, new) = ("dataSource", "dataSourceRef");
    if !before.has(new) && !spec.get_or_null(new).text("namespace").is_empty() {
        spec.drop_field(new);
    }
    let was_given = before.has(old) || before.has(new);
    if !was_given && !spec.has(new) && !is_old_kind(spec.get_or_null(old)) {
        spec.drop_field(old);
    }
    match (spec.has(old), spec.has(new)) {
        (true, false) => spec.put(new, spec[old].clone()),
        (false, true) if spec[new].text("namespace").is_empty() => {
            let mut source = spec[new].clone();
            source.drop_field("namespace");
            spec.put(old, source);
        }
        _ => {}
    }
}

fn validate_data_sources(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["dataSource", "dataSourceRef"] {
        if !spec.has(field) {
            continue;
        }
        let (source, at) = (spec.get_or_null(field), format!("{path}.{field}"));
        for needed in ["name", "kind"] {
            if source.text(needed).is_empty() {
                errors.push(FieldError::required(format!("{at}.{needed}"), ""));
            }
        }
        let (kind, group) = (source.text("kind"), source.text("apiGroup"));
        if !group.is_empty() {
            errors.extend(check::dns_subdomain(&format!("{at}.apiGroup"), group));
        } else if kind != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.push(check::invalid(at, kind, detail));
        }
    }
    let (old, new) = (spec.get_or_null("dataSource"), spec.get_or_null("dataSourceRef"));
    if old.is_object() && new.is_object() {
        let differs = ["name", "kind", "apiGroup"].iter().any(|one| old.text(one) != new.text(one));
        if differs {
            errors.push(check::invalid(
                path,
                &format!("{path}.dataSource"),
                "must match dataSourceRef",
            ));
        }
    }
    errors
}

// === updates ===

fn validate_immutable(object: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let (spec, mut before) = (object.get_or_null("spec"), old.get_or_null("spec").clone());
    let note = |of: &Value| of["metadata"]["annotations"].text(STORAGE_CLASS).to_owned();
    let (noted, class) = (note(old), spec.text("storageClassName"));
    let mut new = spec.clone();
    if before.text("volumeName").is_empty() {
        before.copy_field("volumeName", spec);
    }
    let gets_class = !before.has("storageClassName") && spec.has("storageClassName");
    let moves_note = gets_class && !noted.is_empty() && class == noted;
    if note(object) != noted && !(moves_note && note(object).is_empty()) {
        let at = format!("metadata.annotations.{STORAGE_CLASS}");
        errors.push(check::invalid(at, &note(object), check::IMMUTABLE));
    }
    if gets_class && (noted.is_empty() || class == noted) {
        new.drop_field("storageClassName");
    }
    let size = |spec: &Value| spec["resources"]["requests"]["storage"].clone();
    if old.get_or_null("status").text("phase") == "Bound" {
        if spec["resources"].has("requests") {
            new["resources"]["requests"].put("storage", size(&before));
        }
        new.copy_field("volumeAttributesClassName", &before);
    }
    if !same_at(old, "spec", &new, &before) {
        let shown = |spec: &Value| golang::pretty("PersistentVolumeClaimSpec", spec);
        let diff = golang::unified(&shown(&before), &shown(&new));
        errors.push(FieldError::forbidden("spec", &format!("{IMMUTABLE_SPEC}\n{diff}")));
    }
    let has = amount(&old["status"]["capacity"]["storage"]);
    let (wanted, asked) = (amount(&size(spec)), amount(&size(&before)));
    // After a failed expansion, the request may shrink back towards the actual capacity.
    if wanted < asked && wanted <= has {
        errors.push(FieldError::forbidden(SIZE, "field can not be less than status.capacity"));
    }
    let (mode, was) = (spec.get_or_null("volumeMode"), before.get_or_null("volumeMode"));
    errors.extend(check::immutable("volumeMode", mode, was));
    let applied = old.get_or_null("status").has("currentVolumeAttributesClassName");
    let class = "volumeAttributesClassName";
    if applied && spec.text(class).is_empty() && before.get(class) != spec.get(class) {
        let to = if spec.has(class) { "empty string" } else { "nil" };
        let detail = format!(
            "update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil"
        );
        errors.push(FieldError::forbidden(format!("spec.{class}"), &detail));
    }
    errors
}

fn validate_status(status: &Value) -> Vec<FieldError> {
    const RESIZE: &[&str] = &[
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let mut errors = Vec::new();
    let at = "status.allocatedResourceStatuses";
    for (name, value) in status.entries("allocatedResourceStatuses") {
        errors.extend(validate_resource(name, at));
        if !RESIZE.contains(&value.as_str().unwrap_or_default()) {
            let mut sorted = RESIZE.to_vec();
            sorted.sort_unstable();
            errors.push(FieldError::not_supported(at, &name.into(), &sorted));
        }
    }
    for (list, rule) in [("capacity", false), ("allocatedResources", true)] {
        for (name, value) in status.entries(list) {
            if rule {
                errors.extend(validate_resource(name, &format!("status.{list}")));
            }
            if amount(value).is_none_or(|amount| amount.sign() < 0) {
                let detail = "must be a valid resource quantity";
                errors.push(FieldError::invalid(format!("status.{list}[{name}]"), value, detail));
            }
        }
    }
    errors
}

/// Validates a resource name in a claim's status.
fn validate_resource(name: &str, path: &str) -> Vec<FieldError> {
    let errors = check::qualified_name(path, name);
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    if errors.is_empty() && is_native && name != "storage" {
        return vec![FieldError::not_supported(path, &name.into(), &["storage"])];
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::set_fields;

    fn claim(spec: Value, status: Value) -> Value {
        let mut object = json!({"metadata": {"name": "c"}, "status": status, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}});
        set_fields(&mut object["spec"], &spec);
        PersistentVolumeClaim.default(&mut object);
        object
    }

    #[test]
    fn a_claim_may_grow_when_it_is_bound_and_get_a_class_and_a_volume_once() {
        let size = |size: &str| json!({"resources": {"requests": {"storage": size}}});
        let bound = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
        let (pending, none) = (json!({}), json!({}));
        let immutable = format!("spec: Forbidden: {IMMUTABLE_SPEC}");
        let small = format!("{SIZE}: Forbidden: field can not be less than status.capacity");
        for (before, status, after, expected) in [
            (none.clone(), &bound, size("3Gi"), vec![]),
            (none.clone(), &bound, size("1536Mi"), vec![]),
            (none.clone(), &bound, size("1Gi"), vec![small.as_str()]),
            (none.clone(), &pending, size("3Gi"), vec![immutable.as_str()]),
            (none.clone(), &pending, json!({"volumeName": "v"}), vec![]),
            (json!({"volumeName": "v"}), &bound, json!({"volumeName": "w"}), vec![&immutable]),
            (none.clone(), &pending, json!({"storageClassName": "a"}), vec![]),
            (
                json!({"storageClassName": "a"}),
                &pending,
                json!({"storageClassName": "b"}),
                vec![&immutable],
            ),
        ] {
            let (old, new) = (claim(before, status.clone()), claim(after.clone(), status.clone()));
            let errors = PersistentVolumeClaim.validate_update(&new, &old);
            let heads: Vec<_> = errors
                .iter()
                .map(|error| error.to_string().lines().next().unwrap_or_default().to_owned())
                .collect();
            assert_eq!(heads, expected, "{after}");
        }
    }

    #[test]
    fn both_data_sources_say_the_same() {
        let volume = json!({"kind": "PersistentVolumeClaim", "name": "other"});
        for (spec, expected) in [
            (json!({"dataSource": volume}), (&volume, &volume)),
            (json!({"dataSourceRef": volume}), (&volume, &volume)),
            (json!({"dataSource": {"kind": "Pod", "name": "p"}}), (&Value::Null, &Value::Null)),
        ] {
            let mut claim = claim(spec, json!({}));
            PersistentVolumeClaim.prepare_create(&mut claim);
            let spec = &claim["spec"];
            assert_eq!((&spec["dataSource"], &spec["dataSourceRef"]), expected);
        }
    }
}
