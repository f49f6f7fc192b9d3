//! Type conversions and timestamp accessors. Numbers are formatted as in Go.

use crate::cost::Cost::{One, Rewrite, ToBytes, ToText};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::time::{Moment, duration, seconds};
use crate::value::{Outcome, Text, Value};

pub(super) const TABLE: &[Definition] = &[
    ("type", type_of, &[("(A) type(A)", One)]),
    ("dyn", identity, &[("(A) dyn", One)]),
    ("bool", to_bool, &[("(bool) bool", One), ("(string) bool", One)]),
    ("bytes", to_bytes, &[("(bytes) bytes", One), ("(string) bytes", ToBytes)]),
    (
        "double",
        to_double,
        &[
            ("(double) double", One),
            ("(int) double", One),
            ("(string) double", One),
            ("(uint) double", One),
        ],
    ),
    ("duration", to_duration, &[("(duration) duration", One), ("(string) duration", One)]),
    (
        "int",
        to_int,
        &[
            ("(int) int", One),
            ("(double) int", One),
            ("(duration) int", One),
            ("(string) int", One),
            ("(timestamp) int", One),
            ("(uint) int", One),
        ],
    ),
    (
        "uint",
        to_uint,
        &[
            ("(uint) uint", One),
            ("(double) uint", One),
            ("(int) uint", One),
            ("(string) uint", One),
        ],
    ),
    (
        "string",
        to_text,
        &[
            ("(string) string", One),
            ("(bool) string", One),
            ("(bytes) string", ToText),
            ("(double) string", One),
            ("(duration) string", One),
            ("(int) string", One),
            ("(timestamp) string", One),
            ("(uint) string", One),
            ("(ip) string", One),
            ("(cidr) string", One),
        ],
    ),
    (
        "timestamp",
        to_timestamp,
        &[("(timestamp) timestamp", One), ("(int) timestamp", One), ("(string) timestamp", One)],
    ),
    ("getFullYear", time_part, DATE),
    ("getMonth", time_part, DATE),
    ("getDate", time_part, DATE),
    ("getDayOfMonth", time_part, DATE),
    ("getDayOfYear", time_part, DATE),
    ("getDayOfWeek", time_part, DATE),
    ("getHours", time_part, TIME),
    ("getMinutes", time_part, TIME),
    ("getSeconds", time_part, TIME),
    ("getMilliseconds", time_part, TIME),
    ("jsonpatch.escapeKey", escape_key, &[("(string) string", Rewrite)]),
];

type Overloads = &'static [(&'static str, crate::cost::Cost)];

const DATE: Overloads = &[("timestamp.() int", One), ("timestamp.(string) int", One)];
const TIME: Overloads =
    &[("timestamp.() int", One), ("timestamp.(string) int", One), ("duration.() int", One)];

/// Whether a function is a type conversion, which can be constant-folded.
pub(crate) fn is_conversion(function: &str) -> bool {
    matches!(
        function,
        "type"
            | "dyn"
            | "bool"
            | "bytes"
            | "double"
            | "duration"
            | "int"
            | "uint"
            | "string"
            | "timestamp"
    )
}

fn failed<'a>(from: &Value<'_>, to: &str) -> Outcome<'a> {
    let from = from.type_name();
    Err(Fault::new(format!("type conversion error from '{from}' to '{to}'")))
}

fn type_of<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let value = args.first().ok_or_else(Fault::no_overload)?;
    Ok(Value::Type(Text::Held(value.type_name())))
}

fn identity<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    args.first().cloned().ok_or_else(Fault::no_overload)
}

fn to_bool<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Bool(_)] => identity(context, args),
        [value @ Value::Text(text)] => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
            _ => failed(value, "bool"),
        },
        _ => Err(Fault::no_overload()),
    }
}

fn to_bytes<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Bytes(_)] => identity(context, args),
        [Value::Text(text)] => {
            context.meter.work(text.len())?;
            Ok(Value::Bytes(text.as_bytes().into()))
        }
        _ => Err(Fault::no_overload()),
    }
}

fn to_double<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Double(_)] => identity(context, args),
        [Value::Int(value)] => Ok(Value::Double(*value as f64)),
        [Value::Uint(value)] => Ok(Value::Double(*value as f64)),
        [value @ Value::Text(text)] => match text.parse::<f64>() {
            Ok(number) => Ok(Value::Double(number)),
            Err(_) => failed(value, "double"),
        },
        _ => Err(Fault::no_overload()),
    }
}

