//! The CEL view of a schema (Kubernetes' `DeclType`): the visible fields, their types, and the size
//! bounds that cost estimation needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use kijabi_model::schema::{self, Element};
use kijabi_model::structural::{Additional, List, Schema, Type as Json};

use super::Type;
use crate::escape::{escape, unescape};

/// The request size that bounds otherwise unbounded values.
const REQUEST_BYTES: u64 = 3 << 20;
/// The maximum length of `name` and `generateName`.
const NAME_MAX: u64 = 253;

/// The CEL type and size bounds of a schema node.
#[derive(Debug)]
pub struct Shape {
    pub(crate) form: Form,
    pub(crate) nullable: bool,
    /// The maximum number of list items, map entries or string bytes.
    pub(crate) elements_max: u64,
    /// The minimum serialized size.
    pub(crate) bytes_min: u64,
}

#[derive(Debug)]
pub(crate) enum Form {
    /// Dynamically typed by its JSON.
    Any,
    IntOrText,
    Bool,
    Int,
    Double,
    Text,
    Bytes,
    Duration,
    Date,
    Timestamp,
    List(Arc<Shape>, ListType),
    Map(Arc<Shape>),
    Object(Arc<Object>),
    /// Invisible to expressions, except when an enclosing value is compared.
    Hidden,
}

/// A list's `x-kubernetes-list-type`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ListType {
    Ordered,
    Set,
    Keyed(Vec<String>),
}

/// An object with known fields.
#[derive(Clone, Debug)]
pub struct Object {
    /// The name of the type.
    pub(crate) name: Arc<str>,
    /// By their names in JSON.
    pub(crate) fields: BTreeMap<String, Arc<Shape>>,
    /// Whether undeclared fields are allowed.
    pub(crate) is_open: bool,
}

impl PartialEq for Object {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// The shape of a value without a schema.
pub(crate) static ANY: Shape = Shape::of(Form::Any, 0, 1);
/// The shape of map keys, whose length is not counted.
pub(crate) static KEY: Shape = Shape::of(Form::Text, 0, 2);

impl Object {
    /// The type of objects with any fields.
    pub fn any(name: &str) -> Type {
        let fields = BTreeMap::new();
        Type::Object(Arc::new(Self { name: name.into(), fields, is_open: true }))
    }

    /// The type of one operation of a JSON patch.
    pub fn patch() -> Type {
        let texts = ["op", "path", "from"].map(|name| (name, Type::Text));
        Self::known("JSONPatch", &[&texts[..], &[("value", Type::Dyn)]].concat())
    }

    /// The type of objects that have these fields.
    pub fn known(name: &str, fields: &[(&str, Type)]) -> Type {
        let field = |(name, ty): &(&str, Type)| ((*name).to_owned(), Arc::new(Shape::of_type(ty)));
        let fields = fields.iter().map(field).collect();
        Type::Object(Arc::new(Self { name: name.into(), fields, is_open: false }))
    }

    /// Adds or replaces a field.
    pub(crate) fn add(&mut self, name: &str, ty: &Type) {
        self.fields.insert(name.to_owned(), Arc::new(Shape::of_type(ty)));
    }

    /// Looks up a field by its escaped CEL name.
    pub(crate) fn field(&self, name: &str) -> Option<(&str, &Arc<Shape>)> {
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return None;
        }
        let (property, shape) = self.fields.get_key_value(&unescape(name)?)?;
        (!matches!(shape.form, Form::Hidden)).then_some((property.as_str(), shape))
    }
}

impl Shape {
    const fn of(form: Form, elements_max: u64, bytes_min: u64) -> Self {
        Self { form, nullable: false, elements_max, bytes_min }
    }

    /// The shape that a type implies.
    fn of_type(ty: &Type) -> Self {
        let form = match ty {
            Type::Bool => Form::Bool,
            Type::Int => Form::Int,
            Type::Double => Form::Double,
            Type::Text => Form::Text,
            Type::Bytes => Form::Bytes,
            Type::Duration => Form::Duration,
            Type::Timestamp => Form::Timestamp,
            Type::List(items) => Form::List(Arc::new(Self::of_type(items)), ListType::Ordered),
            Type::Map(_, values) => Form::Map(Arc::new(Self::of_type(values))),
            Type::Object(object) => Form::Object(object.clone()),
            _ => Form::Any,
        };
        Self::of(form, 0, 0)
    }

