//! Reverts one change to an object and keeps later ones, by a three-way merge. Lists are atomic
//! unless the Kubernetes schema defines merge keys.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use kijabi_model::schema::{self, Field, Shape, Type};
use serde_json::{Map, Value};

/// The fields that were changed again since, each with whether it may still hold a part of the change.
type Kept = Vec<(String, bool)>;

/// `current` without the change from `before` to `after`.
pub(super) fn revert(before: &Value, after: &Value, current: &Value) -> (Value, Kept) {
    let (version, mut kept) = (current.text("apiVersion"), Kept::new());
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    let schema = schema::type_of_kind(group, version, current.text("kind"));
    (merge([before, after, current], schema, None, "", &mut kept), kept)
}

fn type_of(shape: Shape) -> Option<&'static Type> {
    match shape {
        Shape::Struct(it) => Some(it.get()),
        Shape::List(it) => type_of(it.shape),
        _ => None,
    }
}

/// Null stands for an absent field.
fn merge(
    sides: [&Value; 3],
    schema: Option<&Type>,
    field: Option<&Field>,
    path: &str,
    kept: &mut Kept,
) -> Value {
    let [before, after, current] = sides;
    if before == after || before == current {
        return current.clone();
    }
    if after == current {
        return before.clone();
    }
    let is_atomic = field.and_then(|it| it.atomic).or(schema.map(|it| it.atomic)) == Some(true);
    if !is_atomic && current.is_object() && sides.iter().all(|it| it.is_object() || it.is_null()) {
        let keys: BTreeSet<_> =
            sides.iter().filter_map(|it| it.as_object()).flat_map(Map::keys).collect();
        let fields = keys.into_iter().map(|key| {
            let (field, path) = (schema.and_then(|it| it.field(key)), format!("{path}.{key}"));
            let schema = field.and_then(|it| type_of(it.element.shape));
            (key.clone(), merge(sides.map(|it| &it[key]), schema, field, &path, kept))
        });
        return Value::Object(fields.filter(|(_, value)| !value.is_null()).collect());
    }
    // The API server keeps these two unique, although their schema has no keys.
    let keys: &[&str] = match field {
        None if path.is_empty() => &["manager", "operation", "subresource"],
        Some(_) if path == ".spec.taints" => &["key", "effect"],
        field => field.map_or(&[], |it| it.keys),
    };
    merge_lists(sides.map(|it| entries(it, keys)), schema, path, kept).unwrap_or_else(|| {
        kept.push((path.trim_start_matches('.').into(), current.is_array() || current.is_object()));
        current.clone()
    })
}

type Entries<'a> = Vec<(String, &'a Value)>;

/// A list's entries with their keys, if it has unique ones.
fn entries<'a>(list: &'a Value, keys: &[&str]) -> Option<Entries<'a>> {
    let id =
        |entry: &Value| keys.iter().map(|key| entry[key].to_string()).collect::<Vec<_>>().join(",");
    let all = list.as_array().into_iter().flatten();
    let all: Vec<_> = all.map(|it| (id(it).replace('"', ""), it)).collect();
    let is_unique = all.iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len() == all.len();
    (is_unique && !keys.is_empty()).then_some(all)
}

fn find<'a>(list: &Entries<'a>, id: &str) -> Option<&'a Value> {
    list.iter().find(|(other, _)| other == id).map(|(_, entry)| *entry)
}

fn merge_lists(
    [before, after, current]: [Option<Entries<'_>>; 3],
    schema: Option<&Type>,
    path: &str,
    kept: &mut Kept,
) -> Option<Value> {
    let (before, after, current, mut merged) = (&before?, &after?, &current?, Vec::new());
    for (id, entry) in current {
        match (find(before, id), find(after, id)) {
            (None, Some(new)) if new == *entry || path.is_empty() => {}
            (None, Some(_)) => return None,
            (Some(old), Some(new)) => {
                merged.push(merge(
                    [old, new, *entry],
                    schema,
                    None,
                    &format!("{path}[{id}]"),
                    kept,
                ));
            }
            (_, None) => merged.push((*entry).clone()),
        }
    }
    // An entry whose key was changed twice would come back beside its successor.
    let is_rekeyed = after.iter().any(|(id, _)| find(before, id).or(find(current, id)).is_none());
    for (index, (id, entry)) in before.iter().enumerate() {
        if find(after, id).or(find(current, id)).is_none() {
            (!is_rekeyed || path.is_empty()).then_some(())?;
            merged.insert(index.min(merged.len()), (*entry).clone());
        }
    }
    Some(if merged.is_empty() { Value::Null } else { merged.into() })
}
