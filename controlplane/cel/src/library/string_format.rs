//! String formatting: `'%s of %d'.format([…])`. Constant formats are also checked at compile time.

use std::fmt::Write as _;

use super::convert::text_of;
use crate::cost::Cost::Format;
use crate::functions::{Context, Definition};
use crate::meter::{Fault, Meter};
use crate::value::collection::{List, Map};
use crate::value::{Outcome, Value};
use base16ct::{lower, upper};
use kijabi_model::field::go_quoted;

pub(super) const TABLE: &[Definition] =
    &[("format", format, &[("string.(list(dyn)) string", Format)])];

/// The default precision.
const DEFAULT_PRECISION: usize = 6;

/// A piece of a format string.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Clause<'t> {
    Plain(&'t str),
    /// The verb and precision for the next argument.
    Value(char, usize),
}

impl Clause<'_> {
    /// The error for an argument type that the verb is known not to accept.
    pub(crate) fn type_error(ch: char, kind: &str) -> Option<String> {
        let is_fine = |all: &[&str]| all.contains(&kind) || kind == "dyn";
        let text = match ch {
            'd' if !is_fine(&["int", "uint"]) => "decimal clause can only be used on integers",
            'f' if !is_fine(&["double", "string"]) => {
                "fixed-point clause can only be used on doubles"
            }
            'e' if !is_fine(&["double", "string"]) => {
                "scientific clause can only be used on doubles"
            }
            'b' if !is_fine(&["int", "uint", "bool"]) => {
                "only integers and bools can be formatted as binary"
            }
            'x' | 'X' if !is_fine(&["int", "uint", "string", "bytes"]) => {
                "only integers, byte buffers, and strings can be formatted as hex"
            }
            'o' if !is_fine(&["int", "uint"]) => "octal clause can only be used on integers",
            _ => return None,
        };
        Some(format!("error during formatting: {text}, was given {kind}"))
    }
}

/// Parses a format string, stopping at the first error.
pub(crate) fn clauses(format: &str) -> impl Iterator<Item = Result<Clause<'_>, String>> + '_ {
    let mut rest = format;
    std::iter::from_fn(move || {
        let end = rest.find('%').unwrap_or(rest.len());
        if end > 0 {
            let (plain, after) = rest.split_at(end);
            rest = after;
            return Some(Ok(Clause::Plain(plain)));
        }
        let after = rest.strip_prefix('%')?;
        let wrong = |text: String| Some(Err(format!("could not parse formatting clause: {text}")));
        let (digits, after) = match after.strip_prefix('.') {
            None => (DEFAULT_PRECISION, after),
            Some(after) => {
                let end = after.bytes().take_while(u8::is_ascii_digit).count();
                let (digits, after) = after.split_at(end);
                match digits.parse::<u16>() {
                    Ok(digits) => (usize::from(digits), after),
                    Err(why) => {
                        rest = "";
                        let text = format!("error while converting precision to integer: {why}");
                        return wrong(format!("error while parsing precision: {text}"));
                    }
                }
            }
        };
        let ch = after.chars().next();
        rest = ch.map_or("", |ch| &after[ch.len_utf8()..]);
        match ch {
            None => Some(Err("unexpected end of string".into())),
            Some('%') => Some(Ok(Clause::Plain("%"))),
            Some(ch @ ('s' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o')) => {
                Some(Ok(Clause::Value(ch, digits)))
            }
            Some(ch) => {
                rest = "";
                wrong(format!("unrecognized formatting clause \"{ch}\""))
            }
        }
    })
}

fn format<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(format), Value::List(list)] = args else { return Err(Fault::no_overload()) };
    let mut out = String::new();
    let mut at = 0;
    for clause in clauses(format) {
        let before = out.len();
        match clause.map_err(Fault::new)? {
            Clause::Plain(text) => out.push_str(text),
            Clause::Value(ch, digits) => {
                let value =
                    list.get(at).ok_or_else(|| Fault::new(format!("index {at} out of range")))?;
                context.meter.work(digits)?;
                format_argument(&mut out, ch, digits, &value?, context.meter)?;
                at += 1;
            }
        }
        context.meter.work(out.len() - before)?;
    }
    Ok(out.into())
}

fn kind<'t>(value: &'t Value<'_>) -> &'t str {
    value.type_name()
}

fn format_argument(
    out: &mut String,
    ch: char,
    digits: usize,
    value: &Value<'_>,
    meter: &mut Meter,
) -> Result<(), Fault> {
    if let Some(text) = Clause::type_error(ch, kind(value)) {
        return Err(Fault::new(text));
    }
    let text = match (ch, value) {
        ('f' | 'e', value) => {
            let number = match value {
                Value::Double(number) => *number,
                Value::Text(text) => match &**text {
                    "NaN" => f64::NAN,
                    "Infinity" => f64::INFINITY,
                    "-Infinity" => f64::NEG_INFINITY,
                    _ => {
                        let what = if ch == 'f' { "fixed-point" } else { "scientific" };
                        let text =
                            format!("{what} clause can only be used on doubles, was given string");
                        return Err(Fault::new(format!("error during formatting: {text}")));
                    }
                },
                _ => return Err(Fault::no_overload()),
            };
            if ch == 'f' { fixed(number, digits) } else { scientific(number, digits) }
        }
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('b', value) => radix(value, |one| format!("{one:b}")),
        ('o', value) => radix(value, |one| format!("{one:o}")),
        ('x' | 'X', Value::Text(text)) => hex(text.as_bytes(), ch),
        ('x' | 'X', Value::Bytes(bytes)) => hex(bytes, ch),
        ('x', value) => radix(value, |one| format!("{one:x}")),
        ('X', value) => radix(value, |one| format!("{one:X}")),
        (_, value) => return plain(out, value, meter),
    };
    out.push_str(&text);
    Ok(())
}

