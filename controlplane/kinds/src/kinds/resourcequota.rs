//! Validation and table rows for core/v1 ResourceQuota. The table shows the status, since that is
//! what is enforced.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::look::{EditFields, Look};
use super::pod::resource_check;
use super::pod::resources::round_lists;
use super::show;
use crate::strategy::Strategy;

/// The strategy for ResourceQuotas.
#[derive(Debug)]
pub(crate) struct ResourceQuota;

impl Strategy for ResourceQuota {
    fn default(&self, object: &mut Value) {
        round_lists(object.child("spec"), &["hard"]);
        round_lists(object.child("status"), &["hard", "used"]);
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = object.get_or_null("spec");
        let mut errors = validate_amounts(spec, "hard", "spec.hard");
        errors.extend(validate_scopes(spec));
        errors.extend(validate_selector(spec));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        let scopes = |one: &Value| {
            let mut all = one.get_or_null("spec").list("scopes").to_vec();
            all.sort_by_key(ToString::to_string);
            all.dedup();
            Value::from(all)
        };
        if scopes(object) != scopes(old) {
            let shown = object.get_or_null("spec").get_or_null("scopes");
            errors.push(FieldError::invalid("spec.scopes", shown, check::IMMUTABLE));
        }
        errors
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let status = object.get_or_null("status");
        let mut errors = validate_amounts(status, "hard", "status.hard");
        errors.extend(validate_amounts(status, "used", "status.used"));
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let status = object.get_or_null("status");
        let used = status.get_or_null("used");
        let (mut requests, mut limits) = (Vec::new(), Vec::new());
        for (name, hard) in status.entries("hard") {
            let have = if used.has(name) { used.text(name) } else { "0" };
            let text = format!("{name}: {have}/{}", hard.as_str().unwrap_or("0"));
            if name.starts_with("limits.") { &mut limits } else { &mut requests }.push(text);
        }
        vec![
            show::name(object),
            requests.join(", ").into(),
            limits.join(", ").into(),
            show::age(object, now),
        ]
    }
}

const SCOPES: &[&str] = &[
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];
const CONFLICTS: [[&str; 2]; 2] =
    [["BestEffort", "NotBestEffort"], ["NotTerminating", "Terminating"]];

/// Whether a scope applies to the resource. Non-standard resources are not checked.
fn may_limit(scope: &str, name: &str) -> bool {
    if !resource_check::is_standard_quota(name) {
        return true;
    }
    let compute = name.strip_prefix("requests.").or(name.strip_prefix("limits.")).unwrap_or(name);
    match scope {
        "BestEffort" => name == "pods",
        "VolumeAttributesClass" => matches!(name, "persistentvolumeclaims" | "requests.storage"),
        _ if SCOPES.contains(&scope) => name == "pods" || matches!(compute, "cpu" | "memory"),
        _ => true,
    }
}

fn conflicts(scopes: &[&str]) -> usize {
    CONFLICTS.iter().filter(|pair| pair.iter().all(|one| scopes.contains(one))).count()
}

// Differs from Kubernetes: it reports every error. Each quotes all scopes, and there can be one per
// scope and resource.
/// The most scope errors reported for one quota.
const ERRORS_MAX: usize = 100;
/// The limit on their total size.
const ERROR_BYTES_MAX: usize = 256 << 10;

/// An error list bounded by those limits.
#[derive(Default)]
struct Errors {
    all: Vec<FieldError>,
    bytes: usize,
}

impl Errors {
    fn add(&mut self, times: usize, make: impl Fn() -> FieldError) {
        for _ in 0..times {
            if self.all.len() >= ERRORS_MAX || self.bytes >= ERROR_BYTES_MAX {
                return;
            }
            let error = make();
            self.bytes += error.message.len();
            self.all.push(error);
        }
    }
}

/// For each known scope, the number of limited resources that it does not apply to.
fn unfit(spec: &Value) -> BTreeMap<&'static str, usize> {
    let hard = spec.entries("hard");
    let count = |scope: &str| hard.iter().filter(|(name, _)| !may_limit(scope, name)).count();
    SCOPES.iter().map(|scope| (*scope, count(scope))).collect()
}

fn validate_scopes(spec: &Value) -> Vec<FieldError> {
    let shown = spec.get_or_null("scopes");
    let refuse = |detail: &str| FieldError::invalid("spec.scopes", shown, detail);
    let scopes: Vec<&str> = spec.list("scopes").iter().filter_map(Value::as_str).collect();
    let unfit = unfit(spec);
    let mut errors = Errors::default();
    for scope in &scopes {
        match unfit.get(scope) {
            None => errors.add(1, || refuse("unsupported scope")),
            Some(times) => errors.add(*times, || refuse("unsupported scope applied to resource")),
        }
    }
    errors.add(conflicts(&scopes), || refuse("conflicting scopes"));
    errors.all
}

