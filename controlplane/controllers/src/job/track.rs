//! Records finished pods in `uncountedTerminatedPods`, and decides which may lose their finalizer.
//! The list is bounded; further pods follow once it has been flushed to the counters.

use std::collections::BTreeSet;
use std::sync::Arc;

use kijabi_client::pod_view::PodView;

use super::failure::{Failure, judge};
use super::plan::Pass;
use super::pod::{has_finalizer, index_of};
use super::replace::{delayed, is_failed};
use super::verdict::Verdict;
use crate::limits;
use crate::pods::{is_over, phase_of};

/// Records the finished pods, or all if the Job is finishing. Returns whether all are counted.
pub(crate) fn count_ended(pass: &mut Pass<'_>, verdict: Option<&Verdict>) -> bool {
    let is_going = pass.job.metadata.deletion_timestamp.is_some();
    let waiting: BTreeSet<String> =
        delayed(pass).into_values().filter_map(|pod| pod.metadata.uid.clone()).collect();
    let uncounted = pass.steps.status.uncounted_terminated_pods.clone().unwrap_or_default();
    let (mut succeeded, mut failed) =
        (uncounted.succeeded.unwrap_or_default(), uncounted.failed.unwrap_or_default());
    let written: BTreeSet<String> = succeeded.iter().chain(&failed).cloned().collect();
    for pod in pass.pods.iter().filter(|pod| has_finalizer(pod)) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let has_failed = is_failed(pod, &pass.spec);
        let may_go = is_going
            || verdict.is_some()
            || phase_of(pod) == "Succeeded"
            || (has_failed && !waiting.contains(&uid));
        if !may_go {
            continue;
        }
        if pass.steps.release.len() >= limits::JOB_PODS_COUNTED {
            break;
        }
        pass.steps.release.push(pod.clone());
        if written.contains(&uid) {
            continue;
        }
        if phase_of(pod) == "Succeeded" {
            // An index that is done needs no uid: it cannot be counted twice.
            if !pass.is_indexed() {
                succeeded.push(uid);
            }
        } else if counts_as_failed(pass, pod, has_failed, verdict) {
            failed.push(uid);
        }
    }
    let is_settled = pass.steps.release.is_empty() && succeeded.is_empty() && failed.is_empty();
    let some = |uids: Vec<String>| (!uids.is_empty()).then_some(uids);
    let uncounted = pass.steps.status.uncounted_terminated_pods.get_or_insert_default();
    (uncounted.succeeded, uncounted.failed) = (some(succeeded), some(failed));
    if pass.is_indexed() {
        note_indexes(pass);
    }
    is_settled
}

fn counts_as_failed(
    pass: &Pass<'_>,
    pod: &Arc<PodView>,
    has_failed: bool,
    verdict: Option<&Verdict>,
) -> bool {
    let is_valid =
        !pass.is_indexed() || index_of(pod).is_some_and(|index| index < pass.completions());
    let is_failure = match verdict {
        None => has_failed,
        // Whatever still ran when the job failed has failed with it.
        Some(verdict) if !verdict.is_success => true,
        // Pods that were terminated because the Job succeeded have not failed.
        Some(_) => is_over(pod) && pod.metadata.deletion_timestamp.is_none(),
    };
    let policy = pass.spec.pod_failure_policy.as_ref();
    is_valid && is_failure && judge(policy, pod) != Failure::Ignored
}

fn note_indexes(pass: &mut Pass<'_>) {
    let failed = pass.spec.backoff_limit_per_index.is_some().then(|| pass.failed_indexes());
    let done = &pass.count.done;
    let status = &mut pass.steps.status;
    status.succeeded = Some(done.count()).filter(|count| *count != 0);
    status.completed_indexes = Some(done.to_string()).filter(|text| !text.is_empty());
    status.failed_indexes = failed.map(|failed| failed.to_string());
}