    /// The shape of a built-in API type.
    pub fn of_known(known: &'static schema::Type) -> Self {
        Self::structure(known, &mut Vec::new())
    }

    /// `above` lists the enclosing types. A recursive occurrence is hidden.
    fn structure(known: &'static schema::Type, above: &mut Vec<&'static str>) -> Self {
        if above.contains(&known.name) {
            return Self::of(Form::Hidden, 0, 0);
        }
        above.push(known.name);
        let fields = known.fields.iter();
        let fields = fields
            .map(|field| (field.name.to_owned(), Arc::new(Self::element(&field.element, above))))
            .collect();
        above.pop();
        let object = Object { name: known.name.into(), fields, is_open: false };
        Self::of(Form::Object(Arc::new(object)), 0, 0)
    }

    fn element(element: &Element, above: &mut Vec<&'static str>) -> Self {
        use schema::Shape as Known;
        let form = match element.shape {
            Known::String | Known::Quantity | Known::Duration => Form::Text,
            Known::Bytes => Form::Bytes,
            Known::Int32 | Known::Int64 => Form::Int,
            Known::Bool => Form::Bool,
            Known::Double => Form::Double,
            Known::IntOrString => Form::IntOrText,
            Known::Time | Known::MicroTime => Form::Timestamp,
            Known::List(item) => {
                Form::List(Arc::new(Self::element(item, above)), ListType::Ordered)
            }
            Known::Map(value) => Form::Map(Arc::new(Self::element(value, above))),
            Known::Struct(inner) => return Self::structure(inner.get(), above),
            _ => Form::Hidden,
        };
        Self::of(form, 0, 0)
    }

    /// The shape of a structural schema. With `is_resource` it is a whole object, which always
    /// exposes `kind`, `apiVersion` and part of `metadata`.
    pub fn of_schema(schema: &Schema, is_resource: bool, name: &str) -> Self {
        let mut shape = Self::plain(schema, is_resource, name);
        shape.nullable = schema.nullable;
        shape
    }

    fn plain(schema: &Schema, is_resource: bool, name: &str) -> Self {
        let limits = &schema.limits;
        // `maxLength` counts characters, which take up to four bytes each.
        let length = limits.length.max.map(|max| max as u64);
        let text_max = || length.map_or(REQUEST_BYTES - 2, |max| max * 4);
        match schema.types.as_slice() {
            [Json::Integer, Json::String] => Self::of(Form::IntOrText, text_max(), 1),
            [Json::Boolean] => Self::of(Form::Bool, 0, 4),
            [Json::Integer] => Self::of(Form::Int, 0, 1),
            [Json::Number] => Self::of(Form::Double, 0, 1),
            [Json::String] => match limits.format.as_str() {
                "byte" => Self::of(Form::Bytes, length.unwrap_or(REQUEST_BYTES - 2), 2),
                "duration" => Self::of(Form::Duration, 32, 3),
                "date" => Self::of(Form::Date, 12, 12),
                "date-time" => Self::of(Form::Timestamp, 32, 21),
                _ if length.is_none() && !limits.choices.is_empty() => {
                    let texts = limits.choices.iter().filter_map(|one| one.as_str());
                    let longest = texts.map(str::len).max().unwrap_or_default();
                    Self::of(Form::Text, longest as u64, 2)
                }
                _ => Self::of(Form::Text, text_max(), 2),
            },
            [Json::Array] => Self::list(schema, name),
            [Json::Object] => match &schema.additional {
                Some(Additional::Of(values)) => {
                    let values = Self::of_schema(values, values.embedded, &format!("{name}.@elem"));
                    if matches!(values.form, Form::Hidden) {
                        return Self::of(Form::Hidden, 0, 0);
                    }
                    let most = (REQUEST_BYTES - 2) / (values.bytes_min + 6);
                    let most = limits.properties.max.map_or(most, |max| max as u64);
                    Self::of(Form::Map(Arc::new(values)), most, 2)
                }
                _ => Self::object(schema, is_resource, name),
            },
            _ => Self::of(Form::Hidden, 0, 0),
        }
    }

