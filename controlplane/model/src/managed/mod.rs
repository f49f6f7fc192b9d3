//! Field management: ownership tracking for updates, and server-side apply.
//!
//! Tracking sees the object as the client sent it, after defaulting but before admission and the
//! strategy change it.

mod apply;
mod compare;
mod entries;
mod merge;
mod schema_ref;
mod set;
mod unmanaged;

use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Map, Value};

pub use apply::{ApplyError, apply, read_patch};
pub use unmanaged::merge_fields;

use crate::objectmeta;
use crate::schema::Type;
use compare::compare;
use entries::{Entry, Manager};
use schema_ref::SchemaRef;
use set::Set;

/// Where the merge rules of an object come from.
#[derive(Clone, Copy, Debug)]
pub enum Rules<'a> {
    /// The schema table.
    Known(&'static Type),
    /// The OpenAPI schema of a custom resource's version.
    Custom(&'a Value),
    /// A custom resource without a schema.
    Free,
}

impl<'a> Rules<'a> {
    fn place(self) -> SchemaRef<'a> {
        match self {
            Self::Known(target) => SchemaRef::Structure(target),
            Self::Custom(schema) => SchemaRef::CustomObject(schema),
            Self::Free => SchemaRef::Anything,
        }
    }
}

/// One write, as managed fields record it.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// `fieldManager`, or what [`manager_of_agent`] makes of the user agent.
    pub manager: &'a str,
    /// The version the request was made in, such as `apps/v1`.
    pub api_version: &'a str,
    /// The subresource, empty for the object itself.
    pub subresource: &'a str,
    /// The time of the write.
    pub time: Timestamp,
    /// Fields that this request cannot change and so does not own, such as `["status"]`.
    pub reset: &'a [&'a [&'a str]],
}

impl Write<'_> {
    fn manager(&self, applied: bool) -> Manager {
        let name = if self.manager.is_empty() { "unknown" } else { self.manager };
        Manager {
            name: name.into(),
            applied,
            version: if applied { String::new() } else { self.api_version.into() },
            subresource: self.subresource.into(),
        }
    }

    fn ignored(&self) -> Set {
        let mut set = Set::default();
        for path in self.reset {
            let steps: Vec<_> = path.iter().map(|name| format!("f:{name}")).collect();
            set.insert(&steps);
        }
        set
    }
}

/// The manager's name when a request has no `fieldManager`: the user agent up to its first slash.
pub fn manager_of_agent(agent: &str) -> String {
    let name = agent.split('/').next().unwrap_or_default();
    let mut out = String::new();
    for char in name.chars().filter(|char| !char.is_control()) {
        if out.len() + char.len_utf8() > 128 {
            break;
        }
        out.push(char);
    }
    out
}

/// Records an update (or creation) in `object.metadata.managedFields`. `live` is the object before,
/// for a creation the empty object of the kind in normal form.
pub fn track_update(rules: Rules<'_>, live: &Value, object: &mut Value, write: &Write<'_>) {
    let stored = &live["metadata"]["managedFields"];
    let is_as_stored =
        entries::may_stay_unread(stored) && object["metadata"]["managedFields"] == *stored;
    let mut entries = if is_as_stored {
        entries::unread(object["metadata"]["managedFields"].take()).unwrap_or_default()
    } else {
        live_or_new(live, object, !write.subresource.is_empty())
    };
    track(rules, live, object, &mut entries, write);
    objectmeta::set(object, "managedFields", entries::write(entries));
}

/// [`track_update`] for a write to a subresource, when the field sets of `live` are
/// [folded](crate::codec::fold::Fold::FIELD_SETS). Those of `object` are replaced by folded ones.
pub fn track_folded_update(rules: Rules<'_>, live: &Value, object: &mut Value, write: &Write<'_>) {
    let stored = live["metadata"]["managedFields"].clone();
    let mut entries = entries::folded(stored).unwrap_or_default();
    track(rules, live, object, &mut entries, write);
    entries.iter_mut().for_each(Entry::fold);
    objectmeta::set(object, "managedFields", entries::write(entries));
}