fn to_duration<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Duration(_)] => identity(context, args),
        [value @ Value::Text(text)] => match duration(text) {
            Some(nanos) => Ok(Value::Duration(nanos)),
            None => failed(value, "google.protobuf.Duration"),
        },
        _ => Err(Fault::no_overload()),
    }
}

fn to_int<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let fits = |value: Option<i64>| match value {
        Some(value) => Ok(Value::Int(value)),
        None => Err(Fault::new("integer overflow")),
    };
    match args {
        [Value::Int(_)] => identity(context, args),
        [Value::Uint(value)] => fits(i64::try_from(*value).ok()),
        [Value::Double(value)] => {
            let is_in = *value > i64::MIN as f64 && *value < i64::MAX as f64;
            fits(is_in.then_some(*value as i64))
        }
        [Value::Duration(nanos)] => Ok(Value::Int(*nanos)),
        [Value::Timestamp(at)] => Ok(Value::Int(at.seconds())),
        [value @ Value::Text(text)] => match text.parse::<i64>() {
            Ok(number) => Ok(Value::Int(number)),
            Err(_) => failed(value, "int"),
        },
        _ => Err(Fault::no_overload()),
    }
}

fn to_uint<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let fits = |value: Option<u64>| match value {
        Some(value) => Ok(Value::Uint(value)),
        None => Err(Fault::new("unsigned integer overflow")),
    };
    match args {
        [Value::Uint(_)] => identity(context, args),
        [Value::Int(value)] => fits(u64::try_from(*value).ok()),
        [Value::Double(value)] => {
            let is_in = *value >= 0.0 && *value < u64::MAX as f64;
            fits(is_in.then_some(*value as u64))
        }
        [value @ Value::Text(text)] => match text.parse::<u64>() {
            Ok(number) => Ok(Value::Uint(number)),
            Err(_) => failed(value, "uint"),
        },
        _ => Err(Fault::no_overload()),
    }
}

fn to_text<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [value] = args else { return Err(Fault::no_overload()) };
    if let Value::Bytes(bytes) = value {
        context.meter.work(bytes.len())?;
        return match String::from_utf8(bytes.to_vec()) {
            Ok(text) => Ok(text.into()),
            Err(_) => Err(Fault::new("invalid UTF-8 in bytes, cannot convert to string")),
        };
    }
    if let Value::Text(_) = value {
        return Ok(value.clone());
    }
    text_of(value).map(Value::from).ok_or_else(Fault::no_overload)
}

/// The string form of a non-string scalar.
pub(super) fn text_of(value: &Value<'_>) -> Option<String> {
    Some(match value {
        Value::Null => "null".into(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => number(*value),
        Value::Duration(nanos) => seconds(*nanos),
        Value::Timestamp(at) => at.to_string(),
        Value::Type(name) => name.to_string(),
        Value::Ip(address) => address.to_string(),
        Value::Cidr(address, bits) => format!("{address}/{bits}"),
        _ => return None,
    })
}

/// A number as Go's `%g` writes it.
fn number(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf".into() } else { "-Inf".into() };
    }
    if value.is_nan() || value == 0.0 {
        return if value.is_nan() { "NaN".into() } else { value.to_string() };
    }
    let exact = format!("{value:e}");
    let (digits, exponent) = exact.split_once('e').unwrap_or((&exact, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if (-4..6).contains(&exponent) {
        return value.to_string();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{digits}e{sign}{:02}", exponent.abs())
}

fn to_timestamp<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Timestamp(_)] => identity(context, args),
        [Value::Int(second)] => Moment::from_seconds(*second).map(Value::Timestamp),
        [value @ Value::Text(text)] => match Moment::parse(text) {
            Some(at) => Ok(Value::Timestamp(at)),
            None => failed(value, "google.protobuf.Timestamp"),
        },
        _ => Err(Fault::no_overload()),
    }
}

fn time_part<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let part = match args {
        [Value::Timestamp(at)] => at.part(context.function, None)?,
        [Value::Timestamp(at), Value::Text(zone)] => at.part(context.function, Some(zone))?,
        [Value::Duration(nanos)] => {
            nanos
                / match context.function {
                    "getHours" => 3_600_000_000_000,
                    "getMinutes" => 60_000_000_000,
                    "getSeconds" => 1_000_000_000,
                    _ => 1_000_000,
                }
        }
        _ => return Err(Fault::no_overload()),
    };
    Ok(Value::Int(part))
}

/// `jsonpatch.escapeKey`: escapes a key for use in a JSON patch path.
fn escape_key<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(key)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(key.len() * 2)?;
    Ok(key.replace('~', "~0").replace('/', "~1").into())
}
