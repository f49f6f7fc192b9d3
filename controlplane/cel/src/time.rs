//! Timestamps and durations: Go's formats and ranges, and calendar fields in a time zone.

use std::cmp::Ordering;
use std::fmt;

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::meter::Fault;

const NANOS: i128 = 1_000_000_000;
/// Times are computed from here, because jiff's timestamps end a day before the year 9999 does.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// The seconds of the years 1 to 9999.
const SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// A timestamp with its UTC offset.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    second: i64,
    nano: i32,
    ahead: i32,
}

impl Moment {
    /// Whether this is Go's zero time.
    pub(super) fn is_first(&self) -> bool {
        self.second == *SECONDS.start() && self.nano == 0
    }

    /// Parses an RFC 3339 timestamp.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (date, rest) = text.split_at_checked(19)?;
        let bytes = date.as_bytes();
        let fits = bytes.iter().zip("0000-00-00T00:00:00".bytes()).all(|(one, wanted)| {
            if wanted == b'0' { one.is_ascii_digit() } else { *one == wanted }
        });
        let number = |from: usize, to: usize| date[from..to].parse::<i16>().ok();
        if !fits {
            return None;
        }
        let small = |from: usize| number(from, from + 2).and_then(|one| i8::try_from(one).ok());
        let fraction = rest.strip_prefix(['.', ',']);
        let digits = fraction
            .map_or("", |rest| &rest[..rest.bytes().take_while(u8::is_ascii_digit).count()]);
        if fraction.is_some() && digits.is_empty() {
            return None;
        }
        let nano = format!("{:0<9}", &digits[..digits.len().min(9)]).parse().ok()?;
        let zone = &rest[fraction.map_or(0, |_| digits.len() + 1)..];
        let ahead = if zone == "Z" { 0 } else { offset(zone)? };
        let date = DateTime::new(
            number(0, 4)?,
            small(5)?,
            small(8)?,
            small(11)?,
            small(14)?,
            small(17)?,
            nano,
        );
        let nanos = date.ok()?.duration_since(EPOCH).as_nanos() - i128::from(ahead) * NANOS;
        Some(Self { ahead, ..Self::at(nanos).ok()? })
    }

    /// Converts Unix seconds.
    pub(super) fn from_seconds(second: i64) -> Result<Self, Fault> {
        Self::at(i128::from(second) * NANOS)
    }

    fn at(nanos: i128) -> Result<Self, Fault> {
        let second = i64::try_from(nanos.div_euclid(NANOS)).unwrap_or(i64::MAX);
        if !SECONDS.contains(&second) {
            return Err(Fault::new("timestamp overflow"));
        }
        Ok(Self { second, nano: nanos.rem_euclid(NANOS) as i32, ahead: 0 })
    }

    fn nanos(self) -> i128 {
        i128::from(self.second) * NANOS + i128::from(self.nano)
    }

    pub(super) fn seconds(self) -> i64 {
        self.second
    }

    pub(super) fn cmp(&self, other: &Self) -> Ordering {
        (self.second, self.nano).cmp(&(other.second, other.nano))
    }

    pub(super) fn plus(self, nanos: i128) -> Result<Self, Fault> {
        Ok(Self { ahead: self.ahead, ..Self::at(self.nanos() + nanos)? })
    }

    pub(super) fn since(self, other: Self) -> Result<i64, Fault> {
        i64::try_from(self.nanos() - other.nanos()).map_err(|_| Fault::new("integer overflow"))
    }

    /// The civil time in a zone.
    fn civil(self, zone: TimeZone) -> Option<DateTime> {
        let offset = zone.to_offset(Timestamp::from_second(self.second).unwrap_or(Timestamp::MAX));
        EPOCH
            .checked_add(SignedDuration::new(self.second + i64::from(offset.seconds()), self.nano))
            .ok()
    }

    /// A calendar field, by the name of its accessor function.
    pub(super) fn part(self, function: &str, zone: Option<&str>) -> Result<i64, Fault> {
        let zone = zone.map_or(Ok(TimeZone::UTC), zone_named)?;
        let at = self.civil(zone).ok_or_else(|| Fault::new("timestamp overflow"))?;
        Ok(match function {
            "getFullYear" => at.year().into(),
            "getMonth" => i64::from(at.month()) - 1,
            "getDate" => at.day().into(),
            "getDayOfMonth" => i64::from(at.day()) - 1,
            "getDayOfYear" => i64::from(at.day_of_year()) - 1,
            "getDayOfWeek" => at.weekday().to_sunday_zero_offset().into(),
            "getHours" => at.hour().into(),
            "getMinutes" => at.minute().into(),
            "getSeconds" => at.second().into(),
            _ => i64::from(at.subsec_nanosecond()) / 1_000_000,
        })
    }
}

