//! Validation of FlowSchemas and PriorityLevelConfigurations.

use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::Value;

use super::defaults::{self, EXEMPT};
use crate::check;
use crate::kinds::equality::same_at;
use crate::kinds::golang;
use crate::kinds::look::{Look as _, Repeats};

const PRECEDENCE_MAX: i64 = 10_000;
const QUEUES_MAX: i64 = 10_000_000;
/// The bits of a flow's hash that shuffle sharding may consume.
const HASH_BITS: f64 = 60.0;
const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

/// The mandatory object of that name, if there is one.
fn mandatory(all: Vec<Value>, object: &Value) -> Option<Value> {
    let own = object.get_or_null("metadata").text("name");
    all.into_iter().find(|one| one["metadata"]["name"] == own).map(|mut one| one["spec"].take())
}

fn fixed(structure: &str, spec: &Value, name: &str, but: &str) -> FieldError {
    let detail = format!("spec of '{name}'{but} must equal the fixed value");
    FieldError::invalid_text("spec", &golang::compact(structure, spec), &detail)
}

pub(super) fn conditions(object: &Value) -> Vec<FieldError> {
    let all = object.get_or_null("status").list("conditions");
    let repeats = Repeats::by(all, "type");
    let mut errors = Vec::new();
    for (index, one) in all.iter().enumerate() {
        let path = format!("status.conditions[{index}].type");
        if repeats.at(index) {
            errors.push(FieldError::duplicate(path.as_str(), one.get_or_null("type")));
        }
        if one.text("type").is_empty() {
            errors.push(FieldError::required(path, ""));
        }
    }
    errors
}

pub(super) fn flow_schema(object: &Value) -> Vec<FieldError> {
    let (spec, own_name) =
        (object.get_or_null("spec"), object.get_or_null("metadata").text("name"));
    let mut errors = Vec::new();
    let precedence = spec.int("matchingPrecedence");
    let mut refuse = |detail: &str| {
        errors.push(FieldError::invalid("spec.matchingPrecedence", &precedence.into(), detail));
    };
    if precedence <= 0 {
        refuse("must be a positive value");
    }
    if precedence > PRECEDENCE_MAX {
        refuse(&format!("must not be greater than {PRECEDENCE_MAX}"));
    }
    if precedence == 1 && own_name != EXEMPT {
        refuse("only the schema named 'exempt' may have matchingPrecedence 1");
    }
    let method = spec.get_or_null("distinguisherMethod");
    if !method.is_null() && !matches!(method.text("type"), "ByNamespace" | "ByUser") {
        let shown = golang::compact("FlowDistinguisherMethod", method);
        let path = "spec.distinguisherMethod.type";
        errors.push(FieldError::not_supported_text(path, &shown, &["ByNamespace", "ByUser"]));
    }
    let path = "spec.priorityLevelConfiguration.name";
    match spec.get_or_null("priorityLevelConfiguration").text("name") {
        "" => errors.push(FieldError::required(path, "must reference a priority level")),
        level => errors.extend(check::dns_subdomain(path, level)),
    }
    for (index, rule) in spec.list("rules").iter().enumerate() {
        errors.extend(validate_policy_rule(&format!("spec.rules[{index}]"), rule));
    }
    let wanted = mandatory(defaults::mandatory_schemas(), object);
    if wanted.is_some_and(|wanted| !same_at(object, "spec", &wanted, spec)) {
        errors.push(fixed("FlowSchemaSpec", spec, own_name, ""));
    }
    errors
}

fn validate_policy_rule(path: &str, rule: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let subjects = rule.list("subjects");
    for (index, one) in subjects.iter().enumerate() {
        errors.extend(validate_subject(&format!("{path}.subjects[{index}]"), one));
    }
    if subjects.is_empty() {
        let detail = "subjects must contain at least one value";
        errors.push(FieldError::required(format!("{path}.subjects"), detail));
    }
    let (resources, others) = (rule.list("resourceRules"), rule.list("nonResourceRules"));
    if resources.is_empty() && others.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(path, detail));
    }
    for (index, one) in resources.iter().enumerate() {
        errors.extend(validate_resource_rule(&format!("{path}.resourceRules[{index}]"), one));
    }
    for (index, one) in others.iter().enumerate() {
        errors.extend(validate_path_rule(&format!("{path}.nonResourceRules[{index}]"), one));
    }
    errors
}

