//! Runs the steps of a pod's plans in tasks, so that one container's pull, hook or stop holds up
//! neither the worker nor the restart of another container.
//!
//! A container has one task at a time. First starts in a sandbox keep the order of the spec, postStart
//! hooks included, because service meshes rely on it. Steps on the sandbox run alone.

use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use k8s_openapi::api::core::v1::Pod;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::{self, Shutdown};
use tokio_util::task::AbortOnDropHandle;

use super::plan::SyncStep;
use super::steps::{Job, Outcome};
use crate::pod_spec::all_containers;
use crate::runtime::{Container, Observed, RunState};

/// The pause after a failure, so that the status shows the error before the back-off.
pub(super) const AFTER_FAILURE: Duration = Duration::from_secs(2);

/// Steps that are done in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Batch {
    /// The container that they concern; none for the whole pod.
    container: Option<String>,
    pub(super) steps: Vec<SyncStep>,
    is_first_start: bool,
}

impl Batch {
    pub(super) fn whole(steps: Vec<SyncStep>) -> Self {
        Self { steps, ..Self::default() }
    }

    /// Divides a plan's steps.
    pub(super) fn split(pod: &Pod, observed: &Observed, steps: Vec<SyncStep>) -> Vec<Self> {
        if changes_sandbox(&steps) {
            return vec![Self::whole(steps)];
        }
        let sandbox = observed.sandboxes.first().map(|it| &it.id);
        let has_run =
            |it: &Container| Some(&it.sandbox) == sandbox && it.state != RunState::Created;
        let mut batches: Vec<Self> = Vec::new();
        for step in steps {
            let container = match &step {
                SyncStep::Start { name, .. } | SyncStep::Kill { name, .. } => Some(name.clone()),
                SyncStep::RemoveContainer { id } => {
                    observed.containers.iter().find(|it| it.id == *id).map(|it| it.name.clone())
                }
                _ => None,
            };
            // Ephemeral containers may be there to find out why the others do not start.
            let is_first_start = matches!(&step, SyncStep::Start { name, .. }
                if all_containers(pod).any(|it| it.name == *name) && !observed.all(name).any(has_run));
            if let Some(batch) = batches.iter_mut().find(|it| it.container == container) {
                batch.steps.push(step);
                batch.is_first_start |= is_first_start;
            } else {
                batches.push(Self { container, steps: vec![step], is_first_start });
            }
        }
        batches
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        self.container.as_ref().zip(other.container.as_ref()).is_none_or(|(a, b)| a == b)
            || (self.is_first_start && other.is_first_start)
    }
}

/// Whether no container may be worked on beside these steps.
pub(super) fn changes_sandbox(steps: &[SyncStep]) -> bool {
    steps.iter().any(|it| matches!(it, SyncStep::RunSandbox { .. } | SyncStep::StopSandbox { .. }))
}

struct Running {
    batch: Batch,
    /// The container's runs before it.
    before: Vec<Container>,
    cancel: Shutdown,
    task: AbortOnDropHandle<Outcome>,
}

/// A batch that has just ended. It is not repeated at once, so a runtime that disagrees with the plan
/// causes no busy loop.
struct Ended {
    steps: Vec<SyncStep>,
    failed: bool,
    at: Instant,
}

#[derive(Default)]
pub(super) struct Executor {
    running: Vec<Running>,
    ended: BTreeMap<Option<String>, Ended>,
}

impl Executor {
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn has_whole_pod(&self) -> bool {
        self.running.iter().any(|it| it.batch.container.is_none())
    }

    pub(super) fn has_first_start(&self) -> bool {
        self.running.iter().any(|it| it.batch.is_first_start)
    }

    /// Whether a container is being worked on, or that has just failed.
    pub(super) fn has(&self, name: &str) -> bool {
        let container = Some(name.to_owned());
        self.running.iter().any(|it| it.batch.container == container)
            || self.ended.get(&container).is_some_and(|it| it.failed)
    }

    /// Shows containers that are being worked on as they were. One must not count as running before
    /// its postStart hook has ended, nor as terminated between a stop and its replacement.
    pub(super) fn mask(&self, observed: &mut Observed) {
        for Running { batch, before, .. } in &self.running {
            observed.containers.retain(|it| Some(&it.name) != batch.container.as_ref());
            observed.containers.extend(before.iter().cloned());
            observed.sort();
        }
    }

    /// Starts those batches that may run now. Returns the time until one that had to pause may.
    pub(super) fn begin(
        &mut self,
        batches: Vec<Batch>,
        observed: &Observed,
        mut prepare: impl FnMut(&Batch) -> Job,
    ) -> Option<Duration> {
        self.ended.retain(|_, last| {
            last.at.elapsed() < AFTER_FAILURE
                && (last.failed || batches.iter().any(|it| it.steps == last.steps))
        });
        for batch in batches {
            if self.ended.contains_key(&batch.container)
                || self.running.iter().any(|it| it.batch.conflicts_with(&batch))
            {
                continue;
            }
            let before = batch.container.iter().flat_map(|it| observed.all(it)).cloned().collect();
            let job = prepare(&batch);
            let cancel = job.cancel.clone();
            let task = tasks::spawn("pod-steps", job.run(batch.steps.clone()));
            self.running.push(Running {
                batch,
                before,
                cancel,
                task: AbortOnDropHandle::new(task),
            });
        }
        if self.is_idle() && self.ended.is_empty() {
            // An idle pod keeps no allocation.
            *self = Self::default();
        }
        self.ended.values().map(|it| AFTER_FAILURE.saturating_sub(it.at.elapsed())).min()
    }

    /// Cuts pulls, hooks and stops short. What creates something runs to its end.
    pub(super) fn cancel(&self) {
        for it in &self.running {
            it.cancel.trigger();
        }
    }

    /// Waits for the end of a batch. May be cancelled.
    pub(super) async fn next(&mut self) -> Outcome {
        let (index, joined) = std::future::poll_fn(|context| {
            let all = self.running.iter_mut().enumerate();
            all.map(|(index, it)| it.task.poll_unpin(context).map(|joined| (index, joined)))
                .find(Poll::is_ready)
                .unwrap_or(Poll::Pending)
        })
        .await;
        let outcome = joined.unwrap_or_else(|_| Outcome::panicked());
        let Batch { container, steps, .. } = self.running.remove(index).batch;
        self.ended.insert(container, Ended { steps, failed: outcome.failed, at: clock::now() });
        outcome
    }
}
