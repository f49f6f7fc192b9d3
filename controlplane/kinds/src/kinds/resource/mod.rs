//! Dynamic resource allocation, `resource.k8s.io/v1` (KEP-4381): the strategy for DeviceClass, and
//! the validation that the group's kinds share.

mod capacity;
pub(crate) mod claim;
mod claim_status;
pub(crate) mod slice;
pub(crate) mod taint_rule;

use jiff::Timestamp;
use kijabi_cel::DeviceSelector;
use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::Value;

use super::equality::bump_generation_for;
use super::look::{EditFields, Look, Repeats};
use super::pod::resource_check::is_extended;
use super::pod::volume_check::driver_name;
use super::{check, show};
use crate::strategy::Strategy;

/// The limit of most lists: requests, selectors, constraints, configurations, results.
const ITEMS_MAX: usize = 32;
/// The limit of an expression, and of opaque parameters or data.
const PAYLOAD_BYTES_MAX: usize = 10 * 1024;
const ID_BYTES_MAX: usize = 32;
const POOL_NAME_BYTES_MAX: usize = 253;
const TAINTS_MAX: usize = 16;
const BINDING_CONDITIONS_MAX: usize = 4;
const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// The strategy for DeviceClasses.
#[derive(Debug)]
pub(crate) struct DeviceClass;

impl Strategy for DeviceClass {
    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("spec", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = &object["spec"];
        let mut errors = each(spec, "spec", "selectors", ITEMS_MAX, validate_selector);
        errors.extend(each(spec, "spec", "config", ITEMS_MAX, validate_configuration));
        if let Some(name) = spec["extendedResourceName"].as_str().filter(|it| !is_extended(it)) {
            errors.push(check::invalid(
                "spec.extendedResourceName",
                name,
                "must be a valid extended resource name",
            ));
        }
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![show::name(object), show::age(object, now)]
    }
}

/// Validates each item of a list. A list over its limit is rejected without looking at the items.
fn each(
    owner: &Value,
    path: &str,
    field: &str,
    items_max: usize,
    validate: impl Fn(&Value, &str) -> Vec<FieldError>,
) -> Vec<FieldError> {
    let items = owner.list(field);
    if items.len() > items_max {
        return vec![check::too_many(&format!("{path}.{field}"), items.len(), items_max)];
    }
    let items = items.iter().enumerate();
    items.flat_map(|(at, item)| validate(item, &format!("{path}.{field}[{at}]"))).collect()
}

/// Like [`each`], for a list whose items must differ in `key`.
fn each_unique(
    owner: &Value,
    path: &str,
    (field, key): (&str, &str),
    items_max: usize,
    validate: impl Fn(&Value, &str) -> Vec<FieldError>,
) -> Vec<FieldError> {
    let mut errors = each(owner, path, field, items_max, validate);
    let repeats = Repeats::by(owner.list(field), key);
    for (at, item) in owner.list(field).iter().enumerate().take(items_max) {
        if repeats.at(at) {
            errors.push(FieldError::duplicate(format!("{path}.{field}[{at}]"), &item[key]));
        }
    }
    errors
}

fn validate_label_field(owner: &Value, path: &str, field: &str) -> Vec<FieldError> {
    check::dns_label(&format!("{path}.{field}"), owner.text(field))
}

fn validate_selector(selector: &Value, path: &str) -> Vec<FieldError> {
    if !selector.has("cel") {
        return vec![FieldError::required(format!("{path}.cel"), "")];
    }
    let (path, source) = (format!("{path}.cel.expression"), selector["cel"].text("expression"));
    if source.len() > PAYLOAD_BYTES_MAX {
        return vec![check::too_long(&path, PAYLOAD_BYTES_MAX)];
    }
    check::texts(&path, source, DeviceSelector::compile(source).err().into_iter().collect())
}

