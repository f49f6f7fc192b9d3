//! Strategies for validating and mutating admission policies and their bindings
//! (admissionregistration.k8s.io/v1).
//!
//! An update that leaves the match conditions unchanged does not revalidate them.

mod check;
mod mutations;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::equality::bump_generation_for;
use super::look::{EditFields, Look, same};
use super::show;
use crate::strategy::Strategy;

/// The strategy for admission policies.
#[derive(Debug)]
pub(crate) struct AdmissionPolicy {
    /// Whether this is MutatingAdmissionPolicy.
    pub(crate) is_mutating: bool,
}

/// The strategy for admission policy bindings.
#[derive(Debug)]
pub(crate) struct AdmissionPolicyBinding {
    /// Whether this is MutatingAdmissionPolicyBinding.
    pub(crate) is_mutating: bool,
}

/// Defaults a `MatchResources`.
fn default_match(resources: &mut Value) {
    resources.default_to("matchPolicy", "Equivalent");
    resources.default_to("namespaceSelector", json!({}));
    resources.default_to("objectSelector", json!({}));
    for field in ["resourceRules", "excludeResourceRules"] {
        for rule in resources.items_mut(field) {
            rule.default_to("scope", "*");
        }
    }
}

impl AdmissionPolicy {
    fn check(&self, object: &Value, with_conditions: bool) -> Vec<FieldError> {
        if self.is_mutating {
            mutations::policy(object.get_or_null("spec"), with_conditions)
        } else {
            check::policy(object, with_conditions)
        }
    }
}

