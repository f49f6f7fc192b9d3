//! Defaults, validation and table rows for storage.k8s.io/v1 StorageClass.
//!
//! `parameters`, `provisioner`, `reclaimPolicy` and `volumeBindingMode` are immutable.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check;
use super::look::{EditFields, Look, Repeats};
use super::show;
use crate::strategy::Strategy;

const PARAMETERS_MAX: usize = 512;
const PARAMETER_BYTES_MAX: usize = 256 * 1024;

/// The strategy for StorageClasses.
#[derive(Debug)]
pub(crate) struct StorageClass;

impl Strategy for StorageClass {
    fn default(&self, object: &mut Value) {
        object.default_to("reclaimPolicy", "Delete");
        object.default_to("volumeBindingMode", "Immediate");
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = provisioner(object.text("provisioner"), "provisioner");
        errors.extend(parameters(object));
        let policy = object.text("reclaimPolicy");
        if !policy.is_empty() {
            errors.extend(check::one_of("reclaimPolicy", policy, &["Delete", "Retain"]));
        }
        let modes = ["Immediate", "WaitForFirstConsumer"];
        errors.extend(check::one_of("volumeBindingMode", object.text("volumeBindingMode"), &modes));
        errors.extend(validate_topologies(object.list("allowedTopologies")));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        for field in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
            errors.extend(check::unchanged(field, object, old));
        }
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let metadata = object.get_or_null("metadata");
        let mark = if is_default(object) { " (default)" } else { "" };
        vec![
            format!("{}{mark}", metadata.text("name")).into(),
            object.text("provisioner").into(),
            object.text("reclaimPolicy").into(),
            object.text("volumeBindingMode").into(),
            object.flag("allowVolumeExpansion").into(),
            show::age(object, now),
        ]
    }
}

/// Whether claims that name no class get this one.
pub fn is_default(object: &Value) -> bool {
    let notes = object.get_or_null("metadata").get_or_null("annotations");
    ["storageclass.kubernetes.io", "storageclass.beta.kubernetes.io"]
        .iter()
        .any(|domain| notes.text(&format!("{domain}/is-default-class")) == "true")
}

fn validate_topologies(terms: &[Value]) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (index, term) in terms.iter().enumerate() {
        let path = format!("allowedTopologies[{index}].matchLabelExpressions");
        let rules = term.list("matchLabelExpressions");
        let repeats = Repeats::by(rules, "key");
        for (index, rule) in rules.iter().enumerate() {
            let (path, values) = (format!("{path}[{index}]"), rule.list("values"));
            if values.is_empty() {
                errors.push(FieldError::required(format!("{path}.values"), ""));
            }
            let again = Repeats::of(values, ToString::to_string);
            for (index, value) in values.iter().enumerate().filter(|(index, _)| again.at(*index)) {
                errors.push(FieldError::duplicate(format!("{path}.values[{index}]"), value));
            }
            errors.extend(check::qualified_name(&format!("{path}.key"), rule.text("key")));
            if repeats.at(index) {
                errors.push(FieldError::duplicate(format!("{path}.key"), rule.get_or_null("key")));
            }
        }
    }
    let same = Repeats::of(terms, ToString::to_string);
    // Kubernetes reports an empty term as a duplicate.
    let is_empty = |index: usize| terms[index].list("matchLabelExpressions").is_empty();
    for index in (0..terms.len()).filter(|index| same.at(*index) || is_empty(*index)) {
        let path = format!("allowedTopologies[{index}].matchLabelExpressions");
        errors.push(FieldError::duplicate(path, &"".into()));
    }
    errors
}

/// Validates a provisioner or driver name.
pub(crate) fn provisioner(name: &str, path: &str) -> Vec<FieldError> {
    if name.is_empty() {
        return vec![FieldError::required(path, "")];
    }
    check::texts(path, name, kijabi_model::name::label_key(&name.to_lowercase()))
}

/// Validates the driver's `parameters`.
pub(crate) fn parameters(object: &Value) -> Vec<FieldError> {
    let all = object.entries("parameters");
    if all.len() > PARAMETERS_MAX {
        return vec![check::too_long("parameters", PARAMETERS_MAX)];
    }
    let mut errors = Vec::new();
    let mut bytes = 0;
    for (key, value) in all {
        if key.is_empty() {
            errors.push(check::invalid("parameters", key, "field can not be empty."));
        }
        bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if bytes > PARAMETER_BYTES_MAX {
        errors.push(check::too_long("parameters", PARAMETER_BYTES_MAX));
    }
    errors
}
