//! StorageVersionMigrations: requests to write all objects of a resource again.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::{Value, json};

use super::conditions::{self, is_true};
use super::look::{EditFields as _, Look as _};
use super::{check, show};
use crate::strategy::Strategy;

#[derive(Debug)]
pub(crate) struct StorageVersionMigration;

impl Strategy for StorageVersionMigration {
    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        super::keep_all_but_status(object, old);
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::unchanged("spec", object, old)
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        const PATH: &str = "spec.resource.resource";
        let target = &object["spec"]["resource"];
        let mut errors = match target.text("resource") {
            "" => vec![FieldError::required(PATH, "resource is required to be set")],
            plural => check::texts(PATH, plural, name::dns1035_label(plural)),
        };
        if !target.text("group").is_empty() {
            errors.extend(check::dns_subdomain("spec.resource.group", target.text("group")));
        }
        errors
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        const PATH: &str = "status.resourceVersion";
        let (status, before) = (&object["status"], &old["status"]);
        let mut errors = conditions::validate(status, "status");
        let version = status.text("resourceVersion");
        if version.starts_with('0') || !version.bytes().all(|it| it.is_ascii_digit()) {
            errors.push(check::invalid(
                PATH,
                version,
                &format!("resource version is not well formed: {version}"),
            ));
        }
        if before.has("resourceVersion") {
            errors.extend(check::immutable(PATH, &version.into(), &before["resourceVersion"]));
        }
        let is_undone = |end| is_true(before, end) && !is_true(status, end);
        let faults = [
            (
                is_true(status, "Succeeded") && is_true(status, "Failed"),
                "Both success and failed conditions cannot be true at the same time",
            ),
            (is_undone("Succeeded"), "Success condition cannot be set to false once it is true"),
            (is_undone("Failed"), "Failed condition cannot be set to false once it is true"),
        ];
        for (_, detail) in faults.iter().filter(|it| it.0) {
            errors.push(FieldError::invalid("status.conditions", &status["conditions"], detail));
        }
        errors
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let target = &object["spec"]["resource"];
        let resource = format!("{}.{}", target.text("resource"), target.text("group"));
        let holding =
            object["status"].list("conditions").iter().filter(|it| it["status"] == "True");
        let state = holding
            .map(|it| it.text("type"))
            .rfind(|it| matches!(*it, "Running" | "Failed" | "Succeeded"));
        vec![
            show::name(object),
            resource.trim_end_matches('.').into(),
            state.unwrap_or("Unknown").into(),
        ]
    }
}