fn validate_subject(path: &str, subject: &Value) -> Vec<FieldError> {
    let kinds = [("ServiceAccount", "serviceAccount"), ("User", "user"), ("Group", "group")];
    let kind = subject.text("kind");
    let Some((_, own)) = kinds.iter().find(|(one, _)| *one == kind) else {
        let supported = ["Group", "ServiceAccount", "User"];
        let path = format!("{path}.kind");
        return vec![FieldError::not_supported(path, &kind.into(), &supported)];
    };
    let mut errors = Vec::new();
    let at = |field: &str| format!("{path}.{own}{field}");
    let of_kind = subject.get_or_null(own);
    if of_kind.is_null() {
        let detail = format!("{own} is required when subject kind is '{kind}'");
        errors.push(FieldError::required(at(""), &detail));
    } else {
        let is_account = kind == "ServiceAccount";
        match of_kind.text("name") {
            "" => errors.push(FieldError::required(at(".name"), "")),
            name if is_account && name != "*" => {
                errors.extend(check::dns_subdomain(&at(".name"), name));
            }
            _ => {}
        }
        match of_kind.text("namespace") {
            _ if !is_account => {}
            "" => {
                let detail = "must specify namespace for service account";
                errors.push(FieldError::required(at(".namespace"), detail));
            }
            namespace => errors.extend(check::dns_label(&at(".namespace"), namespace)),
        }
    }
    // In the order of Kubernetes' checks.
    for (other, field) in [kinds[0], kinds[1], kinds[2]] {
        if other != kind && subject.has(field) {
            let detail = format!("{field} is forbidden when subject kind is not '{other}'");
            errors.push(FieldError::forbidden(format!("{path}.{field}"), &detail));
        }
    }
    errors
}

/// Validates a list in which `*` must be the only entry.
fn validate_wildcard(path: &str, list: &Value, lacking: &str, others: &str) -> Option<FieldError> {
    let all = list.as_array().map(Vec::as_slice).unwrap_or_default();
    if all.is_empty() {
        return Some(FieldError::required(path, lacking));
    }
    let detail = format!("if '*' is present, must not specify other {others}");
    let is_mixed = all.len() > 1 && all.iter().any(|one| one == "*");
    is_mixed.then(|| FieldError::invalid(path, list, &detail))
}

fn validate_verbs(path: &str, rule: &Value) -> Option<FieldError> {
    let (path, list) = (format!("{path}.verbs"), rule.get_or_null("verbs"));
    let wrong = validate_wildcard(&path, list, "verbs must contain at least one value", "verbs");
    let is_known =
        |one: &Value| one.as_str().is_some_and(|verb| verb == "*" || VERBS.contains(&verb));
    let unknown = || {
        let all = rule.list("verbs");
        (!all.iter().all(is_known)).then(|| FieldError::not_supported(path.as_str(), list, VERBS))
    };
    wrong.or_else(unknown)
}

fn validate_resource_rule(path: &str, rule: &Value) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = validate_verbs(path, rule).into_iter().collect();
    let list = |field: &str, lacking: &str, others: &str| {
        validate_wildcard(&format!("{path}.{field}"), rule.get_or_null(field), lacking, others)
    };
    let lacking = "resource rules must supply at least one api group";
    errors.extend(list("apiGroups", lacking, "api groups"));
    let lacking = "resource rules must supply at least one resource";
    errors.extend(list("resources", lacking, "resources"));
    let namespaces = rule.list("namespaces");
    if namespaces.is_empty() && rule.flag("clusterScope") {
        return errors;
    }
    let lacking = "resource rules that are not cluster scoped must supply at least one namespace";
    if let Some(wrong) = list("namespaces", lacking, "namespaces") {
        errors.push(wrong);
        return errors;
    }
    for (index, one) in namespaces.iter().enumerate().filter(|(_, one)| *one != "*") {
        let namespace = one.as_str().unwrap_or_default();
        let path = format!("{path}.namespaces[{index}]");
        errors.extend(name::dns1123_label(namespace).into_iter().map(|why| {
            let detail = format!("each member of this list must be '*' or a DNS-1123 label; {why}");
            check::invalid(path.as_str(), namespace, &detail)
        }));
    }
    errors
}

