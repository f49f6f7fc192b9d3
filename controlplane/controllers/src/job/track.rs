//! Records finished pods in `uncountedTerminatedPods`, and decides which may lose their finalizer.
//! The list is bounded; further pods follow once it has been flushed to the counters.

use std::collections::BTreeSet;
use std::sync::Arc;

use kijabi_client::pod_view::PodView;

use super::failure::{Failure, match_policy};
use super::plan::SyncContext;
use super::pod::{has_finalizer, index_of};
use super::replace::{delayed, is_failed};
use super::verdict::Verdict;
use crate::limits;
use crate::pods::{is_finished, phase_of};

/// Records the finished pods, or all if the Job is finishing. Returns whether all are counted.
pub(crate) fn track_finished(ctx: &mut SyncContext<'_>, verdict: Option<&Verdict>) -> bool {
    let is_terminating = ctx.job.metadata.deletion_timestamp.is_some();
    let waiting: BTreeSet<String> =
        delayed(ctx).into_values().filter_map(|pod| pod.metadata.uid.clone()).collect();
    let uncounted = ctx.steps.status.uncounted_terminated_pods.clone().unwrap_or_default();
    let (mut succeeded, mut failed) =
        (uncounted.succeeded.unwrap_or_default(), uncounted.failed.unwrap_or_default());
    let written: BTreeSet<String> = succeeded.iter().chain(&failed).cloned().collect();
    for pod in ctx.pods.iter().filter(|pod| has_finalizer(pod)) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let has_failed = is_failed(pod, &ctx.spec);
        let may_go = is_terminating
            || verdict.is_some()
            || phase_of(pod) == "Succeeded"
            || (has_failed && !waiting.contains(&uid));
        if !may_go {
            continue;
        }
        if ctx.steps.release.len() >= limits::UNCOUNTED_PODS_MAX {
            break;
        }
        ctx.steps.release.push(pod.clone());
        if written.contains(&uid) {
            continue;
        }
        if phase_of(pod) == "Succeeded" {
            // An index that is done needs no uid: it cannot be counted twice.
            if !ctx.is_indexed() {
                succeeded.push(uid);
            }
        } else if counts_as_failed(ctx, pod, has_failed, verdict) {
            failed.push(uid);
        }
    }
    let is_settled = ctx.steps.release.is_empty() && succeeded.is_empty() && failed.is_empty();
    let some = |uids: Vec<String>| (!uids.is_empty()).then_some(uids);
    let uncounted = ctx.steps.status.uncounted_terminated_pods.get_or_insert_default();
    (uncounted.succeeded, uncounted.failed) = (some(succeeded), some(failed));
    if ctx.is_indexed() {
        record_indexes(ctx);
    }
    is_settled
}

fn counts_as_failed(
    ctx: &SyncContext<'_>,
    pod: &Arc<PodView>,
    has_failed: bool,
    verdict: Option<&Verdict>,
) -> bool {
    let is_valid =
        !ctx.is_indexed() || index_of(pod).is_some_and(|index| index < ctx.completions());
    let is_failure = match verdict {
        None => has_failed,
        // Whatever still ran when the job failed has failed with it.
        Some(verdict) if !verdict.is_success => true,
        // Pods that were terminated because the Job succeeded have not failed.
        Some(_) => is_finished(pod) && pod.metadata.deletion_timestamp.is_none(),
    };
    let policy = ctx.spec.pod_failure_policy.as_ref();
    is_valid && is_failure && match_policy(policy, pod) != Failure::Ignore
}

fn record_indexes(ctx: &mut SyncContext<'_>) {
    let failed = ctx.spec.backoff_limit_per_index.is_some().then(|| ctx.failed_indexes());
    let done = &ctx.count.done;
    let status = &mut ctx.steps.status;
    status.succeeded = Some(done.count()).filter(|count| *count != 0);
    status.completed_indexes = Some(done.to_string()).filter(|text| !text.is_empty());
    status.failed_indexes = failed.map(|failed| failed.to_string());
}
