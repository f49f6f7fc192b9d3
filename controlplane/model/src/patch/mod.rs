//! JSON patch, merge patch and strategic merge patch. Server-side apply is in `managed`.
//!
//! A patch's raw result is not yet a valid object; [`applied`] type-checks and normalises it.

mod json_patch;
mod merge;
mod order;
mod strategic;

use serde_json::Value;

use crate::codec::json::{self, Node};
use crate::codec::outline::{Json as _, Outline};
use crate::codec::{self, Decoded};
use crate::objectmeta;
use crate::schema::Type;

/// Operations in one JSON patch.
pub(crate) const OPERATIONS_MAX: usize = 10_000;
/// Bytes that the copy operations of one JSON patch may add.
pub const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The kinds of patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchFormat {
    /// `application/json-patch+json`
    Json,
    /// `application/merge-patch+json`
    Merge,
    /// `application/strategic-merge-patch+json`
    Strategic,
}

/// Why a patch is rejected, which determines the response's Status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// 400 with this message.
    #[error("{0}")]
    BadRequest(String),
    /// 413 with this message.
    #[error("{0}")]
    TooLarge(String),
    /// 422 without details: `the server rejected our request due to an error in our request`.
    #[error("the server rejected our request due to an error in our request")]
    Unprocessable,
    /// The same response, for a failed `test` operation.
    #[error("the server rejected our request due to an error in our request")]
    Untrue,
    /// 422 with one cause for the field `patch`: an invalid value and why.
    #[error("patch: Invalid value: {value:?}: {why}")]
    Invalid {
        /// The patched object or the patch, as text.
        value: String,
        /// What is wrong with it.
        why: String,
    },
    /// 500 with this message and no reason.
    #[error("{0}")]
    Internal(String),
}

/// A patched object and the patch's strict decoding errors.
#[derive(Clone, Debug, PartialEq)]
pub struct Patched {
    /// The object, not yet checked.
    pub object: Value,
    /// Unknown and duplicate fields in the patch itself.
    pub strict: Vec<String>,
}

/// Applies a patch to an object in normal form. `lenient` is for `fieldValidation=Ignore`.
pub fn apply(
    kind: PatchFormat,
    object: Value,
    patch: &[u8],
    target: &'static Type,
    lenient: bool,
) -> Result<Patched, PatchError> {
    match kind {
        PatchFormat::Json => json_patch::apply(object, patch, lenient),
        PatchFormat::Merge => merge::apply(object, patch, lenient),
        PatchFormat::Strategic => strategic::apply(object, patch, target),
    }
}

/// Applies a patch and normalises the result.
pub fn applied(
    kind: PatchFormat,
    object: &Value,
    patch: &[u8],
    target: &'static Type,
    lenient: bool,
) -> Result<Decoded, PatchError> {
    let Patched { object: mut patched, mut strict } =
        apply(kind, object.clone(), patch, target, lenient)?;
    // Large parts that the patch left alone are in normal form already.
    let parts = ["spec", "status"].map(|name| (name, take_unchanged(&mut patched, object, name)));
    let managed = patched
        .get_mut("metadata")
        .and_then(|metadata| take_unchanged(metadata, &object["metadata"], "managedFields"));
    match codec::normal(patched, target) {
        Ok(mut decoded) => {
            for (name, part) in parts {
                if let Some(part) = part {
                    decoded.object[name] = part;
                }
            }
            if let Some(managed) = managed {
                objectmeta::set(&mut decoded.object, "managedFields", managed);
            }
            strict.append(&mut decoded.strict);
            Ok(Decoded { object: decoded.object, strict })
        }
        Err(why) => {
            // Only an error shows the patch or its result, so they are computed again here.
            let value = if kind == PatchFormat::Strategic {
                go_value(&read_object(patch).map_err(PatchError::BadRequest)?.0)
            } else {
                apply(kind, object.clone(), patch, target, lenient)?.object.to_string()
            };
            Err(PatchError::Invalid { value, why })
        }
    }
}

/// Whether a merge patch, strategic or not, has no other members than `names`. A malformed one may
/// pass.
pub fn names_only(patch: &[u8], names: &[&str]) -> bool {
    Outline::new(patch).is_some_and(|outline| {
        outline.root().is_object() && outline.root().members().all(|it| names.contains(&&*it.0))
    })
}

/// Removes and returns a field that has the same value in `before`.
fn take_unchanged(patched: &mut Value, before: &Value, name: &str) -> Option<Value> {
    let fields = patched.as_object_mut()?;
    if fields.get(name) == before.get(name) { fields.remove(name) } else { None }
}

/// The error that `fieldValidation=Strict` makes of unknown and duplicate fields of a patch.
pub fn refuse_strict(decoded: &Decoded) -> Result<(), PatchError> {
    if decoded.strict.is_empty() {
        return Ok(());
    }
    let why = format!("strict decoding error: {}", decoded.strict.join(", "));
    Err(PatchError::Invalid { value: decoded.object.to_string(), why })
}

/// Reads a patch that must be an object, with reports of duplicates.
fn read_object(patch: &[u8]) -> Result<(Value, Vec<String>), String> {
    if let Some(object) = codec::plain::read(patch).filter(Value::is_object) {
        return Ok((object, Vec::new()));
    }
    let node = json::parse(patch)?;
    match node {
        Node::Object(_) | Node::Null => {}
        other => {
            let found = other.go_kind();
            return Err(format!(
                "json: cannot unmarshal {found} into Go value of type map[string]interface {{}}"
            ));
        }
    }
    let decoded = codec::untyped(node);
    let object =
        if decoded.object.is_null() { Value::Object(Default::default()) } else { decoded.object };
    Ok((object, decoded.strict))
}

/// A value as Go's `%v` prints it.
fn go_value(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(go_value).collect::<Vec<_>>().join(" "))
        }
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(key, _)| *key);
            let shown = fields.iter().map(|(key, value)| format!("{key}:{}", go_value(value)));
            format!("map[{}]", shown.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests;