    fn list(schema: &Schema, name: &str) -> Self {
        let Some(items) = &schema.items else { return Self::of(Form::Hidden, 0, 0) };
        let items = Self::of_schema(items, items.embedded, &format!("{name}.@idx"));
        if matches!(items.form, Form::Hidden) {
            return Self::of(Form::Hidden, 0, 0);
        }
        let most = (REQUEST_BYTES - 2) / (items.bytes_min + 1);
        let most = schema.limits.items.max.map_or(most, |max| max as u64);
        let kind = match &schema.list {
            List::Atomic => ListType::Ordered,
            List::Set => ListType::Set,
            List::Map(keys) => ListType::Keyed(keys.clone()),
        };
        Self::of(Form::List(Arc::new(items), kind), most, 2)
    }

    fn object(schema: &Schema, is_resource: bool, name: &str) -> Self {
        let mut fields = BTreeMap::new();
        let mut bytes_min = 2;
        for (property, inner) in &schema.properties {
            let part = escape(property).unwrap_or_else(|| property.clone());
            let shape = Self::of_schema(inner, inner.embedded, &format!("{name}.{part}"));
            let is_counted = schema.limits.required.contains(property) && inner.default.is_none();
            if is_counted && !matches!(shape.form, Form::Hidden) {
                bytes_min += property.len() as u64 + shape.bytes_min + 4;
            }
            fields.insert(property.clone(), Arc::new(shape));
        }
        if is_resource && !declares_resource_fields(schema) {
            let text = |max: u64| Arc::new(Self::of(Form::Text, max, 2));
            for field in ["apiVersion", "kind"] {
                fields.insert(field.into(), text(REQUEST_BYTES - 2));
            }
            let limit = |field: &str, most: u64| {
                let metadata = schema.properties.get("metadata");
                let given = metadata.and_then(|one| one.properties.get(field)?.limits.length.max);
                let chars = given.map_or(most, |given| most.min(given as u64));
                text(chars * 4)
            };
            let names = [
                ("name".to_owned(), limit("name", NAME_MAX)),
                ("generateName".to_owned(), limit("generateName", NAME_MAX - 1)),
            ];
            let name = format!("{name}.metadata").into();
            let metadata = Object { name, fields: names.into_iter().collect(), is_open: false };
            let metadata = Self::of(Form::Object(Arc::new(metadata)), 0, 2);
            fields.insert("metadata".into(), Arc::new(metadata));
        }
        let object = Object { name: name.into(), fields, is_open: false };
        Self::of(Form::Object(Arc::new(object)), 0, bytes_min)
    }

    /// The CEL type; `None` if the value is hidden from expressions.
    pub fn type_of(&self) -> Option<Type> {
        Some(match &self.form {
            Form::Any | Form::IntOrText => Type::Dyn,
            Form::Bool => Type::Bool,
            Form::Int => Type::Int,
            Form::Double => Type::Double,
            Form::Text => Type::Text,
            Form::Bytes => Type::Bytes,
            Form::Duration => Type::Duration,
            Form::Date | Form::Timestamp => Type::Timestamp,
            Form::List(items, _) => Type::list(items.type_of()?),
            Form::Map(values) => Type::map(Type::Text, values.type_of()?),
            Form::Object(object) => Type::Object(object.clone()),
            Form::Hidden => return None,
        })
    }

    /// The shape of a property, by its JSON name.
    pub fn field(&self, property: &str) -> Option<&Arc<Self>> {
        match &self.form {
            Form::Object(object) => object.fields.get(property),
            _ => None,
        }
    }

    /// The shape of a list's items or a map's values.
    pub fn inner(&self) -> Option<&Arc<Self>> {
        match &self.form {
            Form::List(inner, _) | Form::Map(inner) => Some(inner),
            _ => None,
        }
    }

    /// The maximum cardinality of such values in an object, if the schema sets no bound.
    pub fn times_max(&self) -> u64 {
        REQUEST_BYTES / (self.bytes_min + 1)
    }
}

/// Whether a schema declares the standard resource fields itself, and so is used unchanged.
fn declares_resource_fields(schema: &Schema) -> bool {
    let is = |schema: &Schema, name: &str, kind: Json| {
        schema.properties.get(name).is_some_and(|one| one.types == [kind])
    };
    ["kind", "apiVersion"].iter().all(|name| is(schema, name, Json::String))
        && is(schema, "metadata", Json::Object)
        && ["name", "generateName"]
            .iter()
            .all(|name| is(&schema.properties["metadata"], name, Json::String))
}
