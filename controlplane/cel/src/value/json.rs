//! Conversion between JSON and CEL values, guided by the object's shape.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value as Json;

use super::collection::{List, Map};
use super::{Outcome, Text, Value};
use crate::meter::{Fault, Meter};
use crate::time::{Moment, duration_of_format, seconds};
use crate::types::shape::{Form, Shape};

/// Wraps JSON as a CEL value without copying it.
pub(crate) fn view<'a>(json: &'a Json, shape: &'a Shape) -> Outcome<'a> {
    let wrong = |wanted: &str| {
        Err(Fault::new(format!("invalid data, expected {wanted}, got {}", kind(json))))
    };
    Ok(match (&shape.form, json) {
        (Form::Any, _) => any(json, shape),
        (_, Json::Null) if shape.nullable => Value::Null,
        (_, Json::Null) => {
            return Err(Fault::new("invalid data, got null for schema with nullable=false"));
        }
        (Form::Bool, Json::Bool(value)) => Value::Bool(*value),
        (Form::Double, Json::Number(number)) => Value::Double(number.as_f64().unwrap_or_default()),
        (Form::Int | Form::IntOrText, Json::Number(number)) => match (number.as_i64(), number) {
            (Some(value), _) => Value::Int(value),
            (None, number) => match number.as_f64() {
                Some(value) if value.fract() == 0.0 => Value::Int(value as i64),
                _ => return wrong("int"),
            },
        },
        (Form::Text | Form::IntOrText, Json::String(text)) => Value::Text(Text::Held(text)),
        (Form::Bytes, Json::String(text)) => match STANDARD.decode(text) {
            Ok(bytes) => Value::Bytes(bytes.into()),
            Err(why) => {
                let text = format!("Invalid byte formatted string {text}: {why}");
                return Err(Fault::new(text));
            }
        },
        (Form::Duration, Json::String(text)) => match duration_of_format(text) {
            Some(nanos) => Value::Duration(nanos),
            None => return Err(Fault::new(format!("Invalid duration {text}"))),
        },
        (Form::Date, Json::String(text)) => match Moment::parse(&format!("{text}T00:00:00Z")) {
            Some(moment) => Value::Timestamp(moment),
            None => return Err(Fault::new(format!("Invalid date formatted string {text}"))),
        },
        (Form::Timestamp, Json::String(text)) => match Moment::parse(&text.to_uppercase()) {
            Some(moment) => Value::Timestamp(moment),
            None => return Err(Fault::new(format!("Invalid date-time formatted string {text}"))),
        },
        (Form::List(..), Json::Array(items)) => Value::List(List::Held(items, shape)),
        (Form::Map(_) | Form::Object(_), Json::Object(fields)) => {
            Value::Map(Map::Held(fields, shape))
        }
        (Form::Bool, _) => return wrong("bool"),
        (Form::Int, _) => return wrong("int"),
        (Form::Double, _) => return wrong("float"),
        (Form::List(..), _) => return wrong("an array"),
        (Form::Map(_) | Form::Object(_), _) => return wrong("a map"),
        (Form::Hidden, _) => return wrong("a value with a schema"),
        _ => return wrong("string"),
    })
}

fn any<'a>(json: &'a Json, shape: &'a Shape) -> Value<'a> {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(*value),
        Json::Number(number) => match number.as_i64() {
            Some(value) => Value::Int(value),
            None => Value::Double(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Value::Text(Text::Held(text)),
        Json::Array(items) => Value::List(List::Held(items, shape)),
        Json::Object(fields) => Value::Map(Map::Held(fields, shape)),
    }
}

/// The name of a JSON value's type in Go.
fn kind(json: &Json) -> &'static str {
    match json {
        Json::Null => "<nil>",
        Json::Bool(_) => "bool",
        Json::Number(number) if number.is_f64() => "float64",
        Json::Number(_) => "int64",
        Json::String(_) => "string",
        Json::Array(_) => "[]interface {}",
        Json::Object(_) => "map[string]interface {}",
    }
}

/// Writes a canonical encoding: equal values give equal strings.
pub(crate) fn write(value: &Value<'_>, out: &mut String, meter: &mut Meter) -> Result<(), Fault> {
    let before = out.len();
    match value {
        Value::Text(text) => out.push_str(text),
        Value::Int(value) => out.push_str(&value.to_string()),
        Value::Uint(value) => out.push_str(&value.to_string()),
        other => match json(other, meter)? {
            Some(json) => out.push_str(&json.to_string()),
            None => return Err(Fault::no_overload()),
        },
    }
    meter.work(out.len() - before + 1)
}

/// Converts a value to JSON; `None` if it has no JSON form.
pub(crate) fn json(value: &Value<'_>, meter: &mut Meter) -> Result<Option<Json>, Fault> {
    meter.work(size_of::<Json>())?;
    Ok(Some(match value {
        Value::Null => Json::Null,
        Value::Bool(value) => (*value).into(),
        Value::Int(value) => (*value).into(),
        Value::Uint(value) => (*value).into(),
        Value::Double(value) => (*value).into(),
        Value::Text(text) => {
            meter.work(text.len())?;
            Json::from(&**text)
        }
        Value::Bytes(bytes) => STANDARD.encode(bytes).into(),
        Value::Duration(nanos) => seconds(*nanos).into(),
        Value::Timestamp(moment) => moment.to_string().into(),
        Value::Quantity(quantity) => quantity.to_string().into(),
        Value::List(List::Held(items, _)) => {
            items.iter().try_for_each(|item| meter_copy(item, meter))?;
            Json::from(items.to_vec())
        }
        Value::Map(Map::Held(fields, _)) => {
            fields.iter().try_for_each(|field| meter_field_copy(field, meter))?;
            Json::Object((*fields).clone())
        }
        Value::List(List::Made(items) | List::Joined(items, _)) => {
            let mut all = Vec::with_capacity(items.len());
            for item in items.iter() {
                all.extend(json(item, meter)?);
            }
            all.into()
        }
        Value::Map(Map::Made(entries) | Map::Domains(entries)) => {
            let mut all = serde_json::Map::new();
            for (key, value) in entries.values() {
                let Some(value) = json(value, meter)? else { return Ok(None) };
                let mut name = String::new();
                write(key, &mut name, meter)?;
                all.insert(name, value);
            }
            Json::Object(all)
        }
        Value::Optional(Some(inner)) => return json(inner, meter),
        _ => return Ok(None),
    }))
}

/// Meters a deep copy of a JSON value.
fn meter_copy(json: &Json, meter: &mut Meter) -> Result<(), Fault> {
    meter.work(size_of::<Json>())?;
    match json {
        Json::String(text) => meter.work(text.len()),
        Json::Array(items) => items.iter().try_for_each(|item| meter_copy(item, meter)),
        Json::Object(fields) => fields.iter().try_for_each(|field| meter_field_copy(field, meter)),
        _ => Ok(()),
    }
}

fn meter_field_copy((name, value): (&String, &Json), meter: &mut Meter) -> Result<(), Fault> {
    meter.work(name.len() + size_of::<String>())?;
    meter_copy(value, meter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meter::CALL_MAX;

    #[test]
    fn copies_count_with_all_that_is_in_them() {
        let text = Json::from("x".repeat(1 << 20));
        let deep = serde_json::json!([{"a": [text]}]);
        let (value, mut meter) = (Value::plain(&deep), Meter::new(CALL_MAX));
        let copies = (0..100).take_while(|_| json(&value, &mut meter).is_ok()).count();
        assert_eq!(copies, 63);
    }
}
