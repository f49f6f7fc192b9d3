//! The strategy for custom resources: pruning, defaulting, validation, printer columns and
//! `/scale`.
//!
//! A stored object is always served through the current schema, which may be newer than it.

pub(crate) mod check;
pub mod conversion;
pub(crate) mod field_path;
mod invariants;
pub mod old_form;
pub(crate) mod path;
pub(crate) mod prune;
pub(crate) mod rules;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use jiff::Timestamp;
use kijabi_model::codec::excerpt::Fields;
use kijabi_model::field::{FieldError, Reason};
use kijabi_model::look::{EditFields as _, Look as _, bump_generation_if};
use kijabi_model::objectmeta;
pub(crate) use kijabi_model::structural::{self as schema, format};
use serde_json::{Value, json};

use crate::show;
use crate::strategy::Strategy;
use conversion::Conversion;
use path::{Segment, SimplePath};
use rules::Rules;
use schema::Schema;

pub(crate) const VERBS: &[&str] =
    &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

/// One served version of a custom resource.
#[derive(Debug)]
pub struct Custom {
    pub(crate) version: Arc<VersionSchema>,
    /// The storage version.
    pub(crate) stored: Arc<VersionSchema>,
    pub(crate) list_kind: String,
    pub(crate) has_status: bool,
    pub(crate) scale: Option<Scale>,
    pub(crate) columns: Vec<Column>,
    pub(crate) row_fields: Arc<Fields>,
    /// The `selectableFields` of this version.
    pub(crate) selectable: Vec<&'static str>,
    /// The selectable fields of all versions, which the watch cache keeps.
    pub(crate) indexed: Vec<&'static str>,
    pub(crate) is_terminating: bool,
    pub(crate) uid: String,
    pub(crate) conversion: Option<Conversion>,
}

/// One version of a CRD.
#[derive(Debug)]
pub(crate) struct VersionSchema {
    pub(crate) api_version: String,
    pub(crate) source: Value,
    pub(crate) schema: Schema,
    /// Compiled on first use.
    pub(crate) rules: OnceLock<Option<Rules>>,
}

/// The JSON paths of the scale subresource.
#[derive(Clone, Debug)]
pub struct Scale {
    pub(crate) spec: String,
    pub(crate) status: String,
    pub(crate) selector: String,
}

#[derive(Debug)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) format: String,
    pub(crate) description: String,
    pub(crate) priority: i64,
    pub(crate) path: Vec<Segment>,
}

