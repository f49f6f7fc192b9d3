//! A pod's worker: observes the runtime, plans, hands the steps to the executor and reports the
//! status.
//!
//! It may be dropped at any await when the agent stops, so it holds no essential state. It keeps
//! publishing probe results while it waits for the runtime.

mod terminate;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kijabi_client::pods::is_terminal;
use kijabi_common::tasks;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::admit::Rejection;
use super::attempts::Attempts;
use super::executor::{AFTER_FAILURE, Batch, Executor, changes_sandbox};
use super::launcher::Launcher;
use super::mounter::Mounter;
use super::plan::{self, Plan, SyncStep, View};
use super::probe::Probes;
use super::report::Reporter;
use super::steps::Job;
use super::succession::Succession;
use super::update::Update;
use super::{Local, Shared, Waiting, now, recover, resize};
use crate::events::EventType;
use crate::limits::RESYNC_EVERY;
use crate::pod_manager::reported::with_status;
use crate::pod_spec::all_containers;
use crate::pod_state::{is_final, is_static};
use crate::runtime::{Observed, RunState, RuntimeError};
use crate::volume::Mounted;

/// Wait before a failed resize is tried again.
const RESIZE_RETRY: Duration = Duration::from_secs(10);
/// How long the final status is held back while volumes are torn down.
const TEARDOWN_QUIET: Duration = Duration::from_secs(2);

