//! Validation of admission policies and their bindings.

use kijabi_cel::{Environment, Type, is_identifier};
use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::Value;

use crate::admission_env::{OptionalVars, add_variable, variable_type};
use crate::check;
use crate::kinds::admission_expression::{expression, match_conditions};
use crate::kinds::admission_rule;
use crate::kinds::look::{Look as _, Repeats};

const ACTIONS: &[&str] = &["Audit", "Deny", "Warn"];
const REASONS: &[&str] = &["Forbidden", "Invalid", "RequestEntityTooLarge"];
const ANNOTATIONS_MAX: usize = 20;
/// The longest `valueExpression` of an audit annotation.
const ANNOTATION_BYTES_MAX: usize = 5 * 1024;
const NEEDS_ONE: &str = "validations or auditAnnotations must contain at least one item";

/// Validates a policy. Match conditions are checked only `with_conditions`.
pub(super) fn policy(object: &Value, with_conditions: bool) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let mut errors = common(spec, &[], with_conditions);
    let declared = OptionalVars { params: spec.has("paramKind"), authorizer: true };
    let environment = variables(spec, declared, &mut errors);
    if spec.list("validations").is_empty() && spec.list("auditAnnotations").is_empty() {
        errors.push(FieldError::required("spec.validations", NEEDS_ONE));
        errors.push(FieldError::required("spec.auditAnnotations", NEEDS_ONE));
        return errors;
    }
    let for_messages = environment.clone().without("authorizer");
    for (index, one) in spec.list("validations").iter().enumerate() {
        let path = format!("spec.validations[{index}]");
        errors.extend(validate_entry(&path, one, &environment, &for_messages));
    }
    errors.extend(validate_annotations(object, &environment));
    errors
}

/// Validates the fields common to both policy kinds. Non-empty `operations` restricts the rules.
pub(super) fn common(spec: &Value, operations: &[&str], with_conditions: bool) -> Vec<FieldError> {
    let mut errors =
        check::one_of("spec.failurePolicy", spec.text("failurePolicy"), &["Fail", "Ignore"]);
    if spec.has("paramKind") {
        errors.extend(validate_param_kind("spec.paramKind", spec.get_or_null("paramKind")));
    }
    let constraints = spec.get_or_null("matchConstraints");
    if constraints.is_null() {
        errors.push(FieldError::required("spec.matchConstraints", ""));
    } else {
        errors.extend(validate_match_resources("spec.matchConstraints", constraints));
        if constraints.list("resourceRules").is_empty() {
            errors.push(FieldError::required("spec.matchConstraints.resourceRules", ""));
        }
        errors.extend(validate_operations("spec.matchConstraints", constraints, operations));
    }
    if with_conditions {
        errors.extend(match_conditions("spec.matchConditions", spec, spec.has("paramKind")));
    }
    errors
}

/// Rejects rules with operations outside `operations`, unless that is empty.
pub(super) fn validate_operations(
    path: &str,
    resources: &Value,
    operations: &[&str],
) -> Vec<FieldError> {
    let path = format!("{path}.resourceRules.operations");
    let rules = resources.list("resourceRules").iter();
    let given = rules.flat_map(|rule| rule.list("operations")).filter(|_| !operations.is_empty());
    given
        .flat_map(|one| check::one_of(&path, one.as_str().unwrap_or_default(), operations))
        .collect()
}

/// Joins all messages about a name into one error.
fn name_error(path: &str, shown: &str, before: &str, wrong: &[String]) -> Option<FieldError> {
    let text = || format!("{before}{}", wrong.join(","));
    (!wrong.is_empty()).then(|| check::invalid(path, shown, &text()))
}

fn validate_param_kind(path: &str, kind: &Value) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let (path, given) = (at("apiVersion"), kind.text("apiVersion"));
    let mut errors = Vec::new();
    let (group, version) = given.split_once('/').unwrap_or(("", given));
    if given.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if version.contains('/') {
        let text = format!("unexpected GroupVersion string: {given}");
        errors.push(check::invalid(path, given, &text));
    } else {
        if !group.is_empty() {
            errors.extend(name_error(&path, group, "", &name::dns1123_subdomain(group)));
        }
        if version.is_empty() {
            errors.push(check::invalid(path, given, "version must be specified"));
        } else {
            errors.extend(name_error(&path, version, "", &name::dns1035_label(version)));
        }
    }
    let kind = kind.text("kind");
    if kind.is_empty() {
        errors.push(FieldError::required(at("kind"), ""));
    } else {
        let before = "may have mixed case, but should otherwise match: ";
        let wrong = name::dns1035_label(&kind.to_lowercase());
        errors.extend(name_error(&at("kind"), kind, before, &wrong));
    }
    errors
}