impl Custom {
    /// Prunes unknown fields and returns their paths, for strict field validation.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        let gone = prune::prune(object, &self.version.schema);
        gone.into_iter().map(|path| format!("unknown field {path:?}")).collect()
    }

    /// The CRD's schema as written, for server-side apply and OpenAPI.
    pub fn schema(&self) -> &Value {
        &self.version.source
    }

    /// The `kind` of its lists.
    pub fn list_kind(&self) -> &str {
        &self.list_kind
    }

    /// The `apiVersion` of stored objects.
    pub fn stored_api_version(&self) -> &str {
        &self.stored.api_version
    }

    /// The conversion webhook, if there is one.
    pub fn conversion(&self) -> Option<&Conversion> {
        self.conversion.as_ref()
    }

    /// Whether the CRD is being deleted, in which case creates are rejected.
    pub fn is_terminating(&self) -> bool {
        self.is_terminating
    }

    /// Changes whenever the kind's watch cache must be rebuilt.
    pub fn cache_identity(&self) -> String {
        format!("{}/{}", self.uid, self.indexed.join(","))
    }

    /// The scale subresource, if it is enabled.
    pub fn scale(&self) -> Option<&Scale> {
        self.scale.as_ref()
    }

    /// What a Table row needs of a stored object, besides its metadata.
    pub fn row_fields(&self) -> &Arc<Fields> {
        &self.row_fields
    }

    /// The `columnDefinitions` of a Table response.
    pub fn column_definitions(&self) -> Value {
        let name = &crate::table::NAME;
        let first = json!({"name": name.name, "type": name.kind, "format": name.format,
            "description": name.description, "priority": 0});
        let others = self.columns.iter().map(|one| {
            json!({"name": one.name, "type": one.kind, "format": one.format,
                "description": one.description, "priority": one.priority})
        });
        std::iter::once(first).chain(others).collect()
    }

    fn check(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let schema = &self.version.schema;
        let mut errors = check::check(schema, object, old, "");
        if let Some(scale) = &self.scale {
            errors.extend(scale.spec_errors(object));
            errors.extend(scale.status_errors(object));
        }
        errors.extend(invariants::embedded(schema, object));
        errors.extend(self.new_duplicates(object, old));
        self.check_rules(&mut errors, object, old);
        errors
    }

    /// CEL rules run only on structurally valid objects.
    fn check_rules(&self, errors: &mut Vec<FieldError>, object: &Value, old: Option<&Value>) {
        let rules = self.version.rules.get_or_init(|| Rules::of(&self.version.schema));
        let Some(rules) = rules else { return };
        let is_blocking = |error: &FieldError| {
            matches!(
                error.reason,
                Reason::NotSupported
                    | Reason::Required
                    | Reason::TooLong
                    | Reason::TooMany
                    | Reason::TypeInvalid
            )
        };
        if errors.iter().any(is_blocking) {
            let text = "some validation rules were not checked because the object was invalid; \
                        correct the existing errors to complete validation";
            errors.push(FieldError::invalid("<nil>", &Value::Null, text));
        } else {
            errors.extend(rules.check(object, old));
        }
    }

    /// Reports duplicate list items, unless the old object had some too.
    fn new_duplicates(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let schema = &self.version.schema;
        let found = invariants::duplicate_items(schema, object);
        let were_there =
            || old.is_some_and(|old| !invariants::duplicate_items(schema, old).is_empty());
        if found.is_empty() || were_there() { Vec::new() } else { found }
    }
}

impl Strategy for Custom {
    fn to_storage(&self, object: &mut Value) {
        object.put("apiVersion", self.stored.api_version.as_str());
        if !Arc::ptr_eq(&self.version, &self.stored) {
            prune::prune(object, &self.stored.schema);
        }
    }

    fn to_served(&self, object: &mut Value) {
        // A read applies the defaults of the version in which the object is stored.
        let is_converted = !Arc::ptr_eq(&self.version, &self.stored)
            && object.text("apiVersion") == self.stored.api_version;
        if is_converted {
            prune::default(object, &self.stored.schema);
        }
        object.put("apiVersion", self.version.api_version.as_str());
        prune::prune(object, &self.version.schema);
        if !is_converted {
            self.default(object);
        }
    }

    fn default(&self, object: &mut Value) {
        prune::default(object, &self.version.schema);
    }

