//! Computes the times of a cron schedule.
//!
//! At daylight saving transitions, a skipped hour never fires and a repeated hour fires twice.

use k8s_openapi::jiff::tz::TimeZone;
use k8s_openapi::jiff::{SignedDuration, Timestamp, ToSpan as _, Zoned};
use kijabi_model::cron;

/// Bounds the search for an impossible date, such as 31 February.
const YEARS_MAX: i16 = 5;
const MINUTE: i64 = 60;

/// A schedule in its time zone.
#[derive(Clone, Debug)]
pub(crate) enum Schedule {
    /// A cron expression.
    Fields(Fields, TimeZone),
    /// `@every`, in seconds.
    Every(i64),
}

/// The five fields of a schedule.
#[derive(Clone, Debug)]
pub(crate) struct Fields(cron::Fields);

/// The last time after `after`, and not after `now`, at which a CronJob's schedule is due. `zone`
/// applies unless the schedule names its own.
pub fn last_scheduled(
    schedule: &str,
    zone: TimeZone,
    after: Timestamp,
    now: Timestamp,
) -> Option<Timestamp> {
    Some(Schedule::parse(schedule, zone)?.latest(after, now)?.0)
}

// === impl Schedule ===

impl Schedule {
    /// `None` if the schedule is invalid.
    pub(crate) fn parse(text: &str, zone: TimeZone) -> Option<Self> {
        let (schedule, named) = cron::parse(text).ok()?;
        // New CronJobs cannot name their zone in the schedule, but older ones keep it.
        let zone = named.map_or(Ok(zone), TimeZone::get).ok()?;
        Some(match schedule {
            cron::Schedule::Fields(fields) => Self::Fields(Fields(fields), zone),
            cron::Schedule::Every(seconds) => Self::Every(seconds),
        })
    }

    /// The first time after `after`.
    pub(crate) fn next(&self, after: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Every(seconds) => {
                Timestamp::from_second(after.as_second().checked_add(*seconds)?).ok()
            }
            Self::Fields(fields, zone) => fields.next(after, zone),
        }
    }

    /// The last time after `after` and not after `now`, and whether more than 100 were missed.
    pub(crate) fn latest(&self, after: Timestamp, now: Timestamp) -> Option<(Timestamp, bool)> {
        let first = self.next(after).filter(|first| *first <= now)?;
        let Some(second) = self.next(first).filter(|second| *second <= now) else {
            return Some((first, false));
        };
        let apart = (second.as_second() - first.as_second()).max(1);
        let span = now.as_second() - first.as_second();
        // From shortly before now; further back if the times are not evenly spread.
        let mut back = apart;
        loop {
            let steps = (span - back).max(0) / apart;
            let from = Timestamp::from_second(first.as_second() + steps * apart).ok()?;
            let mut latest = (from == first).then_some(first);
            let mut next = self.next(from);
            while let Some(time) = next.filter(|time| *time <= now) {
                latest = Some(time);
                next = self.next(time);
            }
            if let Some(latest) = latest {
                return Some((latest, span / apart + 1 > 100));
            }
            back = back.saturating_mul(2);
        }
    }
}

// === impl Fields ===

impl Fields {
    fn is_day(&self, time: &Zoned) -> bool {
        let day = has(self.0.days, time.day());
        let weekday = has(self.0.weekdays, time.weekday().to_sunday_zero_offset());
        if self.0.any_day { day && weekday } else { day || weekday }
    }

    fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let minute = after.as_second().div_euclid(MINUTE).checked_add(1)?.checked_mul(MINUTE)?;
        let mut time = Timestamp::from_second(minute).ok()?.to_zoned(zone.clone());
        let last_year = time.year().checked_add(YEARS_MAX)?;
        while time.year() <= last_year {
            if !has(self.0.months, time.month()) {
                time =
                    time.first_of_month().ok()?.checked_add(1.month()).ok()?.start_of_day().ok()?;
            } else if !self.is_day(&time) {
                time = time.checked_add(1.day()).ok()?.start_of_day().ok()?;
            } else if !has(self.0.hours, time.hour()) {
                time = later(&time, 60 - i64::from(time.minute()))?;
            } else if !has(self.0.minutes, time.minute()) {
                time = later(&time, 1)?;
            } else {
                return Some(time.timestamp());
            }
        }
        None
    }
}