/// Validates a `MatchResources`.
fn validate_match_resources(path: &str, wanted: &Value) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let policies = &["Equivalent", "Exact"];
    let mut errors = check::one_of(&at("matchPolicy"), wanted.text("matchPolicy"), policies);
    for field in ["namespaceSelector", "objectSelector"] {
        errors.extend(check::label_selector(&at(field), wanted.get_or_null(field)));
    }
    for field in ["resourceRules", "excludeResourceRules"] {
        for (index, rule) in wanted.list(field).iter().enumerate() {
            let path = format!("{path}.{field}[{index}]");
            let names = rule.list("resourceNames");
            let repeated = Repeats::of(names, |one| one.as_str().unwrap_or_default().to_owned());
            for (index, one) in names.iter().enumerate() {
                let (path, text) =
                    (format!("{path}.resourceNames[{index}]"), one.as_str().unwrap_or_default());
                errors.extend(check::texts(&path, text, name::path_segment(text, false)));
                if repeated.at(index) {
                    errors.push(FieldError::duplicate(path, one));
                }
            }
            errors.extend(admission_rule::check(&path, rule));
        }
    }
    errors
}

/// Validates the variables and returns an environment that declares them. Each may refer to earlier
/// ones.
pub(super) fn variables(
    spec: &Value,
    declared: OptionalVars,
    errors: &mut Vec<FieldError>,
) -> Environment {
    let mut environment = declared.environment();
    for (index, variable) in spec.list("variables").iter().enumerate() {
        let at = |field: &str| format!("spec.variables[{index}].{field}");
        let (name, source) = (variable.text("name"), variable.text("expression"));
        if name.trim().is_empty() {
            errors.push(FieldError::required(at("name"), "name is not specified"));
        } else if !is_identifier(name) {
            errors.push(check::invalid(at("name"), name, "must be a valid CEL identifier"));
        }
        if source.trim().is_empty() {
            errors.push(FieldError::required(at("expression"), "expression is not specified"));
            continue;
        }
        let compiled = expression(&at("expression"), source, &environment, &[]);
        let ty = compiled.as_ref().map_or(Type::Dyn, |program| variable_type(program.result()));
        errors.extend(compiled.err());
        add_variable(&mut environment, name, ty);
    }
    environment
}

fn validate_entry(
    path: &str,
    one: &Value,
    environment: &Environment,
    for_messages: &Environment,
) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let mut errors = Vec::new();
    let source = one.text("expression");
    if source.trim().is_empty() {
        errors.push(FieldError::required(at("expression"), "expression is not specified"));
    } else {
        errors.extend(expression(&at("expression"), source, environment, &[Type::Bool]).err());
    }
    let made = one.text("messageExpression");
    if !made.trim().is_empty() {
        let path = at("messageExpression");
        errors.extend(expression(&path, made, for_messages, &[Type::Text]).err());
    } else if !made.is_empty() {
        let text = "must be non-empty if specified";
        errors.push(check::invalid(at("messageExpression"), made, text));
    }
    let message = one.text("message");
    if !message.is_empty() && message.trim().is_empty() {
        errors.push(check::invalid(at("message"), message, "must be non-empty if specified"));
    } else if message.trim().contains(['\n', '\r']) {
        errors.push(check::invalid(at("message"), message, "must not contain line breaks"));
    }
    if one.has("reason") {
        errors.extend(check::one_of(&at("reason"), one.text("reason"), REASONS));
    }
    errors
}

