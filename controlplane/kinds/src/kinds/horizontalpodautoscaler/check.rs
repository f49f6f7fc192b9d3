//! Validation of a HorizontalPodAutoscaler's defaulted spec.
//!
//! Unchanged references are not revalidated, since older clusters accepted them without a group.

use kijabi_model::field::FieldError;
use kijabi_model::quantity::Quantity;
use serde_json::Value;

use super::super::check::{self, NOT_NEGATIVE};
use super::super::look::Look;

/// The longest period of a policy, in seconds.
const PERIOD_MAX: i64 = 1_800;
/// The longest stabilization window, in seconds.
const WINDOW_MAX: i64 = 3_600;

/// Each metric source type, with its field.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];
const SOURCE_TYPES: [&str; 5] = ["ContainerResource", "External", "Object", "Pods", "Resource"];

/// How much of a reference's `apiVersion` is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApiVersion {
    Any,
    WithOrWithoutGroup,
    WithGroup,
}

/// Validates a spec. `old` is the stored spec on update.
pub(super) fn spec(spec: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let (least, most) = (spec.int_opt("minReplicas"), spec.int("maxReplicas"));
    let mut errors = crate::check::not_negative("spec.minReplicas", &spec["minReplicas"]);
    if most == 0 {
        errors.push(FieldError::required("spec.maxReplicas", "must be set and greater than 0"));
    } else if most < 0 {
        let detail = "must be greater than or equal to 1";
        errors.push(FieldError::invalid("spec.maxReplicas", &most.into(), detail));
    }
    if least.is_some_and(|least| most < least) {
        let detail = "must be greater than or equal to `minReplicas`";
        errors.push(FieldError::invalid("spec.maxReplicas", &most.into(), detail));
    }
    let target = spec.get_or_null("scaleTargetRef");
    let is_same = |old: &Value| {
        let before = old.get_or_null("scaleTargetRef");
        ["apiVersion", "kind"].iter().all(|field| before.text(field) == target.text(field))
    };
    let version = match old {
        Some(old) if is_same(old) => ApiVersion::Any,
        _ if target.text("kind") == "ReplicationController" => ApiVersion::WithOrWithoutGroup,
        _ => ApiVersion::WithGroup,
    };
    errors.extend(validate_reference(target, "spec.scaleTargetRef", version));
    let was_wrong = old.is_some_and(|old| {
        let references = old.list("metrics").iter().map(|it| &it["object"]["describedObject"]);
        let mut versions = references.map(|it| it.text("apiVersion"));
        versions.any(|version| version.matches('/').count() > 1)
    });
    let version = if was_wrong { ApiVersion::Any } else { ApiVersion::WithOrWithoutGroup };
    for (at, one) in spec.list("metrics").iter().enumerate() {
        errors.extend(validate_metric(one, &format!("spec.metrics[{at}]"), version));
    }
    let may_go_to_zero = |one: &Value| matches!(one.text("type"), "Object" | "External");
    if least == Some(0) && !spec.list("metrics").iter().any(may_go_to_zero) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.push(FieldError::forbidden("spec.metrics", detail));
    }
    for direction in ["scaleUp", "scaleDown"] {
        let rules = spec.get_or_null("behavior").get_or_null(direction);
        if rules.is_object() {
            errors.extend(validate_scaling_rules(rules, &format!("spec.behavior.{direction}")));
        }
    }
    errors
}

fn validate_reference(object: &Value, path: &str, version: ApiVersion) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["kind", "name"] {
        let (path, value) = (format!("{path}.{field}"), object.text(field));
        if value.is_empty() {
            errors.push(FieldError::required(path, ""));
        } else {
            errors.extend(check::texts(&path, value, check::path_segment_name(value, false)));
        }
    }
    let given = object.text("apiVersion");
    let wrong = match version {
        ApiVersion::Any => None,
        _ if given.matches('/').count() > 1 => {
            Some(format!("unexpected GroupVersion string: {given}"))
        }
        ApiVersion::WithGroup if !given.contains('/') || given.starts_with('/') => {
            Some("apiVersion must specify API group".into())
        }
        _ => None,
    };
    errors.extend(wrong.map(|why| check::invalid(format!("{path}.apiVersion"), given, &why)));
    errors
}

