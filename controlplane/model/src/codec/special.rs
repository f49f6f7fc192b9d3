//! Types with their own `UnmarshalJSON` or special encoding in Go: quantities, times, bytes and
//! `IntOrString`.
//!
//! An error here aborts decoding, and only type mismatches name the field.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use super::json::Node;
use crate::quantity::Quantity;
use crate::schema::{self, Type};

// Differs from Kubernetes: it stores other years too, and then writes lists that no client can
// read.
/// The years 0 to 9999 in Unix seconds: all that RFC 3339 can write.
const YEARS: std::ops::RangeInclusive<i64> = -62_167_219_200..=253_402_300_799;
const OUTSIDE_YEARS: &str = "year outside of range [0,9999]";

/// An error that aborts decoding.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UnmarshalError {
    /// A complete message.
    Text(String),
    /// A type mismatch, to which the decoder adds the field.
    Mismatch {
        /// What was found.
        found: String,
        /// The wanted type, as Go prints it.
        wanted: &'static str,
    },
}

/// The precision of a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// `Time`.
    Seconds,
    /// `MicroTime`.
    Micros,
}

/// The type of a schema in a CRD.
pub(super) fn schema_type() -> &'static Type {
    let name = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
    schema::type_named(name).expect("it stands in the table")
}

/// Base64 text in its normal form.
pub(super) fn bytes(text: &str) -> Result<String, String> {
    let compact: String = text.chars().filter(|char| !matches!(char, '\r' | '\n')).collect();
    match STANDARD.decode(&compact) {
        Ok(bytes) => Ok(STANDARD.encode(bytes)),
        Err(error) => {
            let at = match error {
                base64::DecodeError::InvalidByte(at, _)
                | base64::DecodeError::InvalidLastSymbol { offset: at, .. } => at,
                _ => compact.len() / 4 * 4,
            };
            Err(format!("illegal base64 data at input byte {at}"))
        }
    }
}

pub(super) fn quantity(node: Node) -> Result<Value, UnmarshalError> {
    let text = match &node {
        Node::String(text) | Node::Number(text) => text.trim(),
        // Kubernetes parses the raw text of these too, and fails.
        Node::Bool(_) | Node::Array(_) | Node::Object(_) | Node::Null => "x",
    };
    Quantity::canonical(text)
        .map(Value::String)
        .map_err(|error| UnmarshalError::Text(error.to_string()))
}

pub(super) fn int_or_string(node: Node) -> Result<Value, UnmarshalError> {
    match node {
        Node::String(text) => Ok(Value::String(text)),
        Node::Number(text) => match text.parse::<i32>() {
            Ok(number) => Ok(number.into()),
            Err(_) => {
                Err(UnmarshalError::Mismatch { found: format!("number {text}"), wanted: "int32" })
            }
        },
        other => Err(UnmarshalError::Mismatch { found: other.go_kind().into(), wanted: "int32" }),
    }
}

pub(super) fn time(node: Node, precision: Precision) -> Result<Value, UnmarshalError> {
    let text = match node {
        Node::String(text) => text,
        other => {
            return Err(UnmarshalError::Mismatch {
                found: other.go_kind().into(),
                wanted: "string",
            });
        }
    };
    match parse_time(&text, precision) {
        Ok(time) => Ok(time_value(time, precision)),
        Err(text) => Err(UnmarshalError::Text(text)),
    }
}

/// A time as Kubernetes writes it; the zero time is null.
pub fn time_value(time: Timestamp, precision: Precision) -> Value {
    if is_zero_time(time) {
        return Value::Null;
    }
    Value::String(match precision {
        Precision::Seconds => format!("{time:.0}"),
        Precision::Micros => format!("{time:.6}"),
    })
}

/// Whether a text is a time in whole seconds as [`time_value`] writes it, of the years 1000 to 2999.
pub(super) fn is_normal_time(text: &str) -> bool {
    let fits = |(byte, layout): (u8, &u8)| match layout {
        b'0' => byte.is_ascii_digit(),
        _ => byte == *layout,
    };
    if text.len() != 20 || !text.bytes().zip(b"0000-00-00T00:00:00Z").all(fits) {
        return false;
    }
    let pair =
        |at: usize| ((text.as_bytes()[at] - b'0') * 10 + text.as_bytes()[at + 1] - b'0') as i8;
    let year = i16::from(pair(0)) * 100 + i16::from(pair(2));
    let civil = jiff::civil::DateTime::new(year, pair(5), pair(8), pair(11), pair(14), pair(17), 0);
    (1_000..3_000).contains(&year) && civil.is_ok()
}

/// Whether a time is Go's zero time, the first of January of the year 1.
fn is_zero_time(time: Timestamp) -> bool {
    time.as_second() == -62_135_596_800 && time.subsec_nanosecond() == 0
}

