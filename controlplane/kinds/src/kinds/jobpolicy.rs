//! Validation of a Job's `podFailurePolicy`, `successPolicy`, `managedBy` and per-index limits.
//! Several of these apply only to Indexed Jobs.

use std::collections::BTreeSet;

use kijabi_model::field::{FieldError, Reason};
use serde_json::{Value, json};

use super::check;
use super::look::{Look, Repeats};

const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const MANAGER_MAX: usize = 63;
const SUCCESS_INDEXES_MAX: usize = 64 * 1_024;
/// The limit on parallelism and failed indexes of an Indexed Job.
const INDEXED_MAX: i64 = 100_000;
/// The lower limit for Jobs with more completions than that and `backoffLimitPerIndex`.
const HUGE_MAX: i64 = 10_000;

/// Checks the policies of a job's spec.
pub(crate) fn policies(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if spec.has("maxFailedIndexes") && !spec.has("backoffLimitPerIndex") {
        let detail = "when maxFailedIndexes is specified";
        errors.push(FieldError::required(format!("{path}.backoffLimitPerIndex"), detail));
    }
    if spec.has("managedBy") {
        errors.extend(validate_managed_by(&format!("{path}.managedBy"), spec.text("managedBy")));
    }
    let is_indexed = spec.text("completionMode") == "Indexed";
    if is_indexed {
        errors.extend(validate_index_limits(spec, path));
    } else if !spec.has("completionMode") || spec.text("completionMode") == "NonIndexed" {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
            if spec.has(field) {
                let value = spec.get_or_null(field);
                let detail = "requires indexed completion mode";
                errors.push(FieldError::invalid(format!("{path}.{field}"), value, detail));
            }
        }
    }
    if spec.has("podFailurePolicy") {
        errors.extend(validate_failure_policy(spec, &format!("{path}.podFailurePolicy.rules")));
    }
    if spec.has("successPolicy") {
        let rules = spec.get_or_null("successPolicy").list("rules");
        if is_indexed {
            errors.extend(validate_success_policy(
                spec,
                rules,
                &format!("{path}.successPolicy.rules"),
            ));
        } else {
            let detail = "requires indexed completion mode";
            let shown = internal_success_policy(rules).to_string();
            let path = format!("{path}.successPolicy");
            errors.push(FieldError::invalid_text(path, &shown, detail));
        }
    }
    errors
}

/// A success policy in the form of Kubernetes' internal type.
fn internal_success_policy(rules: &[Value]) -> Value {
    let rule = |rule: &Value| {
        json!({"SucceededIndexes": rule.get_or_null("succeededIndexes"),
            "SucceededCount": rule.get_or_null("succeededCount")})
    };
    json!({"Rules": rules.iter().map(rule).collect::<Vec<_>>()})
}

fn validate_managed_by(path: &str, name: &str) -> Vec<FieldError> {
    let mut errors = match name.split_once('/') {
        _ if name.is_empty() => vec![FieldError::required(path, "")],
        Some((host, rest)) if !host.is_empty() && !rest.is_empty() => {
            check::dns_subdomain(path, host)
        }
        _ => {
            let detail = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            vec![check::invalid(path, name, detail)]
        }
    };
    if name.len() > MANAGER_MAX {
        errors.push(check::too_long(path, MANAGER_MAX));
    }
    errors
}

fn validate_index_limits(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut at_most = |field: &str, most: i64, detail: String| {
        if spec.int(field) > most {
            let value = spec.get_or_null(field);
            errors.push(FieldError::invalid(format!("{path}.{field}"), value, &detail));
        }
    };
    let detail =
        format!("must be less than or equal to {INDEXED_MAX} when completion mode is Indexed");
    at_most("parallelism", INDEXED_MAX, detail);
    if let Some(completions) = spec.int_opt("completions") {
        let detail = "must be less than or equal to completions".to_owned();
        at_most("maxFailedIndexes", completions, detail);
    }
    let detail = format!("must be less than or equal to {INDEXED_MAX}");
    at_most("maxFailedIndexes", INDEXED_MAX, detail);
    if spec.int("completions") > INDEXED_MAX && spec.has("backoffLimitPerIndex") {
        let detail = format!(
            "must be less than or equal to {HUGE_MAX} when completions are above {INDEXED_MAX} \
             and used with backoff limit per index"
        );
        at_most("parallelism", HUGE_MAX, detail.clone());
        at_most("maxFailedIndexes", HUGE_MAX, detail);
        if !spec.has("maxFailedIndexes") {
            let detail = format!("must be specified when completions is above {INDEXED_MAX}");
            errors.push(FieldError::required(format!("{path}.maxFailedIndexes"), &detail));
        }
    }
    errors
}

