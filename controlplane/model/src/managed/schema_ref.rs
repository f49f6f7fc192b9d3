//! The merge topology at a position in a built-in or CRD schema: scalar, list or map, and whether
//! it is atomic.
//!
//! Without markers, a list is atomic and a map is granular.

use serde_json::Value;

use super::set::PathElement;
use crate::codec::{plain, zero};
use crate::schema::{self, Element, Field, ListKind, Shape, Type};

/// A position in a schema.
#[derive(Clone, Copy, Debug)]
pub(super) enum SchemaRef<'a> {
    /// A structure of the table.
    Structure(&'static Type),
    /// A field of the table.
    Field(&'static Field),
    /// An item of a list or a value of a map of the table.
    Item(&'static Element),
    /// A whole custom resource: its metadata is that of any object.
    CustomObject(&'a Value),
    /// A node of a CRD's schema.
    Custom(&'a Value),
    /// Untyped: maps are granular and lists atomic.
    Anything,
    /// Untyped and atomic: below an atomic value, or undeclared.
    Unit,
}

/// The kind of value at a schema node, as in structured-merge-diff.
#[derive(Clone, Copy, Debug)]
pub(super) enum Atom<'a> {
    Scalar,
    List(List, SchemaRef<'a>),
    Map { atomic: bool, place: SchemaRef<'a> },
}

/// How a list is merged.
#[derive(Clone, Copy, Debug)]
pub(super) enum List {
    Atomic,
    Set,
    Keyed(Keys),
}

/// The keys of a list's items.
#[derive(Clone, Copy, Debug)]
pub(super) enum Keys {
    Table(&'static [&'static str]),
    One(&'static str),
    /// Those that the list's own schema names (custom resources).
    Schema,
}

impl<'a> SchemaRef<'a> {
    /// Resolves the atom. For an untyped node, it is deduced from `value`.
    pub(super) fn atom(self, value: Option<&Value>) -> Atom<'a> {
        match self {
            Self::Structure(target) => Atom::Map { atomic: target.atomic, place: self },
            Self::Field(field) => field_atom(field, value),
            Self::Item(element) => element_atom(element, None, value),
            Self::CustomObject(_) => Atom::Map { atomic: false, place: self },
            Self::Custom(schema) => custom_atom(schema, value),
            Self::Anything | Self::Unit => deduced_atom(value),
        }
    }

    /// The schema of a map's field, and whether the field is declared.
    pub(super) fn field(self, name: &str) -> (Option<SchemaRef<'a>>, bool) {
        match self {
            Self::Structure(target) => match target.field(name) {
                Some(field) => (Some(Self::Field(field)), true),
                None if target.open => (Some(Self::Anything), false),
                None => (None, false),
            },
            Self::Field(field) => Self::Item(&field.element).field(name),
            Self::Item(element) => match element.shape {
                Shape::Struct(target) => Self::Structure(target.get()).field(name),
                Shape::Map(item) => (Some(Self::Item(item)), false),
                _ => (Some(Self::Anything), false),
            },
            Self::CustomObject(schema) => {
                metadata_field(name).unwrap_or_else(|| custom_field(schema, name))
            }
            Self::Custom(schema) if schema["x-kubernetes-embedded-resource"] == true => {
                metadata_field(name).unwrap_or_else(|| custom_field(schema, name))
            }
            Self::Custom(schema) => custom_field(schema, name),
            Self::Anything | Self::Unit => (Some(Self::Anything), false),
        }
    }

    /// The default of an item's field, used when the item omits a list key.
    fn default_of(self, name: &str) -> Option<Value> {
        match self.field(name).0? {
            Self::Field(Field { default: Some(text), .. }) => serde_json::from_str(text).ok(),
            // In Kubernetes' schema, what Go always writes has its zero as the default.
            Self::Field(field) if !field.omit_empty && !field.element.pointer => {
                Some(zero(&field.element))
            }
            Self::Custom(schema) => schema.get("default").cloned(),
            _ => None,
        }
    }

    /// Whether a path element is a declared field, and the schema below it.
    pub(super) fn step(self, step: &str) -> (bool, SchemaRef<'a>) {
        if let Some(name) = step.strip_prefix("f:") {
            let Atom::Map { place, .. } = self.atom(None) else { return (false, Self::Unit) };
            let (found, named) = place.field(name);
            return (named, found.unwrap_or(Self::Unit));
        }
        match self.atom(Some(&Value::Array(Vec::new()))) {
            Atom::List(_, item) if step.starts_with("k:") => (false, item),
            _ => (false, Self::Unit),
        }
    }
}

fn field_atom<'a>(field: &'static Field, value: Option<&Value>) -> Atom<'a> {
    element_atom(&field.element, Some(field), value)
}

fn element_atom<'a>(
    element: &'static Element,
    field: Option<&'static Field>,
    value: Option<&Value>,
) -> Atom<'a> {
    let atomic = field.and_then(|one| one.atomic);
    match element.shape {
        Shape::Struct(target) => Atom::Map {
            atomic: atomic.unwrap_or(target.get().atomic),
            place: SchemaRef::Structure(target.get()),
        },
        Shape::Map(_) => {
            Atom::Map { atomic: atomic.unwrap_or(false), place: SchemaRef::Item(element) }
        }
        Shape::List(item) => {
            Atom::List(field.map_or(List::Atomic, list_of_field), SchemaRef::Item(item))
        }
        Shape::Raw => Atom::Map { atomic: true, place: SchemaRef::Anything },
        Shape::FieldsV1 => Atom::Map { atomic: false, place: SchemaRef::Anything },
        Shape::Any
        | Shape::Json
        | Shape::SchemaOrArray
        | Shape::SchemaOrBool
        | Shape::SchemaOrStrings => deduced_atom(value),
        _ => Atom::Scalar,
    }
}

