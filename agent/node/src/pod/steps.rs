//! Executes a plan's steps: the runtime calls, with their events and failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod, Probe};
use kijabi_common::tasks::Shutdown;
use kube::ResourceExt as _;

use super::backoff::{Backoff, Millis};
use super::launcher::Launcher;
use super::plan::{self, SyncStep};
use super::{Actuated, Failure, Local, PodError, Waiting, image, now};
use crate::ephemeral;
use crate::events::EventType;
use crate::pod_logs::VAR_LOG;
use crate::pod_spec::{all_containers, grace_of};
use crate::runtime::{Image, Observed, RunState, RuntimeError};

/// Wait after a sandbox or a container could not be made (the kubelet's pod back-off period).
const RETRY_MILLIS: i64 = 10_000;
const CANCELED: &str = "Canceled";

/// The changes to the worker's state that result from a job.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) failed: bool,
    sandbox_retry_at: Option<Millis>,
    /// The container that was to be started, why that failed, and when it is tried again.
    start: Option<(String, Option<Waiting>, Option<Failure>)>,
    actuated: Option<(String, Actuated)>,
    /// The pull back-offs that have changed.
    pulls: Vec<(String, Option<Backoff>)>,
}

impl Outcome {
    pub(super) fn panicked() -> Self {
        Self { failed: true, ..Self::default() }
    }

    /// `errors` has why containers could not be started just now.
    pub(super) fn note(self, local: &mut Local, errors: &mut BTreeMap<String, Waiting>) {
        fn set<T>(map: &mut BTreeMap<String, T>, key: String, value: Option<T>) {
            map.remove(&key);
            map.extend(value.map(|value| (key, value)));
        }
        local.sandbox_retry_at = self.sandbox_retry_at.unwrap_or(local.sandbox_retry_at);
        local.actuated.extend(self.actuated);
        for (image, backoff) in self.pulls {
            set(&mut local.pulls, image, backoff);
        }
        if let Some((name, error, failure)) = self.start {
            set(errors, name.clone(), error);
            set(&mut local.failures, name, failure);
        }
    }
}

/// Steps under way, with copies of what the worker knew when they began.
pub(super) struct Job {
    pub(super) cancel: Shutdown,
    launcher: Launcher,
    pod: Arc<Pod>,
    observed: Observed,
    local: Local,
}

/// The probe for whose failure a run is killed.
fn failed_probe<'a>(wanted: &'a ApiContainer, id: &str, local: &Local) -> Option<&'a Probe> {
    let state = local.probes.get(id)?;
    let startup = wanted.startup_probe.as_ref().filter(|_| state.startup_failed);
    startup.or(wanted.liveness_probe.as_ref().filter(|_| state.liveness_failed))
}

fn refused(reason: &'static str) -> impl Fn(RuntimeError) -> PodError {
    move |error| PodError::new(reason, error.to_string())
}

impl Job {
    /// Notes in `local` what holds from the beginning of these steps on.
    pub(super) fn new(
        launcher: Launcher,
        pod: &Arc<Pod>,
        observed: &Observed,
        local: &mut Local,
        steps: &[SyncStep],
    ) -> Self {
        for step in steps {
            match step {
                SyncStep::Start { name, after: Some(ended), .. } => {
                    let backoff = local.restarts.entry(name.clone()).or_default();
                    let settings = &launcher.shared.host.settings.crash_loop_back_off;
                    backoff.tried(*ended, now());
                    backoff.cap(settings.max_container_restart_period);
                }
                SyncStep::Kill { id, name, .. } => {
                    let restarts = all_containers(pod).any(|it| {
                        it.name == *name
                            && failed_probe(it, id, local).is_some()
                            && plan::restarts_unhealthy(pod, it)
                    });
                    local.to_restart.extend(restarts.then(|| id.clone()));
                }
                _ => {}
            }
        }
        let (pod, observed, local) = (pod.clone(), observed.clone(), local.clone());
        Self { cancel: Shutdown::new(), launcher, pod, observed, local }
    }

