//! Parses and formats human-readable times and durations.

use anyhow::Context as _;
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::{rfc2822, strtime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Timestamp, Zoned};

use crate::suggested;

const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const DATES: [&str; 7] =
    ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%b %d %Y", "%d %b %Y", "%B %d %Y", "%d %B %Y"];

/// Parses a time relative to `now`. A bare duration means that long ago.
pub(crate) fn parse(text: &str, now: &Zoned) -> anyhow::Result<Timestamp> {
    let text = text.trim();
    let lower = text.to_lowercase();
    let found = exact(text).or_else(|| calendar(&lower, now)).or_else(|| relative(&lower, now));
    found.with_context(|| {
        format!("{text:?} is not a time; try \"2h ago\", \"14:30\" or \"2026-03-01 09:00\"")
    })
}

fn exact(text: &str) -> Option<Timestamp> {
    let digits = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
    let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if is_number(whole) && is_number(fraction) && (whole.len() > 8 || text.starts_with('@')) {
        let number: f64 = digits.parse().ok()?;
        let per_millisecond = match whole.len() {
            ..=11 => 1e-3,
            12..=14 => 1.0,
            15..=17 => 1e3,
            _ => 1e6,
        };
        return Timestamp::from_millisecond((number / per_millisecond).round() as i64).ok();
    }
    let zoned = text.parse::<Zoned>().or_else(|_| rfc2822::parse(text));
    text.parse().ok().or_else(|| zoned.ok().map(|zoned| zoned.timestamp()))
}

fn relative(text: &str, now: &Zoned) -> Option<Timestamp> {
    if text == "now" {
        return Some(now.timestamp());
    }
    let text = text.strip_prefix("now").unwrap_or(text);
    let (mut is_ahead, mut words) = (text.trim_start().starts_with('+'), Vec::new());
    for word in text.trim_start_matches([' ', '+', '-']).split_whitespace() {
        match word {
            "in" | "from" | "now" | "later" => is_ahead = true,
            "a" | "an" | "one" | "last" => words.push("1"),
            "ago" | "and" => {}
            word => words.push(word),
        }
    }
    let span: Span = words.join(" ").parse().ok()?;
    now.checked_add(if is_ahead { span } else { span.negate() }).ok().map(|it| it.timestamp())
}

/// A day, a time of day and a zone, each optional and in any order.
fn calendar(text: &str, now: &Zoned) -> Option<Timestamp> {
    let text = text.replace(',', " ").replace(" am", "am").replace(" pm", "pm");
    let abbreviation = now.strftime("%Z").to_string().to_lowercase();
    let (mut time, mut zone, mut day) = (None, None, Vec::new());
    for word in text.split_whitespace().filter(|word| !["at", "on", "last"].contains(word)) {
        if let Some(named) = time_zone(word) {
            zone.get_or_insert(named);
        } else if let Some(found) = time_of_day(word) {
            time = Some(found);
        } else if word != abbreviation {
            day.push(word);
        }
    }
    let zone = zone.unwrap_or_else(|| now.time_zone().clone());
    let now = now.with_time_zone(zone.clone());
    let civil = match (day.as_slice(), time) {
        ([], None) => return None,
        // Just after midnight, "23:50" is not meant as the future.
        ([], Some(time)) if time > now.time() => now.date().yesterday().ok()?.to_datetime(time),
        ([], Some(time)) => now.date().to_datetime(time),
        (["yesterday" | "tomorrow"], None) => date(&day, now.date())?.to_datetime(now.time()),
        ([one], None) if one.contains(':') => one.parse::<DateTime>().ok()?,
        _ => date(&day, now.date())?.to_datetime(time.unwrap_or_else(Time::midnight)),
    };
    civil.to_zoned(zone).ok().map(|zoned| zoned.timestamp())
}

fn time_zone(word: &str) -> Option<TimeZone> {
    if ["utc", "gmt", "z"].contains(&word) {
        return Some(TimeZone::UTC);
    }
    let offset = ["%z", "%:z"].iter().find_map(|form| strtime::parse(form, word).ok()?.offset());
    offset.map(TimeZone::fixed).or_else(|| word.contains('/').then(|| TimeZone::get(word).ok())?)
}

fn time_of_day(word: &str) -> Option<Time> {
    match word {
        "noon" => Time::new(12, 0, 0, 0).ok(),
        "midnight" => Some(Time::midnight()),
        _ => ["%H:%M", "%H:%M:%S%.f", "%I%p", "%I:%M%p", "%I:%M:%S%p"]
            .iter()
            .find_map(|form| Time::strptime(form, word).ok()),
    }
}

