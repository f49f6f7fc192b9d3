//! Decides when a Job finishes, and which pods to create or delete.
//!
//! Each decision is written to the status before it is acted on, and a finished pod is recorded
//! before its finalizer is removed. A crash therefore neither loses a pod nor counts it twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::events::EventType;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::{millis_between, whole_seconds};

use super::condition::{self, COMPLETE, FAILED, FAILURE_TARGET, SUCCESS, SUSPENDED};
use super::count::Count;
use super::failure::{Failure, match_policy};
use super::indexes::Indexes;
use super::pod::{IndexedPod, has_finalizer};
use super::retry::Backoff;
use super::verdict::{self, Verdict};
use super::{replace, track};
use crate::limits;

/// What is done with pods, after the status is written.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Action {
    #[default]
    Nothing,
    Create(Vec<Option<IndexedPod>>),
    /// Delete surplus pods, which do not count as failed.
    Remove(Vec<Arc<PodView>>),
    /// Delete the pods of a finishing Job, which are already counted.
    End(Vec<Arc<PodView>>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedEvent(pub(crate) EventType, pub(crate) &'static str, pub(crate) String);

/// The steps to take now: first the status, then the rest.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps {
    pub(crate) status: JobStatus,
    /// Pods that the status records, so that their finalizer can be removed.
    pub(crate) release: Vec<Arc<PodView>>,
    pub(crate) action: Action,
    pub(crate) requeue_after: Option<Duration>,
    pub(crate) events: Vec<PlannedEvent>,
}

/// The inputs of one sync and the steps planned so far.
#[derive(Debug)]
pub(crate) struct SyncContext<'a> {
    pub(crate) job: &'a Job,
    pub(crate) spec: JobSpec,
    pub(crate) pods: &'a [Arc<PodView>],
    pub(crate) now: Timestamp,
    pub(crate) count: Count,
    backoff: &'a Backoff,
    pub(crate) steps: Steps,
}

/// `is_cache_current` says whether `pods` reflects the controller's earlier writes.
pub(crate) fn plan(
    job: &Job,
    pods: &[Arc<PodView>],
    backoff: &mut Backoff,
    is_cache_current: bool,
    now: Timestamp,
) -> Steps {
    let status = job.status.clone().unwrap_or_default();
    let spec = job.spec.clone().unwrap_or_default();
    let mut steps = Steps { status, ..Steps::default() };
    let count = Count::take(&spec, &mut steps.status, pods);
    backoff.observe(pods, &spec);
    let mut ctx = SyncContext { job, spec, pods, now, count, backoff, steps };
    if ctx.steps.status.start_time.is_none() && !ctx.is_suspended() {
        ctx.steps.status.start_time = Some(whole_seconds(now));
    }
    let mut verdict = verdict::verdict(&mut ctx);
    if verdict.is_none() && is_cache_current && job.metadata.deletion_timestamp.is_none() {
        verdict = ctx.manage();
    }
    if let Some(verdict) = &verdict {
        ctx.set_interim_condition(verdict);
        if !ctx.count.active.is_empty() {
            // Counted before they are deleted: a pod that exits with 0 on SIGTERM has not succeeded.
            track::track_finished(&mut ctx, Some(verdict));
            let released: BTreeSet<_> = ctx.steps.release.iter().map(Arc::as_ptr).collect();
            let is_counted =
                |pod: &&Arc<PodView>| !has_finalizer(pod) || released.contains(&Arc::as_ptr(pod));
            let counted = ctx.count.active.iter().filter(is_counted).take(limits::BURST_REPLICAS);
            if is_cache_current {
                ctx.steps.action = Action::End(counted.cloned().collect());
            }
            return ctx.finish();
        }
    }
    let is_settled = track::track_finished(&mut ctx, verdict.as_ref());
    if let Some(verdict) = &verdict
        && is_settled
        && is_cache_current
        && ctx.count.terminating == 0
    {
        ctx.set_final_condition(verdict);
    }
    ctx.finish()
}

// === impl SyncContext ===

