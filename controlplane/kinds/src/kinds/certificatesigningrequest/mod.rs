//! The strategy for certificates.k8s.io/v1 CertificateSigningRequest.
//!
//! `/approval` writes the conditions, `/status` writes the certificate and the conditions other
//! than approval, and the main resource writes neither.

mod check;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::look::{EditFields, Look};
use super::{check as common, show};
use crate::strategy::Strategy;
use check::Endpoint;
pub(crate) use check::signer_name;

const APPROVED: &str = "Approved";
const DENIED: &str = "Denied";
const FAILED: &str = "Failed";

/// The strategy for CertificateSigningRequests.
#[derive(Debug)]
pub(crate) struct CertificateSigningRequest;

impl Strategy for CertificateSigningRequest {
    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
    }

    fn record_requester(&self, object: &mut Value, user_info: &Value) {
        let spec = object.child("spec");
        for field in ["username", "uid", "groups", "extra"] {
            spec.copy_field(field, user_info);
        }
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
        for decision in [APPROVED, DENIED] {
            keep_conditions(object, old, decision);
        }
    }

    fn stamp_times(&self, object: &mut Value, old: &Value, now: Timestamp) {
        let before = conditions(old);
        let Some(status) = object.child_if("status") else { return };
        for one in status.items_mut("conditions") {
            one.default_text("lastUpdateTime", &now.to_string());
            let same = |other: &&Value| {
                other.text("type") == one.text("type")
                    && other.text("status") == one.text("status")
                    && !other.text("lastTransitionTime").is_empty()
            };
            let since = before.iter().find(same).map(|other| other.text("lastTransitionTime"));
            let since = since.map_or_else(|| now.to_string(), str::to_owned);
            one.default_text("lastTransitionTime", &since);
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        check::object(object, None)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::update(object, old, Endpoint::Object)
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::update(object, old, Endpoint::Status)
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        common::path_segment_name(name, prefix)
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        let signer = || object.get_or_null("spec").text("signerName").into();
        (field == "spec.signerName").then(signer)
    }

    fn is_selectable(&self, field: &str) -> bool {
        field == "spec.signerName"
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let lasts = spec.int_opt("expirationSeconds").map(show::human_duration);
        vec![
            show::name(object),
            show::age(object, now),
            show::or(spec.text("signerName"), show::NONE).into(),
            spec.text("username").into(),
            lasts.unwrap_or_else(|| show::NONE.into()).into(),
            condition(object).into(),
        ]
    }
}

/// Prepares an update through `/approval`: the conditions and nothing else.
pub fn prepare_approval(object: &mut Value, old: &Value) {
    let wished = object.child("status").clone();
    object.copy_field("spec", old);
    object.copy_field("status", old);
    object.child("status").copy_field("conditions", &wished);
}

/// Validates an `/approval` update.
pub fn validate_approval(object: &Value, old: &Value) -> Vec<FieldError> {
    check::update(object, old, Endpoint::Approval)
}

fn conditions(object: &Value) -> &[Value] {
    object.get_or_null("status").list("conditions")
}

/// The conditions of a type.
fn of_type<'a>(object: &'a Value, wanted: &'a str) -> impl Iterator<Item = &'a Value> {
    conditions(object).iter().filter(move |one| one.text("type") == wanted)
}

/// Puts the old conditions of a type in place of the new ones, if there are as many.
fn keep_conditions(object: &mut Value, old: &Value, wanted: &str) {
    if of_type(object, wanted).count() != of_type(old, wanted).count() {
        return;
    }
    let Some(status) = object.child_if("status") else { return };
    let new = status.items_mut("conditions").iter_mut();
    for (one, before) in new.filter(|one| one.text("type") == wanted).zip(of_type(old, wanted)) {
        one.clone_from(before);
    }
}

/// The `Condition` column, such as `Approved,Issued`.
fn condition(object: &Value) -> String {
    let has = |wanted| of_type(object, wanted).next().is_some();
    let mut text = match () {
        () if has(DENIED) => "Denied",
        () if has(APPROVED) => "Approved",
        () => "Pending",
    }
    .to_owned();
    if has(FAILED) {
        text.push_str(",Failed");
    }
    if !object.get_or_null("status").text("certificate").is_empty() {
        text.push_str(",Issued");
    }
    text
}

#[cfg(test)]
mod tests;