pub(super) struct Worker {
    shared: Arc<Shared>,
    uid: String,
    updates: watch::Receiver<Update>,
    wakeup: Arc<Notify>,
    succession: Succession,
    local: Local,
    attempts: Attempts,
    executor: Executor,
    reporter: Reporter,
    probes: Probes,
    mounter: Option<Mounter>,
    resize: resize::Progress,
    pending_resize: Option<Rejection>,
    /// Whether probe results have been restored from the pod's status.
    adopted: bool,
    /// Why containers could not be started just now, by name.
    errors: BTreeMap<String, Waiting>,
    /// The containers that wait for their back-off.
    held: BTreeMap<String, Waiting>,
    /// What the latest status was computed from, if there are probes that could change it.
    seen: Option<Observed>,
    /// The runtime handler that a sandbox was made with, and the task that asks for it.
    handler: Arc<OnceLock<String>>,
    handler_lookup: Option<AbortOnDropHandle<()>>,
    /// The ConfigMaps and Secrets that containers need to start.
    objects: Option<Arc<Mounted>>,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        uid: String,
        updates: watch::Receiver<Update>,
        wakeup: Arc<Notify>,
        succession: Succession,
    ) -> Self {
        Self {
            reporter: Reporter::new(shared.clone(), uid.clone(), updates.clone()),
            shared,
            uid,
            updates,
            wakeup,
            succession,
            local: Local::default(),
            attempts: Attempts::default(),
            executor: Executor::default(),
            probes: Probes::default(),
            mounter: None,
            resize: resize::Progress::default(),
            pending_resize: None,
            adopted: false,
            errors: BTreeMap::new(),
            held: BTreeMap::new(),
            seen: None,
            handler: Arc::default(),
            handler_lookup: None,
            objects: None,
        }
    }

    /// Syncs the pod until it is gone.
    pub(super) async fn run(mut self) {
        self.shared.orders.register(&self.uid, &self.wakeup);
        let mut cause = "create";
        loop {
            let update = self.updates.borrow_and_update().clone();
            if !update.gone {
                self.shared.known.note(&self.uid, update.pod.clone(), self.reporter.latest.clone());
            }
            if update.stops() {
                Box::pin(self.terminate()).await;
                self.shared.orders.forget(&self.uid);
                return self.shared.known.forget(&self.uid);
            }
            self.pending_resize.clone_from(&update.pending_resize);
            // No API object carries the status of a static pod.
            let own = self.reporter.latest.as_deref().filter(|_| is_static(&update.pod));
            let pod = with_status(&update.pod, own);
            let began = kijabi_common::clock::now();
            // Boxed to keep an idle worker small.
            let mut wait = Box::pin(self.sync(&pod)).await;
            drop(pod);
            crate::metrics::pod_synced(std::mem::replace(&mut cause, "sync"), began.elapsed());
            if self.resize.error.is_some() {
                wait = wait.min(RESIZE_RETRY);
            }
            tokio::select! {
                biased;
                never = self.reporter.writer.run(&self.shared.source, &update.pod) => match never {},
                outcome = self.executor.next() => outcome.note(&mut self.local, &mut self.errors),
                probe_result = self.probes.next() => {
                    probe_result.note(&mut self.local);
                    self.report_probe_results(&update.pod);
                }
                changed = self.updates.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    cause = "update";
                }
                () = self.succession.advance() => {}
                () = self.wakeup.notified() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// One sync. Returns the longest delay until the next.
    async fn sync(&mut self, pod: &Arc<Pod>) -> Duration {
        if self.executor.has_whole_pod() {
            return RESYNC_EVERY;
        }
        if plan::has_ended(pod) || self.reporter.latest.as_deref().is_some_and(is_final) {
            return self.sync_terminal(pod).await;
        }
        if let Some(order) = self.shared.orders.of(&self.uid) {
            return self.kill_on_request(pod, &order).await;
        }
        if deadline(pod).is_some_and(|left| left.is_zero()) {
            return self.end_over_deadline(pod).await;
        }
        let observed = match self.observe(pod).await {
            Ok(observed) => observed,
            Err(error) => {
                tracing::warn!(pod = %self.uid, %error, "cannot get the pod's state from the runtime");
                return AFTER_FAILURE;
            }
        };
        self.sync_probes(pod, &observed, false);
        self.resolve_handler(pod, &observed);
        self.actuate(pod, &observed).await;
        self.attempts.forget_outdated(pod, &mut self.local);
        let mut plan =
            plan::plan(View { pod, observed: &observed, local: &self.local, now: now() });
        if (plan.finished || changes_sandbox(&plan.steps)) && !self.executor.is_idle() {
            self.halt(pod).await;
            return Duration::ZERO;
        }
        let has_volumes = !plan.finished
            && self.succession.may_start(pod, &self.shared.events)
            && self.prepare(pod);
        if (needs_volumes(&plan) && !has_volumes) || self.updates.borrow().stops() {
            plan.steps.clear();
        }
        let batches = Batch::split(pod, &observed, std::mem::take(&mut plan.steps));
        let pause = self.begin(pod, &observed, batches);
        if std::mem::replace(&mut self.probes.is_starting, self.executor.has_first_start()) {
            self.sync_probes(pod, &observed, false);
        }
        plan.held.retain(|name, _| !self.executor.has(name));
        self.record_backoff_events(pod, &plan);
        let status = self.status(pod, &observed, false);
        let runs = observed.containers.iter().any(|it| it.state == RunState::Running);
        if is_terminal(status.phase.as_deref()) && !runs {
            self.publish_end(pod, status).await;
        } else {
            self.reporter.publish(pod, status);
        }
        [plan.wake, pause, deadline(pod)].into_iter().flatten().fold(RESYNC_EVERY, Duration::min)
    }

    /// Waits for `work`. Meanwhile the status is written, and follows the probes.
    async fn while_reporting<T>(&mut self, pod: &Pod, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                never = self.reporter.writer.run(&self.shared.source, pod) => match never {},
                done = &mut work => return done,
                probe_result = self.probes.next() => {
                    probe_result.note(&mut self.local);
                    self.report_probe_results(pod);
                }
            }
        }
    }

    /// The pod's sandboxes and containers, as plans and statuses are to see them.
    async fn observe(&mut self, pod: &Pod) -> Result<Observed, RuntimeError> {
        let (runtime, uid) = (self.shared.runtime.clone(), self.uid.clone());
        let mut observed = self.while_reporting(pod, runtime.observe(&uid)).await?;
        // A simulated runtime forgets everything when its process ends.
        if let (Some(status), Some(_)) =
            (self.reporter.reported(pod).status(), &self.shared.volumes)
        {
            recover::complete(&mut observed, status);
        }
        self.executor.mask(&mut observed);
        Ok(observed)
    }

    fn begin(
        &mut self,
        pod: &Arc<Pod>,
        observed: &Observed,
        batches: Vec<Batch>,
    ) -> Option<Duration> {
        let launcher = self.launcher();
        self.executor.begin(batches, observed, |batch| {
            self.attempts.note(pod, &batch.steps);
            Job::new(launcher.clone(), pod, observed, &mut self.local, &batch.steps)
        })
    }

    /// Ends the steps that are under way.
    async fn halt(&mut self, pod: &Pod) {
        let mut executor = std::mem::take(&mut self.executor);
        executor.cancel();
        while !executor.is_idle() {
            self.while_reporting(pod, executor.next())
                .await
                .note(&mut self.local, &mut self.errors);
        }
        self.executor = executor;
    }

    /// Applies the pod's resources. It works on copies, because statuses are computed meanwhile.
    async fn actuate(&mut self, pod: &Pod, observed: &Observed) {
        let (shared, mut resize) = (self.shared.clone(), self.resize.clone());
        let mut local = Local { actuated: self.local.actuated.clone(), ..Local::default() };
        self.while_reporting(pod, resize.actuate(&shared, &mut local, pod, observed)).await;
        (self.resize, self.local.actuated) = (resize, local.actuated);
    }

    /// Starts and stops probes to match the running containers.
    fn sync_probes(&mut self, pod: &Pod, observed: &Observed, stopping: bool) {
        if !std::mem::replace(&mut self.adopted, true) {
            self.local.adopt(pod, observed);
        }
        self.local.probes.retain(|id, _| observed.containers.iter().any(|it| it.id == *id));
        self.local.to_restart.retain(|id| observed.containers.iter().any(|it| it.id == *id));
        self.probes.follow(&self.shared, pod, observed, &self.local, stopping);
        self.seen = (!stopping && !self.probes.is_empty()).then(|| observed.clone());
    }

    /// Publishes what the probes have found, without asking the runtime.
    fn report_probe_results(&mut self, pod: &Pod) {
        let is_probed = !plan::has_ended(pod) && !self.probes.is_empty();
        let Some(seen) = self.seen.take().filter(|_| is_probed) else { return };
        self.sync_probes(pod, &seen, false);
        let status = self.status(pod, &seen, false);
        // The sync reports a terminal phase, after tearing down the volumes.
        if !is_terminal(status.phase.as_deref()) {
            self.reporter.publish(pod, status);
        }
    }

    fn status(&mut self, pod: &Pod, observed: &Observed, stopping: bool) -> PodStatus {
        let view = View { pod, observed, local: &self.local, now: now() };
        if stopping {
            return self.reporter.status(view, &self.errors, true);
        }
        let waiting = self.errors.clone().into_iter().chain(self.held.clone()).collect();
        let mut status = self.reporter.status(view, &waiting, false);
        let (reported, pending) = (self.reporter.reported(pod), self.pending_resize.clone());
        self.resize.describe(pod, reported, pending, &mut status);
        status
    }

    /// Controllers detach the volumes of a terminal pod, so the phase changes only after they are
    /// unmounted. The rest of the status does not wait.
    async fn publish_end(&mut self, pod: &Pod, status: PodStatus) {
        let mut teardown = Box::pin(self.release_volumes());
        if self
            .while_reporting(pod, tokio::time::timeout(TEARDOWN_QUIET, &mut teardown))
            .await
            .is_err()
        {
            let phase = self.reporter.reported(pod).status().and_then(|it| it.phase.clone());
            self.reporter.publish(pod, PodStatus { phase, ..status.clone() });
            self.while_reporting(pod, teardown).await;
        }
        self.reporter.publish(pod, status);
    }

    /// A pod that is Succeeded or Failed is never run again, whatever the runtime has.
    async fn sync_terminal(&mut self, pod: &Arc<Pod>) -> Duration {
        self.probes.stop();
        self.halt(pod).await;
        if let Some(status) = self.reporter.latest.clone().filter(|_| !plan::has_ended(pod)) {
            self.reporter.writer.queue(status);
        }
        let (runtime, uid) = (self.shared.runtime.clone(), self.uid.clone());
        let Ok(observed) = self.while_reporting(pod, runtime.observe(&uid)).await else {
            return AFTER_FAILURE;
        };
        let mut steps = plan::stop_all(&observed);
        // Free an evicted pod's disk space, or other pods would be evicted for it.
        if pod.status.as_ref().and_then(|it| it.reason.as_deref()) == Some("Evicted") {
            let all = observed.containers.iter();
            steps.extend(all.map(|it| SyncStep::RemoveContainer { id: it.id.clone() }));
        }
        let batches = if steps.is_empty() { Vec::new() } else { vec![Batch::whole(steps)] };
        let pause = self.begin(pod, &observed, batches);
        if self.executor.is_idle() {
            let teardown = self.release_volumes();
            self.while_reporting(pod, teardown).await;
        }
        pause.unwrap_or(RESYNC_EVERY)
    }

    fn release_volumes(&mut self) -> impl Future<Output = ()> + use<> {
        self.objects = None;
        let (shared, uid, mounter) = (self.shared.clone(), self.uid.clone(), self.mounter.take());
        async move {
            if let Some(mounter) = mounter {
                mounter.stop().await;
            }
            if let Some(volumes) = &shared.volumes
                && let Err(error) = volumes.tear_down(&uid).await
            {
                tracing::warn!(pod = %uid, %error, "cannot remove the pod's volumes");
            }
        }
    }

    /// Says once that a container waits for its back-off.
    fn record_backoff_events(&mut self, pod: &Pod, plan: &Plan) {
        let before = std::mem::replace(&mut self.held, plan.held.clone());
        for (name, why) in &plan.held {
            if before.contains_key(name) {
                continue;
            }
            let event = |kind, reason: &str, text: String| {
                self.shared.events.container(pod, name, kind, reason, text);
            };
            match why.reason.as_str() {
                "CrashLoopBackOff" => {
                    let text = format!(
                        "Back-off restarting failed container {name} in pod {}",
                        plan::pod_id(pod)
                    );
                    event(EventType::Warning, "BackOff", text);
                    let wait =
                        self.local.restarts.get(name).map(|it| kijabi_duration::format(it.wait()));
                    tracing::debug!(pod = %self.uid, name, ?wait, "crash loop");
                }
                "ImagePullBackOff" => {
                    let image = all_containers(pod)
                        .find(|it| it.name == *name)
                        .and_then(|it| it.image.clone())
                        .unwrap_or_default();
                    event(
                        EventType::Normal,
                        "BackOff",
                        format!("Back-off pulling image {image:?}"),
                    );
                    event(EventType::Warning, "Failed", "Error: ImagePullBackOff".to_owned());
                }
                _ => {}
            }
        }
    }

    /// Finds the handler of an adopted sandbox while the API is there, and from the handler what
    /// `recursiveReadOnly: IfPossible` comes to.
    fn resolve_handler(&mut self, pod: &Arc<Pod>, observed: &Observed) {
        if pod.spec.as_ref().is_none_or(|it| it.runtime_class_name.is_none()) {
            self.handler.get_or_init(String::new);
        }
        self.handler_lookup.take_if(|it| it.is_finished());
        if let Some(handler) = self.handler.get() {
            let features = self.shared.host.features.lock().handlers.get(handler).copied();
            self.local.recursive_read_only =
                Some(features.is_some_and(|it| it.recursive_read_only));
        } else if self.handler_lookup.is_none() && observed.sandboxes.iter().any(|it| it.ready) {
            let (launcher, pod, wakeup) = (self.launcher(), pod.clone(), self.wakeup.clone());
            let lookup = tasks::spawn("pod-handler", async move {
                if let Ok(handler) = launcher.runtime_handler(&pod).await {
                    launcher.handler.get_or_init(|| handler);
                    wakeup.notify_one();
                }
            });
            self.handler_lookup = Some(AbortOnDropHandle::new(lookup));
        }
    }

    /// Starts the pod's object watches and volume setup. Returns whether the volumes are ready.
    fn prepare(&mut self, pod: &Pod) -> bool {
        if let (None, Some(objects)) = (&self.objects, &self.shared.host.simulated_objects) {
            self.objects = Some(Arc::new(objects.all_of(pod, self.shared.source.as_ref())));
        }
        let Some(volumes) = &self.shared.volumes else { return true };
        if self.objects.is_none() && !is_static(pod) {
            self.objects =
                Some(Arc::new(volumes.watch_references(pod, self.shared.source.as_ref())));
        }
        // After a panic.
        self.mounter.take_if(|it| it.is_finished());
        let start =
            || Mounter::start(self.shared.clone(), self.updates.clone(), self.wakeup.clone());
        self.mounter.get_or_insert_with(start).places().is_some()
    }

    fn launcher(&self) -> Launcher {
        Launcher {
            shared: self.shared.clone(),
            uid: self.uid.clone(),
            places: self.mounter.as_ref().and_then(Mounter::places).unwrap_or_default(),
            objects: self.objects.clone().unwrap_or_default(),
            handler: self.handler.clone(),
        }
    }
}

/// What is left of `activeDeadlineSeconds`; none: the pod has no deadline.
fn deadline(pod: &Pod) -> Option<Duration> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds?;
    let started = pod.status.as_ref()?.start_time.as_ref()?.0.as_millisecond();
    let left = started + seconds * 1_000 - now();
    Some(Duration::from_millis(left.max(0) as u64))
}

/// Whether a plan makes something that volumes must be there for.
fn needs_volumes(plan: &Plan) -> bool {
    plan.steps
        .iter()
        .any(|step| matches!(step, SyncStep::RunSandbox { .. } | SyncStep::Start { .. }))
}
