//! DeviceTaintRules: taints that an administrator puts on the devices of any driver.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::{validate_label_field, validate_pool_name, validate_taint};
use crate::kinds::equality::bump_generation_for;
use crate::kinds::look::{EditFields as _, Look as _};
use crate::kinds::pod::volume_check::driver_name;
use crate::kinds::{conditions, keep_all_but_status};
use crate::strategy::Strategy;
use crate::{check, show};

const CONDITIONS_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct DeviceTaintRule;

impl Strategy for DeviceTaintRule {
    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        // Tolerations count from the time at which the present effect began.
        let (taint, before) = (object.child("spec").child("taint"), &old["spec"]["taint"]);
        if taint["effect"] != before["effect"] && taint["timeAdded"] == before["timeAdded"] {
            taint.drop_field("timeAdded");
        }
        bump_generation_for("spec", object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        keep_all_but_status(object, old);
    }

    fn stamp_times(&self, object: &mut Value, _old: &Value, now: Timestamp) {
        object.child("spec").child("taint").default_text("timeAdded", &now.to_string());
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let (selector, mut errors) = (&object["spec"]["deviceSelector"], Vec::new());
        if let Some(driver) = selector["driver"].as_str() {
            errors.extend(driver_name(driver, "spec.deviceSelector.driver"));
        }
        if let Some(pool) = selector["pool"].as_str() {
            errors.extend(validate_pool_name(pool, "spec.deviceSelector.pool"));
        }
        if selector.has("device") {
            errors.extend(validate_label_field(selector, "spec.deviceSelector", "device"));
        }
        errors.extend(validate_taint(&object["spec"]["taint"], "spec.taint"));
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        match object["status"].list("conditions").len() {
            0..=CONDITIONS_MAX => conditions::validate(&object["status"], "status"),
            count => vec![check::too_many("status.conditions", count, CONDITIONS_MAX)],
        }
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let taint = &object["spec"]["taint"];
        let [key, value, effect] = ["key", "value", "effect"].map(|field| taint.text(field).into());
        let added = show::since(&taint["timeAdded"], now).into();
        vec![show::name(object), key, value, effect, added, show::age(object, now)]
    }
}
