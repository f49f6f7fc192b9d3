//! Validates values against an OpenAPI schema, with Kubernetes' messages.
//!
//! Validation ratchets: a value that an update leaves unchanged is accepted even if invalid,
//! because the schema may have become stricter since it was written.

use std::collections::BTreeMap;

use kijabi_model::field::{FieldError, Reason, go_quoted};
use serde_json::{Number, Value};

use super::field_path::{Errors, FieldPath, PathSegment};
use super::format;
use super::schema::{Additional, Bound, List, Schema, Type};
use crate::check::{too_long, too_many};

/// 2^53, from which `f64` cannot represent every integer.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// Validates the value at the path `place`, which is empty for a whole object.
pub(crate) fn check(
    schema: &Schema,
    value: &Value,
    old: Option<&Value>,
    place: &str,
) -> Vec<FieldError> {
    let mut checker = Checker { place, cursor: FieldPath::default() };
    checker.value(schema, value, old).errors.into_vec()
}

/// Errors and a match count. When all alternatives fail, the closest match's errors are reported.
#[derive(Debug, Default)]
struct Report {
    errors: Errors,
    score: usize,
}

impl Report {
    fn merge(&mut self, other: Self) {
        self.score += other.score;
        self.errors.extend(other.errors.into_vec());
    }
}

struct Checker<'a> {
    place: &'a str,
    cursor: FieldPath,
}

