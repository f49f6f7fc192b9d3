//! The scheduling loop of one leadership term, with its binding cycles and status writes.
//!
//! A pod is assumed on its node before the binding is written, and forgotten if that fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Binding, ObjectReference, Pod};
use kijabi_client::errors::ignore_not_found;
use kijabi_client::events::{EventApi, EventType, Recorder};
use kijabi_client::message_of;
use kijabi_client::time::now_time;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_common::{clock, panics, rng};
use kube::Client;
use kube::api::ObjectMeta;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::advice::Advice;
use crate::errors::{BindError, ExtenderError};
use crate::extender::{self, Extender};
use crate::pod::{DISRUPTION_TARGET, PREEMPTION_BY_SCHEDULER, PodInfo};
use crate::pod_api::PodApi;
use crate::preemption::Preemption;
use crate::queue::{Attempt, Event};
use crate::resource_claims::deallocate_unused;
use crate::schedule::{self, Next, Unschedulable};
use crate::state::Shared;
use crate::watched_pod::WatchedPod;
use crate::{Options, limits, metrics, prebind, watch};

struct Term {
    client: Client,
    shared: Arc<Shared>,
    objects: watch::Objects,
    extenders: Arc<[Extender]>,
    /// By profile.
    events: BTreeMap<String, Recorder>,
    binds: Arc<Semaphore>,
    status_writes: Arc<Semaphore>,
    preemptions: Semaphore,
    /// Cancels the writes in flight.
    cut: Shutdown,
}

/// Type, reason and action of an event.
type EventKind = (EventType, &'static str, &'static str);
const DEVICES_PENDING: EventKind = (EventType::Normal, "BindingConditionsPending", "Scheduling");
const SCHEDULED: EventKind = (EventType::Normal, "Scheduled", "Binding");
const FAILED: EventKind = (EventType::Warning, "FailedScheduling", "Scheduling");
const PREEMPTED: EventKind = (EventType::Normal, "Preempted", "Preempting");

/// The grace period for writes in flight when the term ends. The Lease leaves time for it.
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Schedules pods until `term` ends.
pub(crate) async fn run_term(options: Options, extenders: Arc<[Extender]>, term: Shutdown) {
    let shared = Arc::new(Shared { config: options.config, ..Shared::default() });
    shared.state.lock().queue.delays = shared.config.backoff;
    let objects = watch::start(&options.client, &shared, &term).await;
    let recorder = |name: &String| {
        let (client, instance) = (options.client.clone(), format!("{name}-{}", options.identity));
        (name.clone(), Recorder::spawn(client, name, instance, EventApi::Series, term.clone()))
    };
    let events = shared.config.profiles.keys().map(recorder).collect();
    let term_state = Arc::new(Term {
        client: options.client,
        shared,
        objects,
        extenders,
        events,
        binds: Arc::new(Semaphore::new(limits::BINDS_IN_FLIGHT_MAX)),
        status_writes: Arc::new(Semaphore::new(limits::STATUS_WRITES_IN_FLIGHT_MAX)),
        preemptions: Semaphore::new(limits::PREEMPTIONS_IN_FLIGHT_MAX),
        cut: Shutdown::new(),
    });
    tokio::select! {
        () = term.wait() => {}
        () = scheduling_loop(&term_state) => {}
    }
    // Let pending bindings finish. Any that do not are scheduled again in the next term.
    let all = limits::BINDS_IN_FLIGHT_MAX as u32;
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, term_state.binds.acquire_many(all)).await;
    // A write that still hangs must not race with the next leader's.
    term_state.cut.trigger();
    metrics::pending((0, 0, 0));
}

