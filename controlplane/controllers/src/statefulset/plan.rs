//! Plans the order in which a StatefulSet's pods are created, deleted and updated.
//!
//! With `OrderedReady`, an unavailable pod blocks all later steps, including scale-down and
//! updates.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;

use super::identity::{identity_patch, ordinal_of, revision_of};
use crate::int_or_percent::int_or_percent;
use crate::limits;
use crate::pods::{is_available, is_finished, is_ready, phase_of};

/// The inputs of one sync.
#[derive(Debug)]
pub(crate) struct View<'a> {
    pub(crate) set: &'a StatefulSet,
    spec: StatefulSetSpec,
    /// `status.currentRevision`.
    pub(crate) current: &'a str,
    /// `status.updateRevision`.
    pub(crate) update: &'a str,
    /// By ordinal.
    pub(crate) pods: BTreeMap<i32, Arc<PodView>>,
    pub(crate) now: Timestamp,
}

#[derive(Debug, Default)]
pub(crate) struct Steps {
    /// The ordinals to create, and whether each gets the update revision.
    pub(crate) create: Vec<(i32, bool)>,
    pub(crate) delete: Vec<Arc<PodView>>,
    /// Pods whose identity labels must be restored.
    pub(crate) label: Vec<Arc<PodView>>,
    /// Whether the plan has reached the scale-down phase.
    pub(crate) scales_down: bool,
}

/// Whether planning proceeds to the next phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Continue,
    Wait,
}

// === impl View ===

impl<'a> View<'a> {
    pub(crate) fn new(
        set: &'a StatefulSet,
        revisions: (&'a str, &'a str),
        pods: &[Arc<PodView>],
        now: Timestamp,
    ) -> Self {
        let numbered = |pod: &Arc<PodView>| Some((ordinal_of(set, pod)?, pod.clone()));
        let pods = pods.iter().filter_map(numbered).collect();
        let spec = set.spec.clone();
        Self { set, spec, current: revisions.0, update: revisions.1, pods, now }
    }

    pub(crate) fn replicas(&self) -> i32 {
        self.spec.replicas.unwrap_or(1).max(0)
    }

    /// The desired ordinals.
    pub(crate) fn ordinals(&self) -> Range<i32> {
        let start = self.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        start..start.saturating_add(self.replicas())
    }