impl Checker<'_> {
    fn value(&mut self, schema: &Schema, value: &Value, old: Option<&Value>) -> Report {
        let mut found = self.plain(schema, value, old);
        if !found.errors.is_empty() && old == Some(value) {
            found.errors.clear();
        }
        found
    }

    fn plain(&mut self, schema: &Schema, value: &Value, old: Option<&Value>) -> Report {
        let mut found = Report { score: 3, ..Report::default() };
        if !schema.types.is_empty() {
            found.score += 1;
            match self.type_error(schema, value) {
                Some(error) => found.errors.add(error),
                None => found.score += 1,
            }
        }
        if value.is_null() {
            self.enumeration(schema, value, &mut found);
            return found;
        }
        self.combinations(schema, value, &mut found);
        match value {
            Value::String(text) => self.text(schema, text, &mut found),
            Value::Number(number) => self.number(schema, number, &mut found),
            Value::Array(items) => self.items(schema, items, old, &mut found),
            _ => {}
        }
        self.enumeration(schema, value, &mut found);
        if let Value::Object(fields) = value {
            self.fields(schema, fields, old, &mut found);
        }
        found
    }

    /// The current field path.
    fn field(&self) -> String {
        match (self.place, self.cursor.path()) {
            ("", "") => "<nil>".into(),
            (place, "") => place.into(),
            ("", path) => path.into(),
            (place, path) => format!("{place}.{path}"),
        }
    }

    fn invalid(&self, value: &Value, what: &str) -> FieldError {
        let detail = format!("{} in body {what}", self.cursor.path());
        FieldError::invalid(self.field(), value, &detail)
    }

    /// Errors from `anyOf` and the like carry the path only in their message.
    fn general(&self, text: &str) -> FieldError {
        let place = if self.place.is_empty() { "<nil>" } else { self.place };
        FieldError::invalid(place, &"".into(), text)
    }

    fn type_error(&self, schema: &Schema, value: &Value) -> Option<FieldError> {
        let is_fine = match value {
            Value::Null => schema.nullable,
            _ => schema.types.iter().any(|one| has_type(*one, value)),
        };
        let wanted = || schema.types.iter().map(|one| one.name()).collect::<Vec<_>>().join(",");
        (!is_fine).then(|| self.wrong_type(&wanted(), type_name(value)))
    }

    fn wrong_type(&self, wanted: &str, shown: &str) -> FieldError {
        let shown = go_quoted(shown);
        let detail = format!("{} in body must be of type {wanted}: {shown}", self.cursor.path());
        let head = format!("Invalid value: {shown}");
        FieldError::with(Reason::TypeInvalid, self.field(), &head, &detail)
    }

    fn enumeration(&self, schema: &Schema, value: &Value, found: &mut Report) {
        let choices = &schema.limits.choices;
        let is_one = |one: &Value| !value.is_null() && same(one, value);
        if choices.is_empty() || choices.iter().any(is_one) {
            return;
        }
        let shown = choices.iter().map(|one| match one {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        let shown: Vec<String> = shown.collect();
        let shown: Vec<&str> = shown.iter().map(String::as_str).collect();
        found.errors.add(FieldError::not_supported(self.field(), value, &shown));
    }

    fn text(&self, schema: &Schema, text: &str, found: &mut Report) {
        let limits = &schema.limits;
        found.score += 1;
        let length = || text.chars().count();
        let value = || Value::from(text);
        if let Some(max) = limits.length.max.filter(|max| text.len() > *max && length() > *max) {
            found.errors.add(too_long(&self.field(), max));
        } else if let Some(min) = limits.length.min.filter(|min| length() < *min) {
            let what = format!("should be at least {min} chars long");
            found.errors.add(self.invalid(&value(), &what));
        } else if let Some(pattern) = limits.pattern.as_ref().filter(|one| !one.matches(text)) {
            let what = format!("should match '{}'", pattern.text);
            found.errors.add(self.invalid(&value(), &what));
        }
        if !format::matches(&limits.format, text) {
            found.errors.add(self.wrong_type(&limits.format, text));
        }
    }

    fn number(&self, schema: &Schema, number: &Number, found: &mut Report) {
        let limits = &schema.limits;
        found.score += 2;
        let value = Value::Number(number.clone());
        if let Some(type_name) = out_of_range(schema, number) {
            let path = self.cursor.path();
            let text = format!(
                "Checked value must be of type {type_name} with format {} in {path}",
                limits.format
            );
            found.errors.add(self.general(&text));
        }
        if let Some(factor) = limits.multiple_of.filter(|factor| !is_multiple(number, *factor)) {
            let what = format!("should be a multiple of {}", shown(number, factor));
            found.errors.add(self.invalid(&value, &what));
        }
        let is_past = |bound: &Bound, sign: f64| {
            let distance = distance(number, bound.value) * sign;
            distance > 0.0 || (bound.exclusive && distance == 0.0)
        };
        let words = |bound: Bound, plain: &str, exclusive: &str| {
            let words = if bound.exclusive { exclusive } else { plain };
            format!("should be {words} {}", shown(number, bound.value))
        };
        if let Some(min) = limits.minimum.filter(|bound| is_past(bound, -1.0)) {
            let what = words(min, "greater than or equal to", "greater than");
            found.errors.add(self.invalid(&value, &what));
        }
        if let Some(max) = limits.maximum.filter(|bound| is_past(bound, 1.0)) {
            let what = words(max, "less than or equal to", "less than");
            found.errors.add(self.invalid(&value, &what));
        }
    }

    fn items(&mut self, schema: &Schema, items: &[Value], old: Option<&Value>, found: &mut Report) {
        found.score += 2;
        if let Some(inner) = &schema.items {
            let before = OldItems::of(schema, old);
            for (at, item) in items.iter().enumerate() {
                let up = self.cursor.push(PathSegment::Index(at));
                let result = self.value(inner, item, before.item(item));
                self.cursor.truncate(up);
                found.merge(result);
            }
        }
        let span = schema.limits.items;
        if let Some(min) = span.min.filter(|min| items.len() < *min) {
            let what = format!("should have at least {min} items");
            found.errors.add(self.invalid(&items.len().into(), &what));
        }
        if let Some(max) = span.max.filter(|max| items.len() > *max) {
            found.errors.add(too_many(&self.field(), items.len(), max));
        }
    }

    fn fields(
        &mut self,
        schema: &Schema,
        fields: &serde_json::Map<String, Value>,
        old: Option<&Value>,
        found: &mut Report,
    ) {
        found.score += 1;
        let span = schema.limits.properties;
        if let Some(min) = span.min.filter(|min| fields.len() < *min) {
            let what = format!("should have at least {min} properties");
            found.errors.add(self.invalid(&fields.len().into(), &what));
        }
        if let Some(max) = span.max.filter(|max| fields.len() > *max) {
            found.errors.add(too_many(&self.field(), fields.len(), max));
        }
        let unnamed = fields.iter().filter(|(name, _)| !schema.properties.contains_key(*name));
        match &schema.additional {
            Some(Additional::Any(false)) => {
                for (name, _) in unnamed {
                    let text =
                        format!("{}.{name} in body is a forbidden property", self.cursor.path());
                    let error = FieldError::invalid(self.field(), &name.as_str().into(), &text);
                    found.errors.add(error);
                }
            }
            Some(Additional::Of(inner)) => {
                for (name, value) in unnamed {
                    found.merge(self.below(name, inner, value, old));
                }
            }
            _ => {}
        }
        for (name, inner) in &schema.properties {
            if let Some(value) = fields.get(name) {
                found.merge(self.below(name, inner, value, old));
            }
        }
        for name in schema.limits.required.iter().filter(|name| !fields.contains_key(*name)) {
            let up = self.cursor.push(PathSegment::Field(name));
            found.errors.add(FieldError::required(self.field(), ""));
            self.cursor.truncate(up);
        }
    }

    fn below(&mut self, name: &str, schema: &Schema, value: &Value, old: Option<&Value>) -> Report {
        let up = self.cursor.push(PathSegment::Field(name));
        let found = self.value(schema, value, old.and_then(|old| old.get(name)));
        self.cursor.truncate(up);
        found
    }

    /// `anyOf`, `oneOf`, `allOf`, `not`.
    fn combinations(&mut self, schema: &Schema, value: &Value, found: &mut Report) {
        let limits = &schema.limits;
        let lists = [&limits.any_of, &limits.one_of, &limits.all_of];
        if lists.iter().all(|list| list.is_empty()) && limits.not.is_none() {
            return;
        }
        let path = go_quoted(self.cursor.path());
        let mut tried = |all: &[Schema]| -> Vec<Report> {
            // No ratcheting here: it would change which alternative matches.
            all.iter().map(|one| self.plain(one, value, None)).collect()
        };
        let (any, one, all) = (tried(&limits.any_of), tried(&limits.one_of), tried(&limits.all_of));
        let is_valid = |result: &Report| result.errors.is_empty();
        if !any.is_empty() && !any.iter().any(is_valid) {
            let text = format!("{path} must validate at least one schema (anyOf)");
            found.errors.add(self.general(&text));
            found.errors.extend(best(any));
        }
        let valid = one.iter().filter(|result| is_valid(result)).count();
        if !one.is_empty() && valid != 1 {
            let why = match valid {
                0 => "Found none valid".to_owned(),
                several => format!("Found {several} valid alternatives"),
            };
            let text = format!("{path} must validate one and only one schema (oneOf). {why}");
            found.errors.add(self.general(&text));
            if valid == 0 {
                found.errors.extend(best(one));
            }
        }
        let valid = all.iter().filter(|result| is_valid(result)).count();
        let count = all.len();
        for result in all {
            found.merge(result);
        }
        if valid != count {
            let none = if valid == 0 { ". None validated" } else { "" };
            let text = format!("{path} must validate all the schemas (allOf){none}");
            found.errors.add(self.general(&text));
        }
        if let Some(not) = &limits.not
            && self.plain(not, value, None).errors.is_empty()
        {
            found.errors.add(self.general(&format!("{path} must not validate the schema (not)")));
        }
    }
}

/// The errors of the closest match; the first wins a tie.
fn best(results: Vec<Report>) -> Vec<FieldError> {
    let best = results.into_iter().reduce(|a, b| if b.score > a.score { b } else { a });
    best.map(|found| found.errors.into_vec()).unwrap_or_default()
}

/// The old items of a map list, by key. Other lists ratchet only as a whole.
struct OldItems<'a> {
    keys: &'a [String],
    items: BTreeMap<String, &'a Value>,
}

