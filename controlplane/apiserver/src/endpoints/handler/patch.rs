//! PATCH with a JSON, merge or strategic merge patch. Server-side apply is in `apply.rs`.
//!
//! The patch is reapplied on each attempt, so only one that sets a resourceVersion can conflict.

use bytes::Bytes;
use http::StatusCode;
use kijabi_model::field::FieldError;
use kijabi_model::patch::{self, PatchError};
use kijabi_model::schema::Type;
use serde_json::Value;

use super::change::GuaranteedUpdate;
use super::managed::Tracking;
use super::options::{FieldValidation, WriteOptions};
use super::{Call, Handlers, decode, folded, update};
use crate::base::body::{self, RequestBody};
use crate::base::exchange::Response;
use crate::base::offload;
use crate::base::status::ApiError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PatchType {
    Apply,
    Other(patch::PatchFormat),
}

impl PatchType {
    pub(super) fn of(call: &Call) -> Result<Self, ApiError> {
        match decode::content_type(&call.headers) {
            "application/json-patch+json" => Ok(Self::Other(patch::PatchFormat::Json)),
            "application/merge-patch+json" => Ok(Self::Other(patch::PatchFormat::Merge)),
            "application/strategic-merge-patch+json" if call.kind.custom.is_none() => {
                Ok(Self::Other(patch::PatchFormat::Strategic))
            }
            "application/strategic-merge-patch+json" => Err(ApiError::unsupported_media_type(&[
                "application/json-patch+json",
                "application/merge-patch+json",
                "application/apply-patch+yaml",
            ])),
            "application/apply-patch+yaml" => Ok(Self::Apply),
            _ => Err(ApiError::unsupported_patch_type()),
        }
    }
}

/// A patch whose body was read.
#[derive(Debug)]
pub(super) struct Patch {
    pub(super) kind: patch::PatchFormat,
    pub(super) body: Bytes,
}

impl Patch {
    /// Whether it may have a `copy` operation, whose result can be far larger than the patch.
    fn may_copy(&self) -> bool {
        let has = |text: &[u8]| self.body.windows(text.len()).any(|it| it == text);
        self.kind == patch::PatchFormat::Json && (has(b"\"copy\"") || has(b"\\u"))
    }

    /// Applies the patch, normalizes the result and enforces `fieldValidation`.
    pub(super) fn apply(
        &self,
        call: &Call,
        options: &WriteOptions,
        object: &Value,
        target: &'static Type,
    ) -> Result<Value, ApiError> {
        if self.kind == patch::PatchFormat::Merge && self.body.trim_ascii() == b"null" {
            return Err(ApiError::bad_request("Invalid JSON Patch"));
        }
        let validation = options.field_validation;
        let lenient = validation == FieldValidation::Ignore;
        let mut decoded =
            patch::applied(self.kind, object, &self.body, target, lenient).map_err(refused)?;
        if self.kind != patch::PatchFormat::Strategic {
            check_type(call, &decoded.object, object)?;
        }
        if call.kind.custom.is_some() {
            decode::prune(&call.kind, &mut decoded);
        }
        match validation {
            FieldValidation::Strict => patch::refuse_strict(&decoded).map_err(refused)?,
            FieldValidation::Warn => decoded.strict.iter().for_each(|one| call.warnings.add(one)),
            FieldValidation::Ignore => {}
        }
        let mut patched = decoded.object;
        keep_type(&mut patched, object);
        Ok(patched)
    }
}

/// `kind` and `apiVersion` cannot be changed, though a patch of a built-in kind may remove them.
fn check_type(call: &Call, patched: &Value, object: &Value) -> Result<(), ApiError> {
    let is_custom = call.kind.custom.is_some() && call.subresource() != "scale";
    let is_other =
        |field: &&str| patched[field] != object[field] && (is_custom || !patched[field].is_null());
    let Some(field) = ["kind", "apiVersion"].into_iter().find(is_other) else { return Ok(()) };
    let detail = format!("must be {}", object[field].as_str().unwrap_or_default());
    Err(if is_custom && !patched[field].is_null() {
        call.invalid(&call.name, &[FieldError::invalid(field, &patched[field], &detail)])
    } else {
        let error = FieldError::invalid("patch", &patched[field], &format!("{field} {detail}"));
        ApiError::invalid("", "", "", &[error])
    })
}

fn keep_type(patched: &mut Value, object: &Value) {
    for field in ["kind", "apiVersion"] {
        if let Some(fields) = patched.as_object_mut() {
            fields.insert(field.into(), object[field].clone());
        }
    }
}

/// Maps a patch error to Kubernetes' Status.
fn refused(error: PatchError) -> ApiError {
    match error {
        PatchError::BadRequest(text) => ApiError::bad_request(text),
        PatchError::TooLarge(text) => ApiError::entity_too_large(text),
        PatchError::Unprocessable | PatchError::Untrue => ApiError::unprocessable(),
        PatchError::Internal(text) => ApiError::generic(text),
        PatchError::Invalid { value, why } => {
            let error = FieldError::invalid("patch", &value.into(), &why);
            ApiError::invalid("", "", "", &[error])
        }
    }
}

impl Handlers {
    pub(super) async fn patch(&self, call: &Call, body: RequestBody) -> Result<Response, ApiError> {
        let kind = PatchType::of(call)?;
        let is_apply = kind == PatchType::Apply;
        let options = WriteOptions::parse(&call.info.query, "PatchOptions", is_apply)?;
        let body = body::read(body).await?;
        if call.warnings.is_audited()
            && let Ok(patch) = serde_json::from_slice(&body)
        {
            call.warnings.requested(&patch);
        }
        let kind = match kind {
            PatchType::Apply => return self.apply(call, &options, &body).await,
            PatchType::Other(kind) => kind,
        };
        let patch = Patch { kind, body };
        if patch.may_copy() {
            offload::before_write(patch::COPIED_BYTES_MAX).await;
        }
        let target = call.kind.schema_type();
        let mut try_update = |old: &Value| {
            let mut object = patch.apply(call, &options, old, target)?;
            decode::match_name(call, &object)?;
            decode::match_namespace(call, &mut object)?;
            call.kind.default_at(&mut object, call.level);
            Ok(object)
        };
        let change = GuaranteedUpdate {
            call,
            options: &options,
            rules: update::rules_of(call.subresource()),
            tracking: Tracking::Update,
            try_update: &mut try_update,
        };
        let changed = self.change_folded(change, folded::of_patch(call, &patch)).await?;
        changed.ok_or_else(|| call.not_found())?.response(call, StatusCode::OK)
    }
}