fn later(time: &Zoned, minutes: i64) -> Option<Zoned> {
    time.checked_add(SignedDuration::from_mins(minutes)).ok()
}

fn has(bits: u64, number: i8) -> bool {
    u32::try_from(number).is_ok_and(|number| bits >> number & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    /// The next three times.
    fn three(schedule: &str, zone: &str, after: &str) -> Vec<String> {
        let zone = if zone == "UTC" { TimeZone::UTC } else { TimeZone::posix(zone).unwrap() };
        let schedule = Schedule::parse(schedule, zone).unwrap();
        let mut at = time(after);
        let mut all = Vec::new();
        for _ in 0..3 {
            let Some(next) = schedule.next(at) else { break };
            all.push(next.to_string().replace(":00Z", ""));
            at = next;
        }
        all
    }

    #[test]
    fn schedules_yield_their_next_times() {
        for (schedule, expected) in [
            ("*/20 * * * *", ["2026-01-01T00:20", "2026-01-01T00:40", "2026-01-01T01:00"]),
            ("30 6-16/5 * * mon-fri", ["2026-01-01T06:30", "2026-01-01T11:30", "2026-01-01T16:30"]),
            ("@monthly", ["2026-02-01T00:00", "2026-03-01T00:00", "2026-04-01T00:00"]),
            // A day of the month or a weekday.
            ("0 0 3 * sun", ["2026-01-03T00:00", "2026-01-04T00:00", "2026-01-11T00:00"]),
            ("0 0 */1 * sun", ["2026-01-04T00:00", "2026-01-11T00:00", "2026-01-18T00:00"]),
            ("0 0 29 2 *", ["2028-02-29T00:00", "2032-02-29T00:00", "2036-02-29T00:00"]),
            ("@every 1h30m", ["2026-01-01T01:30", "2026-01-01T03:00", "2026-01-01T04:30"]),
        ] {
            assert_eq!(three(schedule, "UTC", "2026-01-01T00:00:00Z"), expected, "{schedule}");
        }
        assert!(three("0 0 31 2 *", "UTC", "2026-01-01T00:00:00Z").is_empty());
        for bad in ["", "* * * *", "60 * * * *", "*/0 * * * *", "@never", "@every x"] {
            assert!(Schedule::parse(bad, TimeZone::UTC).is_none(), "{bad}");
        }
    }

    #[test]
    fn clocks_that_are_put_forward_and_back() {
        let zone = "CET-1CEST,M3.5.0,M10.5.0/3";
        // There is no 02:30 on 29 March 2026.
        let spring = ["2026-03-28T01:30", "2026-03-30T00:30", "2026-03-31T00:30"];
        assert_eq!(three("30 2 * * *", zone, "2026-03-28T00:00:00Z"), spring);
        // And two of them on 25 October.
        let autumn = ["2026-10-25T00:30", "2026-10-25T01:30", "2026-10-26T01:30"];
        assert_eq!(three("30 2 * * *", zone, "2026-10-25T00:00:00Z"), autumn);
    }

    #[test]
    fn the_latest_time_is_found_however_long_ago_the_last_one_was() {
        let schedule = |text: &str| Schedule::parse(text, TimeZone::UTC).unwrap();
        let now = time("2026-06-03T10:10:10Z");
        for (text, since, expected) in [
            ("0 * * * *", "2026-06-03T10:05:00Z", None),
            ("0 * * * *", "2026-06-03T09:05:00Z", Some(("2026-06-03T10:00:00Z", false))),
            ("0 * * * *", "2026-06-03T05:05:00Z", Some(("2026-06-03T10:00:00Z", false))),
            ("* * * * *", "1970-01-01T00:00:00Z", Some(("2026-06-03T10:10:00Z", true))),
            ("@every 7m", "2026-06-03T09:00:00Z", Some(("2026-06-03T10:10:00Z", false))),
            // Twice in a minute's distance, then a month without any.
            ("0,1 0 1 * *", "2026-05-01T00:01:00Z", Some(("2026-06-01T00:01:00Z", true))),
            ("0,1 0 1 * *", "2026-04-30T00:01:00Z", Some(("2026-06-01T00:01:00Z", true))),
        ] {
            let latest = schedule(text).latest(time(since), now);
            let latest = latest.map(|(time, many)| (time.to_string(), many));
            let expected = expected.map(|(time, many)| (time.to_owned(), many));
            assert_eq!(latest, expected, "{text} since {since}");
        }
    }
}