fn validate_failure_policy(spec: &Value, path: &str) -> Vec<FieldError> {
    let rules = spec.get_or_null("podFailurePolicy").list("rules");
    let pod = spec.get_or_null("template").get_or_null("spec");
    let containers = pod.list("containers").iter().chain(pod.list("initContainers"));
    let names: BTreeSet<&str> = containers.map(|one| one.text("name")).collect();
    let mut errors = Vec::new();
    if rules.len() > RULES_MAX {
        errors.push(check::too_many(path, rules.len(), RULES_MAX));
    }
    for (index, rule) in rules.iter().enumerate() {
        let path = format!("{path}[{index}]");
        let action = rule.text("action");
        if action == "FailIndex" && !spec.has("backoffLimitPerIndex") {
            let detail = "requires the backoffLimitPerIndex to be set";
            errors.push(check::invalid(format!("{path}.action"), action, detail));
        }
        let actions = ["Count", "FailIndex", "FailJob", "Ignore"];
        errors.extend(required_enum(&format!("{path}.action"), action, &actions));
        let (has_codes, conditions) = (rule.has("onExitCodes"), rule.list("onPodConditions"));
        if has_codes {
            let codes = rule.get_or_null("onExitCodes");
            errors.extend(validate_exit_codes(codes, &format!("{path}.onExitCodes"), &names));
        }
        errors.extend(validate_pod_conditions(conditions, &format!("{path}.onPodConditions")));
        let which = match (has_codes, conditions.is_empty()) {
            (true, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        errors.push(FieldError::with(Reason::Invalid, path, "Invalid value", which));
    }
    errors
}

/// Validates a required enum value.
fn required_enum(path: &str, value: &str, words: &[&str]) -> Vec<FieldError> {
    if !value.is_empty() {
        return check::one_of(path, value, words);
    }
    let shown: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
    let detail = format!("valid values: [{}]", shown.join(" "));
    vec![FieldError::required(path, &detail)]
}

fn validate_pod_conditions(patterns: &[Value], path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if patterns.len() > RULES_MAX {
        errors.push(check::too_many(path, patterns.len(), RULES_MAX));
    }
    for (index, pattern) in patterns.iter().enumerate() {
        let path = format!("{path}[{index}]");
        errors.extend(check::qualified_name(&format!("{path}.type"), pattern.text("type")));
        let status = ["False", "True", "Unknown"];
        errors.extend(required_enum(&format!("{path}.status"), pattern.text("status"), &status));
    }
    errors
}

fn validate_exit_codes(rule: &Value, path: &str, names: &BTreeSet<&str>) -> Vec<FieldError> {
    let operator = rule.text("operator");
    let mut errors = required_enum(&format!("{path}.operator"), operator, &["In", "NotIn"]);
    if rule.has("containerName") && !names.contains(&rule.text("containerName")) {
        let detail = "must be one of the container or initContainer names in the pod template";
        let name = rule.text("containerName");
        errors.push(check::invalid(format!("{path}.containerName"), name, detail));
    }
    let (path, values) = (format!("{path}.values"), rule.list("values"));
    if values.is_empty() {
        let detail = "at least one value is required";
        errors.push(FieldError::invalid(path.as_str(), rule.get_or_null("values"), detail));
    } else if values.len() > EXIT_CODES_MAX {
        errors.push(check::too_many(&path, values.len(), EXIT_CODES_MAX));
    }
    let codes: Vec<i64> = values.iter().filter_map(Value::as_i64).collect();
    let repeats = Repeats::of(values, Value::as_i64);
    for (index, code) in codes.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if operator == "In" && *code == 0 {
            let detail = "must not be 0 for the In operator";
            errors.push(FieldError::invalid(path.as_str(), &0.into(), detail));
        }
        if repeats.at(index) {
            errors.push(FieldError::duplicate(path, &(*code).into()));
        }
    }
    if !codes.is_sorted() {
        errors.push(FieldError::invalid(path, rule.get_or_null("values"), "must be ordered"));
    }
    errors
}

fn validate_success_policy(spec: &Value, rules: &[Value], path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        errors.push(FieldError::required(path, detail));
    }
    if rules.len() > RULES_MAX {
        errors.push(check::too_many(path, rules.len(), RULES_MAX));
    }
    let completions = spec.int("completions");
    for (index, rule) in rules.iter().enumerate() {
        errors.extend(validate_success_rule(rule, completions, &format!("{path}[{index}]")));
    }
    errors
}

fn validate_success_rule(rule: &Value, completions: i64, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let (has_indexes, count) = (rule.has("succeededIndexes"), rule.int_opt("succeededCount"));
    if !has_indexes && count.is_none() {
        let detail = "at least one of succeededCount or succeededIndexes must be specified";
        errors.push(FieldError::required(path, detail));
    }
    let mut total = 0;
    if has_indexes {
        let (path, text) = (format!("{path}.succeededIndexes"), rule.text("succeededIndexes"));
        if text.len() > SUCCESS_INDEXES_MAX {
            errors.push(check::too_long(&path, SUCCESS_INDEXES_MAX));
        }
        match indexes(text, completions) {
            Ok(count) => total = count,
            Err(why) => {
                let detail = format!("error parsing succeededIndexes: {why}");
                errors.push(check::invalid(path, text, &detail));
            }
        }
    }
    let Some(count) = count else { return errors };
    let path = format!("{path}.succeededCount");
    errors.extend(check::not_negative(&path, &count.into()));
    let limits = [
        (true, completions, "specified completions"),
        (has_indexes, total, "indexes in the specified succeededIndexes field"),
    ];
    for (_, most, what) in limits.into_iter().filter(|(applies, most, _)| *applies && count > *most)
    {
        let detail = format!("must be less than or equal to {most} (the number of {what})");
        errors.push(FieldError::invalid(path.as_str(), &count.into(), &detail));
    }
    errors
}

