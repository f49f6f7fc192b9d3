//! Keeps a write within the API level, and from dropping what a newer version has stored.

use kijabi_common::release;
use kijabi_kinds::gates;
use kijabi_model::field::FieldError;
use kijabi_model::version::Level;
use serde_json::Value;

use super::options::{FieldValidation, WriteOptions};
use super::{Call, Handlers, is_terminating};
use crate::backend::storage::Record;
use crate::base::status::ApiError;

impl Handlers {
    /// Drops the fields that are off and applies the level's rules. `old` is null for a new object.
    pub(super) async fn fit_to_level(&self, call: &Call, object: &mut Value, old: &Value) {
        if call.kind.custom.is_some() {
            return;
        }
        let (kind, mut level) = (call.kind.schema_type(), call.level);
        // Another server may have seen the level rise, and accepted the template of this object.
        if level < Level::CURRENT && level < gates::level_needed(kind, object) {
            Box::pin(self.registry().refresh_level()).await;
            level = self.registry().client().level();
        }
        for text in gates::drop_fields(kind, object, old, level) {
            call.warnings.add(text);
        }
        call.kind.prepare_at(object, old, call.subresource(), call.level);
    }
}

// Differs from Kubernetes: which drops the fields of a stored object that it does not know.
pub(super) fn check_nothing_is_lost(
    call: &Call,
    options: &WriteOptions,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    // Nothing may hold up a deletion.
    if call.kind.custom.is_some()
        || options.field_validation == FieldValidation::Ignore
        || is_terminating(old)
    {
        return Ok(());
    }
    let Some(path) = call.kind.schema_type().lost_field(old, new) else { return Ok(()) };
    Err(would_drop(call, path.trim_start_matches('.')))
}

/// Any write drops the unknown fields of stored protobuf.
pub(super) fn check_read_whole(
    call: &Call,
    options: &WriteOptions,
    new: &mut Value,
    old: &Value,
) -> Result<(), ApiError> {
    let unknown = old[Record::UNKNOWN_FIELDS][0].as_str();
    let Some(path) = unknown.filter(|_| call.kind.custom.is_none()) else { return Ok(()) };
    if options.field_validation == FieldValidation::Ignore {
        if let Some(fields) = new.as_object_mut() {
            fields.remove(Record::UNKNOWN_FIELDS);
        }
    } else if is_terminating(old) || call.info.verb == "delete" || call.subresource() == "eviction"
    {
        new[Record::UNKNOWN_FIELDS] = old[Record::UNKNOWN_FIELDS].clone();
    } else {
        return Err(would_drop(call, path));
    }
    Ok(())
}

fn would_drop(call: &Call, path: &str) -> ApiError {
    let detail = "this server does not know the stored field, and the update would drop it; fieldValidation=Ignore allows that";
    call.invalid(&call.name, &[FieldError::forbidden(path, detail)])
}

/// Stops `kijabi join --control-plane` of a release that is too old, before it changes anything.
pub(super) fn check_joiner(call: &Call) -> Result<(), ApiError> {
    if call.name != "kubeadm-certs" || !call.user.is_in("system:bootstrappers") {
        return Ok(());
    }
    // Unlike later releases and kubeadm, 0.2.0 sends no user agent.
    let agent = call.headers.get(http::header::USER_AGENT).and_then(|it| it.to_str().ok());
    let version = agent.map_or("0.2.0", |it| it.trim_start_matches("kijabi/"));
    release::check(version, release::OWN).map_err(|_| {
        let why = format!("Kijabi {version} cannot join this cluster: install {}", release::OWN);
        ApiError::forbidden(call.resource(), &call.name, &why)
    })
}

/// Drops the fields that are off from the body of a subresource.
pub(super) fn drop_fields_of(call: &Call, body: &mut Value) {
    let (group, version, kind) = call.kind.object_kind(call.subresource());
    let Some(kind) = kijabi_model::schema::type_of_kind(group, version, kind) else { return };
    for text in gates::drop_fields(kind, body, &Value::Null, call.level) {
        call.warnings.add(text);
    }
}