    /// Does the steps in order, up to the first that fails.
    pub(super) async fn run(self, steps: Vec<SyncStep>) -> Outcome {
        let (mut outcome, runtime) = (Outcome::default(), &self.launcher.shared.runtime);
        for step in &steps {
            let done = match step {
                _ if self.cancel.is_triggered() => break,
                SyncStep::RunSandbox { attempt } => {
                    let made = Box::pin(self.launcher.run_sandbox(&self.pod, *attempt)).await;
                    outcome.sandbox_retry_at =
                        Some(if made.is_ok() { 0 } else { now() + RETRY_MILLIS });
                    made
                }
                SyncStep::StopSandbox { id } => self.stop_sandbox(id).await,
                SyncStep::RemoveSandbox { id } => {
                    runtime.remove_sandbox(id).await.map_err(refused("RemoveSandboxError"))
                }
                SyncStep::RemoveContainer { id } => {
                    self.remove_log(id);
                    runtime.remove_container(id).await.map_err(refused("RemoveContainerError"))
                }
                SyncStep::Kill { id, name, message } => self.kill(id, name, message).await,
                SyncStep::Start { name, attempt, .. } => {
                    Box::pin(self.start(name, *attempt, &mut outcome)).await
                }
            };
            if let Some(error) = done.err().filter(|it| it.reason != CANCELED) {
                tracing::warn!(pod = %self.launcher.uid, %error, ?step, "pod sync step failed");
                outcome.failed = true;
                break;
            }
        }
        outcome
    }

    /// Deletes the log files of one run, which would otherwise pile up in a crash loop.
    fn remove_log(&self, id: &str) {
        let (Launcher { shared, uid, .. }, pod) = (&self.launcher, &self.pod);
        let run = self.observed.containers.iter().find(|it| it.id == id);
        let (Some(volumes), Some(run)) = (&shared.volumes, run) else { return };
        let folder = volumes.log_folder(&pod.namespace().unwrap_or_default(), &pod.name_any(), uid);
        VAR_LOG.unlink(&folder, &run.name, run.attempt);
        for entry in std::fs::read_dir(folder.join(&run.name)).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(&format!("{}.log", run.attempt)) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }

    /// Pulls, hooks and stops can take minutes, and the end of a pod does not wait for them.
    async fn unless_canceled<T>(&self, work: impl Future<Output = T>) -> Result<T, PodError> {
        tokio::select! {
            biased;
            () = self.cancel.wait() => Err(PodError::new(CANCELED, "the pod is being stopped")),
            done = work => Ok(done),
        }
    }

    fn event(&self, name: &str, kind: EventType, reason: &str, text: &str) {
        self.launcher.shared.events.container(&self.pod, name, kind, reason, text);
    }

    async fn kill(&self, id: &str, name: &str, message: &str) -> Result<(), PodError> {
        let (Launcher { shared, uid, .. }, pod) = (&self.launcher, &self.pod);
        self.event(name, EventType::Normal, "Killing", message);
        let wanted = all_containers(pod).find(|it| it.name == name);
        let grace = wanted
            .and_then(|it| failed_probe(it, id, &self.local)?.termination_grace_period_seconds)
            .map_or(grace_of(pod), |it| Duration::from_secs(it.max(0) as u64));
        let stop =
            Box::pin(shared.stop_container(uid, pod, id, name, grace, std::future::ready(())));
        self.unless_canceled(stop).await?.map_err(refused("KillContainerError"))
    }

