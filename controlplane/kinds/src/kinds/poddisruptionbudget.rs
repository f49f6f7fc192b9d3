//! Validation and table rows for policy/v1 PodDisruptionBudget. `minAvailable` and `maxUnavailable`
//! are mutually exclusive.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::equality::bump_generation_for;
use super::golang;
use super::look::{EditFields, Look};
use super::show;
use super::template;
use crate::strategy::Strategy;

/// The strategy for PodDisruptionBudgets.
#[derive(Debug)]
pub(crate) struct PodDisruptionBudget;

impl Strategy for PodDisruptionBudget {
    fn prepare_create(&self, object: &mut Value) {
        let status = json!({"currentHealthy": 0, "desiredHealthy": 0,
            "disruptionsAllowed": 0, "expectedPods": 0});
        object.put("status", status);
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
        let spec = object.get_or_null("spec");
        let mut errors = Vec::new();
        let bounds = ["minAvailable", "maxUnavailable"];
        if bounds.iter().all(|bound| spec.has(bound)) {
            let shown = golang::compact("PodDisruptionBudgetSpec", spec);
            let detail = "minAvailable and maxUnavailable cannot be both set";
            errors.push(FieldError::invalid_text("spec", &shown, detail));
        }
        for bound in bounds {
            let value = spec.get_or_null(bound);
            let path = format!("spec.{bound}");
            errors.extend(check::count_or_percent(&path, value));
            if super::deployment::percent(value).is_some_and(|percent| percent > 100) {
                let detail = "must not be greater than 100%";
                errors.push(FieldError::invalid(path, value, detail));
            }
        }
        errors.extend(check::label_selector("spec.selector", spec.get_or_null("selector")));
        if spec.has("unhealthyPodEvictionPolicy") {
            let policies = ["AlwaysAllow", "IfHealthyBudget"];
            let policy = spec.text("unhealthyPodEvictionPolicy");
            errors.extend(check::one_of("spec.unhealthyPodEvictionPolicy", policy, &policies));
        }
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let counts = ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"];
        let mut errors = super::conditions::validate(&object["status"], "status");
        errors.extend(template::counts(&object["status"], &counts));
        errors
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        check::path_segment_name(name, prefix)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let bound = |field: &str| match spec.get_or_null(field) {
            Value::Null => Value::from("N/A"),
            Value::String(percent) => percent.clone().into(),
            number => number.to_string().into(),
        };
        vec![
            show::name(object),
            bound("minAvailable"),
            bound("maxUnavailable"),
            status.int("disruptionsAllowed").into(),
            show::age(object, now),
        ]
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}