async fn scheduling_loop(term: &Arc<Term>) {
    loop {
        let permit = acquire(&term.binds).await;
        let (pod, attempt) = next_pod(&term.shared).await;
        let advice = match term.consult(&pod).await {
            Ok(advice) => advice,
            Err(error) => {
                term.fail(&pod, attempt, error.to_string()).await;
                continue;
            }
        };
        let decision =
            match panics::catch("schedule", || decide(&term.shared, &pod, advice.as_ref())) {
                Ok(Some(decision)) => decision,
                Ok(None) => continue,
                Err(panic) => {
                    term.fail(&pod, attempt, panic.to_string()).await;
                    continue;
                }
            };
        metrics::decided(attempt.began.elapsed());
        match decision {
            Ok(node) => {
                let (term, cut) = (term.clone(), term.cut.clone());
                tasks::spawn_until("bind", cut, async move {
                    term.bind(&pod, attempt, &node, permit).await;
                });
            }
            Err(refused) => {
                drop(permit);
                if matches!(refused.next, Next::Retry) {
                    metrics::attempted(&pod.profile.name, "error", attempt);
                } else {
                    metrics::attempted(&pod.profile.name, "unschedulable", attempt);
                    deallocate_unused(&term.client, &term.shared, &pod).await;
                }
                let permit = acquire(&term.status_writes).await;
                let (term, cut) = (term.clone(), term.cut.clone());
                tasks::spawn_isolated("refuse", cut, async move {
                    term.handle_unschedulable(&pod, refused, permit).await;
                });
            }
        }
        tokio::task::yield_now().await;
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_owned().await.expect("these semaphores are never closed")
}

async fn next_pod(shared: &Shared) -> (Arc<PodInfo>, Attempt) {
    loop {
        let woken = shared.wake.notified();
        let due = {
            let mut state = shared.state.lock();
            metrics::pending(state.queue.lengths());
            if let Some(next) = state.queue.attempt(clock::now()) {
                return next;
            }
            state.queue.next_due()
        };
        match due {
            Some(due) => tokio::select! {
                () = woken => {}
                () = tokio::time::sleep_until(due) => {}
            },
            None => woken.await,
        }
    }
}

/// Schedules and assumes the pod under one lock. Returns `None` if it was deleted after it left the
/// queue, since nothing would then release its resources.
fn decide(
    shared: &Shared,
    pod: &Arc<PodInfo>,
    advice: Option<&Advice>,
) -> Option<Result<String, Unschedulable>> {
    let mut state = shared.state.lock();
    let state = &mut *state;
    if !state.queue.has(&pod.uid) {
        return None;
    }
    let nominated = state.cluster.promised(&pod.uid).map(str::to_owned);
    let decision = schedule::decide(pod, &mut state.cluster, advice, &mut rng::below);
    let node = decision.as_deref().ok().or(state.cluster.promised(&pod.uid));
    if nominated.is_some() && nominated.as_deref() != node {
        // The resources reserved by its nomination are free again.
        state.queue.notice(Event::PodRemoved, clock::now());
    }
    match &decision {
        Ok(_) => {}
        Err(Unschedulable { next: Next::Retry, .. }) => state.queue.failed(&pod.uid, clock::now()),
        Err(refused) => state.queue.refused(&pod.uid, refused.plugins, clock::now()),
    }
    Some(decision)
}

impl Term {
    /// The API object of a pending pod, if its UID still matches.
    fn object(&self, pod: &PodInfo) -> Option<Arc<Pod>> {
        self.watched(pod)?.whole.clone()
    }

    /// The watch's entry for `pod`, if its UID still matches.
    fn watched(&self, pod: &PodInfo) -> Option<Arc<WatchedPod>> {
        let object = self.objects.pods.get(&pod.key)?;
        (object.metadata.uid.as_deref() == Some(pod.uid.as_str())).then_some(object)
    }

    fn extenders_of(&self, pod: &PodInfo) -> Vec<&Extender> {
        self.extenders.iter().filter(|one| one.is_interested(pod)).collect()
    }

    /// The advice of the extenders that are interested in the pod, if there are any.
    async fn consult(&self, pod: &PodInfo) -> Result<Option<Advice>, ExtenderError> {
        let extenders = self.extenders_of(pod);
        if extenders.is_empty() {
            return Ok(None);
        }
        let object = self.object(pod).ok_or(ExtenderError::PodDeleted)?;
        let proposal =
            schedule::propose(pod, &mut self.shared.state.lock().cluster, &mut rng::below);
        extender::consult(&extenders, &object, proposal, &self.objects, &self.shared)
            .await
            .map(Some)
    }

    /// Records an event about `object` under the name of `pod`'s profile.
    fn note(
        &self,
        pod: &PodInfo,
        object: &impl kube::Resource<DynamicType = ()>,
        (kind, reason, action): EventKind,
        mut message: String,
    ) {
        if message.len() > limits::NOTE_MAX {
            let end = (0..=limits::NOTE_MAX - 4).rfind(|at| message.is_char_boundary(*at));
            message.replace_range(end.unwrap_or(0).., " ...");
        }
        if let Some(events) = self.events.get(&pod.profile.name) {
            events.note(object, kind, reason, action, message);
        }
    }

    /// Reports a scheduling error on the pod and requeues it with backoff.
    async fn fail(&self, pod: &PodInfo, attempt: Attempt, message: String) {
        tracing::warn!(pod = %pod.key, error = message, "scheduling failed");
        metrics::attempted(&pod.profile.name, "error", attempt);
        self.shared.state.lock().queue.failed(&pod.uid, clock::now());
        self.shared.wake.notify_one();
        let Some(object) = self.object(pod) else { return };
        self.note(pod, &*object, FAILED, message.clone());
        self.write_condition(&object, "SchedulerError", &message, nominated_node(&object)).await;
    }

    /// Sets `PodScheduled=False` and the nominated node, unless the pod has both or is bound.
    /// If that fails, the pod is tried again, since nothing else would repeat the write.
    async fn write_condition(
        &self,
        pod: &Pod,
        reason: &str,
        message: &str,
        nominated: Option<&str>,
    ) {
        let key = kijabi_client::Key::of(pod);
        let api = PodApi::new(&self.client, &key);
        let mut current = pod.clone();
        for _ in 0..limits::STATUS_WRITE_ATTEMPTS {
            let is_bound = current.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
            if is_bound
                || (has_condition(&current, reason, message)
                    && nominated == nominated_node(&current))
            {
                return;
            }
            let condition = json!({
                "type": "PodScheduled",
                "status": "False",
                "reason": reason,
                "message": message,
                "lastProbeTime": null,
                "lastTransitionTime": transition_time(&current),
                "observedGeneration": pod.metadata.generation,
            });
            // The version keeps a late write from overwriting the condition that a binding set.
            let patch = json!({
                "metadata": {"resourceVersion": current.metadata.resource_version},
                "status": {"conditions": [condition], "nominatedNodeName": nominated,
                    "observedGeneration": pod.metadata.generation},
            });
            let Err(error) = api.patch_status(patch).await else { return };
            tracing::debug!(pod = %key, %error, "could not write why the pod waits");
            match api.get().await {
                Ok(fresh) if fresh.metadata.uid == pod.metadata.uid => current = fresh,
                _ => break,
            }
        }
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.shared.state.lock().queue.stop_waiting(uid, clock::now());
        self.shared.wake.notify_one();
    }

    async fn bind(
        &self,
        pod: &Arc<PodInfo>,
        attempt: Attempt,
        node: &str,
        permit: OwnedSemaphorePermit,
    ) {
        let mut permit = Some(permit);
        let announce = || {
            if let Some(object) = self.watched(pod) {
                let message = format!("waiting for binding conditions for device on node {node}");
                self.note(pod, &*object, DEVICES_PENDING, message);
            }
        };
        let mut outcome =
            prebind::run(&self.client, &self.shared, pod, node, &mut permit, announce).await;
        let is_nominated = permit.is_none();
        if outcome.is_ok() {
            let _permit = match permit {
                Some(permit) => permit,
                None => acquire(&self.binds).await,
            };
            let binder = self.extenders_of(pod).into_iter().find(|one| one.binds());
            let bound = match binder {
                Some(extender) => extender.bind(pod, node).await.map_err(BindError::from),
                None => self.try_bind(pod, node).await.map_err(BindError::from),
            };
            outcome = bound.map_err(|error| BindError::Rejected(Box::new(error)));
        }
        match outcome {
            Ok(()) => {
                self.shared.state.lock().queue.remove(&pod.uid);
                metrics::attempted(&pod.profile.name, "scheduled", attempt);
                if let Some(object) = self.watched(pod) {
                    let message = format!("Successfully assigned {} to {node}", pod.key);
                    self.note(pod, &*object, SCHEDULED, message);
                }
            }
            Err(error) => {
                {
                    let mut state = self.shared.state.lock();
                    state.cluster.forget(&pod.uid);
                    state.queue.notice(Event::PodRemoved, clock::now());
                }
                let _permit = acquire(&self.status_writes).await;
                self.fail(pod, attempt, error.to_string()).await;
                if is_nominated {
                    prebind::nominate(&self.client, pod, None).await;
                }
            }
        }
    }

    async fn try_bind(&self, pod: &PodInfo, node: &str) -> kube::Result<()> {
        let binding = Binding {
            metadata: ObjectMeta {
                name: Some(pod.key.name.clone()),
                namespace: Some(pod.key.namespace.clone()),
                uid: Some(pod.uid.clone()),
                ..ObjectMeta::default()
            },
            target: ObjectReference {
                kind: Some("Node".to_owned()),
                name: Some(node.to_owned()),
                ..ObjectReference::default()
            },
        };
        PodApi::new(&self.client, &pod.key).bind(&binding).await
    }

    async fn handle_unschedulable(
        &self,
        pod: &PodInfo,
        refused: Unschedulable,
        permit: OwnedSemaphorePermit,
    ) {
        let Some(object) = self.object(pod) else { return };
        tracing::debug!(pod = %pod.key, message = refused.message, "no node for the pod");
        self.note(pod, &*object, FAILED, refused.message.clone());
        let present = nominated_node(&object);
        let (reason, nominated) = match &refused.next {
            Next::Wait => ("Unschedulable", present),
            Next::WaitAnywhere => ("Unschedulable", None),
            Next::Retry => ("SchedulerError", None),
            Next::Preempt(plan) => ("Unschedulable", Some(plan.node.as_str())),
        };
        self.write_condition(&object, reason, &refused.message, nominated).await;
        if let Next::Preempt(plan) = &refused.next
            && let Ok(_preempts) = self.preemptions.acquire().await
        {
            // Do not hold up other pods' status writes while victims are deleted.
            drop(permit);
            self.preempt(pod, plan).await;
        }
    }

    async fn write_status(&self, pod: &PodInfo, status: serde_json::Value) {
        let api = PodApi::new(&self.client, &pod.key);
        if let Err(error) = api.patch_status(json!({ "status": status })).await {
            tracing::debug!(pod = %pod.key, %error, "could not write why the pod waits");
        }
    }

    /// Deletes the victims of a preemption.
    async fn preempt(&self, pod: &PodInfo, plan: &Preemption) {
        for other in &plan.displaced {
            self.write_status(other, json!({"nominatedNodeName": null})).await;
        }
        let victims = stream::iter(&plan.victims);
        let together = limits::VICTIMS_ENDED_TOGETHER;
        victims.for_each_concurrent(together, |victim| self.evict_victim(pod, victim, plan)).await;
    }

    async fn evict_victim(&self, pod: &PodInfo, victim: &Arc<PodInfo>, plan: &Preemption) {
        let Some(object) = self.watched(victim) else { return };
        match self.end(&pod.profile.name, victim, &object).await {
            Ok(()) => {
                let message = format!("Preempted by pod {} on node {}", pod.uid, plan.node);
                self.note(pod, &*object, PREEMPTED, message);
            }
            Err(error) => {
                let error = message_of(&error);
                tracing::warn!(pod = %victim.key, error, "preemption failed");
                let mut state = self.shared.state.lock();
                if state.cluster.holds(&victim.uid) {
                    state.cluster.place(victim.clone(), &plan.node);
                }
                // Let the preemptor look for other victims.
                state.queue.notice(Event::PodRemoved, clock::now());
                drop(state);
                self.shared.wake.notify_one();
            }
        }
    }

    async fn end(
        &self,
        scheduler: &str,
        victim: &PodInfo,
        object: &WatchedPod,
    ) -> kube::Result<()> {
        let api = PodApi::new(&self.client, &victim.key);
        if !(victim.preempted && victim.terminating) {
            let condition = json!({
                "type": DISRUPTION_TARGET,
                "status": "True",
                "reason": PREEMPTION_BY_SCHEDULER,
                "message": format!(
                    "{scheduler}: preempting to accommodate a higher priority pod"
                ),
                "lastProbeTime": null,
                "lastTransitionTime": now_time(),
                "observedGeneration": object.metadata.generation,
            });
            let patch =
                json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
            ignore_not_found(api.patch_status(patch).await)?;
        }
        ignore_not_found(api.delete(&victim.uid).await)
    }
}

fn nominated_node(pod: &Pod) -> Option<&str> {
    let name = pod.status.as_ref()?.nominated_node_name.as_deref();
    name.filter(|name| !name.is_empty())
}

fn scheduled_condition(pod: &Pod) -> Option<&k8s_openapi::api::core::v1::PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == "PodScheduled")
}

fn has_condition(pod: &Pod, reason: &str, message: &str) -> bool {
    scheduled_condition(pod).is_some_and(|condition| {
        condition.status == "False"
            && condition.reason.as_deref() == Some(reason)
            && condition.observed_generation == pod.metadata.generation
            && condition.message.as_deref() == Some(message)
    })
}

/// The `lastTransitionTime` of `PodScheduled`, which is kept while the condition stays false.
fn transition_time(pod: &Pod) -> k8s_openapi::apimachinery::pkg::apis::meta::v1::Time {
    scheduled_condition(pod)
        .filter(|condition| condition.status == "False")
        .and_then(|condition| condition.last_transition_time.clone())
        .unwrap_or_else(now_time)
}