fn list_of_field(field: &'static Field) -> List {
    match field.list {
        Some(ListKind::Atomic) => List::Atomic,
        Some(ListKind::Set) => List::Set,
        Some(ListKind::Map) => List::Keyed(Keys::Table(field.keys)),
        None if field.merge => match field.merge_key {
            Some(key) => List::Keyed(Keys::One(key)),
            None => List::Set,
        },
        None => List::Atomic,
    }
}

fn deduced_atom<'a>(value: Option<&Value>) -> Atom<'a> {
    match value {
        Some(Value::Array(_)) => Atom::List(List::Atomic, SchemaRef::Unit),
        Some(Value::Bool(_) | Value::Number(_) | Value::String(_)) => Atom::Scalar,
        _ => Atom::Map { atomic: false, place: SchemaRef::Anything },
    }
}

fn custom_atom<'a>(schema: &'a Value, value: Option<&Value>) -> Atom<'a> {
    let preserves = schema["x-kubernetes-preserve-unknown-fields"] == true;
    match schema["type"].as_str() {
        Some("object") => Atom::Map {
            atomic: schema["x-kubernetes-map-type"] == "atomic",
            place: SchemaRef::Custom(schema),
        },
        Some("array") => {
            let item = schema.get("items").map_or(SchemaRef::Anything, SchemaRef::Custom);
            let list = match schema["x-kubernetes-list-type"].as_str() {
                Some("set") => List::Set,
                Some("map") => List::Keyed(Keys::Schema),
                _ => List::Atomic,
            };
            Atom::List(list, item)
        }
        Some(_) if !preserves => Atom::Scalar,
        _ => deduced_atom(value),
    }
}

/// The fields that every resource has, whatever its schema.
fn metadata_field<'a>(name: &str) -> Option<(Option<SchemaRef<'a>>, bool)> {
    let known = schema::custom_object().field(name)?;
    Some((Some(SchemaRef::Field(known)), true))
}

fn custom_field<'a>(schema: &'a Value, name: &str) -> (Option<SchemaRef<'a>>, bool) {
    if let Some(found) = schema["properties"].get(name) {
        return (Some(SchemaRef::Custom(found)), true);
    }
    match schema.get("additionalProperties") {
        Some(found) if found.is_object() => (Some(SchemaRef::Custom(found)), false),
        Some(Value::Bool(true)) => (Some(SchemaRef::Anything), false),
        _ => {
            let preserves = schema["x-kubernetes-preserve-unknown-fields"] == true;
            let free = schema.get("properties").is_none();
            ((preserves || free).then_some(SchemaRef::Anything), false)
        }
    }
}

impl Keys {
    fn names(self, holder: SchemaRef<'_>) -> Vec<&str> {
        match (self, holder) {
            (Self::One(key), _) => vec![key],
            (Self::Table(keys), _) => keys.to_vec(),
            (Self::Schema, SchemaRef::Custom(schema)) => {
                let keys = schema["x-kubernetes-list-map-keys"].as_array();
                keys.into_iter().flatten().filter_map(Value::as_str).collect()
            }
            (Self::Schema, _) => Vec::new(),
        }
    }
}

/// The path element of an item of an associative list. `holder` is the list's schema.
pub(super) fn item_step(
    list: List,
    holder: SchemaRef<'_>,
    item: SchemaRef<'_>,
    value: &Value,
) -> Result<PathElement, String> {
    let keys = match list {
        List::Atomic => return Err("invalid indexing of non-associative list".into()),
        List::Set => return set_step(value),
        List::Keyed(keys) => keys,
    };
    let names = keys.names(holder);
    let Some(fields) = value.as_object() else {
        return Err(if value.is_null() {
            "associative list with keys may not have a null element".into()
        } else {
            "associative list with keys may not have non-map elements".into()
        });
    };
    let Atom::Map { place, .. } = item.atom(Some(value)) else {
        return Err("associative list may not have non-map types".into());
    };
    if let [name] = names.as_slice()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && let Some(value) = fields.get(*name)
    {
        let mut step = Vec::with_capacity(64);
        step.extend([b"k:{\"", name.as_bytes(), b"\":"].into_iter().flatten());
        plain::write(&mut step, value);
        step.push(b'}');
        return String::from_utf8(step).map_err(|error| error.to_string());
    }
    let mut key = serde_json::Map::new();
    for name in &names {
        let found = fields.get(*name).cloned().or_else(|| place.default_of(name));
        if let Some(found) = found {
            key.insert((*name).into(), found);
        }
    }
    if key.is_empty() {
        let quoted: Vec<_> = names.iter().map(|one| format!("{one:?}")).collect();
        return Err(format!(
            "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)",
            quoted.join(" ")
        ));
    }
    // Sorted by name, however the map is ordered.
    let mut parts: Vec<_> = key.iter().map(|(name, value)| format!("{name:?}:{value}")).collect();
    parts.sort();
    Ok(format!("k:{{{}}}", parts.join(",")))
}

fn set_step(value: &Value) -> Result<PathElement, String> {
    match value {
        Value::Object(_) => {
            Err("associative list without keys has an element that's a map type".into())
        }
        Value::Array(_) => Err("not supported: associative list with lists as elements".into()),
        Value::Null => {
            Err("associative list without keys has an element that's an explicit null".into())
        }
        other => Ok(format!("v:{other}")),
    }
}
