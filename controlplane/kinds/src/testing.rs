//! Helpers for the tests of the kinds.

use kijabi_model::field::FieldError;
use serde_json::Value;

/// The errors as a client reads them.
pub(crate) fn shown(errors: &[FieldError]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

/// Sets the fields of `object` that `fields` has, each as a whole.
pub(crate) fn set_fields(object: &mut Value, fields: &Value) {
    for (name, value) in fields.as_object().unwrap() {
        object[name] = value.clone();
    }
}
