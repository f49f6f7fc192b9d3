//! ResourceClaims and ResourceClaimTemplates: requests for devices. Their spec is immutable.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::objectmeta::{annotation_errors, label_errors};
use serde_json::{Value, json};

use super::{
    ITEMS_MAX, TAINT_EFFECTS, TAINTS_MAX, claim_status, each, each_unique, validate_configuration,
    validate_label_field, validate_qualified_name, validate_selector, validate_taint_value,
};
use crate::kinds::look::{EditFields, Look};
use crate::strategy::Strategy;
use crate::{check, show};

const SUBREQUESTS_MAX: usize = 8;

/// The strategy for ResourceClaims.
#[derive(Debug)]
pub(crate) struct ResourceClaim;

/// The strategy for ResourceClaimTemplates.
#[derive(Debug)]
pub(crate) struct ResourceClaimTemplate;

impl Strategy for ResourceClaim {
    fn default(&self, object: &mut Value) {
        default_spec(object.child("spec"));
        let devices = object.pointer_mut("/status/allocation/devices");
        for result in devices.into_iter().flat_map(|devices| devices.items_mut("results")) {
            default_tolerations(result);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        crate::kinds::keep_all_but_status(object, old);
        if old["status"].has("allocation") && !object["status"].has("allocation") {
            object.child("status").drop_field("devices");
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        validate_device_claim(&object["spec"]["devices"], "spec.devices")
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::unchanged("spec", object, old)
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        claim_status::validate(object, old)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let states = [
            ("deleted", object["metadata"].has("deletionTimestamp")),
            ("allocated", object["status"].has("allocation")),
            ("reserved", !object["status"].list("reservedFor").is_empty()),
        ];
        let states: Vec<_> = states.iter().filter(|state| state.1).map(|state| state.0).collect();
        let state = show::or(&states.join(","), "pending").into();
        vec![show::name(object), state, show::age(object, now)]
    }
}

impl Strategy for ResourceClaimTemplate {
    fn default(&self, object: &mut Value) {
        default_spec(object.child("spec").child("spec"));
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let metadata = &object["spec"]["metadata"];
        let mut errors = label_errors(&metadata["labels"], "spec.metadata.labels");
        errors.extend(annotation_errors(&metadata["annotations"], "spec.metadata.annotations"));
        for (field, value) in object["spec"].entries("metadata") {
            if !value.is_null() && !matches!(field, "labels" | "annotations") {
                let path = format!("spec.metadata.{field}");
                errors.push(FieldError::forbidden(path, "cannot be set"));
            }
        }
        errors
            .extend(validate_device_claim(&object["spec"]["spec"]["devices"], "spec.spec.devices"));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::unchanged("spec", object, old)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![show::name(object), show::age(object, now)]
    }
}

fn default_spec(spec: &mut Value) {
    for request in spec.child("devices").items_mut("requests") {
        request.child_if("exactly").into_iter().for_each(default_request);
        request.items_mut("firstAvailable").iter_mut().for_each(default_request);
    }
}

fn default_request(request: &mut Value) {
    request.default_text("allocationMode", "ExactCount");
    if request.text("allocationMode") == "ExactCount" && request.int("count") == 0 {
        request.put("count", 1);
    }
    default_tolerations(request);
}

fn default_tolerations(owner: &mut Value) {
    for toleration in owner.items_mut("tolerations") {
        toleration.default_text("operator", "Equal");
    }
}

fn validate_device_claim(claim: &Value, path: &str) -> Vec<FieldError> {
    let references = |owner: &Value, path: &str| {
        let mut errors = each(owner, path, "requests", ITEMS_MAX, |name, path| {
            request_reference(claim, name, path)
        });
        let names = owner.list("requests");
        for (at, name) in names.iter().enumerate().take(ITEMS_MAX) {
            if names[..at].contains(name) {
                errors.push(FieldError::duplicate(format!("{path}.requests[{at}]"), name));
            }
        }
        errors
    };
    let mut errors = each_unique(claim, path, ("requests", "name"), ITEMS_MAX, validate_request);
    errors.extend(each(claim, path, "constraints", ITEMS_MAX, |item, path| {
        [references(item, path), validate_constraint(item, path)].concat()
    }));
    errors.extend(each(claim, path, "config", ITEMS_MAX, |item, path| {
        [references(item, path), validate_configuration(item, path)].concat()
    }));
    errors
}

/// Checks that `name` is `request` or `request/subrequest` of a claim's `spec.devices`.
pub(super) fn request_reference(claim: &Value, name: &Value, path: &str) -> Vec<FieldError> {
    let mut parts = name.as_str().unwrap_or_default().splitn(2, '/');
    let (main, sub) = (parts.next(), parts.next());
    let exists = claim.list("requests").iter().take(ITEMS_MAX).any(|request| {
        let mut subrequests = request.list("firstAvailable").iter().take(SUBREQUESTS_MAX);
        request["name"].as_str() == main
            && sub.is_none_or(|sub| subrequests.any(|one| one["name"] == sub))
    });
    let detail = "must be the name of a request in the claim or the name of a request and a \
                  subrequest separated by '/'";
    if exists { Vec::new() } else { vec![FieldError::invalid(path, name, detail)] }
}

fn validate_request(request: &Value, path: &str) -> Vec<FieldError> {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    let mut errors = validate_label_field(request, path, "name");
    errors.extend(match (request.has("exactly"), !request.list("firstAvailable").is_empty()) {
        (false, false) => vec![FieldError::required(path, ONE)],
        (true, true) => {
            let detail = format!("{ONE}, but multiple fields are set");
            vec![FieldError::invalid(path, &Value::Null, &detail)]
        }
        (true, false) => validate_exact_request(&request["exactly"], &format!("{path}.exactly")),
        (false, true) => {
            each_unique(request, path, ("firstAvailable", "name"), SUBREQUESTS_MAX, |sub, path| {
                [validate_label_field(sub, path, "name"), validate_exact_request(sub, path)]
                    .concat()
            })
        }
    });
    errors
}

fn validate_exact_request(request: &Value, path: &str) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let mut errors = match request.text("deviceClassName") {
        "" => vec![FieldError::required(at("deviceClassName"), "")],
        class => check::dns_subdomain(&at("deviceClassName"), class),
    };
    errors.extend(each(request, path, "selectors", ITEMS_MAX, validate_selector));
    let bad_count = |detail| vec![FieldError::invalid(at("count"), &request["count"], detail)];
    errors.extend(match (request.text("allocationMode"), request.int("count")) {
        ("All", 0) | ("ExactCount", 1..) => Vec::new(),
        ("All", _) => bad_count("must not be specified when allocationMode is 'All'"),
        ("ExactCount", _) => bad_count("must be greater than zero"),
        (mode, _) => check::one_of(&at("allocationMode"), mode, &["All", "ExactCount"]),
    });
    errors.extend(each(request, path, "tolerations", TAINTS_MAX, validate_toleration));
    errors
}

fn validate_toleration(toleration: &Value, path: &str) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let mut errors = Vec::new();
    if !toleration.text("key").is_empty() {
        errors.extend(check::qualified_name(&at("key"), toleration.text("key")));
    }
    errors.extend(match (toleration.text("operator"), toleration.text("value")) {
        ("Exists", "") => Vec::new(),
        ("Exists", value) => {
            vec![check::invalid(at("value"), value, "must be empty for operator `Exists`")]
        }
        ("Equal", _) => validate_taint_value(toleration, path),
        (operator, _) => check::one_of(&at("operator"), operator, &["Equal", "Exists"]),
    });
    if !toleration.text("effect").is_empty() {
        errors.extend(check::one_of(&at("effect"), toleration.text("effect"), TAINT_EFFECTS));
    }
    errors
}

fn validate_constraint(constraint: &Value, path: &str) -> Vec<FieldError> {
    let mut fields = ["matchAttribute", "distinctAttribute"].into_iter();
    let Some(field) = fields.find(|field| constraint.has(field)) else {
        return vec![FieldError::required(format!("{path}.matchAttribute"), "")];
    };
    let (name, path) = (constraint.text(field), format!("{path}.{field}"));
    let mut errors = validate_qualified_name(name, &path);
    if !name.contains('/') {
        errors.push(check::invalid(path, name, "must include a domain"));
    }
    errors
}
