//! Validation of a Job's status. It holds other controllers (`managedBy`) to the Job's life cycle.

use std::collections::BTreeSet;

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::look::Look;
use super::{check, jobpolicy, show, template};

const CONDITIONS: &str = "status.conditions";

/// Whether a Job has the condition with the status `True`.
pub(super) fn has_condition(job: &Value, condition: &str) -> bool {
    let mut all = job["status"].list("conditions").iter();
    all.any(|one| one.text("type") == condition && one.text("status") == "True")
}

/// Checks an update through `/status`.
pub(super) fn validate(job: &Value, old: &Value) -> Vec<FieldError> {
    let status = &job["status"];
    let mut errors =
        template::counts(status, &["active", "succeeded", "failed", "ready", "terminating"]);
    errors.extend(validate_uncounted(&status["uncountedTerminatedPods"]));
    errors.extend(validate_conditions(job, old));
    errors.extend(validate_fields(job));
    errors.extend(validate_indexes(job, old));
    errors.extend(validate_changes(job, old));
    errors
}

fn validate_uncounted(pods: &Value) -> Vec<FieldError> {
    let (mut errors, mut seen) = (Vec::new(), BTreeSet::new());
    for list in ["succeeded", "failed"] {
        for (index, uid) in pods.list(list).iter().filter_map(Value::as_str).enumerate() {
            let path = || format!("status.uncountedTerminatedPods.{list}[{index}]");
            if uid.is_empty() {
                errors.push(check::invalid(path(), uid, "must not be empty"));
            } else if !seen.insert(uid) {
                errors.push(FieldError::duplicate(path(), &uid.into()));
            }
        }
    }
    errors
}

fn validate_conditions(job: &Value, old: &Value) -> Vec<FieldError> {
    let mut details = Vec::new();
    for success in
        ["Complete", "SuccessCriteriaMet"].into_iter().filter(|one| has_condition(job, one))
    {
        for failure in ["Failed", "FailureTarget"].into_iter().filter(|one| has_condition(job, one))
        {
            details.push(format!("cannot set {success}=True and {failure}=true conditions"));
        }
    }
    for (end, before) in [("Failed", "FailureTarget"), ("Complete", "SuccessCriteriaMet")] {
        if has_condition(job, end) && !has_condition(job, before) {
            details.push(format!(
                "cannot set {end}=True condition without the {before}=true condition"
            ));
        }
    }
    for terminal in ["Failed", "Complete", "FailureTarget", "SuccessCriteriaMet"] {
        if has_condition(old, terminal) && !has_condition(job, terminal) {
            details.push(format!("cannot disable the terminal {terminal}=True condition"));
        }
    }
    details.iter().map(|detail| check::invalid_unshown(CONDITIONS, detail)).collect()
}

fn invalid(job: &Value, field: &str, detail: &str) -> FieldError {
    FieldError::invalid(format!("status.{field}"), &job["status"][field], detail)
}

/// Checks that times and counts agree with the conditions.
fn validate_fields(job: &Value) -> Vec<FieldError> {
    let status = &job["status"];
    let is_complete = has_condition(job, "Complete");
    let is_finished = is_complete || has_condition(job, "Failed");
    let (start, end) =
        (show::parse_time(&status["startTime"]), show::parse_time(&status["completionTime"]));
    let pods = &status["uncountedTerminatedPods"];
    let is_counted = pods.list("succeeded").is_empty() && pods.list("failed").is_empty();
    let rules = [
        (
            end.is_some() && !is_complete,
            "completionTime",
            "cannot set completionTime when there is no Complete=True condition",
        ),
        (end.is_some() && end < start, "completionTime", "must be equal to or after `startTime`"),
        (is_finished && status.int("active") > 0, "active", "active>0 is invalid for finished job"),
        (is_finished && !is_counted, "uncountedTerminatedPods", "must be empty for finished job"),
        (
            is_finished && status.int("terminating") > 0,
            "terminating",
            "terminating>0 is invalid for finished job",
        ),
        (
            status.int_opt("ready") > Some(status.int("active")),
            "ready",
            "cannot set more ready pods than active",
        ),
    ];
    let broken = rules.into_iter().filter(|(is_broken, ..)| *is_broken);
    let mut errors: Vec<_> = broken.map(|(_, field, detail)| invalid(job, field, detail)).collect();
    if is_complete && end.is_none() {
        errors.push(FieldError::required(
            "status.completionTime",
            "completionTime is required for Complete jobs",
        ));
    }
    // Suspending a Job clears its start time, and the pods that still run may end it.
    let spec = &job["spec"];
    let may_lack_start =
        spec.flag("suspend") && (!spec.has("managedBy") || spec["completions"] == 0);
    if is_finished && start.is_none() && !may_lack_start {
        errors.push(FieldError::required(
            "status.startTime",
            "startTime is required for finished job",
        ));
    }
    errors
}