/// A stored object without entries is not tracked.
fn track(
    rules: Rules<'_>,
    live: &Value,
    object: &mut Value,
    entries: &mut Vec<Entry>,
    write: &Write<'_>,
) {
    let is_new = live["metadata"]["uid"].as_str().unwrap_or_default().is_empty();
    objectmeta::set(object, "managedFields", Value::Null);
    if !entries.is_empty() || is_new {
        record(rules, live, object, entries, write);
    }
}

/// The entries to start from: the client's, if permitted and well-formed, or else the live ones.
fn live_or_new(live: &Value, object: &Value, subresource: bool) -> Vec<Entry> {
    let old = || entries::read(&live["metadata"]["managedFields"]).unwrap_or_default();
    let sent = &object["metadata"]["managedFields"];
    if subresource {
        return old();
    }
    if entries::is_reset(sent) {
        return Vec::new();
    }
    match entries::read(sent) {
        Ok(found) if !found.is_empty() => found,
        _ => old(),
    }
}

/// Transfers ownership of the changed fields to the writer.
fn record(
    rules: Rules<'_>,
    live: &Value,
    object: &Value,
    entries: &mut Vec<Entry>,
    write: &Write<'_>,
) {
    let changes = compare(rules.place(), live, object).without(&write.ignored());
    // The managed fields themselves are among what was removed: nobody owns them.
    let mut set = changes.added;
    set.extend(changes.modified);
    let manager = write.manager(false);
    for entry in entries.iter_mut() {
        if entry.manager == manager || entry.unread_intersects([&set, &changes.removed]) {
            entry.open();
        }
        entry.set.subtract(&set);
        entry.set.subtract(&changes.removed);
    }
    entries.retain(|one| one.unread.is_some() || !one.set.is_empty());
    set.subtract(&STRIPPED);
    if !set.is_empty() {
        match entries.iter_mut().find(|one| one.manager == manager) {
            Some(known) => {
                known.set.extend(set);
                known.time = Some(write.time);
            }
            None => entries.push(Entry {
                manager,
                api_version: write.api_version.into(),
                time: Some(write.time),
                set,
                unread: None,
            }),
        }
    }
    entries::cap(entries);
}

/// Fields that are never owned.
static STRIPPED: LazyLock<Set> = LazyLock::new(|| {
    let mut set = Set::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.insert(&[format!("f:{name}")]);
    }
    for name in [
        "name",
        "namespace",
        "creationTimestamp",
        "selfLink",
        "uid",
        "clusterName",
        "generation",
        "managedFields",
        "resourceVersion",
    ] {
        set.insert(&["f:metadata".into(), format!("f:{name}")]);
    }
    set
});

/// Restores the old timestamps of managed fields if nothing else changed, making the write a no-op.
pub fn keep_times_if_same(object: &mut Value, old: &Value) {
    if equal_except(object, old, &["metadata", "managedFields"], &equal_except_times) {
        objectmeta::set(object, "managedFields", old["metadata"]["managedFields"].clone());
    }
}

/// Compares two values, using `judge` for the part at `path`.
fn equal_except(
    a: &Value,
    b: &Value,
    path: &[&str],
    judge: &dyn Fn(&Value, &Value) -> bool,
) -> bool {
    let Some((apart, path)) = path.split_first() else { return judge(a, b) };
    let (Some(one), Some(other)) = (a.as_object(), b.as_object()) else { return a == b };
    let others =
        |fields: &'_ Map<String, Value>| fields.len() - usize::from(fields.contains_key(*apart));
    others(one) == others(other)
        && one.iter().all(|(name, value)| name == apart || other.get(name) == Some(value))
        && equal_except(&a[*apart], &b[*apart], path, judge)
}

/// Whether two lists of managed fields differ at most in their times.
fn equal_except_times(a: &Value, b: &Value) -> bool {
    let (Some(one), Some(other)) = (a.as_array(), b.as_array()) else { return a == b };
    let same = |(a, b): (&Value, &Value)| equal_except(a, b, &["time"], &|_, _| true);
    one.len() == other.len() && one.iter().zip(other).all(same)
}

#[cfg(test)]
mod tests;
