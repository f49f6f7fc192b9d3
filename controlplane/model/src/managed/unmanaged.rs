//! Merges an apply configuration without a field manager, for mutating admission policies.
//!
//! Atomic values are rejected, since merging one would drop whatever the configuration omits.

use serde_json::Value;

use super::Rules;
use super::merge::{check, merge};
use super::schema_ref::{Atom, List, SchemaRef};
use super::set::{PathElement, format_path};

/// Merges `fields` into `object`.
pub fn merge_fields(rules: Rules<'_>, object: &Value, fields: &Value) -> Result<Value, String> {
    let place = rules.place();
    check(place, fields)
        .map_err(|why| format!("failed to convert patch object to typed object: {why}"))?;
    let mut found = Vec::new();
    atomic_paths(place, fields, &mut Vec::new(), &mut found);
    if !found.is_empty() {
        let found = found.join(", ");
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {found}"
        ));
    }
    merge(place, object, fields).map_err(|why| format!("failed to merge patch: {why}"))
}

/// Collects the paths of atomic values.
fn atomic_paths(
    place: SchemaRef<'_>,
    value: &Value,
    path: &mut Vec<PathElement>,
    found: &mut Vec<String>,
) {
    match (place.atom(Some(value)), value) {
        (Atom::List(list, item), Value::Array(items)) => {
            if matches!(list, List::Atomic) {
                found.push(format_path(path));
            }
            for (at, one) in items.iter().enumerate() {
                path.push(format!("i:{at}"));
                atomic_paths(item, one, path, found);
                path.pop();
            }
        }
        (Atom::Map { atomic, place }, Value::Object(fields)) => {
            if atomic {
                found.push(format_path(path));
            }
            for (name, one) in fields {
                let Some(inner) = place.field(name).0 else { continue };
                path.push(format!("f:{name}"));
                atomic_paths(inner, one, path, found);
                path.pop();
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema;

    #[test]
    fn fields_are_merged_and_units_refused() {
        let target = schema::type_of_kind("", "v1", "Pod").unwrap();
        let merged = |fields: Value| {
            let container = json!({"name": "a", "image": "i", "command": ["x"]});
            let object =
                json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]}});
            merge_fields(Rules::Known(target), &object, &fields)
        };
        let fields = json!({"metadata": {"labels": {"c": "d"}},
            "spec": {"containers": [{"name": "a", "image": "j"}, {"name": "b"}]}});
        assert_eq!(
            merged(fields).unwrap(),
            json!({"metadata": {"labels": {"a": "b", "c": "d"}}, "spec": {"containers": [
                {"name": "a", "image": "j", "command": ["x"]}, {"name": "b"}]}})
        );
        assert_eq!(
            merged(json!({"spec": {"containers": [{"name": "a", "command": ["y"]}]}})).unwrap_err(),
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: \
             .spec.containers[0].command"
        );
        assert!(
            merged(json!({"spec": {"nothing": 1}}))
                .unwrap_err()
                .ends_with("not declared in schema")
        );
    }
}
