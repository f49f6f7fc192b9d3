//! Decides whether a CronJob is due, and applies its concurrency policy and history limits. Of
//! several missed times, only the latest starts a Job.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::tz::TimeZone;
use kijabi_client::events::{EventType, reference_to};
use kijabi_client::time::{millis_between, whole_seconds};

use super::schedule::Schedule;
use crate::job::{COMPLETE, finished_condition};

/// Added to each delay, so that the requeue is never early.
const SLACK: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedEvent(pub(crate) EventType, pub(crate) &'static str, pub(crate) String);

/// The steps to take now, in this order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps {
    pub(crate) events: Vec<PlannedEvent>,
    /// Jobs beyond the history's limits.
    pub(crate) drop: Vec<Arc<Job>>,
    /// Active Jobs to delete under the `Replace` policy.
    pub(crate) replace: Vec<ObjectReference>,
    /// The scheduled time to create a Job for.
    pub(crate) start: Option<Timestamp>,
    /// Does not include the new Job.
    pub(crate) status: CronJobStatus,
    pub(crate) requeue_after: Option<Duration>,
}

/// `jobs` are those that it owns. `is_gone` confirms that an active Job missing from them was
/// deleted.
pub(crate) fn plan(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    is_gone: impl Fn(&ObjectReference) -> bool,
    now: Timestamp,
) -> Steps {
    let status = cron.status.clone().unwrap_or_default();
    let mut steps = Steps { status, ..Steps::default() };
    remove_finished(jobs, is_gone, &mut steps);
    if cron.metadata.deletion_timestamp.is_none() {
        steps.drop = beyond_limits(cron, jobs);
        start(cron, &mut steps, now);
    }
    steps
}

/// Removes finished and deleted Jobs from `status.active`.
fn remove_finished(
    jobs: &[Arc<Job>],
    is_gone: impl Fn(&ObjectReference) -> bool,
    steps: &mut Steps,
) {
    let mut active = steps.status.active.take().unwrap_or_default();
    active.retain(|one| {
        let name = one.name.as_deref().unwrap_or_default();
        let Some(job) = jobs.iter().find(|job| job.metadata.uid == one.uid) else {
            let gone = is_gone(one);
            if gone {
                let message = format!("Active job went missing: {name}");
                steps.events.push(PlannedEvent(EventType::Normal, "MissingJob", message));
            }
            return !gone;
        };
        let Some(end) = finished_condition(job) else { return true };
        let message = format!("Saw completed job: {name}, condition: {}", end.type_);
        steps.events.push(PlannedEvent(EventType::Normal, "SawCompletedJob", message));
        false
    });
    steps.status.active = Some(active).filter(|active| !active.is_empty());
    let completed = jobs.iter().filter_map(|job| job.status.as_ref()?.completion_time.clone());
    let last = completed.chain(steps.status.last_successful_time.take()).max_by_key(|at| at.0);
    steps.status.last_successful_time = last;
}

/// The oldest finished Jobs beyond the history limits.
fn beyond_limits(cron: &CronJob, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let limits = [
        (true, cron.spec.successful_jobs_history_limit),
        (false, cron.spec.failed_jobs_history_limit),
    ];
    let mut to_delete = Vec::new();
    for (is_success, limit) in limits {
        let Some(limit) = limit else { continue };
        let is_of = |job: &&Arc<Job>| {
            job.metadata.deletion_timestamp.is_none()
                && finished_condition(job).is_some_and(|end| (end.type_ == COMPLETE) == is_success)
        };
        let mut over: Vec<_> = jobs.iter().filter(is_of).cloned().collect();
        over.sort_by_key(|job| {
            let started = job.status.as_ref().and_then(|status| status.start_time.as_ref());
            (started.map(|at| at.0), job.metadata.name.clone())
        });
        let excess = over.len().saturating_sub(limit.max(0) as usize);
        to_delete.extend(over.into_iter().take(excess));
    }
    to_delete
}

/// The schedule in its zone, or the event that says what is wrong with it.
///
/// Differs from Kubernetes: time zones are those that the machine knows.
pub(crate) fn schedule_of(cron: &CronJob) -> Result<Schedule, PlannedEvent> {
    let spec = &cron.spec;
    let zone = match &spec.time_zone {
        None => TimeZone::system(),
        Some(name) => TimeZone::get(name).map_err(|error| {
            let message = format!("invalid timeZone: {name:?}: {error}");
            PlannedEvent(EventType::Warning, "UnknownTimeZone", message)
        })?,
    };
    Schedule::parse(&spec.schedule, zone).ok_or_else(|| {
        let message = format!("unparseable schedule: {:?}", spec.schedule);
        PlannedEvent(EventType::Warning, "UnparseableSchedule", message)
    })
}