fn validate_path_rule(path: &str, rule: &Value) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = validate_verbs(path, rule).into_iter().collect();
    let at = format!("{path}.nonResourceURLs");
    let lacking = "nonResourceURLs must contain at least one value";
    let list = rule.get_or_null("nonResourceURLs");
    if let Some(wrong) = validate_wildcard(&at, list, lacking, "non-resource URLs") {
        errors.push(wrong);
        return errors;
    }
    for (index, one) in rule.list("nonResourceURLs").iter().enumerate() {
        let url = one.as_str().unwrap_or_default();
        let stars = url.matches('*').count();
        let why = match url {
            "*" | "/" => continue,
            "" => "must not be empty",
            _ if !url.starts_with('/') => "must start with slash",
            _ if url.contains(' ') => "must not contain white-space",
            _ if url.contains("//") => "must not contain double slash",
            _ if stars > 1 || stars == 1 && !url.ends_with("/*") => {
                "wildcard can only do suffix matching"
            }
            _ => continue,
        };
        errors.push(check::invalid(format!("{at}[{index}]"), url, why));
    }
    errors
}

pub(super) fn priority_level(object: &Value) -> Vec<FieldError> {
    let (spec, own_name) =
        (object.get_or_null("spec"), object.get_or_null("metadata").text("name"));
    let kind = spec.text("type");
    let mut errors = Vec::new();
    if (own_name == EXEMPT) != (kind == "Exempt") {
        let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
        errors.push(check::invalid("spec.type", kind, detail));
    }
    match kind {
        "Exempt" => {
            if spec.has("limited") {
                let detail = "must be nil if the type is not Limited";
                errors.push(FieldError::forbidden("spec.limited", detail));
            }
            errors.extend(validate_shares("spec.exempt", spec.get_or_null("exempt")));
            errors.extend(validate_lendable("spec.exempt", spec.get_or_null("exempt")));
        }
        "Limited" => {
            if spec.has("exempt") {
                let detail = "must be nil if the type is Limited";
                errors.push(FieldError::forbidden("spec.exempt", detail));
            }
            match spec.get_or_null("limited") {
                Value::Null => {
                    let detail = "must not be empty when type is Limited";
                    errors.push(FieldError::required("spec.limited", detail));
                }
                level => errors.extend(validate_limited(level)),
            }
        }
        "" => errors.push(FieldError::required("spec.type", "")),
        _ => errors.extend(check::one_of("spec.type", kind, &["Exempt", "Limited"])),
    }
    if let Some(wanted) = mandatory(defaults::mandatory_levels(), object) {
        let is_exempt = own_name == EXEMPT;
        let mut have = spec.clone();
        if is_exempt {
            have["exempt"] = wanted["exempt"].clone();
        }
        if !same_at(object, "spec", &wanted, &have) {
            let but = if is_exempt { " except the 'spec.exempt' field" } else { "" };
            errors.push(fixed("PriorityLevelConfigurationSpec", spec, own_name, but));
        }
    }
    errors
}

fn validate_shares(path: &str, level: &Value) -> Option<FieldError> {
    let shares = level.int("nominalConcurrencyShares");
    let path = format!("{path}.nominalConcurrencyShares");
    let detail = "must be a non-negative integer";
    (shares < 0).then(|| FieldError::invalid(path, &shares.into(), detail))
}

fn validate_lendable(path: &str, level: &Value) -> Option<FieldError> {
    let percent = level.int("lendablePercent");
    let detail = "must be between 0 and 100, inclusive";
    let path = format!("{path}.lendablePercent");
    (!(0..=100).contains(&percent)).then(|| FieldError::invalid(path, &percent.into(), detail))
}

fn validate_limited(level: &Value) -> Vec<FieldError> {
    let path = "spec.limited";
    let mut errors: Vec<FieldError> = validate_shares(path, level).into_iter().collect();
    let response = level.get_or_null("limitResponse");
    let at = format!("{path}.limitResponse.queuing");
    match response.text("type") {
        "Reject" if response.has("queuing") => {
            let detail = "must be nil if limited.limitResponse.type is not Limited";
            errors.push(FieldError::forbidden(at, detail));
        }
        "Reject" => {}
        "Queue" if !response.has("queuing") => {
            let detail = "must not be empty if limited.limitResponse.type is Limited";
            errors.push(FieldError::required(at, detail));
        }
        "Queue" => errors.extend(validate_queuing(&at, response.get_or_null("queuing"))),
        "" => errors.push(FieldError::required(format!("{path}.limitResponse.type"), "")),
        other => {
            let path = format!("{path}.limitResponse.type");
            errors.extend(check::one_of(&path, other, &["Queue", "Reject"]));
        }
    }
    errors.extend(validate_lendable(path, level));
    let borrowing = level.int("borrowingLimitPercent");
    if borrowing < 0 {
        let detail = "if specified, must be a non-negative integer";
        let path = format!("{path}.borrowingLimitPercent");
        errors.push(FieldError::invalid(path, &borrowing.into(), detail));
    }
    errors
}