fn date(words: &[&str], today: Date) -> Option<Date> {
    let weekday =
        |word: &str| WEEKDAYS.iter().position(|day| word.len() > 2 && day.starts_with(word));
    match words {
        ["today"] => Some(today),
        ["yesterday"] => today.yesterday().ok(),
        ["tomorrow"] => today.tomorrow().ok(),
        [word] if weekday(word).is_some() => {
            let day = jiff::civil::Weekday::from_monday_zero_offset(weekday(word)? as i8).ok()?;
            today.nth_weekday(-1, day).ok()
        }
        [first, rest @ ..] if weekday(first).is_some() => date(rest, today),
        _ => {
            let read = |text: &str| DATES.iter().find_map(|form| Date::strptime(form, text).ok());
            let text = words.join(" ");
            // "dec 26" alone would also be read as December 2 of the year 6.
            let dated = read(&text).filter(|date| date.year() > 1_000);
            dated.or_else(|| {
                let in_year = |year: i16| read(&format!("{text} {year}"));
                let this_year = in_year(today.year()).filter(|date| *date <= today);
                this_year.or_else(|| in_year(today.year() - 1))
            })
        }
    }
}

pub(crate) fn local(time: Timestamp) -> Zoned {
    time.to_zoned(TimeZone::system())
}

/// Formats in the local zone, precisely enough to be passed to `at` and `undo --to`.
pub(crate) fn show(time: Timestamp) -> String {
    local(time).strftime("%Y-%m-%d %H:%M:%S%.3f").to_string()
}

/// Like `show`, with the time zone.
pub(crate) fn show_zoned(time: Timestamp) -> String {
    format!("{} {}", show(time), local(time).strftime("%Z"))
}

/// The command that puts a namespace back as it was.
pub(crate) fn rewind_command(namespace: &str, time: Timestamp) -> String {
    suggested::undo(format!("-n {namespace} --to {time:.3}"))
}

/// A duration in its two largest units.
pub(crate) fn length(duration: SignedDuration) -> String {
    let (millis, seconds) = (duration.as_millis().max(0), duration.as_secs());
    match seconds {
        ..1 => format!("{millis}ms"),
        1..10 => format!("{:.1}s", duration.as_secs_f64()),
        10..120 => format!("{seconds}s"),
        120..3_600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3_600..172_800 => format!("{}h{}m", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

pub(crate) fn shifted(time: Timestamp, millis: i64) -> Timestamp {
    time.checked_add(SignedDuration::from_millis(millis)).unwrap_or(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Zoned {
        "2026-03-04T12:00:00+09:00[Asia/Seoul]".parse().unwrap()
    }

    #[test]
    fn spellings() {
        let two_hours_ago = "2h ago|2h|-2h|2 hours ago|2 Hours Ago|120m|1h60m|7200s|now-2h|PT2H\
            |1 hour and 60 minutes ago|10:00|10:00:00|10am|10:00 AM|today 10:00|today at 10am\
            |2026-03-04 10:00|2026-03-04T10:00|2026-03-04 10:00:00.000|2026/03/04 10:00\
            |2026-03-04T01:00:00Z|2026-03-04T10:00:00+09:00|2026-03-04 01:00 UTC|01:00 UTC\
            |2026-03-04 10:00:00.000 KST|2026-03-04 01:00:00 +0000 UTC|2026-03-04 02:00 Europe/Berlin\
            |Wed Mar  4 10:00:00 KST 2026|Wed, 04 Mar 2026 01:00:00 GMT|Mar 4 10:00|4 March 2026 10:00\
            |March 4, 2026 10:00 am|04.03.2026 10:00|1772586000|@1772586000|1772586000000|1772586000.0";
        let others = [
            ("now", "2026-03-04T03:00:00Z"),
            ("1.5h", "2026-03-04T01:30:00Z"),
            ("an hour ago", "2026-03-04T02:00:00Z"),
            ("2d", "2026-03-02T03:00:00Z"),
            ("last week", "2026-02-25T03:00:00Z"),
            ("yesterday", "2026-03-03T03:00:00Z"),
            ("yesterday 2pm", "2026-03-03T05:00:00Z"),
            ("23:50", "2026-03-03T14:50:00Z"),
            ("last monday 9:00", "2026-03-02T00:00:00Z"),
            ("2026-03-01", "2026-02-28T15:00:00Z"),
            ("Dec 26", "2025-12-25T15:00:00Z"),
            ("in 2h", "2026-03-04T05:00:00Z"),
            ("+2h", "2026-03-04T05:00:00Z"),
            ("tomorrow", "2026-03-05T03:00:00Z"),
        ];
        let all = two_hours_ago.split('|').map(|text| (text, "2026-03-04T01:00:00Z")).chain(others);
        let wrong: Vec<_> = all
            .map(|(text, right)| (text, parse(text, &now()).ok(), right.parse().ok()))
            .filter(|(_, got, right)| got != right)
            .collect();
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    #[test]
    fn invalid_times_are_rejected() {
        let huge = "9".repeat(400);
        for text in ["", "soon", "5", "25:00", "2026-02-30", "99999999999h", "ago", "utc", &huge] {
            assert!(parse(text, &now()).is_err(), "{text}: {:?}", parse(text, &now()));
        }
    }
}