fn validate_selector(spec: &Value) -> Vec<FieldError> {
    let path = "spec.scopeSelector.matchExpressions";
    let selector = spec.get_or_null("scopeSelector");
    let (unfit, as_shown) = (unfit(spec), format_selector(selector));
    let mut errors = Errors::default();
    let mut scopes = Vec::new();
    for one in selector.list("matchExpressions") {
        let (scope, operator) = (one.text("scopeName"), one.text("operator"));
        let at = |field: &str| format!("{path}.{field}");
        match unfit.get(scope) {
            None => errors.add(1, || check::invalid(at("scopeName"), scope, "unsupported scope")),
            Some(times) => errors.add(*times, || {
                let detail = "unsupported scope applied to resource";
                FieldError::invalid_text(path, &as_shown, detail)
            }),
        }
        let has_values = !matches!(scope, "PriorityClass" | "VolumeAttributesClass");
        if has_values && SCOPES.contains(&scope) && operator != "Exists" {
            let detail = "must be 'Exist' when scope is any of ResourceQuotaScopeTerminating, \
                          ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                          ResourceQuotaScopeNotBestEffort or \
                          ResourceQuotaScopeCrossNamespacePodAffinity";
            errors.add(1, || check::invalid(at("operator"), operator, detail));
        }
        match (operator, one.list("values").is_empty()) {
            ("In" | "NotIn", true) => {
                let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for \
                              scope selector";
                errors.add(1, || FieldError::required(at("values"), detail));
            }
            ("Exists" | "DoesNotExist", false) => {
                let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for \
                              scope selector";
                let values = one.get_or_null("values");
                errors.add(1, || FieldError::invalid(at("values"), values, detail));
            }
            ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
            _ => errors.add(1, || {
                check::invalid(at("operator"), operator, "not a valid selector operator")
            }),
        }
        scopes.push(scope);
    }
    let shown = spec.get_or_null("scopes");
    let conflict = || FieldError::invalid(path, shown, "conflicting scopes");
    errors.add(conflicts(&scopes), conflict);
    errors.all
}

/// Formats the selector with the field names of Kubernetes' internal type.
fn format_selector(selector: &Value) -> String {
    let each = selector.list("matchExpressions").iter().map(|one| {
        let text = |field: &str| Value::from(one.text(field));
        let (scope, operator, values) =
            (text("scopeName"), text("operator"), one.get_or_null("values"));
        format!(r#"{{"ScopeName":{scope},"Operator":{operator},"Values":{values}}}"#)
    });
    format!(r#"{{"MatchExpressions":[{}]}}"#, each.collect::<Vec<_>>().join(","))
}

fn validate_amounts(owner: &Value, field: &str, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (name, value) in owner.entries(field) {
        let path = format!("{path}[{name}]");
        errors.extend(resource_check::quota_resource(&path, name));
        errors.extend(resource_check::quantity_of(&path, name, value));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_fit_what_is_limited() {
        let errors = |spec: Value| -> Vec<String> {
            let quota = json!({"spec": spec});
            ResourceQuota.validate_create(&quota).iter().map(ToString::to_string).collect()
        };
        let class = |operator: &str, values: Value| {
            json!({"hard": {"pods": "1", "count/x.example.com": "1"}, "scopeSelector": {"matchExpressions":
                [{"scopeName": "PriorityClass", "operator": operator, "values": values}]}})
        };
        assert!(errors(class("In", json!(["high"]))).is_empty());
        assert!(errors(json!({"hard": {"pods": "1"}, "scopes": ["BestEffort"]})).is_empty());
        assert_eq!(
            errors(json!({"hard": {"cpu": "1"}, "scopes": ["BestEffort", "NotBestEffort"]})),
            [
                r#"spec.scopes: Invalid value: ["BestEffort","NotBestEffort"]: unsupported scope applied to resource"#,
                r#"spec.scopes: Invalid value: ["BestEffort","NotBestEffort"]: conflicting scopes"#,
            ]
        );
        let many = errors(json!({"hard": {"cpu": "1", "memory": "1"},
            "scopes": vec!["BestEffort"; 50_000]}));
        assert_eq!(many.len(), 1, "one error shows them all");
        let many = errors(json!({"hard": {"cpu": "1"}, "scopes": vec!["BestEffort"; 500]}));
        assert!((2..100).contains(&many.len()), "{}", many.len());
        assert_eq!(
            errors(class("In", json!([]))),
            [
                "spec.scopeSelector.matchExpressions.values: Required value: must be at least one value \
              when `operator` is 'In' or 'NotIn' for scope selector"
            ]
        );
    }
}
