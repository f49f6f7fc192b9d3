//! `metadata.managedFields`: who set which field.
//!
//! Owns: when the entries are brought up to date, and in whose name. Must not know: how fields are
//! attributed. A newcomer's trap: on a create the fields are attributed before admission adds its
//! own, so what admission set belongs to nobody.

use kijabi_meta::managed::{self, Rules, Write};
use serde_json::Value;

use super::Call;
use super::options::WriteOptions;
use crate::base::stamps::with_write_by;
pub(super) use crate::base::stamps::{empty, now};

/// How a change is attributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tracking {
    /// To the manager of the request.
    Update,
    /// Not here: the server's own doing, or an apply that did it itself.
    None,
}

/// Attributes the fields of a new object.
pub(super) fn created(call: &Call, options: &WriteOptions, object: &mut Value) {
    with_write(call, options, |rules, write| {
        managed::track_update(rules, &empty(&call.kind), object, write);
    });
}

/// Attributes what differs between the present and the wished object.
pub(super) fn updated(call: &Call, options: &WriteOptions, old: &Value, new: &mut Value) {
    with_write(call, options, |rules, write| managed::track_update(rules, old, new, write));
    if call.subresource() == "scale" {
        forget_scale_times(new);
    }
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

/// Calls `act` with what a request's writes are recorded as.
pub(super) fn with_write<T>(
    call: &Call,
    options: &WriteOptions,
    act: impl FnOnce(Rules<'_>, &Write<'_>) -> T,
) -> T {
    with_write_by(&call.kind, call.subresource(), &call.manager(&options.field_manager), act)
}
