//! Pod termination: stops the containers, reports the final status and cleans up.
//!
//! If the grace period is shortened meanwhile (`kubectl delete --now`), the stop restarts with the
//! new one. A terminating pod may still serve, so its readiness is probed and reported until its
//! containers exit.
// Differs from Kubernetes: an evicted pod has failed, whatever its containers exit with.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use kijabi_client::pods::is_terminal;

use super::Worker;
use crate::api::ApiError;
use crate::events::EventType;
use crate::kill_requests::Order;
use crate::pod::update::Update;
use crate::pod::{resources, status};
use crate::pod_spec::grace_of;
use crate::pod_state::is_final;

/// The delay before a failed step is retried.
const RETRY: Duration = Duration::from_secs(1);
/// Attempts to write the last status. One that is always refused must not keep the pod.
const END_REPORTS_MAX: usize = 120;

/// The status of a pod that is killed before it completes.
struct Ending<'a> {
    reason: &'static str,
    message: &'a str,
    condition: Option<PodCondition>,
}

impl Worker {
    /// Stops the pod, reports its end, removes what it had, and deletes it from the API.
    pub(super) async fn terminate(&mut self) {
        loop {
            let update = self.updates.borrow_and_update().clone();
            match self.stop_all(&update).await {
                Ok(true) => break,
                // The grace period was shortened.
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(pod = %self.uid, error = error.to_string(), "cannot stop the pod, retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
        self.probes.stop();
        let update = self.updates.borrow_and_update().clone();
        let unsent = self.report_end(&update.pod).await;
        self.remove_all(&update.pod).await;
        if let Some(status) = unsent {
            self.report_again(&update.pod, status).await;
        }
        self.delete(update).await;
    }

    /// Ends a pod that ran longer than its `activeDeadlineSeconds`. It stays in the API.
    pub(super) async fn end_over_deadline(&mut self, pod: &Pod) -> Duration {
        let text = "Pod was active on the node longer than the specified deadline";
        self.shared.events.pod(pod, EventType::Normal, "DeadlineExceeded", text);
        self.end_early(pod, Ending { reason: "DeadlineExceeded", message: text, condition: None })
            .await
    }

    /// Kills a pod for an eviction or a node shutdown. It stays in the API.
    pub(super) async fn kill_on_request(&mut self, pod: &Pod, order: &Order) -> Duration {
        let now = crate::time::time(crate::time::now());
        let condition = order.is_disruption.then(|| PodCondition {
            type_: "DisruptionTarget".to_owned(),
            status: "True".to_owned(),
            reason: Some("TerminationByKubelet".to_owned()),
            message: Some(order.message.clone()),
            last_transition_time: Some(now),
            observed_generation: pod.metadata.generation,
            ..PodCondition::default()
        });
        let mut hurried = pod.clone();
        hurried.metadata.deletion_grace_period_seconds = Some(order.grace.as_secs() as i64);
        let ending = Ending { reason: order.reason, message: &order.message, condition };
        self.end_early(&hurried, ending).await
    }

    /// Stops a pod and reports that it failed.
    async fn end_early(&mut self, pod: &Pod, ending: Ending<'_>) -> Duration {
        let update = Update::new(Arc::new(pod.clone()));
        if !matches!(self.stop_all(&update).await, Ok(true)) {
            return RETRY;
        }
        self.probes.stop();
        let Ok(observed) = self.observe(pod).await else { return RETRY };
        let mut status = self.status(pod, &observed, true);
        status::end(pod, &mut status);
        status.phase = Some("Failed".to_owned());
        status.reason = Some(ending.reason.to_owned());
        status.message = Some(ending.message.to_owned());
        unready(&mut status);
        status.conditions.get_or_insert_default().extend(ending.condition);
        self.publish_end(pod, status).await;
        Duration::ZERO
    }

    /// Stops containers, then sandboxes. Returns false if the grace period was shortened.
    async fn stop_all(&mut self, update: &Update) -> crate::runtime::Result<bool> {
        let grace = grace(update);
        let pod = &update.pod;
        self.halt(pod).await;
        let observed = self.observe(pod).await?;
        self.sync_probes(pod, &observed, true);
        let (shared, uid) = (self.shared.clone(), self.uid.clone());
        let mut stopping =
            std::pin::pin!(shared.stop_containers(&uid, pod, &observed.containers, grace));
        // What has come since `update` was read still counts as new here.
        let mut updates = self.updates.clone();
        let mut reported = self.reporter.writer.is_idle();
        loop {
            tokio::select! {
                stopped = &mut stopping => break stopped?,
                () = shortened(&mut updates, grace) => return Ok(false),
                probe_result = self.probes.next() => probe_result.note(&mut self.local),
                () = self.wakeup.notified() => {}
                () = tokio::time::sleep(RETRY), if !reported => {}
            }
            // An unresponsive API server must not delay the stop.
            tokio::select! {
                stopped = &mut stopping => break stopped?,
                () = shortened(&mut updates, grace) => return Ok(false),
                sent = self.report_stopping(pod) => reported = sent,
            }
        }
        // A successor needs the sandbox's host ports, but must not wait for a broken network plugin.
        let _stopped = update.stops().then(|| self.succession.stopped.clone().drop_guard());
        for sandbox in observed.sandboxes.iter().filter(|it| it.ready) {
            self.shared.runtime.stop_sandbox(&sandbox.id).await?;
        }
        Ok(true)
    }

    /// Reports what runs while the pod is being stopped. False: try again.
    async fn report_stopping(&mut self, pod: &Pod) -> bool {
        if self.updates.borrow().gone {
            return true;
        }
        let Ok(observed) = self.observe(pod).await else { return false };
        self.sync_probes(pod, &observed, true);
        let status = self.status(pod, &observed, true);
        // The caller reports the terminal phase with its reason: exit code 0 is no success here.
        is_terminal(status.phase.as_deref()) || self.reporter.send(pod, status).await
    }

    /// Returns the last status if the API has not confirmed it.
    async fn report_end(&mut self, pod: &Pod) -> Option<PodStatus> {
        let has_ended = |status: Option<&PodStatus>| {
            let phase = status.and_then(|it| it.phase.as_deref());
            is_terminal(phase)
        };
        if has_ended(pod.status.as_ref()) || has_ended(self.reporter.writer.written()) {
            return None;
        }
        let status = loop {
            // An eviction, say, that the API has not taken yet.
            if let Some(last) = self.reporter.latest.as_deref().filter(|it| is_final(it)) {
                break last.clone();
            }
            if let Ok(observed) = self.observe(pod).await {
                let mut status = self.status(pod, &observed, true);
                status::end(pod, &mut status);
                unready(&mut status);
                break status;
            }
            tokio::time::sleep(RETRY).await;
        };
        (!self.reporter.send(pod, status.clone()).await).then_some(status)
    }

    /// A pod that a finalizer keeps would otherwise stay `Running`, and its Job would wait for ever.
    async fn report_again(&mut self, pod: &Pod, status: PodStatus) {
        for _ in 0..END_REPORTS_MAX {
            if self.updates.borrow().gone || self.reporter.send(pod, status.clone()).await {
                return;
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Removes sandboxes, containers, volumes, logs and cgroups of the pod.
    async fn remove_all(&mut self, pod: &Pod) {
        self.objects = None;
        if let Some(mounter) = self.mounter.take() {
            mounter.stop().await;
        }
        loop {
            match self.try_remove(pod).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(pod = %self.uid, error = error.to_string(), "cannot remove the pod, retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    async fn try_remove(&self, pod: &Pod) -> anyhow::Result<()> {
        let observed = self.shared.runtime.observe(&self.uid).await?;
        for sandbox in &observed.sandboxes {
            // Even if it is already down: only a stop reliably releases its IP.
            self.shared.runtime.stop_sandbox(&sandbox.id).await?;
            self.shared.runtime.remove_sandbox(&sandbox.id).await?;
        }
        let Some(volumes) = &self.shared.volumes else { return Ok(()) };
        volumes.tear_down(&self.uid).await.map_err(anyhow::Error::msg)?;
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let meta = &pod.metadata;
        volumes.remove_logs(&text(&meta.namespace), &text(&meta.name), &self.uid);
        let groups: Vec<String> = match pod.spec {
            Some(_) => vec![resources::cgroup(&self.shared.node.cgroup, pod)],
            // A pod known from the runtime only: its class is unknown.
            None => ["", "burstable", "besteffort"]
                .map(|class| {
                    crate::cgroup_names::of_pod(&self.shared.node.cgroup, class, &self.uid)
                })
                .to_vec(),
        };
        let removed = kijabi_common::tasks::blocking(move || {
            for group in groups {
                crate::containerd::teardown::remove_cgroups(&group);
            }
        });
        let _ = removed.await;
        Ok(())
    }

    async fn delete(&mut self, mut update: Update) {
        let meta = &update.pod.metadata;
        let ns = meta.namespace.clone().unwrap_or_default();
        let name = meta.name.clone().unwrap_or_default();
        while !update.gone {
            match self.shared.source.delete_pod(&ns, &name, &self.uid).await {
                Ok(()) | Err(ApiError::NotFound(_) | ApiError::Conflict(_)) => return,
                Err(ApiError::Other(error)) => {
                    tracing::warn!(pod = %self.uid, %error, "cannot delete the Pod object, retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
            update = self.updates.borrow_and_update().clone();
        }
    }
}

fn unready(status: &mut PodStatus) {
    for it in status.container_statuses.iter_mut().flatten() {
        it.ready = false;
        it.started = Some(false);
    }
    let phase = status.phase.clone().unwrap_or_default();
    let reason = match phase.as_str() {
        "Succeeded" => "PodCompleted",
        "Failed" => "PodFailed",
        _ => return,
    };
    for it in status.conditions.iter_mut().flatten() {
        if matches!(it.type_.as_str(), "Ready" | "ContainersReady") {
            if it.status != "False" {
                it.last_transition_time = Some(crate::time::time(crate::time::now()));
            }
            "False".clone_into(&mut it.status);
            it.reason = Some(reason.to_owned());
            it.message = None;
        } else if it.type_ == "Initialized" && it.status == "True" && phase == "Succeeded" {
            it.reason = Some(reason.to_owned());
        }
    }
}

/// The grace period. It is never zero, so that hooks run.
fn grace(update: &Update) -> Duration {
    let asked = update.pod.metadata.deletion_grace_period_seconds;
    let asked = asked.map(|seconds| Duration::from_secs(seconds.max(0) as u64));
    let usual = if update.pod.spec.is_some() { grace_of(&update.pod) } else { Duration::ZERO };
    asked.unwrap_or(usual).max(Duration::from_secs(1))
}

/// Resolves once a shorter grace period than this is asked for.
async fn shortened(updates: &mut tokio::sync::watch::Receiver<Update>, current: Duration) {
    loop {
        if updates.changed().await.is_err() {
            return std::future::pending().await;
        }
        if grace(&updates.borrow_and_update()) < current {
            return;
        }
    }
}