    fn is_monotonic(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    /// `None` for the `OnDelete` strategy.
    pub(crate) fn rolling(&self) -> Option<RollingUpdateStatefulSetStrategy> {
        let strategy = self.spec.update_strategy.clone().unwrap_or_default();
        (strategy.type_.as_deref() != Some("OnDelete"))
            .then(|| strategy.rolling_update.unwrap_or_default())
    }

    pub(crate) fn min_ready_seconds(&self) -> i32 {
        self.spec.min_ready_seconds.unwrap_or(0)
    }

    /// Whether a pod runs, is ready, and has been for long enough.
    pub(crate) fn is_available(&self, pod: &PodView) -> bool {
        phase_of(pod) == "Running" && is_available(pod, self.min_ready_seconds(), self.now)
    }

    /// Whether a pod is available and not terminating.
    fn is_healthy(&self, pod: &PodView) -> bool {
        self.is_available(pod) && !is_terminating(pod)
    }

    /// Whether a new pod gets the update revision rather than the current one.
    fn starts_updated(&self, ordinal: i32) -> bool {
        let strategy = self.spec.update_strategy.as_ref();
        if strategy.is_some_and(|it| it.rolling_update.is_none()) && self.rolling().is_some() {
            // Without a partition, the number of pods that are not updated yet acts as one.
            let is_old =
                |pod: &&Arc<PodView>| !is_terminating(pod) && revision_of(pod) == self.current;
            let before = usize::try_from(ordinal - self.ordinals().start).unwrap_or(0);
            return self.current == self.update
                || self.pods.values().filter(is_old).count() <= before;
        }
        self.is_updated_at(ordinal)
    }

    /// Whether the ordinal is at or above the partition.
    fn is_updated_at(&self, ordinal: i32) -> bool {
        let partition = self.rolling().map_or(0, |rolling| rolling.partition.unwrap_or(0));
        ordinal >= self.ordinals().start.saturating_add(partition)
    }
}

fn is_terminating(pod: &PodView) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

pub(crate) fn plan(view: &View<'_>) -> Steps {
    let mut steps = Steps::default();
    steps.scales_down =
        !is_set_terminating(view.set) && scale_up(view, &mut steps) == Next::Continue;
    if steps.scales_down && scale_down(view, &mut steps) == Next::Continue {
        update(view, &mut steps);
    }
    steps.delete.truncate(limits::BURST_REPLICAS);
    steps
}

fn is_set_terminating(set: &StatefulSet) -> bool {
    set.metadata.deletion_timestamp.is_some()
}

/// Creates missing pods and deletes finished ones, in order.
fn scale_up(view: &View<'_>, steps: &mut Steps) -> Next {
    let monotonic = view.is_monotonic();
    for ordinal in view.ordinals() {
        let Some(pod) = view.pods.get(&ordinal) else {
            steps.create.push((ordinal, view.starts_updated(ordinal)));
            if monotonic || steps.create.len() == limits::BURST_REPLICAS {
                return Next::Wait;
            }
            continue;
        };
        if is_finished(pod) {
            // It is recreated once it is gone.
            if !is_terminating(pod) {
                steps.delete.push(pod.clone());
            }
            if monotonic {
                return Next::Wait;
            }
            continue;
        }
        if monotonic && !view.is_healthy(pod) {
            return Next::Wait;
        }
        if identity_patch(pod).is_some() {
            steps.label.push(pod.clone());
        }
    }
    Next::Continue
}

/// Deletes condemned pods, highest ordinal first.
fn scale_down(view: &View<'_>, steps: &mut Steps) -> Next {
    let wanted = view.ordinals();
    let condemned = || view.pods.iter().filter(|(ordinal, _)| !wanted.contains(ordinal));
    if !view.is_monotonic() {
        let staying = condemned().rev().filter(|(_, pod)| !is_terminating(pod));
        steps.delete.extend(staying.map(|(_, pod)| pod.clone()));
        return Next::Continue;
    }
    // An unhealthy pod is deleted only if it is the lowest unhealthy one.
    let first_unhealthy = condemned().find(|(_, pod)| !view.is_healthy(pod)).map(|(at, _)| *at);
    let Some((ordinal, pod)) = condemned().next_back() else { return Next::Continue };
    if !is_terminating(pod) && (view.is_available(pod) || first_unhealthy == Some(*ordinal)) {
        steps.delete.push(pod.clone());
    }
    Next::Wait
}

/// Replaces outdated pods, highest ordinal first.
fn update(view: &View<'_>, steps: &mut Steps) {
    let Some(rolling) = view.rolling() else { return };
    match &rolling.max_unavailable {
        // Rounded down, but at least one, or the update could not progress.
        Some(most) => {
            update_several(view, int_or_percent(most, view.replicas(), false).max(1), steps);
        }
        None => update_next(view, steps),
    }
}

/// Replaces the highest outdated pod once all above it are healthy, regardless of those below.
fn update_next(view: &View<'_>, steps: &mut Steps) {
    for ordinal in view.ordinals().rev().take_while(|ordinal| view.is_updated_at(*ordinal)) {
        let Some(pod) = view.pods.get(&ordinal) else { return };
        let is_due = revision_of(pod) != view.update;
        if is_due && !is_terminating(pod) && !is_finished(pod) {
            steps.delete.push(pod.clone());
        }
        if is_due || !view.is_healthy(pod) {
            return;
        }
    }
}

/// Replaces pods while fewer than `max_unavailable` of the whole set are missing.
fn update_several(view: &View<'_>, max_unavailable: i32, steps: &mut Steps) {
    let wanted = || view.pods.range(view.ordinals());
    let healthy = wanted().filter(|(_, pod)| view.is_healthy(pod)).count();
    let mut unavailable = view.replicas() - i32::try_from(healthy).unwrap_or(i32::MAX);
    for (ordinal, pod) in wanted().rev() {
        let is_doomed = is_terminating(pod) || is_finished(pod) || revision_of(pod) == view.update;
        if is_doomed || !view.is_updated_at(*ordinal) {
            continue;
        }
        // A pod that is within minReadySeconds serves, though it counts as unavailable.
        if is_running_and_ready(pod) {
            if unavailable >= max_unavailable {
                continue;
            }
            unavailable += i32::from(view.is_healthy(pod));
        }
        // An unready pod may always be replaced: the new template may fix it.
        steps.delete.push(pod.clone());
    }
}

pub(crate) fn is_running_and_ready(pod: &PodView) -> bool {
    phase_of(pod) == "Running" && is_ready(pod)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