/// Counts the indexes in a string such as `1,3-5`.
pub(super) fn indexes(text: &str, completions: i64) -> Result<i64, String> {
    let number = |text: &str| {
        let index: i64 = text
            .parse()
            .map_err(|_| format!("cannot convert string to integer for index: {text:?}"))?;
        if index >= completions { Err(format!("too large index: {text:?}")) } else { Ok(index) }
    };
    let in_order = |before: i64, now: i64| {
        let why = format!("non-increasing order, previous: {before}, current: {now}");
        if before < now { Ok(()) } else { Err(why) }
    };
    let (mut total, mut last) = (0, None);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, end) = match part.split('-').collect::<Vec<_>>().as_slice() {
            [one] => (number(one)?, number(one)?),
            [first, end] => {
                let (first, end) = (number(first)?, number(end)?);
                in_order(first, end)?;
                (first, end)
            }
            _ => {
                return Err(format!(
                    "the fragment {part:?} violates the requirement that an index interval can \
                     have at most two parts separated by '-'"
                ));
            }
        };
        if let Some(last) = last {
            in_order(last, first)?;
        }
        total += end - first + 1;
        last = Some(end);
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::set_fields;

    #[track_caller]
    fn assert_errors(spec: Value, expected: &[&str]) {
        let mut full = json!({"completionMode": "Indexed", "completions": 5, "parallelism": 1,
            "template": {"spec": {"containers": [{"name": "c"}]}}});
        set_fields(&mut full, &spec);
        let errors: Vec<String> = policies(&full, "s").iter().map(ToString::to_string).collect();
        assert_eq!(errors, expected, "{spec}");
    }

    #[test]
    fn failure_policies() {
        let policy = |rule: Value| json!({"podFailurePolicy": {"rules": [rule]}});
        let codes = |values: Value| json!({"operator": "In", "values": values});
        assert_errors(
            policy(json!({"action": "FailJob", "onExitCodes": codes(json!([1, 42]))})),
            &[],
        );
        assert_errors(
            policy(json!({"action": "FailIndex", "onExitCodes": codes(json!([2, 0]))})),
            &[
                "s.podFailurePolicy.rules[0].action: Invalid value: \"FailIndex\": requires the backoffLimitPerIndex to be set",
                "s.podFailurePolicy.rules[0].onExitCodes.values[1]: Invalid value: 0: must not be 0 for the In operator",
                "s.podFailurePolicy.rules[0].onExitCodes.values: Invalid value: [2,0]: must be ordered",
            ],
        );
        assert_errors(
            policy(json!({"action": "FailJob", "onExitCodes": codes(json!([1, 2, 2]))})),
            &["s.podFailurePolicy.rules[0].onExitCodes.values[2]: Duplicate value: 2"],
        );
        assert_errors(
            policy(json!({})),
            &[
                "s.podFailurePolicy.rules[0].action: Required value: valid values: [\"Count\" \"FailIndex\" \"FailJob\" \"Ignore\"]",
                "s.podFailurePolicy.rules[0]: Invalid value: specifying one of OnExitCodes and OnPodConditions is required",
            ],
        );
    }

    #[test]
    fn success_policies_and_limits() {
        let policy = |rule: Value| json!({"successPolicy": {"rules": [rule]}});
        assert_errors(policy(json!({"succeededIndexes": "0,2-4", "succeededCount": 4})), &[]);
        assert_errors(
            policy(json!({"succeededIndexes": "3,1", "succeededCount": 1})),
            &[
                "s.successPolicy.rules[0].succeededIndexes: Invalid value: \"3,1\": error parsing succeededIndexes: non-increasing order, previous: 3, current: 1",
                "s.successPolicy.rules[0].succeededCount: Invalid value: 1: must be less than or equal to 0 (the number of indexes in the specified succeededIndexes field)",
            ],
        );
        assert_errors(
            json!({"completionMode": "NonIndexed", "backoffLimitPerIndex": 1}),
            &["s.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode"],
        );
        assert_errors(
            json!({"managedBy": "me", "parallelism": 100_001}),
            &[
                "s.managedBy: Invalid value: \"me\": must be a domain-prefixed path (such as \"acme.io/foo\")",
                "s.parallelism: Invalid value: 100001: must be less than or equal to 100000 when completion mode is Indexed",
            ],
        );
    }
}
