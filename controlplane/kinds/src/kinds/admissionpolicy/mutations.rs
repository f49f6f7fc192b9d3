//! Validation of MutatingAdmissionPolicies and their bindings.

use kijabi_cel::Environment;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check::{common, reference, validate_operations, variables};
use crate::admission_env::{OptionalVars, mutation_type};
use crate::check;
use crate::kinds::admission_expression::expression;
use crate::kinds::look::Look as _;

/// `DELETE` is absent: there is no object to mutate.
const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "UPDATE"];

/// Validates a policy's `spec`. Match conditions are checked only `with_conditions`.
pub(super) fn policy(spec: &Value, with_conditions: bool) -> Vec<FieldError> {
    let mut errors = common(spec, OPERATIONS, with_conditions);
    let declared = OptionalVars { params: spec.has("paramKind"), authorizer: true };
    let environment = variables(spec, declared, &mut errors).with_patches();
    for (index, one) in spec.list("mutations").iter().enumerate() {
        errors.extend(validate_mutation(&format!("spec.mutations[{index}]"), one, &environment));
    }
    if spec.list("mutations").is_empty() {
        let text = "mutations must contain at least one item";
        errors.push(FieldError::required("spec.mutations", text));
    }
    let path = "spec.reinvocationPolicy";
    match spec.text("reinvocationPolicy") {
        "" => errors.push(FieldError::required(path, "")),
        policy => errors.extend(check::one_of(path, policy, &["IfNeeded", "Never"])),
    }
    errors
}

fn validate_mutation(path: &str, one: &Value, environment: &Environment) -> Vec<FieldError> {
    let at = |field: &str| format!("{path}.{field}");
    let kind = one.text("patchType");
    let (own, other) = match kind {
        "" => return vec![FieldError::required(at("patchType"), "")],
        "JSONPatch" => ("jsonPatch", "applyConfiguration"),
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
        other => {
            return check::one_of(&at("patchType"), other, &["ApplyConfiguration", "JSONPatch"]);
        }
    };
    let mut errors = Vec::new();
    let source = one.get_or_null(own).text("expression").trim();
    let place = at(&format!("{own}.expression"));
    if !one.has(own) {
        let text = format!("must be specified when patchType is {kind}");
        errors.push(FieldError::required(at(own), &text));
    } else if source.is_empty() {
        errors.push(FieldError::required(place, ""));
    } else {
        let wanted = mutation_type(own == "jsonPatch");
        errors.extend(expression(&place, source, environment, &[wanted]).err());
    }
    if one.has(other) {
        let text = format!("must not be specified when patchType is {kind}");
        errors.push(check::invalid(at(other), &format!("{{{other}}}"), &text));
    }
    errors
}

/// Checks the `spec` of a binding.
pub(super) fn binding(spec: &Value) -> Vec<FieldError> {
    let mut errors = reference(spec);
    errors.extend(validate_operations(
        "spec.matchResources",
        spec.get_or_null("matchResources"),
        OPERATIONS,
    ));
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_mutations_get_upstream_messages() {
        let errors = |mutation: Value| -> Vec<String> {
            let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
                "resources": ["pods"]});
            let spec = json!({"failurePolicy": "Fail", "reinvocationPolicy": "Never",
                "matchConstraints": {"matchPolicy": "Exact", "resourceRules": [rule]},
                "mutations": [mutation]});
            policy(&spec, true).iter().map(ToString::to_string).collect()
        };
        let apply = |source: &str| {
            json!({"patchType": "ApplyConfiguration",
            "applyConfiguration": {"expression": source}})
        };
        let patch =
            |source: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": source}});
        for fine in [
            apply("Object{metadata: Object.metadata{labels: {'a': object.metadata.name}}}"),
            patch(
                "[JSONPatch{op: 'add', path: '/spec/x/' + jsonpatch.escapeKey('a/b'), value: 1}]",
            ),
            patch("[JSONPatch{op: 'add', path: '/spec', value: Object.spec{replicas: 1}}]"),
        ] {
            assert_eq!(errors(fine.clone()), [""; 0], "{fine}");
        }
        assert_eq!(
            errors(apply("{'a': 1}")),
            [
                "spec.mutations[0].applyConfiguration.expression: Invalid value: \"{'a': 1}\": must evaluate to Object but got map(string, int)"
            ]
        );
        assert_eq!(
            errors(patch("[JSONPatch{op: 1}]")),
            [
                "spec.mutations[0].jsonPatch.expression: Invalid value: \"[JSONPatch{op: 1}]\": compilation failed: ERROR: <input>:1:14: expected type of field 'op' is 'string' but provided type is 'int'\n | [JSONPatch{op: 1}]\n | .............^"
            ]
        );
        assert_eq!(
            errors(json!({"patchType": "JSONPatch", "applyConfiguration": {"expression": "1"}})),
            [
                "spec.mutations[0].jsonPatch: Required value: must be specified when patchType is JSONPatch",
                "spec.mutations[0].applyConfiguration: Invalid value: \"{applyConfiguration}\": must not be specified when patchType is JSONPatch",
            ]
        );
    }
}
