//! Decodes, encodes, sorts and caps `metadata.managedFields`.
//!
//! An entry is identified by manager, operation and subresource, and for updates also by API
//! version. Its time is that of the manager's last change.

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::set::Set;
use crate::codec::outline::Outline;
use crate::codec::plain;
use crate::codec::special::{self, Precision};

/// The most `Update` entries that an object keeps; older ones are merged.
const UPDATE_MANAGERS_MAX: usize = 10;

/// The identity of an entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Manager {
    pub(super) name: String,
    pub(super) applied: bool,
    /// Empty for `Apply`, whose version may change.
    pub(super) version: String,
    pub(super) subresource: String,
}

/// A `ManagedFieldsEntry`.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) manager: Manager,
    pub(super) api_version: String,
    pub(super) time: Option<Timestamp>,
    pub(super) set: Set,
    /// The unparsed `fieldsV1`, used instead of `set`: most writes leave most entries unchanged.
    /// A string is a folded one.
    pub(super) unread: Option<Value>,
}

impl Entry {
    /// Whether `unread` has a path of one of the sets.
    pub(super) fn unread_intersects(&self, sets: [&Set; 2]) -> bool {
        match &self.unread {
            Some(Value::String(text)) => Outline::new(text.as_bytes())
                .is_some_and(|it| sets.iter().any(|set| set.intersects_encoded(it.root()))),
            Some(fields) => sets.iter().any(|set| set.intersects_encoded(fields)),
            None => false,
        }
    }

    /// Parses `unread` into `set`.
    pub(super) fn open(&mut self) {
        self.set = match self.unread.take() {
            Some(Value::String(text)) => Outline::new(text.as_bytes())
                .map(|outline| Set::from_json(outline.root()))
                .unwrap_or_default(),
            Some(fields) => Set::from_json(&fields),
            None => return,
        };
    }

    /// Encodes `set` as a folded `unread`, unless there is one.
    pub(super) fn fold(&mut self) {
        if self.unread.is_none() {
            let mut text = Vec::new();
            plain::write(&mut text, &std::mem::take(&mut self.set).into_json());
            self.unread = Some(String::from_utf8(text).expect("JSON is UTF-8").into());
        }
    }
}

/// Decodes the entries. Fails if one is malformed.
pub(super) fn read(value: &Value) -> Result<Vec<Entry>, String> {
    read_with(value, |_, fields| (Set::from_json(fields), None))
}

/// Whether parsing the field sets can be deferred: none is empty, and a write cannot exceed the
/// cap.
pub(super) fn may_stay_unread(value: &Value) -> bool {
    let has_fields = |one: &Value| one["fieldsV1"].as_object().is_some_and(|it| !it.is_empty());
    value
        .as_array()
        .is_some_and(|all| all.len() < UPDATE_MANAGERS_MAX && all.iter().all(has_fields))
}

/// Like [`read`], but leaves the field sets unparsed.
pub(super) fn unread(mut value: Value) -> Result<Vec<Entry>, String> {
    let items = value.as_array_mut().into_iter().flatten();
    let mut sets: Vec<Value> = items.map(|one| one["fieldsV1"].take()).collect();
    read_with(&value, |at, _| (Set::default(), Some(sets[at].take())))
}

/// Like [`unread`], for folded field sets. They are parsed if that cannot be deferred.
pub(super) fn folded(value: Value) -> Result<Vec<Entry>, String> {
    let has_fields = |one: &Value| one["fieldsV1"].as_str().is_some_and(|it| it.starts_with("{\""));
    let may_stay = value
        .as_array()
        .is_some_and(|all| all.len() < UPDATE_MANAGERS_MAX && all.iter().all(has_fields));
    let mut entries = unread(value)?;
    if !may_stay {
        entries.iter_mut().for_each(Entry::open);
    }
    Ok(entries)
}

