//! The parsed structural schema of a custom resource.
//!
//! Pruning and defaulting follow the structure (`properties`, `items`). Value validations may also
//! be nested in `allOf` and the like.
#![allow(missing_docs, reason = "fields and variants are the keywords of JSON Schema")]

pub mod format;
mod pattern;

pub use pattern::{PATTERN_BYTES_MAX, compile, compile_within};

use std::collections::BTreeMap;
use std::sync::OnceLock;

use regex::Regex;
use serde_json::Value;

use crate::look::Look;

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
}

/// A schema, or a part of one.
#[derive(Debug, Default)]
pub struct Schema {
    /// The allowed types; empty for any.
    pub types: Vec<Type>,
    pub nullable: bool,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub preserves: bool,
    /// `x-kubernetes-embedded-resource`.
    pub embedded: bool,
    pub properties: BTreeMap<String, Schema>,
    pub additional: Option<Additional>,
    pub items: Option<Box<Schema>>,
    pub default: Option<Value>,
    pub list: List,
    pub limits: Limits,
    pub rules: Vec<Rule>,
}

/// An entry of `x-kubernetes-validations`.
#[derive(Clone, Debug, Default)]
pub struct Rule {
    pub expression: String,
    pub message: String,
    pub message_expression: String,
    pub reason: String,
    pub field_path: String,
    pub optional_old_self: Option<bool>,
}

impl Rule {
    /// All rules of a schema.
    pub fn all(schema: &Value) -> Vec<Self> {
        let read = |one: &Value| Self {
            expression: one.text("rule").into(),
            message: one.text("message").into(),
            message_expression: one.text("messageExpression").into(),
            reason: one.text("reason").into(),
            field_path: one.text("fieldPath").into(),
            optional_old_self: one.get("optionalOldSelf").and_then(Value::as_bool),
        };
        schema.list("x-kubernetes-validations").iter().map(read).collect()
    }

    /// The rule as errors name it.
    pub fn shown(&self) -> &str {
        if self.message.is_empty() { self.expression.trim() } else { self.message.trim() }
    }
}

/// `additionalProperties`.
#[derive(Debug)]
pub enum Additional {
    Any(bool),
    Of(Box<Schema>),
}

/// `x-kubernetes-list-type`.
#[derive(Debug, Default)]
pub enum List {
    #[default]
    Atomic,
    Set,
    Map(Vec<String>),
}

/// Bounds on a length or count.
#[derive(Clone, Copy, Debug, Default)]
pub struct Span {
    pub min: Option<usize>,
    pub max: Option<usize>,
}

/// A `minimum` or `maximum`.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    pub value: f64,
    pub exclusive: bool,
}

/// The value validations of a schema node.
#[derive(Debug, Default)]
pub struct Limits {
    pub required: Vec<String>,
    pub choices: Vec<Value>,
    pub format: String,
    pub pattern: Option<Pattern>,
    pub minimum: Option<Bound>,
    pub maximum: Option<Bound>,
    pub multiple_of: Option<f64>,
    pub length: Span,
    pub items: Span,
    pub properties: Span,
    pub all_of: Vec<Schema>,
    pub any_of: Vec<Schema>,
    pub one_of: Vec<Schema>,
    pub not: Option<Box<Schema>>,
}

impl Type {
    fn named(name: &str) -> Option<Self> {
        let all =
            [Self::Object, Self::Array, Self::String, Self::Integer, Self::Number, Self::Boolean];
        all.into_iter().find(|one| one.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Object => "object",
            Self::Array => "array",
            Self::String => "string",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Boolean => "boolean",
        }
    }
}

