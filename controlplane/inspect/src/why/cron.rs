//! Diagnoses a CronJob that does not run, or whose Jobs do not succeed.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use kijabi_model::cron::{self, Schedule};
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Diagnosis, Facts, Reason, all_of, warnings, workload, written};
use crate::objects::{self, condition, meta};
use crate::resources::{Catalog, Target};
use crate::{limits, suggested, times};

const HOUR: i64 = 3_600;

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    cron: &Value,
) -> Diagnosis {
    let (spec, namespace) = (&cron["spec"], target.namespace.as_str());
    if spec.flag("suspend") {
        let command = suggested::patch(target.arguments(), r#"{"spec":{"suspend":false}}"#);
        return Diagnosis::unhealthy(
            "is suspended",
            vec![Reason::new("to resume it").advising(command)],
        )
        .intended();
    }
    let mut jobs = match all_of(facts, catalog, "jobs.batch", namespace) {
        Ok(jobs) => jobs,
        Err(error) => return Diagnosis::unknown(&error.to_string(), Vec::new()),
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
    let mut diagnosis = match succeeded {
        Some(time) => Diagnosis::healthy(format!("last succeeded at {}", times::show(time))),
        None => Diagnosis::unknown("no run has succeeded yet", Vec::new()),
    };
    if let Some((job, _)) = ended.last() {
        diagnosis.need("jobs.batch", namespace, &job.name);
    }
    let last = ended
        .last()
        .filter(|it| objects::time(&it.1["metadata"]["creationTimestamp"]) >= succeeded);
    for (name, job) in active.first().into_iter().chain(active.iter().skip(1).next_back()) {
        diagnosis.need("jobs.batch", namespace, &name.name);
        diagnosis.include(
            &name.to_string(),
            workload::explain(facts, name, job).or_root_cause(namespace, &name.to_string()),
        );
    }
    if let Some((name, job)) = last.filter(|_| diagnosis.causes().next().is_none()) {
        diagnosis.include(
            &format!("its last run, {name},"),
            workload::explain(facts, name, job).or_root_cause(namespace, &name.to_string()),
        );
    } else if active.is_empty() && started > succeeded {
        diagnosis.not_examined("its last run, whose Job is gone");
    }
    // Runs that hang pile up, or replace each other, and none of them fails.
    if diagnosis.is_healthy()
        && !active.is_empty()
        && let Some((since, until)) = succeeded.zip(started)
        && let Some(due) = missed(spec, since, until)
    {
        diagnosis.not_examined(&format!(
            "whether its runs hang: that of {} did not succeed before a later one began",
            times::show(due)
        ));
    }
    check_schedule(facts, cron, active.first().map(|it| &it.0), &mut diagnosis);
    if diagnosis.is_unhealthy() {
        "does not get its runs done".clone_into(&mut diagnosis.summary);
        // A later change of the template did not break these runs, and may be the repair.
        let runs: Vec<_> = active.iter().chain(last).collect();
        if !runs.is_empty()
            && diagnosis.causes().next().is_some()
            && runs.iter().all(|it| {
                objects::pod_template(&it.1)["spec"] != objects::pod_template(cron)["spec"]
            })
        {
            diagnosis.reasons.push(Reason::new("its template has changed since that run began"));
            diagnosis.undo_is_futile = true;
        }
    }
    if !diagnosis.is_healthy() {
        diagnosis.reasons.extend(warnings(facts, cron));
    }
    diagnosis
}

/// Reports a missed schedule, and the `active` Job if that blocks it.
fn check_schedule(facts: &Facts, cron: &Value, active: Option<&Target>, diagnosis: &mut Diagnosis) {
    let (spec, started) = (&cron["spec"], objects::time(&cron["status"]["lastScheduleTime"]));
    let missed = started.max(written(cron, false)).and_then(|since| missed(spec, since, facts.now));
    if let Some(name) = active.filter(|_| spec["concurrencyPolicy"] == "Forbid") {
        let text = format!(
            "concurrencyPolicy is Forbid, so no run starts until {name} ends; to give that up"
        );
        let reason = Reason::new(text).advising(suggested::delete(name.arguments()));
        if missed.is_some() {
            diagnosis.fault(reason);
        } else if diagnosis.is_unhealthy() {
            diagnosis.reasons.push(reason);
        }
    } else if let Some(due) = missed {
        let deadline = spec
            .int_opt("startingDeadlineSeconds")
            .map(|it| format!("startingDeadlineSeconds is {it}: a run that is later is skipped"));
        diagnosis.fault(Reason::with(
            format!("the run of {} did not start", times::show(due)),
            deadline,
        ));
    }
}

/// The latest time after `since` at which a run was due, if it is surely overdue.
fn missed(spec: &Value, since: Timestamp, now: Timestamp) -> Option<Timestamp> {
    let text = spec.text("schedule");
    let (schedule, zone) = cron::parse(text).ok()?;
    let zone = zone.or(spec["timeZone"].as_str()).and_then(|name| TimeZone::get(name).ok());
    let margin = if zone.is_some() { 0 } else { zone_margin(schedule) };
    let (from, to) = (
        times::shifted(since, 1_000 * margin),
        times::shifted(now, -1_000 * (margin + limits::SETTLING_SECONDS)),
    );
    kijabi_controllers::last_scheduled(text, zone.unwrap_or(TimeZone::UTC), from, to)
}

/// By how many seconds the controller's time zone, which the API does not tell, may move a run.
/// Zones differ from UTC by up to 14 hours, in quarters of an hour.
fn zone_margin(schedule: Schedule) -> i64 {
    let Schedule::Fields(fields) = schedule else { return 0 };
    let runs_every_hour = [fields.hours, fields.days, fields.months, fields.weekdays]
        .map(u64::count_ones)
        == [24, 31, 12, 7];
    let runs_at = |minute: u32| fields.minutes & (1 << minute) != 0;
    let quarters_are_alike = (0..45).all(|minute| runs_at(minute) == runs_at(minute + 15));
    match (runs_every_hour, quarters_are_alike) {
        (true, true) => 0,
        (true, false) => HOUR / 2,
        (false, _) => 14 * HOUR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_missed_only_if_it_was_due_in_every_possible_zone() {
        let at = |time: &str| format!("2026-06-03T{time}:00Z").parse::<Timestamp>().unwrap();
        for (schedule, zone, due) in [
            ("*/5 * * * *", None, Some("10:15")),
            ("10 * * * *", None, None),
            ("10 10 * * *", None, None),
            ("10 10 * * *", Some("UTC"), Some("10:10")),
            ("@every 7m", None, Some("10:14")),
        ] {
            let spec = serde_json::json!({"schedule": schedule, "timeZone": zone});
            assert_eq!(missed(&spec, at("10:00"), at("10:20")), due.map(at), "{schedule}");
        }
    }
}
