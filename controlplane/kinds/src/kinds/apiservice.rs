//! Defaults, validation and table rows for apiregistration.k8s.io/v1 APIService.
//!
//! An APIService without a Service is local, and matters only for discovery and its order.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::{name, objectmeta};
use serde_json::{Value, json};

use super::look::{EditFields, Look};
use super::{check, show};
use crate::strategy::Strategy;

const STATUSES: &[&str] = &["True", "False", "Unknown"];

/// The strategy for APIServices.
#[derive(Debug)]
pub(crate) struct ApiService;

impl Strategy for ApiService {
    fn default(&self, object: &mut Value) {
        let spec = object.child_if("spec");
        if let Some(service) = spec.and_then(|spec| spec.child_if("service")) {
            service.default_to("port", 443);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        let is_local = !object.get_or_null("spec").has("service");
        let made = object.get_or_null("metadata").get_or_null("creationTimestamp").clone();
        let condition = json!({"type": "Available", "status": "True", "lastTransitionTime": made,
            "reason": "Local", "message": "Local APIServices are always available"});
        object.put("status", if is_local { json!({"conditions": [condition]}) } else { json!({}) });
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        let wished = std::mem::replace(object, old.clone());
        object.copy_field("status", &wished);
        for field in ["managedFields", "resourceVersion"] {
            objectmeta::set(object, field, wished["metadata"][field].clone());
        }
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        check::path_segment_name(name, prefix)
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = object.get_or_null("spec");
        let (group, version) = (spec.text("group"), spec.text("version"));
        let mut errors = Vec::new();
        let (given, wanted) =
            (object.get_or_null("metadata").text("name"), format!("{version}.{group}"));
        if given != wanted && name::path_segment(given, false).is_empty() {
            let text = format!("must be `spec.version+\".\"+spec.group`: {wanted:?}");
            errors.push(check::invalid("metadata.name", given, &text));
        }
        if group.is_empty() && version != "v1" {
            let text = "only v1 may have an empty group and it better be legacy kube";
            errors.push(FieldError::required("spec.group", text));
        }
        if !group.is_empty() {
            errors.extend(check::dns_subdomain("spec.group", group));
        }
        errors.extend(check::texts("spec.version", version, name::dns1035_label(version)));
        for (field, most) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1_000)] {
            let priority = spec.int(field);
            if !(1..=most).contains(&priority) {
                let text = format!("must be positive and less than {most}");
                let field = format!("spec.{field}");
                errors.push(FieldError::invalid(field, &priority.into(), &text));
            }
        }
        errors.extend(validate_service(spec));
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let conditions = object.get_or_null("status").list("conditions").iter().enumerate();
        let errors = conditions.flat_map(|(index, one)| {
            let path = format!("status.conditions[{index}].status");
            check::one_of(&path, one.text("status"), STATUSES)
        });
        errors.collect()
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let service = object.get_or_null("spec").get_or_null("service");
        let place = match service {
            Value::Null => "Local".to_owned(),
            _ => format!("{}/{}", service.text("namespace"), service.text("name")),
        };
        let available = match available(object) {
            None => "Unknown".to_owned(),
            Some(one) if one.text("status") == "True" => "True".to_owned(),
            Some(one) => format!("{} ({})", one.text("status"), one.text("reason")),
        };
        vec![show::name(object), place.into(), available.into(), show::age(object, now)]
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

/// The `Available` condition.
pub fn available(object: &Value) -> Option<&Value> {
    let mut conditions = object.get_or_null("status").list("conditions").iter();
    conditions.find(|one| one.text("type") == "Available")
}

/// Validates the Service reference and its TLS settings.
fn validate_service(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let (bundle, any) = (spec.text("caBundle"), spec.flag("insecureSkipTLSVerify"));
    let skips = |text| FieldError::invalid("spec.insecureSkipTLSVerify", &true.into(), text);
    let service = spec.get_or_null("service");
    if service.is_null() {
        if !bundle.is_empty() {
            let shown = format!("{} bytes", super::configmap::decoded_length(&spec["caBundle"]));
            let text = "local APIServices may not have a caBundle";
            errors.push(check::invalid("spec.caBundle", &shown, text));
        }
        if any {
            errors.push(skips("local APIServices may not have insecureSkipTLSVerify"));
        }
        return errors;
    }
    for field in ["namespace", "name"] {
        if service.text(field).is_empty() {
            errors.push(FieldError::required(format!("spec.service.{field}"), ""));
        }
    }
    let port = service.int("port");
    let wrong = name::port_number(port);
    if !wrong.is_empty() {
        let text = format!("port is not valid: {}", wrong.join(", "));
        errors.push(FieldError::invalid("spec.service.port", &port.into(), &text));
    }
    if any && !bundle.is_empty() {
        errors.push(skips("may not be true if caBundle is present"));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_api_services_get_upstream_messages() {
        let mut object = json!({"metadata": {"name": "v1.a.b"}, "spec": {"group": "a.b",
            "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
            "service": {"namespace": "g", "name": "s", "port": 443}}});
        assert_eq!(ApiService.validate_create(&object), []);
        object["metadata"]["name"] = "x".into();
        object["spec"]["versionPriority"] = 0.into();
        object["spec"]["service"] = Value::Null;
        object["spec"]["insecureSkipTLSVerify"] = true.into();
        let got: Vec<_> =
            ApiService.validate_create(&object).iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                r#"metadata.name: Invalid value: "x": must be `spec.version+"."+spec.group`: "v1.a.b""#,
                "spec.versionPriority: Invalid value: 0: must be positive and less than 1000",
                "spec.insecureSkipTLSVerify: Invalid value: true: local APIServices may not have insecureSkipTLSVerify",
            ]
        );
    }

    #[test]
    fn a_local_one_is_available_at_once() {
        let mut object = json!({"metadata": {"name": "v1."}, "spec": {"version": "v1"}});
        ApiService.prepare_create(&mut object);
        let row = ApiService.row(&object, Timestamp::UNIX_EPOCH);
        assert_eq!(row[..3], [json!("v1."), json!("Local"), json!("True")]);
    }
}
