//! Why a CronJob does not run, or its runs do not succeed.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use kijabi_model::cron::{self, Schedule};
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Answer, Reason, all_of, warnings, workload, written};
use crate::objects::{self, condition, meta};
use crate::resources::{Catalog, Target};
use crate::session::Session;
use crate::{limits, moment};

const HOUR: i64 = 3_600;
/// How far back a missed run is looked for, in seconds.
const LOOKBACK: i64 = 32 * 24 * HOUR;

pub(super) async fn explain(
    session: &Session,
    catalog: &Catalog,
    target: &Target,
    cron: &Value,
) -> Answer {
    let (spec, namespace) = (&cron["spec"], target.namespace.as_str());
    if spec.flag("suspend") {
        let command =
            format!(r#"kubectl patch {} -p '{{"spec":{{"suspend":false}}}}'"#, target.arguments());
        return Answer::waiting(
            "is suspended",
            vec![Reason::new("to resume it").advising(command)],
        )
        .intended();
    }
    let mut jobs = match all_of(session, catalog, "jobs.batch", namespace).await {
        Ok(jobs) => jobs,
        Err(error) => return Answer::unknown(&error.to_string(), Vec::new()),
    };
    jobs.retain(|(_, job)| {
        objects::controller(job).is_some_and(|it| it["uid"] == cron["metadata"]["uid"])
    });
    jobs.sort_by(|a, b| meta(&a.1, "creationTimestamp").cmp(meta(&b.1, "creationTimestamp")));
    let has_ended = |job: &Value| {
        ["Complete", "Failed"].iter().any(|it| condition(&job["status"], it, "True").is_some())
    };
    let (ended, active): (Vec<_>, Vec<_>) = jobs.iter().partition(|it| has_ended(&it.1));
    let [started, succeeded] =
        ["lastScheduleTime", "lastSuccessfulTime"].map(|it| objects::time(&cron["status"][it]));
    let mut answer = match succeeded {
        Some(time) => Answer::fine(format!("last succeeded at {}", moment::show(time))),
        None => Answer::unknown("no run has succeeded yet", Vec::new()),
    };
    let last = ended
        .last()
        .filter(|it| objects::time(&it.1["metadata"]["creationTimestamp"]) >= succeeded);
    for (name, job) in active.first().into_iter().chain(active.iter().skip(1).next_back()) {
        answer.include(
            &name.to_string(),
            workload::explain(session, name, job).await.blaming(namespace, &name.to_string()),
        );
    }
    if let Some((name, job)) = last.filter(|_| answer.causes().next().is_none()) {
        answer.include(
            &format!("its last run, {name},"),
            workload::explain(session, name, job).await.blaming(namespace, &name.to_string()),
        );
    } else if active.is_empty() && started > succeeded {
        answer.not_examined("its last run, whose Job is gone");
    }
    // Runs that hang pile up, or replace each other, and none of them fails.
    if answer.is_healthy()
        && !active.is_empty()
        && let Some((since, until)) = succeeded.zip(started)
        && let Some(due) = missed(spec, since, until)
    {
        answer.not_examined(&format!(
            "whether its runs hang: that of {} did not succeed before a later one began",
            moment::show(due)
        ));
    }
    check_schedule(session, cron, active.first().map(|it| &it.0), &mut answer);
    if answer.is_unhealthy() {
        "does not get its runs done".clone_into(&mut answer.summary);
    }
    if !answer.is_healthy() {
        answer.reasons.extend(warnings(session, cron).await);
    }
    answer
}

/// Adds a run that did not start, and the `active` Job if that is in the way.
fn check_schedule(session: &Session, cron: &Value, active: Option<&Target>, answer: &mut Answer) {
    let (spec, started) = (&cron["spec"], objects::time(&cron["status"]["lastScheduleTime"]));
    let missed =
        started.max(written(cron, false)).and_then(|since| missed(spec, since, session.now()));
    if let Some(name) = active.filter(|_| spec["concurrencyPolicy"] == "Forbid") {
        let text = format!(
            "concurrencyPolicy is Forbid, so no run starts until {name} ends; to give that up"
        );
        let reason = Reason::new(text).advising(format!("kubectl delete {}", name.arguments()));
        if missed.is_some() {
            answer.fault(reason);
        } else if answer.is_unhealthy() {
            answer.reasons.push(reason);
        }
    } else if let Some(due) = missed {
        let deadline = spec
            .int_opt("startingDeadlineSeconds")
            .map(|it| format!("startingDeadlineSeconds is {it}: a run that is later is skipped"));
        answer.fault(Reason::with(
            format!("the run of {} did not start", moment::show(due)),
            deadline,
        ));
    }
}

/// The latest time after `since` at which a run was due, if it is surely overdue.
fn missed(spec: &Value, since: Timestamp, now: Timestamp) -> Option<Timestamp> {
    let (schedule, zone) = cron::parse(spec.text("schedule")).ok()?;
    let (since, end) = (since.as_second(), now.as_second() - limits::SETTLING_SECONDS);
    let fields = match schedule {
        Schedule::Every(period) => {
            return Timestamp::from_second(since.checked_add(period).filter(|it| *it < end)?).ok();
        }
        Schedule::Fields(fields) => fields,
    };
    let zone = zone.or(spec["timeZone"].as_str()).and_then(|name| TimeZone::get(name).ok());
    // Without a zone it is the controller's, which the API does not tell.
    let is_hourly = [fields.hours, fields.days, fields.months, fields.weekdays]
        .map(u64::count_ones)
        == [24, 31, 12, 7];
    let doubt = match zone {
        None if !is_hourly => 14 * HOUR,
        None if fields.minutes & 0x1fff_ffff_ffff != fields.minutes >> 15 => HOUR / 2,
        _ => 0,
    };
    let (zone, mut second) = (zone.unwrap_or(TimeZone::UTC), (end - doubt) / 60 * 60);
    while second > (since + doubt).max(end - LOOKBACK) {
        let (stamp, has) =
            (Timestamp::from_second(second).ok()?, |bits: u64, number: i8| bits >> number & 1 == 1);
        let time = zone.to_datetime(stamp);
        let (day, weekday) = (
            has(fields.days, time.day()),
            has(fields.weekdays, time.weekday().to_sunday_zero_offset()),
        );
        let is_day = if fields.any_day { day && weekday } else { day || weekday };
        if !(is_day && has(fields.months, time.month()) && has(fields.hours, time.hour())) {
            second -= 60 * i64::from(time.minute());
        } else if has(fields.minutes, time.minute()) {
            return Some(stamp);
        }
        second -= 60;
    }
    None
}