    /// The runtime would kill the sandbox's containers at once, so they are stopped first.
    async fn stop_sandbox(&self, id: &str) -> Result<(), PodError> {
        let (Launcher { shared, uid, .. }, pod) = (&self.launcher, &self.pod);
        let inside = self.observed.containers.iter().filter(|it| it.sandbox == id);
        let inside: Vec<_> = inside.cloned().collect();
        let stop = Box::pin(shared.stop_containers(uid, pod, &inside, grace_of(pod)));
        if let Err(error) = self.unless_canceled(stop).await? {
            tracing::warn!(pod = %uid, %error, "a container is killed with its sandbox");
        }
        shared.runtime.stop_sandbox(id).await.map_err(refused("KillPodSandboxError"))
    }

    /// A container that cannot be started is no error here: that goes into `outcome`.
    async fn start(&self, name: &str, attempt: u32, outcome: &mut Outcome) -> Result<(), PodError> {
        let ephemeral = ephemeral::ephemeral_containers(&self.pod);
        let wanted = all_containers(&self.pod).chain(&ephemeral).find(|it| it.name == name);
        let Some(wanted) = wanted else { return Ok(()) };
        let (began, before, mut pulls) = (now(), &self.local.pulls, self.local.pulls.clone());
        let image = image::ensure_all(&self.launcher, &self.pod, wanted, &mut pulls, began);
        let image = self.unless_canceled(Box::pin(image)).await?;
        outcome.pulls = (before.keys().chain(pulls.keys()))
            .filter(|it| before.get(*it) != pulls.get(*it))
            .map(|it| (it.clone(), pulls.get(it).copied()))
            .collect();
        let (error, failure) = match image {
            Err(image::ImageError { error, mut failure }) => {
                // Counted from the end of a slow pull, so that the next container gets its turn.
                failure.retry_at += now() - began;
                (Some(error), Some(failure))
            }
            Ok(image) => match self.create_and_start(wanted, attempt, &image, outcome).await {
                Ok(()) => (None, None),
                Err(error) if error.reason == CANCELED => return Err(error),
                Err(error) => (Some(error.clone()), self.failure(name, error).await),
            },
        };
        outcome.failed |= error.is_some();
        outcome.start = Some((name.to_owned(), error.map(waiting), failure));
        Ok(())
    }

    /// Reports a failed start, and decides when the next try is.
    async fn failure(&self, name: &str, error: PodError) -> Option<Failure> {
        if error.reason != "PostStartHookError" {
            self.event(name, EventType::Warning, "Failed", &format!("Error: {}", error.message));
        }
        // If the runtime shows the container as exited, treat it as a crash, subject to the restart
        // policy and back-off.
        let has_crashed = matches!(error.reason, "RunContainerError" | "PostStartHookError")
            && (self.launcher.shared.runtime.observe(&self.launcher.uid).await)
                .is_ok_and(|pod| pod.latest(name).is_some_and(|it| it.state == RunState::Exited));
        (!has_crashed).then(|| Failure { retry_at: now() + RETRY_MILLIS, held: waiting(error) })
    }

    async fn create_and_start(
        &self,
        wanted: &ApiContainer,
        attempt: u32,
        image: &Image,
        outcome: &mut Outcome,
    ) -> Result<(), PodError> {
        let Self { launcher, pod, observed, .. } = self;
        let Some(sandbox) = observed.sandboxes.first() else { return Ok(()) };
        let start = launcher.start_container(pod, wanted, observed, sandbox, attempt, image);
        let id = Box::pin(start).await?;
        outcome.actuated = Some((id.clone(), Actuated::of(pod, wanted)));
        let downward_context = launcher.shared.downward_context(pod, observed);
        let hook = launcher.shared.post_start(pod, wanted, &id, &downward_context);
        let Err(error) = self.unless_canceled(Box::pin(hook)).await? else { return Ok(()) };
        self.event(&wanted.name, EventType::Warning, "FailedPostStartHook", "PostStartHook failed");
        // If this fails, the next sync finds the container still running.
        let _ = self.kill(&id, &wanted.name, "FailedPostStartHook").await;
        Err(error)
    }
}

fn waiting(error: PodError) -> Waiting {
    Waiting { reason: error.reason.to_owned(), message: error.message }
}