    fn prepare_create(&self, object: &mut Value) {
        if self.has_status {
            object.drop_field("status");
            // A defaulted status, as in the Gateway API, is set on create.
            self.default(object);
        }
        objectmeta::set(object, "generation", 1.into());
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        if self.has_status {
            object.copy_field("status", old);
        }
        let content = |object: &Value| {
            let mut content = object.clone();
            content.drop_field("metadata");
            content
        };
        bump_generation_if(content(object) != content(old), object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        let wished = std::mem::replace(object, old.clone());
        object.copy_field("status", &wished);
        for field in ["managedFields", "resourceVersion"] {
            objectmeta::set(object, field, wished["metadata"][field].clone());
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        self.check(object, None)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        self.check(object, Some(old))
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let status = (self.version.schema.properties.get("status"), object.get("status"));
        let mut errors = match status {
            (Some(schema), Some(status)) => {
                check::check(schema, status, old.get("status"), "status")
            }
            _ => Vec::new(),
        };
        if let Some(scale) = &self.scale {
            errors.extend(scale.status_errors(object));
        }
        errors.extend(self.new_duplicates(object, Some(old)));
        self.check_rules(&mut errors, object, Some(old));
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let finalizers = |object: &Value| object["metadata"].list("finalizers").to_vec();
        let known = old.map(finalizers).unwrap_or_default();
        let new = finalizers(object).into_iter().filter(|one| !known.contains(one));
        new.filter_map(|one| finalizer_warning(one.as_str()?)).collect()
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        let field = self.indexed.iter().find(|one| **one == field)?;
        let path = SimplePath::new(field);
        let shown = |value: &Value| match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        if let Ok(Some(value)) = path.get(object) {
            return Some(shown(value));
        }
        // The object may have been stored before the schema had the default.
        let mut object = object.clone();
        self.default(&mut object);
        Some(path.get(&object).ok().flatten().map(shown).unwrap_or_default())
    }

    fn is_selectable(&self, field: &str) -> bool {
        self.selectable.contains(&field)
    }

    fn own_selectable_fields(&self) -> &[&'static str] {
        &self.indexed
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cells = self.columns.iter().map(|column| column.cell(object, now));
        std::iter::once(show::name(object)).chain(cells).collect()
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

fn finalizer_warning(text: &str) -> Option<String> {
    if text.contains('/') || ["kubernetes", "orphan", "foregroundDeletion"].contains(&text) {
        return None;
    }
    let how = if text.contains('.') { " including a path (/)" } else { "" };
    Some(format!(
        "metadata.finalizers: {text:?}: prefer a domain-qualified finalizer name{how} to avoid \
         accidental conflicts with other finalizer writers"
    ))
}

impl Column {
    fn cell(&self, object: &Value, now: Timestamp) -> Value {
        let Some(value) = path::first(object, &self.path) else { return Value::Null };
        match (self.kind.as_str(), value) {
            (_, Value::Null) => Value::Null,
            ("string", Value::String(_)) | ("boolean", Value::Bool(_)) => value.clone(),
            ("string", other) => other.to_string().into(),
            ("integer", Value::Number(number)) => match number.as_i64() {
                Some(_) => value.clone(),
                None => number.as_f64().map(|float| float as i64).into(),
            },
            ("number", Value::Number(_)) => value.clone(),
            ("date", Value::String(_)) => match show::parse_time(value) {
                Some(_) => show::since(value, now).into(),
                None => "<invalid>".into(),
            },
            _ => Value::Null,
        }
    }
}

impl Scale {
    /// The desired replicas, if set.
    pub fn replicas(&self, object: &Value) -> Option<i64> {
        SimplePath::new(&self.spec).integer(object).ok().flatten()
    }

    /// The CRD's `specReplicasPath`.
    pub fn replicas_path(&self) -> &str {
        &self.spec
    }

    /// Sets the desired replicas. Returns `false` if the path crosses a non-object.
    pub fn set_replicas(&self, object: &mut Value, replicas: i64) -> bool {
        SimplePath::new(&self.spec).set(object, replicas.into())
    }

    /// The observed replicas.
    pub fn status_replicas(&self, object: &Value) -> i64 {
        SimplePath::new(&self.status).integer(object).ok().flatten().unwrap_or_default()
    }

    /// The serialized label selector.
    pub fn selector<'a>(&self, object: &'a Value) -> &'a str {
        if self.selector.is_empty() {
            return "";
        }
        SimplePath::new(&self.selector).text(object).unwrap_or_default()
    }

    fn spec_errors(&self, object: &Value) -> Option<FieldError> {
        count_error(&self.spec, object)
    }

    fn status_errors(&self, object: &Value) -> Vec<FieldError> {
        let mut errors: Vec<_> = count_error(&self.status, object).into_iter().collect();
        if !self.selector.is_empty()
            && let Err(why) = SimplePath::new(&self.selector).text(object)
        {
            errors.push(FieldError::invalid(&self.selector, &"".into(), &why));
        }
        errors
    }
}

fn count_error(path: &str, object: &Value) -> Option<FieldError> {
    let (value, why) = match SimplePath::new(path).integer(object) {
        Err(why) => (0, why),
        Ok(Some(count)) if count < 0 => (count, "should be a non-negative integer".into()),
        Ok(Some(count)) if count > i64::from(i32::MAX) => {
            (count, format!("should be less than or equal to {}", i32::MAX))
        }
        Ok(_) => return None,
    };
    Some(FieldError::invalid(path, &value.into(), &why))
}
