//! Server-side apply. A missing object is created, unless the request is for a subresource or names
//! a UID or resourceVersion.

use bytes::Bytes;
use http::StatusCode;
use kijabi_model::managed::{self, ApplyError};
use kijabi_model::{codec, objectmeta};
use serde_json::Value;

use super::change::GuaranteedUpdate;
use super::managed as tracking;
use super::managed::Tracking;
use super::options::{FieldValidation, WriteOptions};
use super::{Call, Handlers, decode, update};
use crate::base::exchange::Response;
use crate::base::limits::UPDATE_TRIES_MAX;
use crate::base::status::ApiError;

impl Handlers {
    pub(super) async fn apply(
        &self,
        call: &Call,
        options: &WriteOptions,
        body: &Bytes,
    ) -> Result<Response, ApiError> {
        let (config, duplicates) = managed::read_patch(body).map_err(refused)?;
        for _ in 0..UPDATE_TRIES_MAX {
            match self.update_or_create(call, options, &config, duplicates.as_deref()).await {
                // Another request has created the object meanwhile.
                Err(error) if error.reason() == "AlreadyExists" && error.code() == 409 => {}
                outcome => return outcome,
            }
        }
        Err(ApiError::already_exists(call.resource(), &call.name))
    }

    async fn update_or_create(
        &self,
        call: &Call,
        options: &WriteOptions,
        config: &Value,
        duplicates: Option<&str>,
    ) -> Result<Response, ApiError> {
        let desired = |present: &Value| applied(call, options, config, duplicates, present);
        let mut try_update = desired;
        let change = GuaranteedUpdate {
            call,
            options,
            rules: update::rules_of(call.subresource()),
            tracking: Tracking::None,
            try_update: &mut try_update,
        };
        if let Some(changed) = self.change(change).await? {
            return changed.response(call, StatusCode::OK);
        }
        if !call.subresource().is_empty() {
            return Err(call.not_found());
        }
        let object = desired(&tracking::empty(&call.kind))?;
        if !super::meta(&object, "uid").is_empty() {
            return Err(call.not_found());
        }
        self.authorize_create(call).await?;
        let created = self.insert(call, options, object, super::create::has_labels(config)).await?;
        created.response(call, StatusCode::CREATED)
    }
}

/// The present object with the configuration applied.
fn applied(
    call: &Call,
    options: &WriteOptions,
    config: &Value,
    duplicates: Option<&str>,
    present: &Value,
) -> Result<Value, ApiError> {
    let mut tree = tracking::with_write(call, options, |rules, write| {
        managed::apply(rules, present, config, call.kind.kind, write, options.force)
    })
    .map_err(refused)?;
    match (duplicates, options.field_validation) {
        (Some(text), FieldValidation::Strict) => {
            return Err(ApiError::bad_request(format!("error strict decoding YAML: {text}")));
        }
        (Some(text), FieldValidation::Warn) => call.warnings.add(text),
        _ => {}
    }
    // The entries are already normalized.
    let entries = tree["metadata"].get_mut("managedFields").map(Value::take).unwrap_or_default();
    let decoded = codec::normal(tree, call.kind.schema_type()).map_err(ApiError::bad_request)?;
    let mut object = decoded.object;
    objectmeta::set(&mut object, "managedFields", entries);
    object["kind"] = call.kind.kind.into();
    object["apiVersion"] = call.kind.api_version().into();
    decode::match_namespace(call, &mut object)?;
    decode::match_name(call, &object)?;
    call.kind.default_at(&mut object, call.level);
    Ok(object)
}

pub(super) fn refused(error: ApplyError) -> ApiError {
    match error {
        ApplyError::BadRequest(text) => ApiError::bad_request(text),
        ApplyError::Internal(text) => ApiError::generic(text),
        ApplyError::Conflict { message, causes } => ApiError::apply_conflict(&message, &causes),
    }
}