/// Unchanged lists are not checked: after a Job was scaled down, they go beyond its completions.
fn validate_indexes(job: &Value, old: &Value) -> Vec<FieldError> {
    let (spec, status) = (&job["spec"], &job["status"]);
    let mut errors = Vec::new();
    for (field, may_be_set, why) in [
        (
            "completedIndexes",
            spec.text("completionMode") == "Indexed",
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        ),
        (
            "failedIndexes",
            spec.has("backoffLimitPerIndex"),
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        ),
    ] {
        if !status.has(field) || status[field] == old["status"][field] {
            continue;
        }
        if !may_be_set {
            errors.push(invalid(job, field, why));
        } else if let Err(why) = jobpolicy::indexes(status.text(field), spec.int("completions")) {
            errors.push(invalid(job, field, &format!("error parsing {field}: {why}")));
        }
    }
    errors
}

/// Checks that counters do not decrease and that write-once fields do not change.
fn validate_changes(job: &Value, old: &Value) -> Vec<FieldError> {
    let (spec, status, before) = (&job["spec"], &job["status"], &old["status"]);
    let is_elastic =
        spec.text("completionMode") == "Indexed" && spec["completions"] == spec["parallelism"];
    let has_fallen = |field: &str| status.int(field) < before.int(field);
    let has_moved = |field: &str| before.has(field) && status[field] != before[field];
    let is_suspended = spec.flag("suspend") || has_condition(old, "Suspended");
    let rules = [
        (has_fallen("failed"), "failed", "cannot decrease the failed counter"),
        (
            has_fallen("succeeded") && !is_elastic,
            "succeeded",
            "cannot decrease the succeeded counter",
        ),
        (
            has_moved("completionTime") && status.has("completionTime"),
            "completionTime",
            check::IMMUTABLE,
        ),
        (
            has_moved("startTime") && !is_suspended,
            "startTime",
            "field is immutable for unsuspended job once set",
        ),
    ];
    let broken = rules.into_iter().filter(|(is_broken, ..)| *is_broken);
    broken.map(|(_, field, detail)| invalid(job, field, detail)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_follows_the_life_cycle() {
        let (start, end) = ("2026-01-01T00:00:00Z", "2026-01-01T00:01:00Z");
        let holding = |types: &[&str]| -> Value {
            types.iter().map(|one| json!({"type": one, "status": "True"})).collect()
        };
        let job = |status: &Value| json!({"spec": {"completions": 2, "parallelism": 1}, "status": status});
        let running = json!({"startTime": start, "active": 1, "failed": 1});
        let complete = json!({"startTime": start, "completionTime": end, "failed": 1, "succeeded": 2,
            "conditions": holding(&["SuccessCriteriaMet", "Complete"])});
        for (field, value, wanted) in [
            ("ready", json!(0), None),
            ("ready", json!(1), Some("status.ready")),
            ("active", json!(1), Some("status.active")),
            ("failed", json!(0), Some("status.failed")),
            ("startTime", json!(end), Some("status.startTime")),
            ("completionTime", Value::Null, Some("status.completionTime")),
            ("completedIndexes", json!("0-1"), Some("status.completedIndexes")),
            ("conditions", holding(&["Complete"]), Some(CONDITIONS)),
        ] {
            let mut status = complete.clone();
            status[field] = value;
            let errors = validate(&job(&status), &job(&running));
            let fields: Vec<_> = errors.iter().map(|error| error.field.as_str()).collect();
            assert_eq!(fields, wanted.as_slice(), "{status}");
        }
        assert!(
            validate(&job(&running), &job(&complete)).iter().any(|error| error.field == CONDITIONS)
        );
    }
}
