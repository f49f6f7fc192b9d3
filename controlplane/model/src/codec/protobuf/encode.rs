//! Encodes objects as protobuf messages, driven by the schema table.
//!
//! Absent and mistyped values are omitted. Maps are sorted by key, so the output is deterministic.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::super::outline::Json;
use super::super::special::{self, Precision};
use super::decode::is_wrapped;
use super::wire::{put_bytes, put_double, put_nested, put_number};
use crate::schema::{Element, Shape, Type};

/// The message of an object.
pub(super) fn message<'a>(object: impl Json<'a>, target: &'static Type) -> Vec<u8> {
    let mut out = Vec::new();
    put_fields(&mut out, object, target);
    out
}

pub(super) fn put_fields<'a>(out: &mut Vec<u8>, object: impl Json<'a>, target: &'static Type) {
    for field in target.own.iter().filter(|one| one.number != 0) {
        let Some(value) = object.member(field.name).filter(|it| !it.is_null()) else { continue };
        match field.element.shape {
            Shape::List(item) if value.is_array() && !is_wrapped(&field.element) => {
                for one in value.elements() {
                    put(out, field.number, one, item);
                }
            }
            Shape::Map(item) => {
                for (key, value) in value.members() {
                    put_nested(out, field.number, |out| {
                        put_bytes(out, 1, key.as_bytes());
                        put(out, 2, value, item);
                    });
                }
            }
            _ => put(out, field.number, value, &field.element),
        }
    }
    for inline in target.inlines.iter().filter(|one| one.number != 0) {
        let (before, mut is_empty) = (out.len(), false);
        put_nested(out, inline.number, |out| {
            let start = out.len();
            put_fields(out, object, inline.target.get());
            is_empty = out.len() == start;
        });
        if is_empty {
            out.truncate(before);
        }
    }
}

fn put<'a>(out: &mut Vec<u8>, number: u32, value: impl Json<'a>, element: &Element) {
    let text = || value.string().unwrap_or_default();
    let integer = || value.scalar().as_i64().unwrap_or_default() as u64;
    match element.shape {
        Shape::String => put_bytes(out, number, text().as_bytes()),
        Shape::Duration => put_nested(out, number, |out| {
            put_number(out, 1, kijabi_duration::parse_nanos(&text()).unwrap_or_default() as u64);
        }),
        Shape::Bytes => {
            put_bytes(out, number, &STANDARD.decode(text().as_bytes()).unwrap_or_default());
        }
        Shape::Int32 | Shape::Int64 => put_number(out, number, integer()),
        Shape::Bool => put_number(out, number, flag(value)),
        Shape::Double => put_double(out, number, value.scalar().as_f64().unwrap_or_default()),
        Shape::Struct(target) => put_struct(out, number, value, target.get()),
        Shape::List(item) => put_nested(out, number, |out| {
            for one in value.elements() {
                put(out, 1, one, item);
            }
        }),
        Shape::Quantity => put_nested(out, number, |out| {
            put_bytes(out, 1, value.string().as_deref().unwrap_or("0").as_bytes());
        }),
        Shape::IntOrString => put_nested(out, number, |out| {
            put_number(out, 1, u64::from(value.string().is_some()));
            put_number(out, 2, integer());
            put_bytes(out, 3, text().as_bytes());
        }),
        Shape::Time => put_time(out, number, &text(), Precision::Seconds),
        Shape::MicroTime => put_time(out, number, &text(), Precision::Micros),
        Shape::Raw | Shape::FieldsV1 | Shape::Json => {
            put_nested(out, number, |out| put_nested(out, 1, |out| value.write(out)));
        }
        Shape::SchemaOrArray | Shape::SchemaOrBool | Shape::SchemaOrStrings => {
            put_nested(out, number, |out| put_schema_union(out, value, element.shape));
        }
        Shape::Map(_) | Shape::Any => {}
    }
}

fn flag<'a>(value: impl Json<'a>) -> u64 {
    u64::from(value.scalar().as_bool() == Some(true))
}

fn put_struct<'a>(out: &mut Vec<u8>, number: u32, value: impl Json<'a>, target: &'static Type) {
    put_nested(out, number, |out| put_fields(out, value, target));
}

fn put_time(out: &mut Vec<u8>, number: u32, text: &str, precision: Precision) {
    put_nested(out, number, |out| {
        if let Ok(time) = special::parse_time(text, precision) {
            put_number(out, 1, time.as_second() as u64);
            put_number(out, 2, time.subsec_nanosecond() as u64);
        }
    });
}

fn put_schema_union<'a>(out: &mut Vec<u8>, value: impl Json<'a>, shape: Shape) {
    let schema = special::schema_type();
    match shape {
        Shape::SchemaOrBool if value.is_object() => {
            put_number(out, 1, 1);
            put_struct(out, 2, value, schema);
        }
        Shape::SchemaOrBool => put_number(out, 1, flag(value)),
        _ if value.is_object() => put_struct(out, 1, value, schema),
        Shape::SchemaOrArray => value.elements().for_each(|one| put_struct(out, 2, one, schema)),
        _ => {
            for one in value.elements() {
                put_bytes(out, 2, one.string().unwrap_or_default().as_bytes());
            }
        }
    }
}