/// The delay until the next scheduled time.
pub(crate) fn until_next_schedule(
    schedule: &Schedule,
    from: Timestamp,
    now: Timestamp,
) -> Option<Duration> {
    let next = schedule.next(from).filter(|next| *next > now).or_else(|| schedule.next(now))?;
    Some(Duration::from_millis(millis_between(now, next).max(0) as u64) + SLACK)
}

/// Starts the job that is due, if there is one and it may run.
fn start(cron: &CronJob, steps: &mut Steps, now: Timestamp) {
    let spec = &cron.spec;
    if spec.suspend == Some(true) {
        return;
    }
    let schedule = match schedule_of(cron) {
        Ok(schedule) => schedule,
        Err(event) => return steps.events.push(event),
    };
    if schedule.next(now).is_none() {
        let message = format!("invalid schedule: {} : no date matches it", spec.schedule);
        return steps.events.push(PlannedEvent(EventType::Warning, "InvalidSchedule", message));
    }
    let last = steps.status.last_schedule_time.as_ref().map(|at| at.0);
    let created = cron.metadata.creation_timestamp.as_ref().map(|at| at.0);
    // After the clock was set back, times that have had their job get no second one.
    let since = last.or(created).unwrap_or(now).min(now);
    let deadline = spec.starting_deadline_seconds;
    let earliest = deadline
        .and_then(|seconds| Timestamp::from_second(now.as_second().checked_sub(seconds)?).ok());
    let from = earliest.map_or(since, |earliest| earliest.max(since));
    let due = schedule.latest(from, now);
    steps.requeue_after = until_next_schedule(&schedule, due.map_or(since, |(due, _)| due), now);
    let Some((due, missed_many)) = due else { return };
    if missed_many {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds \
            or check clock skew";
        steps.events.push(PlannedEvent(
            EventType::Warning,
            "TooManyMissedTimes",
            message.to_owned(),
        ));
    }
    let active = steps.status.active.clone().unwrap_or_default();
    let name = job_name(cron, due);
    if last == Some(due) || active.iter().any(|one| one.name.as_ref() == Some(&name)) {
        return;
    }
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency \
                policy is Forbid";
            steps.events.push(PlannedEvent(
                EventType::Normal,
                "JobAlreadyActive",
                message.to_owned(),
            ));
            return;
        }
        Some("Replace") => {
            steps.replace = active;
            steps.status.active = None;
        }
        _ => {}
    }
    steps.start = Some(due);
}

/// Derived from the scheduled time, so that a retry cannot create a second Job.
pub(crate) fn job_name(cron: &CronJob, due: Timestamp) -> String {
    let name = cron.metadata.name.as_deref().unwrap_or_default();
    format!("{name}-{}", due.as_second().div_euclid(60))
}