fn validate_metric(metric: &Value, path: &str, version: ApiVersion) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let (kind, kind_path) = (metric.text("type"), format!("{path}.type"));
    if kind.is_empty() {
        errors.push(FieldError::required(&kind_path, "must specify a metric source type"));
    }
    let expected = SOURCES.iter().find(|(word, _)| *word == kind).map(|(_, field)| *field);
    if expected.is_none() {
        errors.extend(check::one_of(&kind_path, kind, &SOURCE_TYPES));
    }
    let given = SOURCES.iter().map(|(_, field)| *field).filter(|field| metric.has(field));
    let mut given: Vec<&str> = given.collect();
    if let Some(first) = given.first() {
        errors.extend(validate_source(
            metric.get_or_null(first),
            &format!("{path}.{first}"),
            first,
            version,
        ));
    }
    match expected {
        None => errors.extend(check::one_of(&kind_path, kind, &SOURCE_TYPES)),
        Some(field) if !metric.has(field) => {
            let detail = "must populate information for the given metric source";
            errors.push(FieldError::required(format!("{path}.{field}"), detail));
        }
        Some(_) => {}
    }
    if given.len() != 1 {
        given.retain(|field| Some(*field) != expected);
        let detail = "must populate the given metric source only";
        errors.extend(given.iter().map(|it| FieldError::forbidden(format!("{path}.{it}"), detail)));
    }
    errors
}

fn validate_source(
    source: &Value,
    path: &str,
    field: &str,
    version: ApiVersion,
) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if field == "object" {
        let object = source.get_or_null("describedObject");
        errors.extend(validate_reference(object, &format!("{path}.describedObject"), version));
    }
    let is_resource = matches!(field, "resource" | "containerResource");
    if is_resource {
        errors.extend(validate_resource(source, path, field == "containerResource"));
    } else {
        let (name, path) = (source["metric"].text("name"), format!("{path}.metric.name"));
        if name.is_empty() {
            errors.push(FieldError::required(path, "must specify a metric name"));
        } else {
            errors.extend(check::texts(&path, name, check::path_segment_name(name, false)));
        }
    }
    let wanted = source.get_or_null("target");
    errors.extend(validate_target(wanted, &format!("{path}.target")));
    let (other, detail, both) = match field {
        "object" => ("value", "must set either a target value or averageValue", None),
        "external" => (
            "value",
            "must set either a target value for metric or a per-pod target",
            Some(("value", "may not set both a target value for metric and a per-pod target")),
        ),
        "pods" => ("averageValue", "must specify a positive target averageValue", None),
        _ => (
            "averageUtilization",
            "must set either a target raw value or a target utilization",
            Some(("averageValue", "may not set both a target raw value and a target utilization")),
        ),
    };
    let (has_average, has_other) = (wanted.has("averageValue"), wanted.has(other));
    if !has_average && !has_other {
        let missing = if is_resource { "averageUtilization" } else { "averageValue" };
        errors.push(FieldError::required(format!("{path}.target.{missing}"), detail));
    }
    if let Some((field, detail)) = both.filter(|_| has_average && has_other) {
        errors.push(FieldError::forbidden(format!("{path}.target.{field}"), detail));
    }
    errors
}

fn validate_resource(source: &Value, path: &str, of_container: bool) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let name = source.text("name");
    if name.is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), "must specify a resource name"));
    } else if of_container {
        let path = format!("{path}.name");
        errors.extend(super::super::pod::resource_check::container_resource(&path, name));
    }
    if of_container {
        let (path, container) = (format!("{path}.container"), source.text("container"));
        if container.is_empty() {
            errors.push(FieldError::required(path, "must specify a container"));
        } else {
            errors.extend(check::dns_label(&path, container));
        }
    }
    errors
}

fn validate_target(target: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let kind = target.text("type");
    if kind.is_empty() {
        let detail = "must specify a metric target type";
        errors.push(FieldError::required(format!("{path}.type"), detail));
    }
    if !matches!(kind, "Utilization" | "Value" | "AverageValue") {
        let detail = "must be either Utilization, Value, or AverageValue";
        errors.push(check::invalid(format!("{path}.type"), kind, detail));
    }
    for field in ["value", "averageValue"] {
        let value = target.get_or_null(field);
        if value.as_str().is_some_and(|text| sign(text) != 1) {
            errors.push(FieldError::invalid(format!("{path}.{field}"), value, "must be positive"));
        }
    }
    if target.int_opt("averageUtilization").is_some_and(|percent| percent < 1) {
        let (field, value) = ("averageUtilization", target.get_or_null("averageUtilization"));
        errors.push(FieldError::invalid(
            format!("{path}.{field}"),
            value,
            "must be greater than 0",
        ));
    }
    errors
}

fn sign(quantity: &str) -> i32 {
    Quantity::parse(quantity).map_or(0, Quantity::sign)
}

