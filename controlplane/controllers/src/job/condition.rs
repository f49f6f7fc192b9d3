//! Reads and sets a Job's conditions.

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::time::whole_seconds;

pub(crate) const COMPLETE: &str = "Complete";
pub(crate) const FAILED: &str = "Failed";
pub(crate) const FAILURE_TARGET: &str = "FailureTarget";
pub(crate) const SUCCESS: &str = "SuccessCriteriaMet";
pub(crate) const SUSPENDED: &str = "Suspended";

/// The condition of this type, if it is true.
pub(crate) fn find<'a>(status: &'a JobStatus, type_: &str) -> Option<&'a JobCondition> {
    let mut all = status.conditions.iter().flatten();
    all.find(|one| one.type_ == type_ && one.status == "True")
}

pub(crate) fn holds(status: &JobStatus, type_: &str) -> bool {
    find(status, type_).is_some()
}

/// The `Complete` or `Failed` condition, if the Job has finished.
pub(crate) fn finished_condition(job: &Job) -> Option<&JobCondition> {
    let status = job.status.as_ref()?;
    find(status, COMPLETE).or_else(|| find(status, FAILED))
}

/// Sets a condition, unless it is unchanged.
pub(crate) fn set(
    status: &mut JobStatus,
    type_: &str,
    holds: bool,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let word = if holds { "True" } else { "False" };
    let conditions = status.conditions.get_or_insert_default();
    let at = conditions.iter().position(|one| one.type_ == type_);
    if at.is_some_and(|at| conditions[at].status == word) {
        return;
    }
    let condition = JobCondition {
        type_: type_.to_owned(),
        status: word.to_owned(),
        reason: Some(reason.to_owned()).filter(|reason| !reason.is_empty()),
        message: Some(message.to_owned()).filter(|message| !message.is_empty()),
        last_probe_time: Some(whole_seconds(now)),
        last_transition_time: Some(whole_seconds(now)),
    };
    match at {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }
}
