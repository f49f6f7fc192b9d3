//! Validation and table rows for storage.k8s.io/v1 VolumeAttributesClass.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::look::{Look, same};
use super::show;
use super::storageclass::{parameters, provisioner};
use crate::strategy::Strategy;

/// The strategy for VolumeAttributesClasses.
#[derive(Debug)]
pub(crate) struct VolumeAttributesClass;

impl Strategy for VolumeAttributesClass {
    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = provisioner(object.text("driverName"), "driverName");
        errors.extend(parameters(object));
        if object.size("parameters") == 0 {
            let detail = "must contain at least one key/value pair";
            errors.push(FieldError::required("parameters", detail));
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors: Vec<_> = ["driverName", "parameters"]
            .into_iter()
            .filter(|field| !same(object.get_or_null(field), old.get_or_null(field)))
            .map(|field| {
                FieldError::forbidden(field, &format!("updates to {field} are forbidden."))
            })
            .collect();
        errors.extend(self.validate_create(object));
        errors
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![show::name(object), object.text("driverName").into(), show::age(object, now)]
    }
}