fn validate_scaling_rules(rules: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let window = rules.get_or_null("stabilizationWindowSeconds");
    let window_path = format!("{path}.stabilizationWindowSeconds");
    if rules.int("stabilizationWindowSeconds") < 0 {
        let detail = "must be greater than or equal to zero";
        errors.push(FieldError::invalid(&window_path, window, detail));
    }
    if rules.int("stabilizationWindowSeconds") > WINDOW_MAX {
        let detail = format!("must be less than or equal to {WINDOW_MAX}");
        errors.push(FieldError::invalid(&window_path, window, &detail));
    }
    if rules.has("selectPolicy") {
        let (path, words) = (format!("{path}.selectPolicy"), ["Disabled", "Max", "Min"]);
        errors.extend(check::one_of(&path, rules.text("selectPolicy"), &words));
    }
    if rules.list("policies").is_empty() {
        let detail = "must specify at least one Policy";
        errors.push(FieldError::required(format!("{path}.policies"), detail));
    }
    for (at, one) in rules.list("policies").iter().enumerate() {
        errors.extend(validate_policy(one, &format!("{path}.policies[{at}]")));
    }
    let tolerance = rules.get_or_null("tolerance");
    if tolerance.as_str().is_some_and(|text| sign(text) < 0) {
        errors.push(FieldError::invalid(format!("{path}.tolerance"), tolerance, NOT_NEGATIVE));
    }
    errors
}

fn validate_policy(policy: &Value, path: &str) -> Vec<FieldError> {
    let mut errors =
        check::one_of(&format!("{path}.type"), policy.text("type"), &["Percent", "Pods"]);
    for field in ["value", "periodSeconds"] {
        if policy.int(field) <= 0 {
            let (path, value) = (format!("{path}.{field}"), policy.int(field).into());
            errors.push(FieldError::invalid(path, &value, "must be greater than zero"));
        }
    }
    if policy.int("periodSeconds") > PERIOD_MAX {
        let detail = format!("must be less than or equal to {PERIOD_MAX}");
        let (path, value) = (format!("{path}.periodSeconds"), policy.int("periodSeconds").into());
        errors.push(FieldError::invalid(path, &value, &detail));
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(change: impl FnOnce(&mut Value)) -> Vec<String> {
        let mut object = json!({
            "maxReplicas": 3, "minReplicas": 1,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "metrics": [{"type": "Resource", "resource": {"name": "cpu",
                "target": {"type": "Utilization", "averageUtilization": 50}}}],
        });
        change(&mut object);
        spec(&object, None).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn invalid_fields_get_their_validation_messages() {
        assert!(errors(|_| {}).is_empty());
        assert_eq!(
            errors(|it| {
                it["minReplicas"] = 0.into();
                it["maxReplicas"] = (-1).into();
            }),
            [
                "spec.maxReplicas: Invalid value: -1: must be greater than or equal to 1",
                "spec.maxReplicas: Invalid value: -1: must be greater than or equal to `minReplicas`",
                "spec.metrics: Forbidden: must specify at least one Object or External metric to support scaling to zero replicas",
            ]
        );
        assert_eq!(
            errors(|it| it["scaleTargetRef"]["apiVersion"] = "v1".into()),
            [
                "spec.scaleTargetRef.apiVersion: Invalid value: \"v1\": apiVersion must specify API group"
            ]
        );
        assert_eq!(
            errors(|it| it["metrics"][0]["resource"]["target"]["averageValue"] = "0".into()),
            [
                "spec.metrics[0].resource.target.averageValue: Invalid value: \"0\": must be positive",
                "spec.metrics[0].resource.target.averageValue: Forbidden: may not set both a target raw value and a target utilization",
            ]
        );
        assert_eq!(
            errors(|it| it["metrics"][0]["type"] = "Pods".into()),
            [
                "spec.metrics[0].pods: Required value: must populate information for the given metric source",
            ]
        );
        assert_eq!(
            errors(|it| {
                it["behavior"] = json!({"scaleUp": {"stabilizationWindowSeconds": 3601, "policies": [
                    {"type": "Pods", "value": 0, "periodSeconds": 1801}]}});
            }),
            [
                "spec.behavior.scaleUp.stabilizationWindowSeconds: Invalid value: 3601: must be less than or equal to 3600",
                "spec.behavior.scaleUp.policies[0].value: Invalid value: 0: must be greater than zero",
                "spec.behavior.scaleUp.policies[0].periodSeconds: Invalid value: 1801: must be less than or equal to 1800",
            ]
        );
    }

    #[test]
    fn an_old_reference_is_not_checked_again() {
        let object = json!({"maxReplicas": 1,
            "scaleTargetRef": {"apiVersion": "v1", "kind": "Deployment", "name": "web"}});
        assert_eq!(spec(&object, None).len(), 1);
        assert!(spec(&object, Some(&object)).is_empty());
    }
}