impl<'a> OldItems<'a> {
    fn of(schema: &'a Schema, old: Option<&'a Value>) -> Self {
        let (List::Map(keys), Some(old)) = (&schema.list, old.and_then(Value::as_array)) else {
            return Self { keys: &[], items: BTreeMap::new() };
        };
        Self { keys, items: old.iter().map(|item| (key_of(item, keys), item)).collect() }
    }

    fn item(&self, item: &Value) -> Option<&'a Value> {
        if self.items.is_empty() {
            return None;
        }
        self.items.get(&key_of(item, self.keys)).copied()
    }
}

fn key_of(item: &Value, keys: &[String]) -> String {
    let parts: Vec<String> = keys.iter().map(|key| item[key.as_str()].to_string()).collect();
    parts.join(",")
}

fn has_type(wanted: Type, value: &Value) -> bool {
    match (wanted, value) {
        (Type::Object, Value::Object(_))
        | (Type::Array, Value::Array(_))
        | (Type::String, Value::String(_))
        | (Type::Boolean, Value::Bool(_))
        | (Type::Number, Value::Number(_)) => true,
        (Type::Integer, Value::Number(number)) => {
            !number.is_f64()
                || number
                    .as_f64()
                    .is_some_and(|float| float.fract() == 0.0 && float.abs() < EXACT_MAX)
        }
        _ => false,
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// JSON equality, in which 1 equals 1.0.
fn same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        _ => a == b,
    }
}

/// The type whose format is too narrow for the number.
fn out_of_range(schema: &Schema, number: &Number) -> Option<&'static str> {
    match (schema.types.as_slice(), schema.limits.format.as_str()) {
        ([Type::Integer], "int32") => {
            let fits = number.as_i64().is_some_and(|one| i32::try_from(one).is_ok())
                || number.as_f64().is_some_and(|one| one.abs() <= f64::from(i32::MAX));
            (!fits).then_some("integer")
        }
        ([Type::Number], "float") => {
            let fits = number.as_f64().is_some_and(|one| one.abs() <= f64::from(f32::MAX));
            (!fits).then_some("number")
        }
        _ => None,
    }
}

/// How far the number is above `bound`. Integers are compared exactly, with the truncated bound.
fn distance(number: &Number, bound: f64) -> f64 {
    match number.as_i64() {
        Some(whole) => match whole.cmp(&(bound as i64)) {
            std::cmp::Ordering::Less => -1.0,
            std::cmp::Ordering::Equal => 0.0,
            std::cmp::Ordering::Greater => 1.0,
        },
        None => number.as_f64().unwrap_or_default() - bound,
    }
}

fn is_multiple(number: &Number, factor: f64) -> bool {
    match (number.as_i64(), factor as i64) {
        (Some(whole), factor) if factor > 0 => whole % factor == 0,
        _ => {
            let times = number.as_f64().unwrap_or_default() / factor;
            (times - times.round()).abs() <= 1e-9 * times.abs().max(1.0)
        }
    }
}

/// Formats a bound, as an integer if `number` is one.
fn shown(number: &Number, bound: f64) -> String {
    if number.as_i64().is_some() {
        return (bound as i64).to_string();
    }
    // Go switches to exponent notation at 1e21.
    if bound.abs() >= 1e21 { format!("{bound:e}") } else { bound.to_string() }
}
