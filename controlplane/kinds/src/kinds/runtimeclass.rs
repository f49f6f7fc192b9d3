//! Validation and table rows for node.k8s.io/v1 RuntimeClass. `handler` is immutable.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::look::{Look, Repeats};
use super::pod::{placement_check, resource_check};
use super::show;
use crate::strategy::Strategy;

/// The strategy for RuntimeClasses.
#[derive(Debug)]
pub(crate) struct RuntimeClass;

impl Strategy for RuntimeClass {
    fn may_create_on_update(&self) -> bool {
        true
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = check::dns_label("handler", object.text("handler"));
        let overhead = json!({"limits": object.get_or_null("overhead").get_or_null("podFixed")});
        errors.extend(resource_check::container(&overhead, &BTreeSet::new(), "overhead"));
        let scheduling = object.get_or_null("scheduling");
        errors.extend(check::labels("scheduling.nodeSelector", scheduling, "nodeSelector"));
        errors
            .extend(placement_check::tolerations(scheduling, "scheduling.tolerations.tolerations"));
        let all = scheduling.list("tolerations");
        let repeats = Repeats::of(all, ToString::to_string);
        let repeated = all.iter().enumerate().filter(|(index, _)| repeats.at(*index));
        errors.extend(repeated.map(|(index, one)| {
            FieldError::duplicate(format!("scheduling.tolerations[{index}]"), one)
        }));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        errors.extend(check::immutable("handler", &object["handler"], &old["handler"]));
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![show::name(object), object.text("handler").into(), show::age(object, now)]
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}