fn validate_queuing(path: &str, queuing: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut refuse = |field: &str, detail: &str| {
        let path = format!("{path}.{field}");
        errors.push(FieldError::invalid(path, &queuing.int(field).into(), detail));
    };
    let (queues, hand) = (queuing.int("queues"), queuing.int("handSize"));
    if queuing.int("queueLengthLimit") <= 0 {
        refuse("queueLengthLimit", "must be positive");
    }
    if queues <= 0 {
        refuse("queues", "must be positive");
    } else if queues > QUEUES_MAX {
        refuse("queues", &format!("must not be greater than {QUEUES_MAX}"));
    }
    let bits = ((queues as f64).log2() * hand as f64).ceil();
    if hand <= 0 {
        refuse("handSize", "must be positive");
    } else if hand > queues {
        refuse("handSize", &format!("should not be greater than queues ({queues})"));
    } else if bits > HASH_BITS {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater \
             than {HASH_BITS}"
        );
        refuse("handSize", &detail);
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::shown;

    #[test]
    fn schemas_say_whose_requests_they_are_for() {
        let schema = |spec: Value| json!({"metadata": {"name": "x"}, "spec": spec});
        let subjects = json!([{"kind": "User", "user": {"name": ""}}, {"kind": "Group"}]);
        let rule = json!({"subjects": subjects,
            "resourceRules": [{"verbs": ["*", "get"], "apiGroups": [""], "resources": ["pods"]}],
            "nonResourceRules": [{"verbs": ["say"], "nonResourceURLs": ["x", "/a/*"]}]});
        let wrong = schema(json!({"matchingPrecedence": 1, "rules": [rule]}));
        assert_eq!(
            shown(&flow_schema(&wrong)),
            [
                "spec.matchingPrecedence: Invalid value: 1: only the schema named 'exempt' may have matchingPrecedence 1",
                "spec.priorityLevelConfiguration.name: Required value: must reference a priority level",
                "spec.rules[0].subjects[0].user.name: Required value",
                "spec.rules[0].subjects[1].group: Required value: group is required when subject kind is 'Group'",
                "spec.rules[0].resourceRules[0].verbs: Invalid value: [\"*\",\"get\"]: if '*' is present, must not specify other verbs",
                "spec.rules[0].resourceRules[0].namespaces: Required value: resource rules that are not cluster scoped must supply at least one namespace",
                "spec.rules[0].nonResourceRules[0].verbs: Unsupported value: [\"say\"]: supported values: \"create\", \"delete\", \"deletecollection\", \"get\", \"list\", \"patch\", \"proxy\", \"update\", \"watch\"",
                "spec.rules[0].nonResourceRules[0].nonResourceURLs[0]: Invalid value: \"x\": must start with slash",
            ]
        );
    }

    #[test]
    fn levels_are_limited_or_exempt() {
        let level = |name: &str, spec: Value| json!({"metadata": {"name": name}, "spec": spec});
        let queuing = json!({"queues": 128, "handSize": 15, "queueLengthLimit": 0});
        let limited = json!({"limitResponse": {"type": "Queue", "queuing": queuing}});
        assert_eq!(
            shown(&priority_level(&level("x", json!({"type": "Limited", "limited": limited})))),
            [
                "spec.limited.limitResponse.queuing.queueLengthLimit: Invalid value: 0: must be positive",
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 15: required entropy bits of deckSize 128 and handSize 15 should not be greater than 60",
            ]
        );
        assert_eq!(
            shown(&priority_level(&level("x", json!({"type": "Exempt"})))),
            [
                "spec.type: Invalid value: \"Exempt\": must be 'Exempt' if and only if `name` is 'exempt'"
            ]
        );
        let mut all = level("catch-all", defaults::mandatory_levels()[0]["spec"].clone());
        all["spec"]["limited"]["nominalConcurrencyShares"] = 7.into();
        let errors = shown(&priority_level(&all));
        assert!(
            errors[0].ends_with("spec of 'catch-all' must equal the fixed value"),
            "{errors:?}"
        );
        let more = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 50, "lendablePercent": 1}});
        assert_eq!(priority_level(&level("exempt", more)), []);
    }
}
