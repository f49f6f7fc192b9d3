//! Defaults, validation and table rows for batch/v1 CronJob.
//!
//! The job template does not get a Job's defaults; only its pod template is defaulted.

use jiff::Timestamp;
use kijabi_model::cron;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::equality::bump_generation_for;
use super::job;
use super::look::{EditFields, Look};
use super::pod::{defaults, warning};
use super::show;
use crate::strategy::Strategy;

/// Longest name: the jobs' names add eleven characters to it.
const NAME_MAX: usize = 52;

/// The strategy for CronJobs.
#[derive(Debug)]
pub(crate) struct CronJob;

impl Strategy for CronJob {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        spec.default_text("concurrencyPolicy", "Allow");
        spec.default_to("suspend", false);
        spec.default_to("successfulJobsHistoryLimit", 3);
        spec.default_to("failedJobsHistoryLimit", 1);
        defaults::template(spec.child("jobTemplate").child("spec").child("template"));
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        bump_generation_for("spec", object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let name = object.get_or_null("metadata").text("name");
        if name.len() > NAME_MAX {
            let detail = format!("must be no more than {NAME_MAX} characters");
            errors.push(check::invalid("metadata.name", name, &detail));
        }
        errors.extend(validate_cron_job(object));
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        validate_cron_job(object)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        if old.is_some_and(|old| old["spec"] == object["spec"]) {
            return Vec::new();
        }
        let mut all = if old.is_none() { warning::name_of_workload(object) } else { Vec::new() };
        let template = &object["spec"]["jobTemplate"]["spec"]["template"];
        all.extend(warning::template(template, "spec.jobTemplate.spec.template."));
        all
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let last = status.get_or_null("lastScheduleTime");
        let last = if last.is_null() { show::NONE.into() } else { show::since(last, now) };
        let jobs = spec.get_or_null("jobTemplate").get_or_null("spec");
        let (names, images) = show::containers(jobs.get_or_null("template").get_or_null("spec"));
        vec![
            show::name(object),
            spec.text("schedule").into(),
            show::or(spec.text("timeZone"), show::NONE).into(),
            if spec.flag("suspend") { "True" } else { "False" }.into(),
            status.list("active").len().into(),
            last.into(),
            show::age(object, now),
            names.into(),
            images.into(),
            show::selector_cell(jobs.get_or_null("selector")).into(),
        ]
    }
}

/// Whether the time zone database has exactly this name. Without a database, any name passes.
fn is_known_zone(name: &str) -> bool {
    let zones = jiff::tz::db();
    zones.is_definitively_empty()
        || zones.get(name).is_ok_and(|zone| zone.iana_name() == Some(name))
}

fn validate_time_zone(path: &str, name: &str) -> Option<FieldError> {
    let is_part = |part: &str| {
        let is_letter = |ch: u8| ch.is_ascii_alphanumeric() || b".-_+".contains(&ch);
        (1..=14).contains(&part.len())
            && !matches!(part, "." | "..")
            && !part.starts_with('-')
            && part.bytes().all(is_letter)
    };
    let detail = if name.is_empty() {
        "timeZone must be nil or non-empty string".to_owned()
    } else if !name.split('/').all(is_part) {
        format!("unknown time zone {name}")
    } else if name.eq_ignore_ascii_case("local") {
        "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
            .to_owned()
    } else if !is_known_zone(name) {
        format!("unknown time zone {name}")
    } else {
        return None;
    };
    Some(check::invalid(path, name, &detail))
}

fn validate_cron_job(object: &Value) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let schedule = spec.text("schedule");
    let mut errors = Vec::new();
    if schedule.is_empty() {
        errors.push(FieldError::required("spec.schedule", ""));
    } else {
        if let Err(detail) = cron::parse(schedule) {
            errors.push(check::invalid("spec.schedule", schedule, &detail));
        }
        if schedule.contains("TZ") {
            let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
            errors.push(check::invalid("spec.schedule", schedule, detail));
        }
    }
    if spec.has("timeZone") {
        errors.extend(validate_time_zone("spec.timeZone", spec.text("timeZone")));
    }
    let seconds = spec.get_or_null("startingDeadlineSeconds");
    errors.extend(check::not_negative("spec.startingDeadlineSeconds", seconds));
    let policies = ["Allow", "Forbid", "Replace"];
    let policy = spec.text("concurrencyPolicy");
    errors.extend(super::pod::check::required_enum("spec.concurrencyPolicy", policy, &policies));
    let jobs = spec.get_or_null("jobTemplate").get_or_null("spec");
    errors.extend(job::job_spec(jobs, "spec.jobTemplate.spec"));
    if jobs.has("selector") {
        let detail = "`selector` will be auto-generated";
        errors.push(FieldError::invalid(
            "spec.jobTemplate.spec.selector",
            &jobs["selector"],
            detail,
        ));
    }
    if jobs.flag("manualSelector") {
        let path = "spec.jobTemplate.spec.manualSelector";
        errors.push(FieldError::not_supported(path, &true.into(), &["nil", "false"]));
    }
    for field in ["successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        errors.extend(check::not_negative(&format!("spec.{field}"), spec.get_or_null(field)));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_time_zones() {
        for good in ["UTC", "Europe/Berlin", "America/Argentina/Buenos_Aires", "Etc/GMT+5"] {
            assert!(validate_time_zone("t", good).is_none(), "{good}");
        }
        for bad in ["", "Local", "../etc/passwd", "Europe//Berlin", "Europe/Berlin "] {
            assert!(validate_time_zone("t", bad).is_some(), "{bad}");
        }
    }
}
