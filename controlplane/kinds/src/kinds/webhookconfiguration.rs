//! Defaults, validation and table rows for mutating and validating webhook configurations
//! (admissionregistration.k8s.io/v1).
//!
//! A newer rule applies to an update only if the old object already satisfied it.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::{Value, json};

use super::admission_expression::match_conditions;
use super::equality::bump_generation_for;
use super::look::{EditFields, Look, Repeats};
use super::{admission_rule, check, client_config, show};
use crate::strategy::Strategy;

const NO_SIDE_EFFECTS: &[&str] = &["None", "NoneOnDryRun"];
const SIDE_EFFECTS: &[&str] = &["None", "NoneOnDryRun", "Some", "Unknown"];

/// The strategy for webhook configurations.
#[derive(Debug)]
pub(crate) struct WebhookConfiguration {
    /// Whether this is MutatingWebhookConfiguration.
    pub(crate) is_mutating: bool,
}

/// Which of the newer rules are enforced.
#[derive(Clone, Copy, Debug)]
struct ValidationOptions {
    no_side_effects: bool,
    known_version: bool,
    unique_names: bool,
}

impl Strategy for WebhookConfiguration {
    fn default(&self, object: &mut Value) {
        for hook in object.items_mut("webhooks") {
            hook.default_to("failurePolicy", "Fail");
            hook.default_to("matchPolicy", "Equivalent");
            hook.default_to("namespaceSelector", json!({}));
            hook.default_to("objectSelector", json!({}));
            hook.default_to("timeoutSeconds", 10);
            if self.is_mutating {
                hook.default_to("reinvocationPolicy", "Never");
            }
            for rule in hook.items_mut("rules") {
                rule.default_to("scope", "*");
            }
            let config = hook.child_if("clientConfig");
            if let Some(service) = config.and_then(|config| config.child_if("service")) {
                service.default_to("port", 443);
            }
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("webhooks", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let all =
            ValidationOptions { no_side_effects: true, known_version: true, unique_names: true };
        self.check(object, None, all)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let hooks = old.list("webhooks");
        let names = Repeats::by(hooks, "name");
        let kept = ValidationOptions {
            no_side_effects: hooks
                .iter()
                .all(|hook| NO_SIDE_EFFECTS.contains(&hook.text("sideEffects"))),
            known_version: hooks.iter().all(|hook| {
                let versions = hook.list("admissionReviewVersions");
                versions.is_empty() || versions.iter().any(client_config::is_known_version)
            }),
            unique_names: (0..hooks.len()).all(|at| !names.at(at)),
        };
        self.check(object, Some(old), kept)
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![show::name(object), object.list("webhooks").len().into(), show::age(object, now)]
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

impl WebhookConfiguration {
    fn check(
        &self,
        object: &Value,
        old: Option<&Value>,
        options: ValidationOptions,
    ) -> Vec<FieldError> {
        let hooks = object.list("webhooks");
        let conditions = |object: &Value| -> Vec<Value> {
            let hooks = object.list("webhooks").iter();
            hooks.map(|hook| hook.get_or_null("matchConditions").clone()).collect()
        };
        let same_conditions = old.is_some_and(|old| conditions(old) == conditions(object));
        let names = Repeats::by(hooks, "name");
        let mut errors = Vec::new();
        for (index, hook) in hooks.iter().enumerate() {
            let path = format!("webhooks[{index}]");
            errors.extend(self.hook(&path, hook, options));
            if !same_conditions {
                let path = format!("{path}.matchConditions");
                errors.extend(match_conditions(&path, hook, false));
            }
            errors.extend(client_config::review_versions(
                &format!("{path}.admissionReviewVersions"),
                hook.get_or_null("admissionReviewVersions"),
                "must specify one of v1, v1beta1",
                options.known_version,
            ));
            if options.unique_names && names.at(index) && !hook.text("name").is_empty() {
                let name = hook.get_or_null("name");
                errors.push(FieldError::duplicate(format!("{path}.name"), name));
            }
        }
        errors
    }

    fn hook(&self, path: &str, hook: &Value, options: ValidationOptions) -> Vec<FieldError> {
        let at = |field: &str| format!("{path}.{field}");
        let word = |field: &str, words: &[&str]| match hook.get_or_null(field) {
            Value::Null => Vec::new(),
            _ => check::one_of(&at(field), hook.text(field), words),
        };
        let mut errors = validate_full_name(&at("name"), hook.text("name"));
        for (index, rule) in hook.list("rules").iter().enumerate() {
            errors.extend(admission_rule::check(&format!("{path}.rules[{index}]"), rule));
        }
        errors.extend(word("failurePolicy", &["Fail", "Ignore"]));
        errors.extend(word("matchPolicy", &["Equivalent", "Exact"]));
        let effects = if options.no_side_effects { NO_SIDE_EFFECTS } else { SIDE_EFFECTS };
        if !hook.has("sideEffects") {
            let text = format!("must specify one of {}", effects.join(", "));
            errors.push(FieldError::required(at("sideEffects"), &text));
        }
        errors.extend(word("sideEffects", effects));
        if let Some(seconds) = hook.int_opt("timeoutSeconds").filter(|one| !(1..=30).contains(one))
        {
            let text = "the timeout value must be between 1 and 30 seconds";
            errors.push(FieldError::invalid(at("timeoutSeconds"), &seconds.into(), text));
        }
        for field in ["namespaceSelector", "objectSelector"] {
            errors.extend(check::label_selector(&at(field), hook.get_or_null(field)));
        }
        if self.is_mutating {
            errors.extend(word("reinvocationPolicy", &["IfNeeded", "Never"]));
        }
        errors.extend(client_config::errors(&at("clientConfig"), hook.get_or_null("clientConfig")));
        errors
    }
}

/// A webhook's name must be fully qualified.
fn validate_full_name(path: &str, name: &str) -> Vec<FieldError> {
    let wrong = name::dns1123_subdomain(name);
    if name.is_empty() {
        vec![FieldError::required(path, "")]
    } else if !wrong.is_empty() {
        vec![check::invalid(path, name, &wrong.join(","))]
    } else if name.split('.').count() < 3 {
        let text = "should be a domain with at least three segments separated by dots";
        vec![check::invalid(path, name, text)]
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MUTATING: WebhookConfiguration = WebhookConfiguration { is_mutating: true };

    fn hook() -> Value {
        json!({"name": "a.b.c", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"url": "https://a"}})
    }

    fn errors(object: &Value, old: Option<&Value>) -> Vec<String> {
        let errors = match old {
            None => MUTATING.validate_create(object),
            Some(old) => MUTATING.validate_update(object, old),
        };
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn invalid_webhooks_get_upstream_messages() {
        let none: [&str; 0] = [];
        assert_eq!(errors(&json!({"webhooks": [hook()]}), None), none);
        let mut bad = json!({"name": "a.b", "failurePolicy": "x", "timeoutSeconds": 31,
            "reinvocationPolicy": "x", "clientConfig": {}, "admissionReviewVersions": ["v9", "v9"]});
        let wanted = [
            r#"webhooks[0].name: Invalid value: "a.b": should be a domain with at least three segments separated by dots"#,
            r#"webhooks[0].failurePolicy: Unsupported value: "x": supported values: "Fail", "Ignore""#,
            "webhooks[0].sideEffects: Required value: must specify one of None, NoneOnDryRun",
            "webhooks[0].timeoutSeconds: Invalid value: 31: the timeout value must be between 1 and 30 seconds",
            r#"webhooks[0].reinvocationPolicy: Unsupported value: "x": supported values: "IfNeeded", "Never""#,
            "webhooks[0].clientConfig: Required value: exactly one of url or service is required",
            r#"webhooks[0].admissionReviewVersions[1]: Invalid value: "v9": duplicate version"#,
            r#"webhooks[0].admissionReviewVersions: Invalid value: ["v9","v9"]: must include at least one of v1, v1beta1"#,
        ];
        assert_eq!(errors(&json!({"webhooks": [bad.clone()]}), None), wanted);
        bad = json!({"webhooks": [hook(), hook()]});
        assert_eq!(errors(&bad, None), [r#"webhooks[1].name: Duplicate value: "a.b.c""#]);
    }

    #[test]
    fn an_update_may_leave_what_was_allowed_before() {
        let with = |effects: &str| {
            let mut hook = hook();
            hook["sideEffects"] = effects.into();
            json!({"webhooks": [hook]})
        };
        assert_eq!(errors(&with("Unknown"), Some(&with("None"))).len(), 1);
        assert_eq!(errors(&with("Unknown"), Some(&with("Some"))).len(), 0);
    }
}