fn radix(value: &Value<'_>, write: fn(u64) -> String) -> String {
    match value {
        Value::Int(value) if *value < 0 => format!("-{}", write(value.unsigned_abs())),
        Value::Int(value) => write(value.unsigned_abs()),
        Value::Uint(value) => write(*value),
        _ => String::new(),
    }
}

fn hex(bytes: &[u8], ch: char) -> String {
    if ch == 'x' { lower::encode_string(bytes) } else { upper::encode_string(bytes) }
}

fn non_finite(number: f64) -> Option<String> {
    if number.is_nan() {
        return Some("NaN".into());
    }
    number.is_infinite().then(|| if number > 0.0 { "∞".into() } else { "-∞".into() })
}

/// Fixed-point notation with commas as thousands separators.
fn fixed(number: f64, digits: usize) -> String {
    if let Some(odd) = non_finite(number) {
        return odd;
    }
    let plain = format!("{:.digits$}", number.abs());
    let (whole, fraction) = plain.split_at(plain.find('.').unwrap_or(plain.len()));
    let mut out = String::from(if number.is_sign_negative() { "-" } else { "" });
    for (at, digit) in whole.chars().enumerate() {
        if at > 0 && (whole.len() - at) % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    out + fraction
}

/// Scientific notation with a superscript exponent.
fn scientific(number: f64, digits: usize) -> String {
    if let Some(odd) = non_finite(number) {
        // cel-go passes the precision on as a width.
        return format!("{odd:>digits$}");
    }
    // The standard library panics if there are more digits in all than `u16` counts.
    let digits = digits.min(usize::from(u16::MAX) - 1);
    let plain = format!("{number:.digits$e}");
    let (digits, exponent) = plain.split_once('e').unwrap_or((&plain, "0"));
    let raised = |digit: char| match digit {
        '-' => '⁻',
        digit => ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹']
            [digit.to_digit(10).unwrap_or(0) as usize],
    };
    let (sign, exponent) = exponent.strip_prefix('-').map_or(("", exponent), |rest| ("-", rest));
    let exponent: String = format!("{sign}{exponent:0>2}").chars().map(raised).collect();
    format!("{digits}×10{exponent}")
}

/// What `%s` writes.
fn plain(out: &mut String, value: &Value<'_>, meter: &mut Meter) -> Result<(), Fault> {
    meter.work(1)?;
    match value {
        Value::Text(text) => out.push_str(text),
        Value::Bytes(bytes) => out.push_str(&String::from_utf8_lossy(bytes)),
        Value::List(list) => write_list(out, list, meter)?,
        Value::Map(map) => write_map(out, map, meter)?,
        other => match text_of(other) {
            Some(text) => out.push_str(&text),
            None => {
                let text = format!(
                    "error during formatting: string clause can only be used on strings, bools, \
                     bytes, ints, doubles, maps, lists, types, durations, and timestamps, was given {}",
                    kind(value)
                );
                return Err(Fault::new(text));
            }
        },
    }
    Ok(())
}

/// Formats a value nested in a list or map.
fn inner(out: &mut String, value: &Value<'_>, meter: &mut Meter) -> Result<(), Fault> {
    let before = out.len();
    match value {
        Value::Text(text) => out.push_str(&go_quoted(text)),
        Value::Bytes(bytes) => {
            out.push('b');
            out.push_str(&go_quoted(&String::from_utf8_lossy(bytes)));
        }
        Value::Double(number) => {
            let _ = write!(out, "{number:.DEFAULT_PRECISION$}");
        }
        Value::Timestamp(at) => {
            let _ = write!(out, "timestamp(\"{at}\")");
        }
        Value::Duration(_) => {
            let _ = write!(out, "duration({:?})", text_of(value).unwrap_or_default());
        }
        other => plain(out, other, meter)?,
    }
    meter.work(out.len() - before)
}

fn write_list(out: &mut String, list: &List<'_>, meter: &mut Meter) -> Result<(), Fault> {
    out.push('[');
    for (at, item) in list.iter().enumerate() {
        if at > 0 {
            out.push_str(", ");
        }
        inner(out, &item?, meter)?;
    }
    out.push(']');
    Ok(())
}

fn write_map(out: &mut String, map: &Map<'_>, meter: &mut Meter) -> Result<(), Fault> {
    let mut entries = Vec::new();
    for key in map.keys() {
        let mut text = String::new();
        inner(&mut text, &key, meter)?;
        text.push(':');
        inner(&mut text, &map.find(&key).transpose()?.unwrap_or(Value::Null), meter)?;
        entries.push(text);
    }
    entries.sort();
    out.push('{');
    out.push_str(&entries.join(", "));
    out.push('}');
    Ok(())
}
