//! Validation of custom resources beyond OpenAPI: uniqueness in set and map lists, and the type and
//! object metadata of embedded resources.

use std::collections::BTreeMap;

use kijabi_model::field::FieldError;
use kijabi_model::{codec, name, objectmeta, schema};
use serde_json::{Map, Value};

use super::field_path::{Errors, FieldPath, PathSegment};
use super::schema::{List, Schema};

/// Reports duplicates in lists whose `x-kubernetes-list-type` is `set` or `map`.
pub(super) fn duplicate_items(schema: &Schema, object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let mut each = |schema: &Schema, value: &Value, cursor: &mut FieldPath| {
        let Value::Array(items) = value else { return };
        match &schema.list {
            List::Atomic => {}
            List::Set => report_duplicates(items, |item| item.clone(), cursor, &mut errors),
            List::Map(keys) => {
                if let Some(at) = items.iter().position(|one| !one.is_object() && !one.is_null()) {
                    let text = "must be an object for an array of list-type map";
                    let field = format!("{}[{at}]", cursor.path());
                    errors.add(FieldError::invalid(field, &items[at], text));
                    return;
                }
                let key = |item: &Value| {
                    let parts = keys.iter().filter_map(|key| Some((key.clone(), item.get(key)?)));
                    Value::Object(parts.map(|(key, value)| (key, value.clone())).collect())
                };
                report_duplicates(items, key, cursor, &mut errors);
            }
        }
    };
    walk(schema, object, &mut FieldPath::default(), &mut each);
    errors.into_vec()
}

/// Reports each duplicate at its second occurrence.
fn report_duplicates(
    items: &[Value],
    key: impl Fn(&Value) -> Value,
    cursor: &FieldPath,
    errors: &mut Errors,
) {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    for (at, item) in items.iter().enumerate() {
        let key = key(item);
        let times = seen.entry(key.to_string()).or_default();
        *times += 1;
        if *times == 2 {
            errors.add(FieldError::duplicate(format!("{}[{at}]", cursor.path()), &key));
        }
    }
}

/// Validates the values marked `x-kubernetes-embedded-resource`.
pub(super) fn embedded(schema: &Schema, object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let mut each = |schema: &Schema, value: &Value, cursor: &mut FieldPath| {
        if schema.embedded && value.is_object() {
            errors.extend(embedded_one(value, cursor));
        }
    };
    walk(schema, object, &mut FieldPath::default(), &mut each);
    errors.into_vec()
}

fn embedded_one(object: &Value, cursor: &FieldPath) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["apiVersion", "kind"] {
        let path = cursor.field(field);
        match object.get(field) {
            None => errors.push(FieldError::required(path, "")),
            Some(Value::String(text)) if text.is_empty() => {
                errors.push(FieldError::invalid(path, &"".into(), "must not be empty"));
            }
            Some(value @ Value::String(text)) if field == "kind" => {
                let wrong = name::dns1035_label(&text.to_lowercase());
                if !wrong.is_empty() {
                    let text = "may have mixed case, but should otherwise match: ";
                    let text = format!("{text}{}", wrong.join(","));
                    errors.push(FieldError::invalid(path, value, &text));
                }
            }
            Some(value @ Value::String(text)) if text.matches('/').count() > 1 => {
                let text = format!("unexpected GroupVersion string: {text}");
                errors.push(FieldError::invalid(path, value, &text));
            }
            Some(Value::String(_)) => {}
            Some(value) => errors.push(FieldError::invalid(path, value, "must be a string")),
        }
    }
    if let Some(metadata) = object.get("metadata") {
        if let Some(known) = schema::type_named("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
            && let Err(why) = codec::normal(metadata.clone(), known)
        {
            errors.push(FieldError::invalid(cursor.field("metadata"), metadata, &why));
        }
        let mut named = Value::Object(Map::from_iter([("metadata".into(), metadata.clone())]));
        let text = |field: &str| metadata.get(field).and_then(Value::as_str).unwrap_or_default();
        if text("name").is_empty() {
            objectmeta::set(&mut named, "name", "fakename".into());
        }
        let namespaced = !text("namespace").is_empty();
        let found = objectmeta::validate_any_create(&named, namespaced, name::path_segment);
        errors.extend(found.into_iter().map(|error| {
            let field = cursor.field(&error.field);
            FieldError { field, ..error }
        }));
    }
    errors
}

/// Visits every value that the schema describes.
fn walk(
    schema: &Schema,
    value: &Value,
    cursor: &mut FieldPath,
    each: &mut dyn FnMut(&Schema, &Value, &mut FieldPath),
) {
    each(schema, value, cursor);
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let named = schema.properties.get(name);
                let Some(inner) = named.or_else(|| schema.field(name)) else { continue };
                let step =
                    if named.is_some() { PathSegment::Field(name) } else { PathSegment::Key(name) };
                let before = cursor.push(step);
                walk(inner, value, cursor, each);
                cursor.truncate(before);
            }
        }
        Value::Array(items) => {
            let Some(inner) = schema.items.as_deref() else { return };
            for (at, item) in items.iter().enumerate() {
                let before = cursor.push(PathSegment::Index(at));
                walk(inner, item, cursor, each);
                cursor.truncate(before);
            }
        }
        _ => {}
    }
}
