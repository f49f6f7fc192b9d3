//! Evaluates the limits and policies that finish a Job, in Kubernetes' order. An outcome that is
//! already in the conditions is final.

use k8s_openapi::api::batch::v1::{JobSpec, SuccessPolicyRule};

use super::condition::{self, FAILURE_TARGET, SUCCESS};
use super::failure::{Failure, match_policy};
use super::indexes::Indexes;
use super::plan::SyncContext;
use super::replace::is_failed;
use crate::pods::phase_of;

const REASONS: [&str; 5] = [
    "PodFailurePolicy",
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "MaxFailedIndexesExceeded",
    "FailedIndexes",
];

/// How a job ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) is_success: bool,
    pub(crate) reason: String,
    pub(crate) message: String,
}

// === impl Verdict ===

impl Verdict {
    fn failure(reason: &str, message: impl Into<String>) -> Self {
        Self { is_success: false, reason: reason.to_owned(), message: message.into() }
    }

    pub(crate) fn completions_reached() -> Self {
        let message = "Reached expected number of succeeded pods".to_owned();
        Self { is_success: true, reason: "CompletionsReached".to_owned(), message }
    }
}

/// The reason for an event.
pub(crate) fn known(reason: &str) -> &'static str {
    REASONS.into_iter().find(|one| *one == reason).unwrap_or("Failed")
}

/// `None` while the Job continues.
pub(crate) fn verdict(ctx: &mut SyncContext<'_>) -> Option<Verdict> {
    written(ctx).or_else(|| limits(ctx)).or_else(|| by_indexes(ctx))
}

fn written(ctx: &SyncContext<'_>) -> Option<Verdict> {
    let find = |type_: &str| condition::find(&ctx.steps.status, type_);
    let of = |is_success: bool, type_: &str| {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let (reason, message) = find(type_).map(|one| (text(&one.reason), text(&one.message)))?;
        Some(Verdict { is_success, reason, message })
    };
    of(true, SUCCESS).or_else(|| of(false, FAILURE_TARGET))
}

fn limits(ctx: &mut SyncContext<'_>) -> Option<Verdict> {
    let policy = ctx.spec.pod_failure_policy.as_ref();
    let failed = ctx.pods.iter().filter(|pod| policy.is_some() && is_failed(pod, &ctx.spec));
    let mut ends_job = failed.filter_map(|pod| match match_policy(policy, pod) {
        Failure::FailJob(message) => Some(message),
        _ => None,
    });
    if let Some(message) = ends_job.next() {
        return Some(Verdict::failure("PodFailurePolicy", message));
    }
    let limit = ctx.spec.backoff_limit.unwrap_or(6);
    if ctx.count.failed > limit || restarts_exceed(ctx, limit) {
        let message = "Job has reached the specified backoff limit";
        return Some(Verdict::failure("BackoffLimitExceeded", message));
    }
    let left = ctx.left_of_deadline()?;
    if left <= 0 {
        let message = "Job was active longer than specified deadline";
        return Some(Verdict::failure("DeadlineExceeded", message));
    }
    ctx.requeue_in(left);
    None
}

/// With `restartPolicy: OnFailure`, container restarts count towards `backoffLimit`.
fn restarts_exceed(ctx: &SyncContext<'_>, limit: i32) -> bool {
    let is_restarted = |spec: &JobSpec| {
        let pod = spec.template.spec.as_ref();
        pod.and_then(|pod| pod.restart_policy.as_deref()) == Some("OnFailure")
    };
    if !is_restarted(&ctx.spec) {
        return false;
    }
    let there = ctx.pods.iter().filter(|pod| matches!(phase_of(pod), "Running" | "Pending"));
    let statuses = there.filter_map(|pod| pod.status.as_ref()).flat_map(|status| {
        [&status.init_container_statuses, &status.container_statuses]
            .into_iter()
            .flatten()
            .flatten()
    });
    let restarts = statuses.map(|one| one.restart_count).fold(0, i32::saturating_add);
    restarts >= limit.max(1)
}

fn by_indexes(ctx: &SyncContext<'_>) -> Option<Verdict> {
    if !ctx.is_indexed() {
        return None;
    }
    let completions = ctx.completions();
    if ctx.spec.backoff_limit_per_index.is_some() {
        let failed = ctx.failed_indexes().count();
        if ctx.spec.max_failed_indexes.is_some_and(|most| failed > most) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(Verdict::failure("MaxFailedIndexesExceeded", message));
        }
        if failed > 0 && failed.saturating_add(ctx.count.done.count()) >= completions {
            return Some(Verdict::failure("FailedIndexes", "Job has failed indexes"));
        }
    }
    let rules = ctx.spec.success_policy.as_ref().map(|policy| policy.rules.as_slice());
    let rules = rules.unwrap_or_default();
    let met = rules.iter().position(|rule| is_met(rule, &ctx.count.done, completions))?;
    let message = format!("Matched rules at index {met}");
    Some(Verdict { is_success: true, reason: "SuccessPolicy".to_owned(), message })
}

fn is_met(rule: &SuccessPolicyRule, done: &Indexes, completions: i32) -> bool {
    if done.count() == 0 {
        return false;
    }
    let Some(indexes) = &rule.succeeded_indexes else {
        return rule.succeeded_count.is_some_and(|count| done.count() >= count);
    };
    let wanted = Indexes::parse(indexes, completions);
    let shared = wanted.shared_with(done);
    wanted.count() > 0
        && (shared == wanted.count() || rule.succeeded_count.is_some_and(|count| shared >= count))
}
