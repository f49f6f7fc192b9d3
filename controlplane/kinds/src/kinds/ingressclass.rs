//! Defaults, validation and table rows for networking.k8s.io/v1 IngressClass. `spec.controller` is
//! immutable.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check;
use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use super::show;
use crate::strategy::Strategy;

const CONTROLLER_BYTES_MAX: usize = 250;

/// The strategy for IngressClasses.
#[derive(Debug)]
pub(crate) struct IngressClass;

impl Strategy for IngressClass {
    fn default(&self, object: &mut Value) {
        if let Some(parameters) = object.child("spec").child_if("parameters") {
            parameters.default_to("scope", "Cluster");
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("spec", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let controller = object.get_or_null("spec").text("controller");
        let path = "spec.controller";
        let mut errors = Vec::new();
        if controller.len() > CONTROLLER_BYTES_MAX {
            errors.push(check::too_long(path, CONTROLLER_BYTES_MAX));
        }
        match controller.split_once('/') {
            _ if controller.is_empty() => errors.push(FieldError::required(path, "")),
            Some((host, rest)) if !host.is_empty() && !rest.is_empty() => {
                errors.extend(check::dns_subdomain(path, host));
            }
            _ => {
                let detail = "must be a domain-prefixed path (such as \"acme.io/foo\")";
                errors.push(check::invalid(path, controller, detail));
            }
        }
        errors.extend(object["spec"].get("parameters").into_iter().flat_map(validate_parameters));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let of = |one: &Value| one.get_or_null("spec").get_or_null("controller").clone();
        let mut errors = check::immutable("spec.controller", &of(object), &of(old));
        errors.extend(self.validate_create(object));
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let parameters = spec.get_or_null("parameters");
        let shown = if parameters.is_object() {
            let kind = parameters.text("kind");
            let name = parameters.text("name");
            match parameters.text("apiGroup") {
                "" => format!("{kind}/{name}"),
                group => format!("{kind}.{group}/{name}"),
            }
        } else {
            show::NONE.into()
        };
        vec![
            show::name(object),
            spec.text("controller").into(),
            shown.into(),
            show::age(object, now),
        ]
    }
}

fn validate_parameters(parameters: &Value) -> Vec<FieldError> {
    let mut errors = super::ingress::typed_reference(parameters, "spec.parameters");
    let (scope, at) = (parameters.text("scope"), "spec.parameters.namespace");
    errors.extend(check::one_of("spec.parameters.scope", scope, &["Cluster", "Namespace"]));
    match (scope, parameters["namespace"].as_str()) {
        ("Namespace", Some(namespace)) => errors.extend(check::dns_label(at, namespace)),
        ("Namespace", None) => {
            errors.push(FieldError::required(at, "`parameters.scope` is set to 'Namespace'"));
        }
        ("Cluster", Some(_)) => {
            errors.push(FieldError::forbidden(at, "`parameters.scope` is set to 'Cluster'"));
        }
        _ => {}
    }
    errors
}
