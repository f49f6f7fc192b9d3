//! Defaults, validation and table rows for core/v1 PodTemplate, which has a top-level `template`
//! and no `spec`.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use super::pod::{self, defaults};
use super::show;
use crate::strategy::Strategy;

/// The strategy for PodTemplates.
#[derive(Debug)]
pub(crate) struct PodTemplate;

impl Strategy for PodTemplate {
    fn default(&self, object: &mut Value) {
        defaults::template(object.child("template"));
    }

    fn prepare_create(&self, object: &mut Value) {
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("template", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        pod::check::template(object.get_or_null("template"), "template")
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        if old.is_some_and(|old| old["template"] == object["template"]) {
            return Vec::new();
        }
        pod::warning::template(&object["template"], "template.")
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let template = object.get_or_null("template");
        let (names, images) = show::containers(template.get_or_null("spec"));
        let labels = show::labels(template.get_or_null("metadata"), "labels");
        vec![show::name(object), names.into(), images.into(), labels.into()]
    }
}
