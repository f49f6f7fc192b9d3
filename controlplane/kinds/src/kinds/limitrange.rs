//! Defaults, validation and table rows for core/v1 LimitRange.
//!
//! For containers, a missing `default` or `defaultRequest` is derived from `max` and `min`.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::quantity::Quantity;
use serde_json::{Map, Value};

use super::check;
use super::look::{EditFields, Look, Repeats};
use super::pod::resource_check::{container_resource, may_overcommit, resource_name};
use super::pod::resources::{amount, round_lists};
use super::show;
use crate::strategy::Strategy;

const FIELDS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];

/// The strategy for LimitRanges.
#[derive(Debug)]
pub(crate) struct LimitRange;

impl Strategy for LimitRange {
    fn prepare_create(&self, object: &mut Value) {
        // Kubernetes gives an unnamed LimitRange a UUID as its name.
        let metadata = object.child("metadata");
        let uid = metadata.text("uid").to_owned();
        metadata.default_text("name", &uid);
    }

    fn default(&self, object: &mut Value) {
        for limit in object.child("spec").items_mut("limits") {
            round_lists(limit, &FIELDS);
            if limit.text("type") != "Container" {
                continue;
            }
            let of = |limit: &Value, field: &str| -> Map<String, Value> {
                limit.get_or_null(field).as_object().cloned().unwrap_or_default()
            };
            let fill = |limit: &mut Value, field: &str, from: Map<String, Value>| {
                let mut all = of(limit, field);
                for (name, value) in from {
                    all.entry(name).or_insert(value);
                }
                if !all.is_empty() {
                    limit.put(field, all);
                }
            };
            let (max, min) = (of(limit, "max"), of(limit, "min"));
            fill(limit, "default", max);
            let default = of(limit, "default");
            fill(limit, "defaultRequest", default);
            fill(limit, "defaultRequest", min);
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let limits = object.get_or_null("spec").list("limits");
        let repeats = Repeats::by(limits, "type");
        for (index, limit) in limits.iter().enumerate() {
            let path = format!("spec.limits[{index}]");
            let kind = limit.text("type");
            errors.extend(validate_limit_type(&format!("{path}.type"), kind));
            if repeats.at(index) {
                errors.push(FieldError::duplicate(format!("{path}.type"), &kind.into()));
            }
            if kind == "Pod" {
                for field in ["default", "defaultRequest"] {
                    if limit.size(field) > 0 {
                        let detail = "may not be specified when `type` is 'Pod'";
                        errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
                    }
                }
            }
            let bounds = ["min", "max"];
            let storage = bounds.iter().any(|bound| limit.get_or_null(bound).has("storage"));
            if kind == "PersistentVolumeClaim" && !storage {
                let detail =
                    "either minimum or maximum storage value is required, but neither was provided";
                errors.push(FieldError::required(format!("{path}.limits"), detail));
            }
            errors.extend(validate_resource_names(limit, &path));
            errors.extend(validate_order(limit, &path));
        }
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn may_create_on_update(&self) -> bool {
        true
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let made = object.get_or_null("metadata").get_or_null("creationTimestamp");
        vec![show::name(object), made.clone()]
    }
}

fn validate_limit_type(path: &str, kind: &str) -> Vec<FieldError> {
    let errors = check::qualified_name(path, kind);
    let known = matches!(kind, "Pod" | "Container" | "PersistentVolumeClaim");
    if errors.is_empty() && !kind.contains('/') && !known {
        let detail = "must be a standard limit type or fully qualified";
        return vec![check::invalid(path, kind, detail)];
    }
    errors
}

/// Checks that the five limits of each resource are consistent.
fn validate_order(limit: &Value, path: &str) -> Vec<FieldError> {
    let names: std::collections::BTreeSet<&str> =
        FIELDS.iter().flat_map(|field| limit.entries(field)).map(|(name, _)| name).collect();
    // The field that the error names, the field whose value it shows, and the two fields compared.
    type Rule =
        (&'static str, &'static str, (&'static str, &'static str), (&'static str, &'static str));
    const RULES: &[Rule] = &[
        ("min", "min", ("min", "min"), ("max", "max")),
        ("defaultRequest", "defaultRequest", ("min", "min"), ("defaultRequest", "default request")),
        ("defaultRequest", "defaultRequest", ("defaultRequest", "default request"), ("max", "max")),
        (
            "defaultRequest",
            "defaultRequest",
            ("defaultRequest", "default request"),
            ("default", "default limit"),
        ),
        ("default", "min", ("min", "min"), ("default", "default")),
        ("default", "max", ("default", "default"), ("max", "max")),
    ];
    let mut errors = Vec::new();
    for name in names {
        let of = |field: &str| amount(limit.get_or_null(field).get_or_null(name));
        for (at, whose, (low, low_word), (high, high_word)) in RULES {
            let (Some(lower), Some(higher)) = (of(low), of(high)) else { continue };
            if lower > higher {
                let detail =
                    format!("{low_word} value {lower} is greater than {high_word} value {higher}");
                let shown = limit.get_or_null(whose).get_or_null(name);
                errors.push(FieldError::invalid(format!("{path}.{at}[{name}]"), shown, &detail));
            }
        }
        errors.extend(validate_ratio(limit, name, path));
        if let (Some(default), Some(request)) = (of("default"), of("defaultRequest"))
            && default != request
            && !may_overcommit(name)
        {
            let detail = format!(
                "default value {default} must equal to defaultRequest value {request} in {name}"
            );
            errors.push(FieldError::invalid(
                format!("{path}.defaultRequest[{name}]"),
                &limit["defaultRequest"][name],
                &detail,
            ));
        }
    }
    errors
}

fn validate_ratio(limit: &Value, name: &str, path: &str) -> Option<FieldError> {
    let of = |field: &str| amount(&limit[field][name]);
    let ratio = of("maxLimitRequestRatio")?;
    let detail = if ratio < Quantity::from_milli(1000) {
        format!("ratio {ratio} is less than 1")
    } else {
        let most = Some(of("max")?.as_float() / of("min")?.as_float())
            .filter(|most| ratio.as_float() > *most)?;
        format!("ratio {ratio} is greater than max/min = {most:.6}")
    };
    let shown = &limit["maxLimitRequestRatio"][name];
    Some(FieldError::invalid(format!("{path}.maxLimitRequestRatio[{name}]"), shown, &detail))
}

fn validate_resource_names(limit: &Value, path: &str) -> Vec<FieldError> {
    let is_of_pods = matches!(limit.text("type"), "Pod" | "Container");
    let rule = if is_of_pods { container_resource } else { resource_name };
    let mut errors = Vec::new();
    for field in FIELDS {
        for (name, _) in limit.entries(field) {
            errors.extend(rule(&format!("{path}.{field}[{name}]"), name));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn inconsistent_limits_are_rejected() {
        let range = json!({"spec": {"limits": [
            {"type": "Pod", "min": {"cpu": "2"}, "max": {"cpu": "1"}, "default": {"cpu": "1"}},
            {"type": "Container", "maxLimitRequestRatio": {"cpu": "500m"}},
            {"type": "PersistentVolumeClaim"}, {"type": "Thing"}, {"type": "Pod"}]}});
        let got: Vec<_> =
            LimitRange.validate_create(&range).iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
                "spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1",
                "spec.limits[0].default[cpu]: Invalid value: \"2\": min value 2 is greater than default value 1",
                "spec.limits[1].maxLimitRequestRatio[cpu]: Invalid value: \"500m\": ratio 500m is less than 1",
                "spec.limits[2].limits: Required value: either minimum or maximum storage value is required, but neither was provided",
                "spec.limits[3].type: Invalid value: \"Thing\": must be a standard limit type or fully qualified",
                "spec.limits[4].type: Duplicate value: \"Pod\"",
            ]
        );
    }
}