fn read_with(
    value: &Value,
    mut fields: impl FnMut(usize, &Value) -> (Set, Option<Value>),
) -> Result<Vec<Entry>, String> {
    let items = value.as_array().into_iter().flatten().enumerate();
    let mut entries: Vec<Entry> = Vec::new();
    for (at, one) in items {
        let text = |name: &str| one.get(name).and_then(Value::as_str).unwrap_or_default();
        let applied = match text("operation") {
            "Apply" => true,
            "Update" => false,
            _ => return Err("operation must be `Apply` or `Update`".into()),
        };
        if text("apiVersion").is_empty() {
            return Err("apiVersion must not be empty".into());
        }
        match text("fieldsType") {
            "FieldsV1" => {}
            "" => return Err(format!("missing fieldsType in managed fields entry {at}")),
            other => {
                return Err(format!("invalid fieldsType {other:?} in managed fields entry {at}"));
            }
        }
        let api_version = text("apiVersion").to_owned();
        let manager = Manager {
            name: text("manager").into(),
            applied,
            version: if applied { String::new() } else { api_version.clone() },
            subresource: text("subresource").into(),
        };
        entries.retain(|known| known.manager != manager);
        let (set, unread) = fields(at, &one["fieldsV1"]);
        entries.push(Entry {
            manager,
            api_version,
            time: special::parse_time(text("time"), Precision::Seconds).ok(),
            set,
            unread,
        });
    }
    Ok(entries)
}

/// Whether a client asks to reset managed fields: an empty list, or one empty entry.
pub(super) fn is_reset(value: &Value) -> bool {
    match value.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([one]) => one.as_object().is_some_and(|fields| {
            fields.values().all(|value| value.as_str() == Some("") || value.is_null())
        }),
        _ => false,
    }
}

/// Encodes the entries; null if there are none.
pub(super) fn write(mut entries: Vec<Entry>) -> Value {
    entries.sort_by_cached_key(|one| {
        let seconds = one.time.map_or(0, Timestamp::as_second);
        let manager = one.manager.clone();
        (!manager.applied, seconds, manager.name, one.api_version.clone(), manager.subresource)
    });
    let items: Vec<Value> = entries.into_iter().map(entry).collect();
    if items.is_empty() { Value::Null } else { items.into() }
}

fn entry(one: Entry) -> Value {
    let mut out = Map::new();
    out.insert("manager".into(), one.manager.name.into());
    out.insert("operation".into(), if one.manager.applied { "Apply" } else { "Update" }.into());
    out.insert("apiVersion".into(), one.api_version.into());
    if let Some(time) = one.time {
        out.insert("time".into(), special::time_value(time, Precision::Seconds));
    }
    out.insert("fieldsType".into(), "FieldsV1".into());
    out.insert("fieldsV1".into(), one.unread.unwrap_or_else(|| one.set.into_json()));
    if !one.manager.subresource.is_empty() {
        out.insert("subresource".into(), json!(one.manager.subresource));
    }
    Value::Object(out)
}

/// Merges the oldest update entries of a version once there are too many.
pub(super) fn cap(entries: &mut Vec<Entry>) {
    let mut updaters: Vec<Manager> =
        entries.iter().filter(|one| !one.manager.applied).map(|one| one.manager.clone()).collect();
    if updaters.len() <= UPDATE_MANAGERS_MAX {
        return;
    }
    let find = |entries: &[Entry], manager: &Manager| {
        entries.iter().position(|one| one.manager == *manager)
    };
    updaters.sort_by_cached_key(|manager| {
        let time = find(entries, manager).and_then(|at| entries[at].time);
        (time.map_or(0, Timestamp::as_second), manager.clone())
    });
    let mut first: Vec<Manager> = Vec::new();
    let mut count = updaters.len();
    for manager in updaters {
        if count <= UPDATE_MANAGERS_MAX {
            break;
        }
        let bucket = Manager {
            name: "ancient-changes".into(),
            subresource: String::new(),
            ..manager.clone()
        };
        let Some(older) = first.iter().find(|one| one.version == manager.version) else {
            first.push(manager);
            continue;
        };
        if find(entries, &bucket).is_none()
            && let Some(at) = find(entries, older)
        {
            entries[at].manager = bucket.clone();
        }
        let Some(at) = find(entries, &manager) else { continue };
        let gone = entries.remove(at);
        if let Some(at) = find(entries, &bucket) {
            entries[at].set = entries[at].set.union(&gone.set);
            entries[at].time = gone.time;
        }
        count -= 1;
    }
}
