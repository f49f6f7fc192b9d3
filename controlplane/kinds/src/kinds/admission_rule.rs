//! Validation of a `RuleWithOperations` in an admission webhook or policy.

use std::collections::BTreeSet;

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check::one_of;
use super::look::Look;

const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: &[&str] = &["*", "Cluster", "Namespaced"];

pub(crate) fn check(path: &str, rule: &Value) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let mut errors = not_empty(&at("operations"), rule.list("operations"));
    errors.extend(validate_wildcard_alone(&at("operations"), rule, "operations", "operations"));
    for (index, one) in rule.list("operations").iter().enumerate() {
        let path = format!("{path}.operations[{index}]");
        errors.extend(one_of(&path, one.as_str().unwrap_or_default(), OPERATIONS));
    }
    errors.extend(not_empty(&at("apiGroups"), rule.list("apiGroups")));
    errors.extend(validate_wildcard_alone(&at("apiGroups"), rule, "apiGroups", "API groups"));
    errors.extend(not_empty(&at("apiVersions"), rule.list("apiVersions")));
    errors.extend(validate_wildcard_alone(&at("apiVersions"), rule, "apiVersions", "API versions"));
    for (index, version) in rule.list("apiVersions").iter().enumerate() {
        if *version == "" {
            errors.push(FieldError::required(format!("{path}.apiVersions[{index}]"), ""));
        }
    }
    errors.extend(validate_resources(&at("resources"), rule));
    if rule.has("scope") {
        errors.extend(one_of(&at("scope"), rule.text("scope"), SCOPES));
    }
    errors
}

fn not_empty(path: &str, list: &[Value]) -> Vec<FieldError> {
    if list.is_empty() { vec![FieldError::required(path, "")] } else { Vec::new() }
}

/// `*` must be the only entry of its list.
fn validate_wildcard_alone(
    path: &str,
    rule: &Value,
    field: &str,
    what: &str,
) -> Option<FieldError> {
    let list = rule.list(field);
    let is_mixed = list.len() > 1 && list.iter().any(|one| *one == "*");
    let text = format!("if '*' is present, must not specify other {what}");
    is_mixed.then(|| FieldError::invalid(path, rule.get_or_null(field), &text))
}

fn validate_resources(path: &str, rule: &Value) -> Vec<FieldError> {
    let all = rule.list("resources");
    let mut errors = not_empty(path, all);
    // The resources seen as `x/*`, the subresources seen as `*/x`.
    let (mut whole, mut everywhere) = (BTreeSet::new(), BTreeSet::new());
    let (mut has_all, mut has_star, mut has_plain) = (false, false, false);
    for (index, one) in all.iter().enumerate() {
        let path = format!("{path}[{index}]");
        let text = one.as_str().unwrap_or_default();
        has_all |= text == "*/*";
        has_star |= text == "*";
        if text.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        let Some((resource, sub)) = text.split_once('/') else {
            has_plain = text != "*";
            continue;
        };
        let mut covered = |by: String| {
            let text = format!("if '{by}' is present, must not specify {text}");
            errors.push(FieldError::invalid(&path, one, &text));
        };
        if whole.contains(resource) {
            covered(format!("{resource}/*"));
        }
        if everywhere.contains(sub) {
            covered(format!("*/{sub}"));
        }
        if sub == "*" {
            whole.insert(resource);
        }
        if resource == "*" {
            everywhere.insert(sub);
        }
    }
    let mut refuse = |text| {
        errors.push(FieldError::invalid(path, rule.get_or_null("resources"), text));
    };
    if all.len() > 1 && has_all {
        refuse("if '*/*' is present, must not specify other resources");
    }
    if has_star && has_plain {
        refuse("if '*' is present, must not specify other resources without subresources");
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wildcards_stand_alone() {
        let rule = json!({"operations": ["*", "READ"], "apiGroups": [""], "apiVersions": ["v1", ""],
            "resources": ["pods/*", "pods/status", "*", "nodes"], "scope": "All"});
        let got: Vec<_> = check("r", &rule).iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                r#"r.operations: Invalid value: ["*","READ"]: if '*' is present, must not specify other operations"#,
                r#"r.operations[1]: Unsupported value: "READ": supported values: "*", "CONNECT", "CREATE", "DELETE", "UPDATE""#,
                "r.apiVersions[1]: Required value",
                r#"r.resources[1]: Invalid value: "pods/status": if 'pods/*' is present, must not specify pods/status"#,
                r#"r.resources: Invalid value: ["pods/*","pods/status","*","nodes"]: if '*' is present, must not specify other resources without subresources"#,
                r#"r.scope: Unsupported value: "All": supported values: "*", "Cluster", "Namespaced""#,
            ]
        );
        assert_eq!(check("r", &json!({})).len(), 4);
    }
}