/// `+01:00` in seconds.
fn offset(text: &str) -> Option<i32> {
    let (sign, rest) = match text.as_bytes().first()? {
        b'+' => (1, &text[1..]),
        b'-' => (-1, &text[1..]),
        _ => return None,
    };
    let (hours, minutes) = rest.split_once(':').filter(|_| rest.len() == 5)?;
    let (hours, minutes): (i32, i32) = (hours.parse().ok()?, minutes.parse().ok()?);
    (hours < 24 && minutes < 60).then_some(sign * (hours * 3600 + minutes * 60))
}

fn zone_named(name: &str) -> Result<TimeZone, Fault> {
    let unknown = || Fault::new(format!("unknown time zone {name}"));
    let Some((hours, minutes)) = name.split_once(':') else {
        return match name {
            "" | "UTC" => Ok(TimeZone::UTC),
            name => TimeZone::get(name).map_err(|_| unknown()),
        };
    };
    let (hours, minutes) = (hours.parse::<i32>(), minutes.parse::<i32>());
    let (Ok(hours), Ok(minutes)) = (hours, minutes) else { return Err(unknown()) };
    if !(0..60).contains(&minutes) {
        let text = format!("timezone offset minutes out of range [0, 59]: {name}");
        return Err(Fault::new(text));
    }
    let minutes = if name.starts_with('-') { -minutes } else { minutes };
    let seconds = hours.saturating_mul(60).saturating_add(minutes).saturating_mul(60);
    Offset::from_seconds(seconds).map(TimeZone::fixed).map_err(|_| unknown())
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let zone = Offset::from_seconds(self.ahead).map(TimeZone::fixed);
        let Some(at) = zone.ok().and_then(|zone| self.civil(zone)) else { return Ok(()) };
        let (date, time) = (at.date(), at.time());
        write!(f, "{:04}-{:02}-{:02}", date.year(), date.month(), date.day())?;
        write!(f, "T{:02}:{:02}:{:02}", time.hour(), time.minute(), time.second())?;
        if self.nano != 0 {
            write!(f, ".{}", format!("{:09}", self.nano).trim_end_matches('0'))?;
        }
        if self.ahead == 0 {
            return f.write_str("Z");
        }
        let (sign, minutes) = (if self.ahead < 0 { '-' } else { '+' }, self.ahead.abs() / 60);
        write!(f, "{sign}{:02}:{:02}", minutes / 60, minutes % 60)
    }
}

/// A duration as expressions write it: `90.5s`.
pub(super) fn seconds(nanos: i64) -> String {
    let seconds = (nanos / 1_000_000_000) as f64 + (nanos % 1_000_000_000) as f64 / 1e9;
    format!("{seconds}s")
}

/// Reads a duration such as `1h30m`, in nanoseconds.
pub(super) fn duration(text: &str) -> Option<i64> {
    kijabi_duration::parse_nanos(text).ok()
}

/// Parses the OpenAPI format `duration`, which also allows spelled-out units such as `3 days`.
pub(super) fn duration_of_format(text: &str) -> Option<i64> {
    const DAY: i128 = 86_400 * NANOS;
    const WORDS: [(&str, &[&str], i128); 8] = [
        ("nano", &["ns"], 1),
        ("micro", &["us", "µs"], 1_000),
        ("milli", &["ms"], 1_000_000),
        ("sec", &["s"], NANOS),
        ("min", &["m"], 60 * NANOS),
        ("hour", &["h", "hr"], 3_600 * NANOS),
        ("day", &["d"], DAY),
        ("week", &["w", "wk"], 7 * DAY),
    ];
    if let Some(nanos) = duration(text) {
        return Some(nanos);
    }
    let mut total = None;
    let mut rest = text;
    while let Some(start) = rest.find(|one: char| one.is_ascii_digit()) {
        let number = &rest[start..];
        let (digits, after) =
            number.split_at(number.bytes().take_while(u8::is_ascii_digit).count());
        let after = after.trim_start();
        let is_letter = |one: char| one.is_ascii_alphabetic() || one == 'µ';
        let end = after.find(|one| !is_letter(one)).unwrap_or(after.len());
        let word = after[..end].to_lowercase();
        let unit = WORDS
            .iter()
            .find(|(start, short, _)| short.contains(&word.as_str()) || word.starts_with(start));
        if let Some((_, _, unit)) = unit {
            let nanos = digits.parse::<i128>().ok()?.checked_mul(*unit)?;
            total = Some(total.unwrap_or(0_i128).checked_add(nanos)?);
        }
        rest = &after[end..];
    }
    i64::try_from(total?).ok()
}