fn validate_configuration(configuration: &Value, path: &str) -> Vec<FieldError> {
    let (opaque, path) = (&configuration["opaque"], format!("{path}.opaque"));
    if opaque.is_null() {
        return vec![FieldError::required(path, "")];
    }
    let mut errors = driver_name(opaque.text("driver"), &format!("{path}.driver"));
    errors.extend(validate_payload(&opaque["parameters"], &format!("{path}.parameters")));
    errors
}

fn validate_payload(value: &Value, path: &str) -> Option<FieldError> {
    match value {
        Value::Null => Some(FieldError::required(path, "")),
        Value::Object(_) => (value.to_string().len() > PAYLOAD_BYTES_MAX)
            .then(|| check::too_long(path, PAYLOAD_BYTES_MAX)),
        _ => Some(check::invalid(path, "<value omitted>", "must be a valid JSON object")),
    }
}

/// The name of an attribute or capacity: a C identifier with an optional `domain/`.
fn validate_qualified_name(name: &str, path: &str) -> Vec<FieldError> {
    let (mut errors, id) = match name.split_once('/') {
        // Kubernetes has no rule for more than one slash.
        Some((_, id)) if id.contains('/') => return Vec::new(),
        Some((domain, id)) => (driver_name(domain, path), id),
        None => (Vec::new(), name),
    };
    if id.is_empty() {
        errors.push(FieldError::required(path, "name required"));
        return errors;
    }
    if id.len() > ID_BYTES_MAX {
        errors.push(check::too_long(path, ID_BYTES_MAX));
    }
    errors.extend(check::texts(path, id, name::c_identifier(id)));
    errors
}

fn validate_pool_name(name: &str, path: &str) -> Vec<FieldError> {
    if name.is_empty() {
        return vec![FieldError::required(path, "")];
    }
    let too_long =
        (name.len() > POOL_NAME_BYTES_MAX).then(|| check::too_long(path, POOL_NAME_BYTES_MAX));
    let parts = name.split('/').take(POOL_NAME_BYTES_MAX);
    too_long.into_iter().chain(parts.flat_map(|part| check::dns_subdomain(path, part))).collect()
}

/// Validates a required enum value.
fn required_enum(owner: &Value, path: &str, field: &str, words: &[&str]) -> Vec<FieldError> {
    match owner.text(field) {
        "" => check::required(path, owner, &[field]),
        word => check::one_of(&format!("{path}.{field}"), word, words),
    }
}

fn validate_taint_value(owner: &Value, path: &str) -> Vec<FieldError> {
    let value = owner.text("value");
    check::texts(&format!("{path}.value"), value, name::label_value(value))
}

fn validate_taint(taint: &Value, path: &str) -> Vec<FieldError> {
    [
        check::qualified_name(&format!("{path}.key"), taint.text("key")),
        validate_taint_value(taint, path),
        required_enum(taint, path, "effect", TAINT_EFFECTS),
    ]
    .concat()
}

/// Validates the binding conditions and failure conditions of a device or allocation result.
fn validate_binding_conditions(owner: &Value, path: &str) -> Vec<FieldError> {
    let (good, bad, mut errors) = ("bindingConditions", "bindingFailureConditions", Vec::new());
    for (field, other) in [(good, bad), (bad, good)] {
        errors.extend(each(owner, path, field, BINDING_CONDITIONS_MAX, |name, path| {
            check::qualified_name(path, name.as_str().unwrap_or_default())
        }));
        let names = owner.list(field);
        for (at, name) in names.iter().enumerate().take(BINDING_CONDITIONS_MAX) {
            let path = format!("{path}.{field}[{at}]");
            if names[..at].contains(name) {
                errors.push(FieldError::duplicate(&path, name));
            }
            if field == bad && owner.list(good).contains(name) {
                errors.push(FieldError::invalid(
                    path,
                    name,
                    &format!("{bad} must not overlap with {good}"),
                ));
            }
        }
        if names.is_empty() && !owner.list(other).is_empty() {
            errors.push(FieldError::invalid_text(
                format!("{path}.{field}"),
                "[]",
                &format!("{field} are required to use {other}"),
            ));
        }
    }
    errors
}
