//! Updates `metadata.managedFields`. On a create this precedes admission, so fields that admission
//! adds have no manager.

use kijabi_model::managed::{self, Rules, Write};
use serde_json::Value;

use super::Call;
use super::options::WriteOptions;
use crate::base::system_fields::with_write_by;
pub(super) use crate::base::system_fields::{empty, now};

/// How a change is attributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tracking {
    /// To the manager of the request.
    Update,
    /// Not at all: the server makes the change, or an apply has already tracked it.
    None,
}

/// Attributes the fields of a new object.
pub(super) fn created(call: &Call, options: &WriteOptions, object: &mut Value) {
    with_write(call, options, |rules, write| {
        managed::track_update(rules, &empty(&call.kind), object, write);
    });
}

/// Attributes the fields that differ between the old and the new object.
pub(super) fn updated(call: &Call, options: &WriteOptions, old: &Value, new: &mut Value) {
    with_write(call, options, |rules, write| managed::track_update(rules, old, new, write));
    if call.subresource() == "scale" {
        forget_scale_times(new);
    }
}

/// Like [`updated`], for a status write whose old object is folded.
pub(super) fn updated_folded(call: &Call, options: &WriteOptions, old: &Value, new: &mut Value) {
    with_write(call, options, |rules, write| managed::track_folded_update(rules, old, new, write));
}

/// Kubernetes keeps no time for what was set through a Scale; entries without one stand first.
pub(super) fn forget_scale_times(object: &mut Value) {
    let Some(entries) = object["metadata"]["managedFields"].as_array_mut() else { return };
    for entry in entries.iter_mut().filter(|entry| entry["subresource"] == "scale") {
        if let Some(fields) = entry.as_object_mut() {
            fields.remove("time");
        }
    }
    let text = |entry: &Value, field: &str| entry[field].as_str().unwrap_or_default().to_owned();
    entries.sort_by_key(|entry| (text(entry, "operation"), text(entry, "time")));
}

/// Calls `act` with the schema and the `managedFields` entry of this request.
pub(super) fn with_write<T>(
    call: &Call,
    options: &WriteOptions,
    act: impl FnOnce(Rules<'_>, &Write<'_>) -> T,
) -> T {
    with_write_by(&call.kind, call.subresource(), &call.manager(&options.field_manager), act)
}
