//! Validation of a ResourceClaim's status: its allocation, consumers and device reports.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::claim::request_reference;
use super::{
    ITEMS_MAX, each, each_unique, required_enum, validate_configuration, validate_label_field,
    validate_payload, validate_pool_name,
};
use crate::check;
use crate::kinds::equality::same_at;
use crate::kinds::look::{Look, Repeats};
use crate::kinds::pod::placement_check::node_selector;
use crate::kinds::pod::volume_check::driver_name;

const CONSUMERS_MAX: usize = 256;
const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;

/// Validates an update through `/status`.
pub(super) fn validate(claim: &Value, old: &Value) -> Vec<FieldError> {
    let (status, before) = (&claim["status"], &old["status"]);
    let mut errors =
        each_unique(status, "status", ("reservedFor", "uid"), CONSUMERS_MAX, validate_consumer);
    let results = status["allocation"]["devices"].list("results");
    errors.extend(each(status, "status", "devices", ITEMS_MAX, |device, path| {
        validate_device_status(device, results, path)
    }));
    errors.extend(repeated(status.list("devices"), "status.devices", id));
    let consumers = status.list("reservedFor");
    if !consumers.is_empty() && !status.has("allocation") {
        let detail = "may not be specified when `allocated` is not set";
        errors.push(FieldError::forbidden("status.reservedFor", detail));
    } else if claim["metadata"].has("deletionTimestamp")
        && consumers.iter().any(|one| !before.list("reservedFor").contains(one))
    {
        let detail = "new entries may not be added while `deallocationRequested` or \
                      `deletionTimestamp` are set";
        errors.push(FieldError::forbidden("status.reservedFor", detail));
    }
    errors.extend(match (&status["allocation"], &before["allocation"]) {
        (Value::Null, _) => Vec::new(),
        (new, Value::Null) => validate_allocation(new, &claim["spec"]["devices"]),
        (new, old) if same_at(claim, "status.allocation", new, old) => Vec::new(),
        (new, old) => check::immutable("status.allocation", new, old),
    });
    errors
}

fn validate_consumer(consumer: &Value, path: &str) -> Vec<FieldError> {
    let missing = ["resource", "name", "uid"].into_iter().filter(|it| consumer.text(it).is_empty());
    missing.map(|field| FieldError::required(format!("{path}.{field}"), "")).collect()
}

fn validate_allocation(allocation: &Value, requested: &Value) -> Vec<FieldError> {
    let (devices, path) = (&allocation["devices"], "status.allocation.devices");
    let mut errors = each(devices, path, "results", ITEMS_MAX, |result, path| {
        [
            request_reference(requested, &result["request"], &format!("{path}.request")),
            validate_device_name(result, path),
            super::validate_binding_conditions(result, path),
            validate_consumed_capacity(result, path),
        ]
        .concat()
    });
    errors.extend(each(devices, path, "config", 2 * ITEMS_MAX, |config, path| {
        let sources = ["FromClaim", "FromClass"];
        let reference = |name: &Value, path: &str| request_reference(requested, name, path);
        [
            required_enum(config, path, "source", &sources),
            each(config, path, "requests", ITEMS_MAX, reference),
            validate_configuration(config, path),
        ]
        .concat()
    }));
    if allocation.has("nodeSelector") {
        errors.extend(node_selector(&allocation["nodeSelector"], "status.allocation.nodeSelector"));
    }
    errors
}

fn validate_device_name(owner: &Value, path: &str) -> Vec<FieldError> {
    [
        driver_name(owner.text("driver"), &format!("{path}.driver")),
        validate_pool_name(owner.text("pool"), &format!("{path}.pool")),
        validate_label_field(owner, path, "device"),
        validate_share_id(owner, path),
    ]
    .concat()
}

fn validate_share_id(owner: &Value, path: &str) -> Vec<FieldError> {
    let Some(id) = owner["shareID"].as_str() else { return Vec::new() };
    if id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && id.bytes().all(|it| matches!(it, b'-' | b'0'..=b'9' | b'a'..=b'f'))
    {
        return Vec::new();
    }
    let detail = "must be a lowercase UUID in 8-4-4-4-12 format";
    vec![check::invalid(format!("{path}.shareID"), id, detail)]
}

fn validate_consumed_capacity(result: &Value, path: &str) -> Vec<FieldError> {
    let names = result["consumedCapacity"].as_object().into_iter().flat_map(serde_json::Map::keys);
    names
        .flat_map(|it| {
            super::validate_qualified_name(it, &format!("{path}.consumedCapacity[{it}]"))
        })
        .collect()
}

fn id(device: &Value) -> String {
    let parts = ["driver", "pool", "device", "shareID"].map(|field| device.text(field));
    parts.join("/").trim_end_matches('/').to_owned()
}

fn repeated(items: &[Value], path: &str, key: impl Fn(&Value) -> String) -> Vec<FieldError> {
    let repeats = Repeats::of(items, &key);
    let again = items.iter().enumerate().take(ITEMS_MAX).filter(|(at, _)| repeats.at(*at));
    again
        .map(|(at, item)| FieldError::duplicate(format!("{path}[{at}]"), &key(item).into()))
        .collect()
}

fn validate_device_status(device: &Value, results: &[Value], path: &str) -> Vec<FieldError> {
    let mut errors = validate_device_name(device, path);
    if !results.iter().any(|result| id(result) == id(device)) {
        errors.push(check::invalid(path, &id(device), "must be an allocated device in the claim"));
    }
    errors.extend(each_unique(device, path, ("conditions", "type"), CONDITIONS_MAX, |it, path| {
        check::one_of(&format!("{path}.status"), it.text("status"), &["False", "True", "Unknown"])
    }));
    if device.has("data") {
        errors.extend(validate_payload(&device["data"], &format!("{path}.data")));
    }
    let (network, path) = (&device["networkData"], format!("{path}.networkData"));
    for (field, bytes_max) in [("interfaceName", 256), ("hardwareAddress", 128)] {
        if network.text(field).len() > bytes_max {
            errors.push(check::too_long(&format!("{path}.{field}"), bytes_max));
        }
    }
    errors.extend(each(network, &path, "ips", ADDRESSES_MAX, validate_interface_address));
    let text = |ip: &Value| ip.as_str().unwrap_or_default().to_owned();
    errors.extend(repeated(network.list("ips"), &format!("{path}.ips"), text));
    errors
}

fn validate_interface_address(address: &Value, path: &str) -> Vec<FieldError> {
    let parts = address.as_str().and_then(|text| text.split_once('/'));
    let is_valid = parts.is_some_and(|(ip, bits)| match bits.parse::<u8>() {
        Ok(bits) => check::is_ipv4(ip) && bits <= 32 || check::is_ipv6(ip) && bits <= 128,
        Err(_) => false,
    });
    let detail = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
    if is_valid { Vec::new() } else { vec![FieldError::invalid(path, address, detail)] }
}
