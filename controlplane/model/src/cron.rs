//! Schedules in cron's notation, for the validation of CronJobs and for their controller.
//!
//! The dialect and the error messages are those of the library that Kubernetes uses.

use std::num::IntErrorKind;

/// A parsed schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// At these minutes.
    Fields(Fields),
    /// An interval in seconds; at least one.
    Every(i64),
}

/// The allowed numbers of each field, one bit each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fields {
    /// 0 to 59.
    pub minutes: u64,
    /// 0 to 23.
    pub hours: u64,
    /// 1 to 31.
    pub days: u64,
    /// 1 to 12.
    pub months: u64,
    /// From Sunday, which is 0.
    pub weekdays: u64,
    /// Whether days or weekdays is a plain `*`, which leaves the choice to the other.
    pub any_day: bool,
}

/// One of the five fields: its bounds and the names that stand for numbers.
struct Field {
    low: usize,
    high: usize,
    names: &'static [&'static str],
}

const FIELDS: [Field; 5] = [
    Field { low: 0, high: 59, names: &[] },
    Field { low: 0, high: 23, names: &[] },
    Field { low: 1, high: 31, names: &[] },
    Field {
        low: 1,
        high: 12,
        names: &[
            "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
        ],
    },
    Field { low: 0, high: 6, names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"] },
];

/// Parses a schedule. The name of a time zone is returned if it begins with `TZ=` or `CRON_TZ=`.
pub fn parse(text: &str) -> Result<(Schedule, Option<&str>), String> {
    if text.is_empty() {
        return Err("empty spec string".into());
    }
    let Some(rest) = text.strip_prefix("CRON_TZ=").or(text.strip_prefix("TZ=")) else {
        return Ok((schedule(text)?, None));
    };
    let (zone, rest) = rest.split_once(' ').unwrap_or((rest, ""));
    Ok((schedule(rest.trim())?, Some(zone)))
}

fn schedule(text: &str) -> Result<Schedule, String> {
    if let Some(delay) = text.strip_prefix("@every ") {
        let nanos = kijabi_duration::parse_nanos(delay)
            .map_err(|error| format!("failed to parse duration {text}: {error}"))?;
        return Ok(Schedule::Every((nanos / 1_000_000_000).max(1)));
    }
    let text = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ if text.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
        _ => text,
    };
    let texts: Vec<&str> = text.split_whitespace().collect();
    if texts.len() != FIELDS.len() {
        let (found, texts) = (texts.len(), texts.join(" "));
        return Err(format!("expected exactly 5 fields, found {found}: [{texts}]"));
    }
    let (mut bits, mut is_star) = ([0; 5], [false; 5]);
    for (at, field) in FIELDS.iter().enumerate() {
        for part in texts[at].split(',').filter(|part| !part.is_empty()) {
            let (allowed, star) = range(part, field)?;
            bits[at] |= allowed;
            is_star[at] |= star;
        }
    }
    let [minutes, hours, days, months, weekdays] = bits;
    let any_day = is_star[2] || is_star[4];
    Ok(Schedule::Fields(Fields { minutes, hours, days, months, weekdays, any_day }))
}

/// The numbers that one part of a field allows, and whether it is a plain `*`, as `*/1` is too.
fn range(part: &str, field: &Field) -> Result<(u64, bool), String> {
    let (span, step) = part.split_once('/').map_or((part, None), |(span, step)| (span, Some(step)));
    let ends: Vec<&str> = span.split('-').collect();
    let is_star = matches!(ends[0], "*" | "?");
    let (low, high) = if is_star {
        (field.low, field.high)
    } else {
        let low = named(ends[0], field)?;
        match ends[1..] {
            [] => (low, if step.is_some() { field.high } else { low }),
            [high] => (low, named(high, field)?),
            _ => return Err(format!("too many hyphens: {part}")),
        }
    };
    let step = match step {
        Some(step) if step.contains('/') => return Err(format!("too many slashes: {part}")),
        Some(step) => number(step)?,
        None => 1,
    };
    if low < field.low {
        return Err(format!("beginning of range ({low}) below minimum ({}): {part}", field.low));
    }
    if high > field.high {
        return Err(format!("end of range ({high}) above maximum ({}): {part}", field.high));
    }
    if low > high {
        return Err(format!("beginning of range ({low}) beyond end of range ({high}): {part}"));
    }
    if step == 0 {
        return Err(format!("step of range should be a positive number: {part}"));
    }
    let bits = (low..=high).step_by(step).fold(0, |bits, one| bits | 1 << one);
    Ok((bits, is_star && step == 1))
}

fn named(text: &str, field: &Field) -> Result<usize, String> {
    let index = field.names.iter().position(|name| name.eq_ignore_ascii_case(text));
    index.map_or_else(|| number(text), |index| Ok(field.low + index))
}

fn number(text: &str) -> Result<usize, String> {
    let number = text.parse::<i64>().map_err(|error| {
        let is_large =
            matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
        let why = if is_large { "value out of range" } else { "invalid syntax" };
        format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {why}")
    })?;
    usize::try_from(number).map_err(|_| format!("negative number ({number}) not allowed: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules() {
        for good in ["*/5 * * * *", "0 0 1 jan mon-fri", "@daily", "@every 5m", "1-5,7 2/3 * * ?"] {
            assert!(parse(good).is_ok(), "{good}");
        }
        assert_eq!(parse("TZ=UTC @every -1h"), Ok((Schedule::Every(1), Some("UTC"))));
        assert_eq!(parse("1,,3, * * * *"), parse("1-3/2 * * * *"));
        for (bad, wanted) in [
            ("never", "expected exactly 5 fields, found 1: [never]"),
            ("", "empty spec string"),
            ("@never", "unrecognized descriptor: @never"),
            ("@every x", "failed to parse duration @every x: time: invalid duration \"x\""),
            ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
            ("*/-1 * * * *", "negative number (-1) not allowed: -1"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("5-3 * * * *", "beginning of range (5) beyond end of range (3): 5-3"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            (
                "x * * * *",
                "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax",
            ),
        ] {
            assert_eq!(parse(bad), Err(wanted.to_owned()), "{bad}");
        }
    }
}
