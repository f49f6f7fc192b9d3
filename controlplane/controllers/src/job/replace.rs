//! Chooses the pods to remove and the indexes to create, following `podReplacementPolicy`.
//!
//! With `backoffLimitPerIndex`, a failed pod is kept until its replacement exists, because the
//! failure count is passed on in annotations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::JobSpec;
use kijabi_client::pod_view::PodView;

use super::failure::{Failure, match_policy};
use super::indexes::Indexes;
use super::plan::{Action, SyncContext};
use super::pod::{IndexedPod, ended_at, failures_before, index_of};
use super::retry;
use crate::limits;
use crate::pods::{is_finished, phase_of};
use crate::replicaset::rank;

/// Whether a terminating pod is replaced only once it has failed.
pub(crate) fn only_failed(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// A terminating pod can count as failed, since it may never reach that phase.
pub(crate) fn is_failed(pod: &PodView, spec: &JobSpec) -> bool {
    let is_terminating = pod.metadata.deletion_timestamp.is_some();
    phase_of(pod) == "Failed"
        || (!only_failed(spec) && is_terminating && phase_of(pod) != "Succeeded")
}

/// Deletes `at_least` active pods, including all with a duplicate or invalid index.
pub(crate) fn remove(ctx: &SyncContext<'_>, at_least: i32) -> Action {
    let active = &ctx.count.active;
    let are_distinct = || {
        let valid =
            active.iter().filter_map(|pod| index_of(pod)).filter(|at| *at < ctx.completions());
        Indexes::of(valid).count() as usize == active.len()
    };
    // Ranking is expensive, and most syncs remove nothing.
    if at_least == 0 && (!ctx.is_indexed() || are_distinct()) {
        return Action::Nothing;
    }
    let mut left = ctx.count.active.clone();
    rank::sort(&mut left, &BTreeMap::new(), ctx.now);
    let mut to_delete = Vec::new();
    if ctx.is_indexed() {
        // The best pod of an index sorts last and is kept.
        let mut taken = BTreeSet::new();
        let (keep, excess): (Vec<_>, Vec<_>) = left.into_iter().rev().partition(|pod| {
            index_of(pod).is_some_and(|index| index < ctx.completions() && taken.insert(index))
        });
        left = keep.into_iter().rev().collect();
        to_delete = excess;
    }
    let more = usize::try_from(at_least).unwrap_or(0).saturating_sub(to_delete.len());
    to_delete.extend(left.into_iter().take(more));
    to_delete.truncate(limits::BURST_REPLICAS);
    if to_delete.is_empty() { Action::Nothing } else { Action::Remove(to_delete) }
}

fn indexes<'a>(pods: impl Iterator<Item = &'a Arc<PodView>>) -> Indexes {
    Indexes::of(pods.filter_map(|pod| index_of(pod)))
}

/// The lowest `count` indexes that need a pod.
pub(crate) fn next_indexes(ctx: &mut SyncContext<'_>, count: usize) -> Vec<Option<IndexedPod>> {
    let mut taken = ctx.count.done.with(&indexes(ctx.count.active.iter()));
    if only_failed(&ctx.spec) {
        let is_terminating =
            |pod: &&Arc<PodView>| pod.metadata.deletion_timestamp.is_some() && !is_finished(pod);
        taken = taken.with(&indexes(ctx.pods.iter().filter(is_terminating)));
    }
    if ctx.spec.backoff_limit_per_index.is_none() {
        let free = taken.first_missing(count, ctx.completions());
        return free.into_iter().map(|index| Some(IndexedPod { index, failures: None })).collect();
    }
    let free = taken.with(&ctx.failed_indexes()).first_missing(count, ctx.completions());
    let before = delayed(ctx);
    let mut next_indexes = Vec::new();
    for index in free {
        let mut failures = (0, 0);
        if let Some(pod) = before.get(&index) {
            failures = failures_before(pod);
            let in_a_row = failures.0.saturating_add(failures.1).saturating_add(1);
            let wait = retry::left(in_a_row as usize, ended_at(pod), ctx.now);
            if wait > 0 {
                ctx.requeue_in(wait);
                continue;
            }
            match match_policy(ctx.spec.pod_failure_policy.as_ref(), pod) {
                Failure::Ignore => failures.1 = failures.1.saturating_add(1),
                _ => failures.0 = failures.0.saturating_add(1),
            }
        }
        next_indexes.push(Some(IndexedPod { index, failures: Some(failures) }));
    }
    next_indexes
}

/// The failed pods that await a replacement, by index.
pub(crate) fn delayed(ctx: &SyncContext<'_>) -> BTreeMap<i32, Arc<PodView>> {
    let mut last: BTreeMap<i32, Arc<PodView>> = BTreeMap::new();
    if ctx.spec.backoff_limit_per_index.is_none() || !ctx.is_indexed() {
        return last;
    }
    let over = indexes(ctx.count.active.iter()).with(&ctx.count.done).with(&ctx.failed_indexes());
    for pod in &ctx.count.new_failed {
        let Some(index) = index_of(pod).filter(|index| !over.contains(*index)) else { continue };
        let age = |pod: &PodView| {
            let (counted, ignored) = failures_before(pod);
            (counted.saturating_add(ignored), ended_at(pod))
        };
        if last.get(&index).is_none_or(|other| age(other) <= age(pod)) {
            last.insert(index, pod.clone());
        }
    }
    last
}