impl Strategy for AdmissionPolicy {
    fn default(&self, object: &mut Value) {
        let Some(spec) = object.child_if("spec") else { return };
        spec.default_to("failurePolicy", "Fail");
        if let Some(constraints) = spec.child_if("matchConstraints") {
            default_match(constraints);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        if !self.is_mutating {
            object.put("status", json!({}));
        }
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        bump_generation_for("spec", object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        self.check(object, true)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let of =
            |object: &Value, field: &str| object.get_or_null("spec").get_or_null(field).clone();
        let is_new = ["paramKind", "matchConditions"]
            .iter()
            .any(|field| !same(&of(object, field), &of(old, field)));
        self.check(object, is_new)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        check::status(object.get_or_null("status"))
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let kind = spec.get_or_null("paramKind");
        let kind = if kind.is_null() {
            "<unset>".to_owned()
        } else {
            format!("{}/{}", kind.text("apiVersion"), kind.text("kind"))
        };
        let count = spec.list(if self.is_mutating { "mutations" } else { "validations" }).len();
        vec![show::name(object), count.into(), kind.into(), show::age(object, now)]
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

impl Strategy for AdmissionPolicyBinding {
    fn default(&self, object: &mut Value) {
        let spec = object.child_if("spec");
        if let Some(resources) = spec.and_then(|spec| spec.child_if("matchResources")) {
            default_match(resources);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("spec", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = object.get_or_null("spec");
        if self.is_mutating { mutations::binding(spec) } else { check::binding(spec) }
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let reference = spec.get_or_null("paramRef");
        let shown = match (reference.text("namespace"), reference.text("name")) {
            _ if reference.is_null() => "<unset>".to_owned(),
            (_, "") => show::selector(reference.get_or_null("selector")),
            ("", name) => format!("*/{name}"),
            (namespace, name) => format!("{namespace}/{name}"),
        };
        let policy = spec.text("policyName").into();
        vec![show::name(object), policy, shown.into(), show::age(object, now)]
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::set_fields;

    const POLICY: AdmissionPolicy = AdmissionPolicy { is_mutating: false };
    const BINDING: AdmissionPolicyBinding = AdmissionPolicyBinding { is_mutating: false };

    fn policy(change: &Value) -> Value {
        let mut spec = json!({
            "matchConstraints": {"resourceRules": [{"apiGroups": ["apps"], "apiVersions": ["v1"],
                "operations": ["CREATE"], "resources": ["deployments"]}]},
            "variables": [{"name": "few", "expression": "object.spec.replicas < 5"}],
            "validations": [{"expression": "variables.few"}],
        });
        set_fields(&mut spec, change);
        let mut object = json!({"metadata": {"name": "p.example.com"}, "spec": spec});
        POLICY.default(&mut object);
        object
    }

    fn errors(change: &Value) -> Vec<String> {
        POLICY.validate_create(&policy(change)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn invalid_policies_get_upstream_messages() {
        assert_eq!(errors(&json!({})), [""; 0]);
        let unknown =
            "ERROR: <input>:1:10: undefined field 'many'\n | variables.many\n | .........^";
        for (change, wanted) in [
            (json!({"validations": []}), vec![
                "spec.validations: Required value: validations or auditAnnotations must contain at least one item".to_owned(),
                "spec.auditAnnotations: Required value: validations or auditAnnotations must contain at least one item".to_owned(),
            ]),
            (json!({"validations": [{"expression": "variables.many"}]}), vec![
                format!("spec.validations[0].expression: Invalid value: \"variables.many\": compilation failed: {unknown}"),
            ]),
            (json!({"validations": [{"expression": "1", "message": "a\nb", "reason": "Odd"}]}), vec![
                "spec.validations[0].expression: Invalid value: \"1\": must evaluate to bool but got int".into(),
                "spec.validations[0].message: Invalid value: \"a\\nb\": must not contain line breaks".into(),
                "spec.validations[0].reason: Unsupported value: \"Odd\": supported values: \"Forbidden\", \"Invalid\", \"RequestEntityTooLarge\"".into(),
            ]),
            (json!({"variables": [{"name": "if", "expression": "1"}], "validations": [{"expression": "true"}]}), vec![
                "spec.variables[0].name: Invalid value: \"if\": must be a valid CEL identifier".into(),
            ]),
            (json!({"auditAnnotations": [{"key": "k", "valueExpression": "1"}]}), vec![
                "spec.auditAnnotations[0].valueExpression: Invalid value: \"1\": must evaluate to one of [string null_type] but got int".into(),
            ]),
            (json!({"matchConditions": [{"name": "a", "expression": "has(request.nothing)"}]}), vec![
                "spec.matchConditions[0].expression: Invalid value: \"has(request.nothing)\": compilation failed: ERROR: <input>:1:4: undefined field 'nothing'\n | has(request.nothing)\n | ...^".into(),
            ]),
            (json!({"paramKind": {"apiVersion": "a/b/c", "kind": "K!"}}), vec![
                "spec.paramKind.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c".into(),
                "spec.paramKind.kind: Invalid value: \"K!\": may have mixed case, but should otherwise match: a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')".into(),
            ]),
        ] {
            assert_eq!(errors(&change), wanted, "{change}");
        }
        // Stored conditions stay valid while they are unchanged.
        let old = policy(&json!({"matchConditions": [{"name": "a", "expression": "nothing"}]}));
        assert_eq!(POLICY.validate_update(&old, &old), []);
        assert_eq!(POLICY.validate_update(&old, &policy(&json!({}))).len(), 1);
    }

    #[test]
    fn invalid_bindings_get_upstream_messages() {
        let errors = |spec: Value| -> Vec<String> {
            let found = BINDING.validate_create(&json!({"spec": spec}));
            found.iter().map(ToString::to_string).collect()
        };
        let fine = json!({"policyName": "p", "validationActions": ["Deny", "Audit"],
            "paramRef": {"name": "x", "parameterNotFoundAction": "Deny"}});
        assert_eq!(errors(fine), [""; 0]);
        assert_eq!(
            errors(
                json!({"validationActions": ["Deny", "Warn", "Warn"], "paramRef": {"selector": {}}})
            ),
            [
                "spec.policyName: Required value",
                "spec.paramRef.parameterNotFoundAction: Required value",
                "spec.validationActions[2]: Duplicate value: \"Warn\"",
                "spec.validationActions: Invalid value: [\"Deny\",\"Warn\",\"Warn\"]: must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)",
            ]
        );
        let row = |spec: Value| BINDING.row(&json!({"spec": spec}), Timestamp::UNIX_EPOCH);
        assert_eq!(row(json!({"policyName": "p"}))[1..3], [json!("p"), json!("<unset>")]);
        assert_eq!(row(json!({"paramRef": {"name": "x"}}))[2], "*/x");
    }
}
