//! Pruning and defaulting of custom resources, which run before validation.
//!
//! A null in a non-nullable field counts as absent: it is dropped or replaced by the default.

use kijabi_model::{codec, schema as table};
use serde_json::Value;

use super::field_path::{FieldPath, PathSegment};
use super::schema::{Additional, Schema};

/// Fields that are never pruned from a resource.
const META: [&str; 3] = ["apiVersion", "kind", "metadata"];
/// Kubernetes reports at most this many unknown fields.
const REPORTED_MAX: usize = 100;

/// Prunes a whole object and returns the paths of the removed fields.
pub(super) fn prune(object: &mut Value, schema: &Schema) -> Vec<String> {
    let mut pruner = Pruner::default();
    pruner.fields(object, Some(schema), schema.preserves, true);
    drop_nulls(object, Some(schema));
    pruner.gone.sort();
    pruner.gone
}

/// Prunes a fragment, such as a default value.
pub(crate) fn prune_part(value: &mut Value, schema: &Schema) {
    Pruner::default().value(value, Some(schema), false);
}

#[derive(Default)]
struct Pruner {
    cursor: FieldPath,
    gone: Vec<String>,
}

impl Pruner {
    /// `keeps` is set when `x-kubernetes-preserve-unknown-fields` is inherited from the parent.
    fn value(&mut self, value: &mut Value, schema: Option<&Schema>, keeps: bool) {
        let keeps = keeps || schema.is_some_and(|schema| schema.preserves);
        match value {
            Value::Object(_) => {
                let embedded = schema.is_some_and(|schema| schema.embedded);
                self.fields(value, schema, keeps, embedded);
            }
            Value::Array(items) => {
                let schema = schema.and_then(|schema| schema.items.as_deref());
                if keeps && schema.is_none() {
                    return;
                }
                for (at, item) in items.iter_mut().enumerate() {
                    let before = self.cursor.push(PathSegment::Index(at));
                    self.value(item, schema, keeps);
                    self.cursor.truncate(before);
                }
            }
            _ => {}
        }
    }

    fn fields(
        &mut self,
        value: &mut Value,
        schema: Option<&Schema>,
        keeps: bool,
        has_metadata: bool,
    ) {
        let Value::Object(fields) = value else { return };
        fields.retain(|name, value| {
            if has_metadata && META.contains(&name.as_str()) {
                // The root's metadata was normalised during decoding.
                if name == "metadata" && !self.cursor.path().is_empty() {
                    self.metadata(value);
                }
                return true;
            }
            let before = self.cursor.push(PathSegment::Field(name));
            let is_known = match schema.map(|one| (one.properties.get(name), &one.additional)) {
                Some((Some(inner), _)) => {
                    self.value(value, Some(inner), false);
                    true
                }
                Some((None, Some(additional))) => {
                    let inner = match additional {
                        Additional::Of(inner) => Some(&**inner),
                        Additional::Any(_) => None,
                    };
                    self.value(value, inner, false);
                    true
                }
                _ => keeps,
            };
            if !is_known && self.gone.len() < REPORTED_MAX {
                self.gone.push(self.cursor.path().to_owned());
            }
            self.cursor.truncate(before);
            is_known
        });
    }

    /// Normalises metadata as a round trip through Go would. Validation reports malformed metadata.
    fn metadata(&mut self, value: &mut Value) {
        let known = table::type_named("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
        let Some(Ok(normal)) = known.map(|known| codec::normal(value.clone(), known)) else {
            return;
        };
        *value = normal.object;
        let reports = normal.strict.iter();
        let unknown =
            reports.filter_map(|one| one.strip_prefix("unknown field \"")?.strip_suffix('"'));
        let paths = unknown.map(|field| format!("{}.metadata.{field}", self.cursor.path()));
        self.gone.extend(paths.take(REPORTED_MAX.saturating_sub(self.gone.len())));
    }
}

/// Removes nulls from fields that are not nullable and have no default.
fn drop_nulls(value: &mut Value, schema: Option<&Schema>) {
    match value {
        Value::Object(fields) => fields.retain(|name, value| {
            let inner = schema.and_then(|schema| schema.field(name));
            if value.is_null() {
                return inner.is_none_or(|inner| inner.nullable || inner.default.is_some());
            }
            drop_nulls(value, inner);
            true
        }),
        Value::Array(items) => {
            let inner = schema.and_then(|schema| schema.items.as_deref());
            for item in items {
                drop_nulls(item, inner);
            }
        }
        _ => {}
    }
}

/// Applies defaults recursively, including within defaulted values.
pub(crate) fn default(value: &mut Value, schema: &Schema) {
    let is_missing = |value: Option<&Value>, schema: &Schema| match value {
        None => true,
        Some(value) => value.is_null() && !schema.nullable,
    };
    match value {
        Value::Object(fields) => {
            for (name, inner) in &schema.properties {
                if let Some(default) = &inner.default
                    && is_missing(fields.get(name), inner)
                {
                    fields.insert(name.clone(), default.clone());
                }
            }
            for (name, value) in fields.iter_mut() {
                let Some(inner) = schema.field(name) else { continue };
                if value.is_null() && !inner.nullable {
                    *value = inner.default.clone().unwrap_or_default();
                }
                self::default(value, inner);
            }
        }
        Value::Array(items) => {
            let Some(inner) = schema.items.as_deref() else { return };
            for item in items {
                if item.is_null() && !inner.nullable {
                    *item = inner.default.clone().unwrap_or_default();
                }
                self::default(item, inner);
            }
        }
        _ => {}
    }
}
