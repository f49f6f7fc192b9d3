//! ResourceSlices: the devices that a driver publishes, and the nodes that can use them.

use jiff::Timestamp;
use kijabi_cel::Version;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::{
    ITEMS_MAX, TAINTS_MAX, capacity, each, each_unique, validate_binding_conditions,
    validate_label_field, validate_pool_name, validate_qualified_name, validate_taint,
};
use crate::kinds::equality::bump_generation_for;
use crate::kinds::look::{EditFields, Look};
use crate::kinds::pod::placement_check::node_selector;
use crate::kinds::pod::volume_check::driver_name;
use crate::strategy::Strategy;
use crate::{check, show};

const DEVICES_MAX: usize = 128;
const COUNTER_SETS_MAX: usize = 8;
const CONSUMED_SETS_MAX: usize = 2;
const ATTRIBUTE_BYTES_MAX: usize = 64;
const PER_DEVICE: &str = "perDeviceNodeSelection";
const NODE_FIELDS: [&str; 3] = ["nodeName", "nodeSelector", "allNodes"];

/// The strategy for ResourceSlices.
#[derive(Debug)]
pub(crate) struct ResourceSlice;

impl Strategy for ResourceSlice {
    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("spec", object, old);
    }

    fn stamp_times(&self, object: &mut Value, _old: &Value, now: Timestamp) {
        let now = now.to_string();
        for device in object.child("spec").items_mut("devices") {
            for taint in device.items_mut("taints") {
                taint.default_text("timeAdded", &now);
            }
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = &object["spec"];
        let mut errors = driver_name(spec.text("driver"), "spec.driver");
        errors.extend(validate_pool_name(spec["pool"].text("name"), "spec.pool.name"));
        for (field, least, detail) in [
            ("resourceSliceCount", 1, "must be greater than zero"),
            ("generation", 0, "must be greater than or equal to zero"),
        ] {
            let value = spec["pool"].int(field);
            if value < least {
                errors.push(FieldError::invalid(
                    format!("spec.pool.{field}"),
                    &value.into(),
                    detail,
                ));
            }
        }
        let required = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
                        `perDeviceNodeSelection` is required";
        errors.extend(validate_node_selection(spec, "spec", required));
        if spec.has("sharedCounters") && spec.has("devices") {
            let detail = "only one of `sharedCounters` or `devices` is allowed";
            errors.push(check::invalid("spec", "", detail));
        }
        let is_rich = |one: &Value| one.has("taints") || one.has("consumesCounters");
        let most =
            if spec.list("devices").iter().any(is_rich) { DEVICES_MAX / 2 } else { DEVICES_MAX };
        errors.extend(each_unique(spec, "spec", ("devices", "name"), most, |one, path| {
            validate_device(one, path, spec.flag(PER_DEVICE))
        }));
        errors.extend(validate_counter_sets(
            spec,
            "spec",
            ("sharedCounters", "name"),
            COUNTER_SETS_MAX,
        ));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let (new, old) = (&object["spec"], &old["spec"]);
        [
            self.validate_create(object),
            check::immutable("spec.pool.name", &new["pool"]["name"], &old["pool"]["name"]),
            check::immutable("spec.driver", &new["driver"], &old["driver"]),
            check::immutable("spec.nodeName", &new["nodeName"], &old["nodeName"]),
        ]
        .concat()
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        let name = field.strip_prefix("spec.").filter(|_| self.is_selectable(field))?;
        let value = name.split('.').fold(&object["spec"], Look::get_or_null);
        Some(value.as_str().unwrap_or_default().to_owned())
    }

    fn is_selectable(&self, field: &str) -> bool {
        matches!(field, "spec.nodeName" | "spec.driver" | "spec.pool.name")
    }

    fn own_selectable_fields(&self) -> &[&'static str] {
        &["spec.driver", "spec.pool.name"]
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            show::name(object),
            spec.text("nodeName").into(),
            spec.text("driver").into(),
            spec["pool"].text("name").into(),
            show::age(object, now),
        ]
    }
}