/// Reads an RFC 3339 time, rounded down to the precision.
pub fn parse_time(text: &str, precision: Precision) -> Result<Timestamp, String> {
    let layout = match precision {
        Precision::Seconds => "2006-01-02T15:04:05Z07:00",
        Precision::Micros => "2006-01-02T15:04:05.000000Z07:00",
    };
    let wrong = |layout_part: &str, rest: &str| {
        format!("parsing time {text:?} as {layout:?}: cannot parse {rest:?} as {layout_part:?}")
    };
    // The parts of the layout, in order, each with the length that it takes.
    let parts = [
        ("2006", 4),
        ("-", 1),
        ("01", 2),
        ("-", 1),
        ("02", 2),
        ("T", 1),
        ("15", 2),
        (":", 1),
        ("04", 2),
        (":", 1),
        ("05", 2),
    ];
    let mut rest = text;
    for (part, length) in parts {
        let good = rest.is_char_boundary(length)
            && rest.len() >= length
            && rest[..length].bytes().zip(part.bytes()).all(|(found, layout)| {
                if layout.is_ascii_digit() { found.is_ascii_digit() } else { found == layout }
            });
        if !good {
            return Err(wrong(part, rest));
        }
        rest = &rest[length..];
    }
    let fraction = rest
        .strip_prefix('.')
        .map_or(0, |rest| 1 + rest.bytes().take_while(u8::is_ascii_digit).count());
    if precision == Precision::Micros && fraction != 7 {
        return Err(wrong(".000000", rest));
    }
    let zone = &rest[if fraction > 1 { fraction } else { 0 }..];
    let offset = |zone: &str| {
        let bytes = zone.as_bytes();
        zone.len() == 6
            && matches!(bytes[0], b'+' | b'-')
            && bytes[3] == b':'
            && [1, 2, 4, 5].iter().all(|at| bytes[*at].is_ascii_digit())
    };
    if zone != "Z" && !offset(zone) {
        let extra = zone.strip_prefix('Z').or_else(|| zone.get(6..).filter(|_| offset(&zone[..6])));
        return Err(match extra {
            Some(extra) if !extra.is_empty() => {
                format!("parsing time {text:?}: extra text: {extra:?}")
            }
            _ => wrong("Z07:00", zone),
        });
    }
    let time: Timestamp = text.parse().map_err(|_| out_of_range(text))?;
    if !YEARS.contains(&time.as_second()) {
        return Err(format!("parsing time {text:?}: {OUTSIDE_YEARS}"));
    }
    let unit = if precision == Precision::Seconds { 1_000_000_000 } else { 1_000 };
    let nanos = time.as_nanosecond();
    Timestamp::from_nanosecond(nanos - nanos.rem_euclid(unit)).map_err(|_| out_of_range(text))
}

/// Go's message for the out-of-range component of a well-formed time.
fn out_of_range(text: &str) -> String {
    let number = |range: std::ops::Range<usize>| text[range].parse::<u32>().unwrap_or_default();
    let part = if !(1..=12).contains(&number(5..7)) {
        "month"
    } else if number(11..13) > 23 {
        "hour"
    } else if number(14..16) > 59 {
        "minute"
    } else if number(17..19) > 59 {
        "second"
    } else {
        "day"
    };
    format!("parsing time {text:?}: {part} out of range")
}

/// A time of seconds and nanoseconds, as protobuf has it.
pub(crate) fn time_of_parts(seconds: i64, nanos: i32) -> Result<Timestamp, String> {
    if !YEARS.contains(&seconds) {
        return Err(format!("time of {seconds} seconds: {OUTSIDE_YEARS}"));
    }
    // A `Timestamp` ends a day before the year 9999 does.
    Ok(Timestamp::new(seconds, nanos).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_utc_and_whole() {
        for (given, seconds) in [
            ("2026-01-01T00:00:00Z", "2026-01-01T00:00:00Z"),
            ("2026-01-01T00:00:00.5+02:00", "2025-12-31T22:00:00Z"),
        ] {
            let found = time(Node::String(given.into()), Precision::Seconds).unwrap();
            assert_eq!(found, seconds);
        }
        let micro = time(Node::String("2026-01-01T00:00:00.123456Z".into()), Precision::Micros);
        assert_eq!(micro.unwrap(), "2026-01-01T00:00:00.123456Z");
        let zero = time(Node::String("0001-01-01T00:00:00Z".into()), Precision::Seconds);
        assert_eq!(zero.unwrap(), Value::Null);
    }

    #[test]
    fn invalid_times_are_rejected() {
        for (given, error) in [
            (
                "x",
                "parsing time \"x\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"x\" as \"2006\"",
            ),
            (
                "",
                "parsing time \"\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"\" as \"2006\"",
            ),
            ("2026-13-01T00:00:00Z", "parsing time \"2026-13-01T00:00:00Z\": month out of range"),
            ("2026-02-30T00:00:00Z", "parsing time \"2026-02-30T00:00:00Z\": day out of range"),
        ] {
            let found = time(Node::String(given.into()), Precision::Seconds).unwrap_err();
            assert_eq!(found, UnmarshalError::Text(error.into()));
        }
    }

    #[test]
    fn bytes_are_base64() {
        assert_eq!(bytes("eA==").unwrap(), "eA==");
        assert_eq!(bytes("eA\n==").unwrap(), "eA==");
        assert_eq!(bytes("e!==").unwrap_err(), "illegal base64 data at input byte 1");
    }

    #[test]
    fn years_that_clients_cannot_read_are_refused() {
        assert!(parse_time("0000-01-01T00:00:00Z", Precision::Seconds).is_ok());
        for text in ["0000-01-01T00:00:00+01:00", "9999-12-31T23:59:59-01:00"] {
            assert!(parse_time(text, Precision::Seconds).is_err(), "{text}");
        }
        let written =
            |seconds| time_of_parts(seconds, 0).map(|at| time_value(at, Precision::Seconds));
        assert_eq!(written(*YEARS.start()).unwrap(), "0000-01-01T00:00:00Z");
        for seconds in [i64::MIN, YEARS.start() - 1, YEARS.end() + 1, i64::MAX] {
            assert!(written(seconds).is_err(), "{seconds}");
        }
    }
}
