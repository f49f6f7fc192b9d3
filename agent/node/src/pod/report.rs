//! Computes a pod's status and publishes it.
//!
//! The watch lags behind what was sent, so a new status builds on the last computed one and not on
//! the watched one. Otherwise transition times would flap.
// Differs from Kubernetes: a container that is killed for lack of memory gets an event.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use super::Waiting;
use super::ephemeral::ephemeral_containers;
use super::execute::Outcome;
use super::plan::{SyncStep, View};
use super::status::{self, Context};
use super::worker::Worker;
use crate::events::EventType;
use crate::known::reported::Reported;
use crate::limits::{
    TERMINATION_LOG_BYTES, TERMINATION_LOG_LINES, TERMINATION_MESSAGE_BYTES,
    TERMINATION_MESSAGES_BYTES,
};
use crate::log_file;
use crate::pod_spec::{all_containers, app_containers, init_containers};
use crate::runtime::{Observed, RunState};
use crate::time;

impl Worker {
    /// Computes the status and sends it if it changed. False: the API did not take it.
    pub(super) async fn report(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        held: &BTreeMap<String, Waiting>,
        stopping: bool,
    ) -> bool {
        let status = self.status(pod, observed, held, stopping);
        self.send(pod, status).await
    }

    /// The status as it is now.
    pub(super) fn status(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        held: &BTreeMap<String, Waiting>,
        stopping: bool,
    ) -> PodStatus {
        self.read_messages(pod, observed);
        let mut waiting = self.errors.clone();
        waiting.extend(held.iter().map(|(name, why)| (name.clone(), why.clone())));
        let view = View { pod, observed, local: &self.local, now: self.now() };
        let context = Context {
            node_ip: self.shared.node.ip,
            runtime: &self.shared.node.runtime_name,
            waiting: &waiting,
            messages: &self.messages,
            now: time::now(),
            stopping,
        };
        let mut status =
            status::compute_after(Reported::of(pod, self.latest.as_deref()), view, context);
        crate::node::addresses::show_on_pod(
            self.shared.host.add_ons.second_node_ip,
            pod,
            &mut status,
        );
        if !stopping {
            self.describe_resize(pod, &mut status);
        }
        status
    }

    /// Sends a status unless the API has it already. False: the API did not take it.
    pub(super) async fn send(&mut self, pod: &Pod, status: PodStatus) -> bool {
        let status = self.publish(pod, status);
        self.writer.write(&self.shared.source, pod, status).await
    }

    /// Does the steps while the status is sent, without waiting for the API. As in the kubelet's
    /// status manager, a status is skipped if it is outdated before the previous write has ended.
    pub(super) async fn execute_and_send(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        steps: &[SyncStep],
        status: PodStatus,
    ) -> Outcome {
        let status = self.publish(pod, status);
        let (source, mut writer) = (self.shared.source.clone(), std::mem::take(&mut self.writer));
        let outcome = tokio::select! {
            biased;
            never = writer.write(&source, pod, status).then(|_| std::future::pending()) => never,
            outcome = self.execute(pod, observed, steps) => outcome,
        };
        self.writer = writer;
        outcome
    }

    /// Makes a status the current one for the rest of the agent, which includes mirror pods.
    fn publish(&mut self, pod: &Pod, status: PodStatus) -> Arc<PodStatus> {
        if let Some(same) = self.latest.as_ref().filter(|latest| ***latest == status) {
            return same.clone();
        }
        let before =
            self.latest.as_deref().or(pod.status.as_ref()).and_then(|it| it.phase.as_deref());
        if before == Some("Pending") && status.phase.as_deref() == Some("Running") {
            crate::metrics::pod_started(self.first_seen.elapsed());
        }
        let status = self.latest.insert(Arc::new(status)).clone();
        let watched = self.updates.borrow().pod.clone();
        self.shared.known.note(&self.uid, watched, self.latest.clone());
        status
    }

    /// Reads what ended containers left behind as their last words.
    fn read_messages(&mut self, pod: &Pod, observed: &Observed) {
        let Some(volumes) = self.shared.volumes.clone() else { return };
        let meta = &pod.metadata;
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        self.messages.retain(|id, _| observed.containers.iter().any(|it| it.id == *id));
        for it in observed.containers.iter().filter(|it| it.state == RunState::Exited) {
            if self.messages.contains_key(&it.id) {
                continue;
            }
            if it.reason == "OOMKilled" && !is_reported(pod, &it.id) {
                let text = format!("Container {} ran out of memory and was killed", it.name);
                self.shared.events.container(pod, &it.name, EventType::Warning, "OOMKilled", text);
            }
            let file = format!("containers/{}/{}", it.name, it.attempt);
            let path = volumes.pod_folder(&self.uid).join(file);
            let mut message = read_end(&path, TERMINATION_MESSAGE_BYTES);
            let policy = app_containers(pod)
                .iter()
                .chain(init_containers(pod))
                .find(|wanted| wanted.name == it.name)
                .and_then(|wanted| wanted.termination_message_policy.as_deref());
            if message.is_empty() && it.exit_code != 0 && policy == Some("FallbackToLogsOnError") {
                let folder =
                    volumes.log_folder(&text(&meta.namespace), &text(&meta.name), &self.uid);
                let log = folder.join(&it.name).join(format!("{}.log", it.attempt));
                message = log_file::tail_text(&log, TERMINATION_LOG_LINES, TERMINATION_LOG_BYTES);
            }
            if message.is_empty() {
                message.clone_from(&it.message);
            }
            let containers = all_containers(pod).count() + ephemeral_containers(pod).len();
            let share = TERMINATION_MESSAGES_BYTES / containers.max(1);
            let end = (0..=share.min(message.len())).rfind(|at| message.is_char_boundary(*at));
            message.truncate(end.unwrap_or(0));
            self.messages.insert(it.id.clone(), message);
        }
    }
}

/// Whether the pod's status shows the end of this run, which an earlier agent then has seen.
fn is_reported(pod: &Pod, id: &str) -> bool {
    let lists =
        pod.status.iter().flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
    let states = lists.flatten().flatten().flat_map(|it| [&it.state, &it.last_state]).flatten();
    let mut ids = states.filter_map(|it| it.terminated.as_ref()?.container_id.as_deref());
    ids.any(|it| it.ends_with(id))
}

fn read_end(path: &std::path::Path, bytes_max: usize) -> String {
    use std::io::{Read as _, Seek as _, SeekFrom};

    let mut bytes = Vec::new();
    if let Ok(mut file) = std::fs::File::open(path) {
        // This fails for a shorter file, which is read from its start.
        let _ = file.seek(SeekFrom::End(-(bytes_max as i64)));
        let _ = file.take(bytes_max as u64).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
