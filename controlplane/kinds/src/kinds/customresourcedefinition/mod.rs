//! The strategy for apiextensions.k8s.io/v1 CustomResourceDefinition.
//!
//! Names are accepted later, by `status`. The custom resources themselves are in `crate::custom`.

mod check;
mod rules;
mod schema;
pub mod status;
mod structural;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use super::show;
use crate::strategy::Strategy;

/// Keeps a CRD until its custom resources are deleted.
pub(crate) const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// The strategy for CustomResourceDefinitions.
#[derive(Debug)]
pub(crate) struct CustomResourceDefinition;

impl Strategy for CustomResourceDefinition {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        let names = spec.child("names");
        let kind = names.text("kind").to_owned();
        if !kind.is_empty() {
            names.default_text("singular", &kind.to_lowercase());
            names.default_text("listKind", &format!("{kind}List"));
        }
        spec.default_to("conversion", json!({"strategy": "None"}));
        let given = &spec["conversion"]["webhook"];
        if !given.has("clientConfig") && !given.has("conversionReviewVersions") {
            spec.child("conversion").drop_field("webhook");
        }
        let webhook = spec.child("conversion").child_if("webhook");
        let config = webhook.and_then(|webhook| webhook.child_if("clientConfig"));
        if let Some(service) = config.and_then(|config| config.child_if("service")) {
            service.default_to("port", 443);
        }
        if object.get_or_null("status").list("storedVersions").is_empty() {
            let stored = stored_version(object);
            object.child("status").put("storedVersions", stored.map(|name| json!([name])));
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        let stored = stored_version(object).map(|name| json!([name]));
        let status = json!({
            "conditions": null,
            "acceptedNames": {"plural": "", "kind": ""},
            "storedVersions": stored,
        });
        object.put("status", status);
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        bump_generation_for("spec", object, old);
        if let Some(stored) = stored_version(object) {
            let mut all = object.get_or_null("status").list("storedVersions").to_vec();
            if !all.iter().any(|one| *one == stored) {
                all.push(stored.into());
                object.child("status").put("storedVersions", all);
            }
        }
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        check::definition(object, None)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::definition(object, Some(old))
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let accepted = object.get_or_null("status").get_or_null("acceptedNames");
        check::names("status.acceptedNames", accepted)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let before = old.map(schema::unknown_formats).unwrap_or_default();
        let new = schema::unknown_formats(object).into_iter().filter(|one| !before.contains(one));
        new.map(|format| format!("unrecognized format {format:?}")).collect()
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let served = spec.list("versions").iter().filter(|one| one.flag("served"));
        let label = |one: &Value| {
            let stored = if one.flag("storage") { "(storage)" } else { "" };
            format!("{}{stored}", one.text("name"))
        };
        let mut versions: Vec<String> = served.map(label).collect();
        versions.sort();
        let names = spec.get_or_null("names");
        let short = names.list("shortNames").iter().filter_map(Value::as_str);
        vec![
            show::name(object),
            spec.text("scope").into(),
            versions.join(",").into(),
            object.get_or_null("metadata").text("creationTimestamp").into(),
            spec.text("group").into(),
            names.text("kind").into(),
            short.collect::<Vec<_>>().join(",").into(),
            status::is_true(object, "Established").into(),
        ]
    }

    fn begin_deletion(&self, object: &mut Value, now: Timestamp) -> bool {
        let mut finalizers = object.get_or_null("metadata").list("finalizers").to_vec();
        if !finalizers.iter().any(|one| *one == FINALIZER) {
            finalizers.push(FINALIZER.into());
            object.child("metadata").put("finalizers", finalizers);
        }
        status::set(object, &status::PENDING, now);
        true
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

/// The name of the storage version.
fn stored_version(object: &Value) -> Option<String> {
    let versions = object.get_or_null("spec").list("versions");
    versions.iter().find(|one| one.flag("storage")).map(|one| one.text("name").to_owned())
}