impl SyncContext<'_> {
    pub(crate) fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    pub(crate) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub(crate) fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or(i32::MAX)
    }

    pub(crate) fn requeue_in(&mut self, millis: i64) {
        let wait = Duration::from_millis(millis.max(1) as u64);
        let other = self.steps.requeue_after;
        self.steps.requeue_after = Some(other.map_or(wait, |other| other.min(wait)));
    }

    fn finish(mut self) -> Steps {
        let some = |count: i32| (count != 0).then_some(count);
        let status = &mut self.steps.status;
        status.active = some(self.count.active.len() as i32);
        status.ready = Some(self.count.ready);
        status.terminating = Some(self.count.terminating);
        self.steps
    }

    /// Sets `SuccessCriteriaMet` or `FailureTarget`, before any pod is terminated.
    fn set_interim_condition(&mut self, verdict: &Verdict) {
        let type_ = if verdict.is_success { SUCCESS } else { FAILURE_TARGET };
        let (reason, message) = (&verdict.reason, &verdict.message);
        condition::set(&mut self.steps.status, type_, true, reason, message, self.now);
    }

    /// Sets `Complete` or `Failed`, once all pods have finished and are counted.
    fn set_final_condition(&mut self, verdict: &Verdict) {
        let type_ = if verdict.is_success { COMPLETE } else { FAILED };
        let status = &mut self.steps.status;
        condition::set(status, type_, true, &verdict.reason, &verdict.message, self.now);
        let event = if verdict.is_success {
            // Not before the start, even if the clock was set back.
            status.completion_time = Some(whole_seconds(self.now)).max(status.start_time.clone());
            PlannedEvent(EventType::Normal, "Completed", "Job completed".to_owned())
        } else {
            PlannedEvent(
                EventType::Warning,
                verdict::known(&verdict.reason),
                verdict.message.clone(),
            )
        };
        self.steps.events.push(event);
    }

    /// Plans creations and deletions. Returns a verdict if the Job is complete.
    fn manage(&mut self) -> Option<Verdict> {
        self.steps.action = self.next_action();
        let is_done = match self.spec.completions {
            // A work queue: one success is enough, and the other pods run to completion.
            None => self.count.succeeded > 0,
            Some(completions) => self.count.succeeded >= completions,
        };
        let has_more =
            !self.count.active.is_empty() || matches!(self.steps.action, Action::Create(_));
        if is_done && !has_more {
            return Some(Verdict::completions_reached());
        }
        self.sync_suspension();
        None
    }

    fn sync_suspension(&mut self) {
        let status = &mut self.steps.status;
        let was = condition::holds(status, SUSPENDED);
        let (is, reason, message, event) = if self.spec.suspend == Some(true) {
            (true, "JobSuspended", "Job suspended", "Suspended")
        } else {
            (false, "JobResumed", "Job resumed", "Resumed")
        };
        if is == was {
            return;
        }
        condition::set(status, SUSPENDED, is, reason, message, self.now);
        // The deadline counts the time that the job is active, from when it is resumed.
        status.start_time = (!is).then(|| whole_seconds(self.now));
        self.steps.events.push(PlannedEvent(EventType::Normal, event, message.to_owned()));
    }

    fn next_action(&mut self) -> Action {
        let active = self.count.active.len() as i32;
        if self.is_suspended() {
            return replace::remove(self, active);
        }
        let parallelism = self.spec.parallelism.unwrap_or(1);
        let wanted = match self.spec.completions {
            None if self.count.succeeded > 0 => active,
            None => parallelism,
            Some(completions) => (completions - self.count.succeeded).clamp(0, parallelism.max(0)),
        };
        let removed = replace::remove(self, (active - wanted).max(0));
        if removed != Action::Nothing {
            return removed;
        }
        let going = if replace::only_failed(&self.spec) { self.count.terminating } else { 0 };
        let missing = wanted - going - active;
        if missing <= 0 {
            return Action::Nothing;
        }
        let missing = (missing as usize).min(limits::BURST_REPLICAS);
        if self.spec.backoff_limit_per_index.is_none() {
            let wait = self.backoff.wait(self.now);
            if wait > 0 {
                self.requeue_in(wait);
                return Action::Nothing;
            }
        }
        if !self.is_indexed() {
            return Action::Create(vec![None; missing]);
        }
        let next_indexes = replace::next_indexes(self, missing);
        if next_indexes.is_empty() { Action::Nothing } else { Action::Create(next_indexes) }
    }

    /// Milliseconds left of `activeDeadlineSeconds`.
    pub(crate) fn left_of_deadline(&self) -> Option<i64> {
        let seconds = self.spec.active_deadline_seconds.filter(|_| !self.is_suspended())?;
        let start = self.steps.status.start_time.as_ref()?.0;
        Some(seconds.saturating_mul(1_000).saturating_sub(millis_between(start, self.now)))
    }

    pub(crate) fn failed_indexes(&self) -> Indexes {
        let before = self.steps.status.failed_indexes.as_deref().unwrap_or_default();
        let limit = self.spec.backoff_limit_per_index.unwrap_or(i32::MAX);
        let ended = self.count.new_failed.iter().filter_map(|pod| {
            let is_last = match match_policy(self.spec.pod_failure_policy.as_ref(), pod) {
                Failure::FailIndex => true,
                Failure::Ignore => false,
                Failure::Counts | Failure::FailJob(_) => {
                    super::pod::failures_before(pod).0 >= limit
                }
            };
            is_last.then(|| super::pod::index_of(pod)).flatten()
        });
        Indexes::parse(before, self.completions()).with(&Indexes::of(ended))
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