/// Records in the status that `job` was started for `due`.
pub(crate) fn record_started(status: &mut CronJobStatus, job: &Job, due: Timestamp) {
    let reference = reference_to(job);
    let active = status.active.get_or_insert_default();
    if active.iter().all(|one| one.uid != reference.uid) {
        active.push(reference);
    }
    status.last_schedule_time = Some(whole_seconds(due));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::set_fields;
    use serde_json::{Value, json};

    fn at(text: &str) -> Timestamp {
        format!("2026-01-01T{text}Z").parse().unwrap()
    }

    fn cron(spec: Value, last: Option<&str>) -> CronJob {
        let mut full = json!({"schedule": "0 * * * *", "timeZone": "UTC",
            "jobTemplate": {"spec": {"template": {}}}});
        set_fields(&mut full, &spec);
        let last = last.map(|last| at(last).to_string());
        serde_json::from_value(json!({
            "metadata": {"name": "tick", "namespace": "default", "uid": "c",
                "creationTimestamp": at("00:30:00").to_string()},
            "spec": full, "status": {"lastScheduleTime": last}}))
        .unwrap()
    }

    fn job(cron: &CronJob, due: &str, end: Option<&str>) -> Arc<Job> {
        let name = job_name(cron, at(due));
        let time = at(due).to_string();
        let conditions: Vec<Value> =
            end.iter().map(|type_| json!({"type": type_, "status": "True"})).collect();
        let completed = (end == Some("Complete")).then_some(&time);
        Arc::new(
            serde_json::from_value(json!({
                "metadata": {"name": name, "uid": name}, "spec": {"template": {}},
                "status": {"conditions": conditions, "startTime": time, "completionTime": completed}}))
            .unwrap(),
        )
    }

    #[test]
    fn a_date_that_never_occurs_is_reported() {
        for (schedule, reasons) in [("0 0 31 2 *", vec!["InvalidSchedule"]), ("0 0 29 2 *", vec![])]
        {
            let cron = cron(json!({"schedule": schedule}), None);
            let steps = plan(&cron, &[], |_| false, at("01:00:00"));
            assert_eq!(steps.events.iter().map(|event| event.1).collect::<Vec<_>>(), reasons);
            assert_eq!(steps.start, None);
        }
    }

    #[test]
    fn which_time_is_due() {
        for (spec, last, now, due) in [
            (json!({}), None, "00:59:59", None),
            (json!({}), None, "01:00:00", Some("01:00:00")),
            (json!({}), Some("01:00:00"), "01:00:01", None),
            (json!({}), Some("01:00:00"), "05:10:00", Some("05:00:00")),
            (json!({"suspend": true}), None, "05:10:00", None),
            (json!({"startingDeadlineSeconds": 60}), None, "05:10:00", None),
            (json!({"startingDeadlineSeconds": 900}), None, "05:10:00", Some("05:00:00")),
            (
                json!({"schedule": "CRON_TZ=Asia/Kolkata 0 * * * *"}),
                None,
                "02:10:00",
                Some("01:30:00"),
            ),
            // The clock was set back.
            (json!({}), Some("05:00:00"), "02:00:00", None),
        ] {
            let cron = cron(spec.clone(), last);
            let steps = plan(&cron, &[], |_| false, at(now));
            assert_eq!(steps.start, due.map(at), "{spec} {last:?} {now}");
            let waits = steps.requeue_after.is_some_and(|wait| wait <= Duration::from_secs(3_601));
            assert_eq!(waits, spec != json!({"suspend": true}));
        }
    }

    /// SYNC-1: a crash between creating the Job and writing the status creates no second Job,
    /// because the name is the same.
    #[test]
    fn each_time_has_one_job_and_policies_see_the_one_before() {
        for (policy, starts, replaced) in
            [("Allow", true, 0), ("Forbid", false, 0), ("Replace", true, 1)]
        {
            let mut cron = cron(json!({"concurrencyPolicy": policy}), None);
            let steps = plan(&cron, &[], |_| false, at("01:00:00"));
            let due = steps.start.unwrap();
            let jobs = [job(&cron, "01:00:00", None)];
            assert_eq!(plan(&cron, &jobs, |_| false, at("01:00:01")).start, Some(due));
            let mut status = steps.status;
            record_started(&mut status, &jobs[0], due);
            cron.status = Some(status);
            assert_eq!(plan(&cron, &jobs, |_| false, at("01:00:01")).start, None);
            let steps = plan(&cron, &jobs, |_| false, at("02:00:00"));
            assert_eq!(
                (steps.start.is_some(), steps.replace.len()),
                (starts, replaced),
                "{policy}"
            );
            let over = job(&cron, "01:00:00", Some("Complete"));
            let steps = plan(&cron, &[over], |_| false, at("02:00:00"));
            assert!(steps.start.is_some() && steps.replace.is_empty());
            assert_eq!((steps.status.active, steps.events[0].1), (None, "SawCompletedJob"));
            assert!(steps.status.last_successful_time.is_some());
            let steps = plan(&cron, &[], |_| true, at("01:10:00"));
            assert_eq!((steps.status.active, steps.events[0].1), (None, "MissingJob"));
        }
    }

    #[test]
    fn successful_and_failed_jobs_have_separate_history_limits() {
        let limits = json!({"successfulJobsHistoryLimit": 1, "failedJobsHistoryLimit": 0});
        let cron = cron(limits, Some("04:00:00"));
        let jobs = [
            job(&cron, "03:00:00", Some("Complete")),
            job(&cron, "01:00:00", Some("Complete")),
            job(&cron, "02:00:00", Some("Failed")),
            job(&cron, "04:00:00", None),
        ];
        let steps = plan(&cron, &jobs, |_| false, at("04:10:00"));
        let gone: Vec<_> = steps.drop.iter().map(|job| job.metadata.name.clone()).collect();
        assert_eq!(gone, [jobs[1].metadata.name.clone(), jobs[2].metadata.name.clone()]);
    }

    #[test]
    fn schedule_problems_are_reported_as_events() {
        for (spec, reason) in [
            (json!({"timeZone": "Mars/Olympus"}), "UnknownTimeZone"),
            (json!({"schedule": "now and then"}), "UnparseableSchedule"),
            (json!({"schedule": "* * * * *"}), "TooManyMissedTimes"),
        ] {
            let steps = plan(&cron(spec, None), &[], |_| false, at("09:00:00"));
            assert_eq!(steps.events[0].1, reason);
        }
    }
}
