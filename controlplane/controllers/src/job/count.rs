//! Counts a Job's active, succeeded and failed pods.
//!
//! A finished pod stays in `uncountedTerminatedPods` until its finalizer is removed, and only then
//! moves to the counters, so it is counted exactly once.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobSpec, JobStatus};
use kijabi_client::pod_view::PodView;

use super::failure::{Failure, match_policy};
use super::indexes::Indexes;
use super::pod::{has_finalizer, index_of};
use super::replace::is_failed;
use crate::pods::{is_active, is_finished, is_ready, phase_of};

#[derive(Debug, Default)]
pub(crate) struct Count {
    pub(crate) active: Vec<Arc<PodView>>,
    pub(crate) ready: i32,
    /// Being deleted, but not yet finished.
    pub(crate) terminating: i32,
    /// Includes those not yet in the status.
    pub(crate) succeeded: i32,
    pub(crate) failed: i32,
    /// Finished, but not yet in the status.
    pub(crate) new_succeeded: Vec<Arc<PodView>>,
    pub(crate) new_failed: Vec<Arc<PodView>>,
    /// The completed indexes of an Indexed Job.
    pub(crate) done: Indexes,
}

// === impl Count ===

impl Count {
    /// Counts `pods`, and moves those in `status` that have lost their finalizer to its counters.
    pub(crate) fn take(spec: &JobSpec, status: &mut JobStatus, pods: &[Arc<PodView>]) -> Self {
        flush_uncounted(status, pods);
        let mut count = Self::default();
        let completions = spec.completions.unwrap_or(i32::MAX);
        let is_indexed = spec.completion_mode.as_deref() == Some("Indexed");
        let written = written(status);
        for pod in pods {
            if is_active(pod) {
                count.ready += i32::from(is_ready(pod));
                count.active.push(pod.clone());
            }
            let is_terminating = pod.metadata.deletion_timestamp.is_some();
            count.terminating += i32::from(is_terminating && !is_finished(pod));
            let is_valid = !is_indexed || index_of(pod).is_some_and(|index| index < completions);
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            if !is_valid || !has_finalizer(pod) || written.contains(uid) {
                continue;
            }
            if phase_of(pod) == "Succeeded" {
                count.new_succeeded.push(pod.clone());
            } else if is_failed(pod, spec) {
                count.new_failed.push(pod.clone());
            }
        }
        let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
        let length = |list: &Option<Vec<String>>| list.as_ref().map_or(0, Vec::len) as i32;
        let counts = |pod: &&Arc<PodView>| {
            match_policy(spec.pod_failure_policy.as_ref(), pod) != Failure::Ignore
        };
        let failed = count.new_failed.iter().filter(counts).count() as i32;
        count.failed =
            status.failed.unwrap_or(0).saturating_add(length(&uncounted.failed) + failed);
        let succeeded = count.new_succeeded.len() as i32;
        count.succeeded =
            status.succeeded.unwrap_or(0).saturating_add(length(&uncounted.succeeded) + succeeded);
        if is_indexed {
            let before = status.completed_indexes.as_deref().unwrap_or_default();
            let new = count.new_succeeded.iter().filter_map(|pod| index_of(pod));
            count.done = Indexes::parse(before, completions).with(&Indexes::of(new));
            count.succeeded = count.done.count();
        }
        count
    }
}

/// The UIDs in `uncountedTerminatedPods`.
fn written(status: &JobStatus) -> BTreeSet<String> {
    let uncounted = status.uncounted_terminated_pods.iter();
    uncounted.flat_map(|one| [&one.succeeded, &one.failed]).flatten().flatten().cloned().collect()
}

/// Moves the pods without a finalizer from the list of uids to the counters.
fn flush_uncounted(status: &mut JobStatus, pods: &[Arc<PodView>]) {
    let with_finalizer: BTreeSet<&str> = pods
        .iter()
        .filter(|pod| has_finalizer(pod))
        .filter_map(|pod| pod.metadata.uid.as_deref())
        .collect();
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    let lists = [
        (&mut uncounted.succeeded, &mut status.succeeded),
        (&mut uncounted.failed, &mut status.failed),
    ];
    for (list, counter) in lists {
        let Some(uids) = list else { continue };
        let before = uids.len();
        uids.retain(|uid| with_finalizer.contains(uid.as_str()));
        let settled = (before - uids.len()) as i32;
        if settled > 0 {
            *counter = Some(counter.unwrap_or(0).saturating_add(settled));
        }
        if uids.is_empty() {
            *list = None;
        }
    }
}