fn validate_annotations(object: &Value, environment: &Environment) -> Vec<FieldError> {
    let all = object.get_or_null("spec").list("auditAnnotations");
    let mut errors = Vec::new();
    if all.len() > ANNOTATIONS_MAX {
        let text = format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations");
        errors.push(FieldError::invalid("spec.auditAnnotations", &all.into(), &text));
    }
    let repeated = Repeats::by(all, "key");
    for (index, one) in all.iter().enumerate() {
        let at = |field: &str| format!("spec.auditAnnotations[{index}].{field}");
        let key = one.text("key");
        match object.get_or_null("metadata").text("name") {
            "" => {
                errors.push(check::invalid(at("key"), key, "requires metadata.name be non-empty"));
            }
            name => errors.extend(check::qualified_name(&at("key"), &format!("{name}/{key}"))),
        }
        let (path, source) = (at("valueExpression"), one.text("valueExpression").trim());
        if source.is_empty() {
            errors.push(FieldError::required(path, "valueExpression is not specified"));
        } else if source.len() > ANNOTATION_BYTES_MAX {
            let text = format!("must not exceed {ANNOTATION_BYTES_MAX} bytes in length");
            errors.push(FieldError::required(path, &text));
        } else {
            let wanted = [Type::Text, Type::Null];
            errors.extend(expression(&path, source, environment, &wanted).err());
        }
        if repeated.at(index) {
            errors.push(FieldError::duplicate(at("key"), &key.into()));
        }
    }
    errors
}

/// Checks the `spec` of a binding.
pub(super) fn binding(spec: &Value) -> Vec<FieldError> {
    let mut errors = reference(spec);
    let path = "spec.validationActions";
    let actions = spec.list("validationActions");
    let repeated = Repeats::of(actions, |one| one.as_str().unwrap_or_default().to_owned());
    for (index, action) in actions.iter().enumerate() {
        let path = format!("{path}[{index}]");
        errors.extend(check::one_of(&path, action.as_str().unwrap_or_default(), ACTIONS));
        if repeated.at(index) {
            errors.push(FieldError::duplicate(path, action));
        }
    }
    let has = |wanted: &str| actions.iter().any(|one| one == wanted);
    if has("Deny") && has("Warn") {
        let text = "must not contain both Deny and Warn (repeating the same validation failure \
                    information in the API response and headers serves no purpose)";
        errors.push(FieldError::invalid(path, &actions.into(), text));
    }
    if actions.is_empty() {
        errors.push(FieldError::required(path, "at least one validation action is required"));
    }
    errors
}

/// Validates the fields common to both binding kinds: the policy, `paramRef` and `matchResources`.
pub(super) fn reference(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    match spec.text("policyName") {
        "" => errors.push(FieldError::required("spec.policyName", "")),
        policy => errors.extend(check::dns_subdomain("spec.policyName", policy)),
    }
    if spec.has("paramRef") {
        errors.extend(validate_param_ref("spec.paramRef", spec.get_or_null("paramRef")));
    }
    if spec.has("matchResources") {
        errors.extend(validate_match_resources(
            "spec.matchResources",
            spec.get_or_null("matchResources"),
        ));
    }
    errors
}

fn validate_param_ref(path: &str, reference: &Value) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let (name, has_selector) = (reference.text("name"), reference.has("selector"));
    let both = "name and selector are mutually exclusive";
    let mut errors = Vec::new();
    if !name.is_empty() {
        errors.extend(check::texts(&at("name"), name, name::path_segment(name, false)));
        if has_selector {
            errors.push(FieldError::forbidden(at("name"), both));
        }
    }
    if has_selector {
        errors.extend(check::label_selector(&at("selector"), reference.get_or_null("selector")));
        if !name.is_empty() {
            errors.push(FieldError::forbidden(at("selector"), both));
        }
    }
    if name.is_empty() && !has_selector {
        errors.push(FieldError::required(path, "one of name or selector must be specified"));
    }
    let field = "parameterNotFoundAction";
    match reference.text(field) {
        "" => errors.push(FieldError::required(at(field), "")),
        action => errors.extend(check::one_of(&at(field), action, &["Deny", "Allow"])),
    }
    errors
}

/// Validates the type checking warnings in a status.
pub(super) fn status(status: &Value) -> Vec<FieldError> {
    let warnings = status.get_or_null("typeChecking").list("expressionWarnings");
    let mut errors = Vec::new();
    for (index, warning) in warnings.iter().enumerate() {
        for field in ["warning", "fieldRef"] {
            if warning.text(field).trim().is_empty() {
                let path = format!("status.typeChecking.expressionWarnings[{index}].{field}");
                errors.push(FieldError::required(path, ""));
            }
        }
    }
    errors
}