impl Schema {
    /// Reads a `JSONSchemaProps`.
    pub fn of(source: &Value) -> Self {
        let types = if source.flag("x-kubernetes-int-or-string") {
            vec![Type::Integer, Type::String]
        } else {
            Type::named(source.text("type")).into_iter().collect()
        };
        let properties = source.get("properties").and_then(Value::as_object).into_iter().flatten();
        let additional = match source.get("additionalProperties") {
            Some(Value::Bool(any)) => Some(Additional::Any(*any)),
            Some(inner @ Value::Object(_)) => Some(Additional::Of(Box::new(Self::of(inner)))),
            _ => None,
        };
        Self {
            types,
            nullable: source.flag("nullable"),
            preserves: source.flag("x-kubernetes-preserve-unknown-fields"),
            embedded: source.flag("x-kubernetes-embedded-resource"),
            properties: properties.map(|(name, one)| (name.clone(), Self::of(one))).collect(),
            additional,
            items: Self::child(source, "items"),
            default: source.get("default").filter(|value| !value.is_null()).cloned(),
            list: match source.text("x-kubernetes-list-type") {
                "set" => List::Set,
                "map" => List::Map(texts(source, "x-kubernetes-list-map-keys")),
                _ => List::Atomic,
            },
            limits: Limits::of(source),
            rules: Rule::all(source),
        }
    }

    /// Whether this node or a descendant has CEL rules.
    pub fn has_rules(&self) -> bool {
        let additional = match &self.additional {
            Some(Additional::Of(values)) => Some(values),
            _ => None,
        };
        !self.rules.is_empty()
            || self.properties.values().any(Self::has_rules)
            || self.items.as_ref().or(additional).is_some_and(|inner| inner.has_rules())
    }

    fn child(source: &Value, name: &str) -> Option<Box<Self>> {
        source.get(name).filter(|one| one.is_object()).map(|one| Box::new(Self::of(one)))
    }

    /// The schema of a field, from `properties` or `additionalProperties`.
    pub fn field(&self, name: &str) -> Option<&Self> {
        self.properties.get(name).or(match &self.additional {
            Some(Additional::Of(schema)) => Some(schema),
            _ => None,
        })
    }
}

impl Limits {
    fn of(source: &Value) -> Self {
        let count = |name: &str| source.int_opt(name).and_then(|one| usize::try_from(one).ok());
        let span = |min: &str, max: &str| Span { min: count(min), max: count(max) };
        let bound = |name: &str, exclusive: &str| {
            let value = source.get(name)?.as_f64()?;
            Some(Bound { value, exclusive: source.flag(exclusive) })
        };
        let all = |name: &str| source.list(name).iter().map(Schema::of).collect();
        Self {
            required: texts(source, "required"),
            choices: source.list("enum").to_vec(),
            format: source.text("format").into(),
            pattern: Some(source.text("pattern")).filter(|text| !text.is_empty()).map(Pattern::new),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: source.get("multipleOf").and_then(Value::as_f64),
            length: span("minLength", "maxLength"),
            items: span("minItems", "maxItems"),
            properties: span("minProperties", "maxProperties"),
            all_of: all("allOf"),
            any_of: all("anyOf"),
            one_of: all("oneOf"),
            not: Schema::child(source, "not"),
        }
    }
}

fn texts(source: &Value, name: &str) -> Vec<String> {
    source.list(name).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The direct subschemas.
pub fn parts(source: &Value) -> impl Iterator<Item = &Value> {
    let named = source.get("properties").and_then(Value::as_object).into_iter().flatten();
    let single = ["additionalProperties", "items", "not"]
        .into_iter()
        .filter_map(move |name| source.get(name));
    let lists = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(move |name| source.list(name));
    named.map(|(_, one)| one).chain(single).chain(lists)
}

/// A regular expression, compiled on first use.
#[derive(Debug)]
pub struct Pattern {
    pub text: String,
    compiled: OnceLock<Option<Regex>>,
}

impl Pattern {
    fn new(text: &str) -> Self {
        Self { text: text.into(), compiled: OnceLock::new() }
    }

    pub fn matches(&self, text: &str) -> bool {
        let compiled = self.compiled.get_or_init(|| compile(&self.text).ok());
        compiled.as_ref().is_some_and(|regex| regex.is_match(text))
    }
}
