//! Durations in Go's notation (`1h30m`, `500ms`), as etcd and Kubernetes read and print them.
//!
//! A crate of its own, because the pure crates need it and may not depend on the clock.

use std::fmt;
use std::time::Duration;

const SECOND: i128 = 1_000_000_000;
/// More digits of a fraction are below a nanosecond in every unit.
const FRACTION_DIGITS_MAX: usize = 18;

/// Why a text is not a duration. The messages are Go's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// Malformed, or beyond 63 bits of nanoseconds.
    Invalid(String),
    /// A number has no unit.
    NoUnit(String),
    /// A unit is not one of Go's.
    UnknownUnit {
        /// The unit.
        unit: String,
        /// The whole text.
        text: String,
    },
    /// Valid in Go, but refused by [`parse`].
    Negative(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(text) => write!(f, "time: invalid duration \"{text}\""),
            Self::NoUnit(text) => write!(f, "time: missing unit in duration \"{text}\""),
            Self::UnknownUnit { unit, text } => {
                write!(f, "time: unknown unit \"{unit}\" in duration \"{text}\"")
            }
            Self::Negative(text) => write!(f, "time: negative duration \"{text}\""),
        }
    }
}

impl std::error::Error for Error {}

/// Parses a duration that must not be negative.
pub fn parse(text: &str) -> Result<Duration, Error> {
    let nanos = u64::try_from(parse_nanos(text)?).map_err(|_| Error::Negative(text.to_owned()))?;
    Ok(Duration::from_nanos(nanos))
}

/// Parses a duration of either sign into nanoseconds, like `time.ParseDuration`.
pub fn parse_nanos(text: &str) -> Result<i64, Error> {
    let invalid = || Error::Invalid(text.to_owned());
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    match rest {
        "" => return Err(invalid()),
        "0" => return Ok(0),
        _ => {}
    }
    let mut nanos: i128 = 0;
    while !rest.is_empty() {
        let (whole, after) = leading_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), leading_digits);
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| invalid())? };
        let end = after.find(|letter: char| letter == '.' || letter.is_ascii_digit());
        let (name, after) = after.split_at(end.unwrap_or(after.len()));
        let unit = unit(name, text)?;
        let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
        let part =
            fraction.parse::<i128>().unwrap_or(0) * unit / 10_i128.pow(fraction.len() as u32);
        nanos = nanos.checked_add(i128::from(whole) * unit + part).ok_or_else(invalid)?;
        rest = after;
    }
    i64::try_from(if text.starts_with('-') { -nanos } else { nanos }).map_err(|_| invalid())
}

fn leading_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

fn unit(name: &str, text: &str) -> Result<i128, Error> {
    match name {
        "ns" => Ok(1),
        "us" | "µs" | "μs" => Ok(1_000),
        "ms" => Ok(1_000_000),
        "s" => Ok(SECOND),
        "m" => Ok(60 * SECOND),
        "h" => Ok(3_600 * SECOND),
        "" => Err(Error::NoUnit(text.to_owned())),
        _ => Err(Error::UnknownUnit { unit: name.to_owned(), text: text.to_owned() }),
    }
}

/// Prints a duration like `time.Duration.String`: `1.5ms`, `1m20s`, `5m0s`.
pub fn format(duration: Duration) -> String {
    let (seconds, nanos) = (duration.as_secs(), u64::from(duration.subsec_nanos()));
    let last = || decimal(seconds % 60 * 1_000_000_000 + nanos, 9);
    match (seconds, nanos) {
        (0, 1..1_000) => format!("{nanos}ns"),
        (0, 1_000..1_000_000) => format!("{}µs", decimal(nanos, 3)),
        (0, 1_000_000..) => format!("{}ms", decimal(nanos, 6)),
        (0..60, _) => format!("{}s", last()),
        (60..3_600, _) => format!("{}m{}s", seconds / 60, last()),
        _ => format!("{}h{}m{}s", seconds / 3_600, seconds / 60 % 60, last()),
    }
}

/// `value` with a point before its last `places` digits, without trailing zeros.
fn decimal(value: u64, places: usize) -> String {
    let one = 10_u64.pow(places as u32);
    let text = format!("{}.{:0places$}", value / one, value % one);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answers are those of Go's `time` package.
    #[test]
    fn texts_are_read_and_printed_as_in_go() {
        for (text, nanos, printed) in [
            ("0", 0, "0s"),
            ("-0s", 0, "0s"),
            ("7ns", 7, "7ns"),
            ("1.5us", 1_500, "1.5µs"),
            (".1s", 100_000_000, "100ms"),
            ("+10.s", 10_000_000_000, "10s"),
            ("1.1s", 1_100_000_000, "1.1s"),
            ("80s", 80_000_000_000, "1m20s"),
            ("30m1h", 5_400_000_000_000, "1h30m0s"),
            ("2562047h47m16.854775807s", i64::MAX, "2562047h47m16.854775807s"),
        ] {
            assert_eq!(parse_nanos(text), Ok(nanos), "{text}");
            assert_eq!(format(parse(text).unwrap()), printed);
        }
        assert_eq!(parse_nanos("-9223372036854775808ns"), Ok(i64::MIN));
    }

    #[test]
    fn errors_have_the_messages_of_go() {
        let message = |text| parse(text).unwrap_err().to_string();
        assert_eq!(message("5"), "time: missing unit in duration \"5\"");
        assert_eq!(message("1e400h"), "time: unknown unit \"e\" in duration \"1e400h\"");
        assert_eq!(message("1h 5m"), "time: unknown unit \"h \" in duration \"1h 5m\"");
        for text in
            ["", "-", "s", ".s", "9999999h", "9223372036854775808ns", "99999999999999999999"]
        {
            assert_eq!(message(text), format!("time: invalid duration \"{text}\""));
        }
        assert_eq!(parse("-5s"), Err(Error::Negative("-5s".to_owned())));
    }
}