fn validate_node_selection(owner: &Value, path: &str, required: &str) -> Vec<FieldError> {
    let (mut errors, mut set) = (Vec::new(), Vec::new());
    for field in NODE_FIELDS.into_iter().chain([PER_DEVICE]) {
        let (value, path) = (&owner[field], format!("{path}.{field}"));
        match value {
            Value::Null => continue,
            Value::Bool(false) => {
                errors.push(FieldError::invalid(
                    path,
                    value,
                    "must be either unset or set to true",
                ));
                continue;
            }
            Value::String(name) if name.is_empty() => {
                let detail = "must be either unset or set to a non-empty string";
                errors.push(check::invalid(path, name, detail));
                continue;
            }
            Value::String(name) => errors.extend(check::dns_subdomain(&path, name)),
            Value::Object(_) => {
                errors.extend(node_selector(value, &path));
                if value.list("nodeSelectorTerms").len() != 1 {
                    errors.push(FieldError::invalid(
                        format!("{path}.nodeSelectorTerms"),
                        &value["nodeSelectorTerms"],
                        "must have exactly one node selector term",
                    ));
                }
            }
            _ => {}
        }
        set.push(format!("`{field}`"));
    }
    match set.len() {
        0 => errors.push(FieldError::required(path, required)),
        1 => {}
        _ => {
            let detail = format!("{required}, but multiple fields are set");
            errors.push(check::invalid(path, &format!("{{{}}}", set.join(", ")), &detail));
        }
    }
    errors
}

fn validate_device(device: &Value, path: &str, selects_nodes: bool) -> Vec<FieldError> {
    let mut errors = validate_label_field(device, path, "name");
    let count = device.size("attributes") + device.size("capacity");
    if count > ITEMS_MAX {
        let detail =
            format!("the total number of attributes and capacities must not exceed {ITEMS_MAX}");
        errors.push(FieldError::invalid(path, &count.into(), &detail));
        return errors;
    }
    for (name, value) in device.entries("attributes") {
        let path = format!("{path}.attributes[{name}]");
        errors.extend(validate_qualified_name(name, &path));
        errors.extend(validate_attribute(value, &path));
    }
    for (name, one) in device.entries("capacity") {
        let path = format!("{path}.capacity[{name}]");
        errors.extend(validate_qualified_name(name, &path));
        errors.extend(capacity::validate(one, device.flag("allowMultipleAllocations"), &path));
    }
    errors.extend(each(device, path, "taints", TAINTS_MAX, validate_taint));
    errors.extend(validate_binding_conditions(device, path));
    errors.extend(validate_counter_sets(
        device,
        path,
        ("consumesCounters", "counterSet"),
        CONSUMED_SETS_MAX,
    ));
    if selects_nodes {
        let required = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when \
                        `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        errors.extend(validate_node_selection(device, path, required));
    } else if NODE_FIELDS.iter().any(|field| device.has(field)) {
        let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if \
                      `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        errors.push(FieldError::invalid(path, &Value::Null, detail));
    }
    errors
}

fn validate_attribute(attribute: &Value, path: &str) -> Vec<FieldError> {
    const ONE: &str = "exactly one value must be specified";
    let mut errors = Vec::new();
    if let Some(version) =
        attribute["version"].as_str().filter(|text| Version::parse(text).is_err())
    {
        let detail = "must be a string compatible with semver.org spec 2.0.0";
        errors.push(check::invalid(format!("{path}.version"), version, detail));
    }
    for field in ["string", "version"] {
        if attribute.text(field).len() > ATTRIBUTE_BYTES_MAX {
            errors.push(check::too_long(&format!("{path}.{field}"), ATTRIBUTE_BYTES_MAX));
        }
    }
    match ["bool", "int", "string", "version"].into_iter().filter(|it| attribute.has(it)).count() {
        0 => errors.push(FieldError::required(path, ONE)),
        1 => {}
        _ => errors.push(FieldError::invalid(path, attribute, ONE)),
    }
    errors
}

fn validate_counter_sets(
    owner: &Value,
    path: &str,
    list: (&str, &str),
    max: usize,
) -> Vec<FieldError> {
    each_unique(owner, path, list, max, |set, path| {
        let mut errors = check::required(path, set, &[list.1]);
        if errors.is_empty() {
            errors = validate_label_field(set, path, list.1);
        }
        let (counters, path) = (set.entries("counters"), format!("{path}.counters"));
        match counters.len() {
            0 => errors.push(FieldError::required(path, "")),
            1..=ITEMS_MAX => errors.extend(
                counters.iter().flat_map(|(it, _)| check::dns_label(&format!("{path}[{it}]"), it)),
            ),
            count => errors.push(check::too_many(&path, count, ITEMS_MAX)),
        }
        errors
    })
}
