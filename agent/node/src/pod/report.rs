//! Computes a pod's status and publishes it.
//!
//! The watch lags behind what was sent, so a new status builds on the last computed one and not on
//! the watched one. Otherwise transition times would flap.
// Differs from Kubernetes: a container that is killed for lack of memory gets an event.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodStatus};
use kijabi_common::clock::{self, Instant};
use tokio::sync::watch;

use super::plan::View;
use super::status::{self, Context};
use super::status_writer::StatusWriter;
use super::update::Update;
use super::{Shared, Waiting};
use crate::ephemeral::ephemeral_containers;
use crate::events::EventType;
use crate::limits::{
    TERMINATION_LOG_BYTES, TERMINATION_LOG_LINES, TERMINATION_MESSAGE_BYTES,
    TERMINATION_MESSAGES_BYTES,
};
use crate::log_file;
use crate::pod_manager::reported::Reported;
use crate::pod_spec::{all_containers, app_containers, init_containers};
use crate::runtime::{Observed, RunState};
use crate::time;

pub(super) struct Reporter {
    shared: Arc<Shared>,
    uid: String,
    updates: watch::Receiver<Update>,
    /// Termination messages, by container id.
    messages: BTreeMap<String, String>,
    first_seen: Instant,
    /// The status as it was last published.
    pub(super) latest: Option<Arc<PodStatus>>,
    pub(super) writer: StatusWriter,
}

impl Reporter {
    pub(super) fn new(shared: Arc<Shared>, uid: String, updates: watch::Receiver<Update>) -> Self {
        let (messages, writer) = (BTreeMap::new(), StatusWriter::new(updates.clone()));
        Self { shared, uid, updates, messages, first_seen: clock::now(), latest: None, writer }
    }

    pub(super) fn reported<'a>(&'a self, pod: &'a Pod) -> Reported<'a> {
        Reported::of(pod, self.latest.as_deref())
    }

    /// The status as it is now. `waiting` has why containers wait, by name.
    pub(super) fn status(
        &mut self,
        view: View<'_>,
        waiting: &BTreeMap<String, Waiting>,
        stopping: bool,
    ) -> PodStatus {
        let pod = view.pod;
        self.read_messages(pod, view.observed);
        let context = Context {
            node_ip: self.shared.node.ip,
            runtime: &self.shared.node.runtime_name,
            waiting,
            messages: &self.messages,
            now: time::now(),
            stopping,
        };
        let mut status = status::compute(self.reported(pod), view, context);
        crate::node::addresses::show_on_pod(self.shared.host.second_node_ip, pod, &mut status);
        status
    }

    /// Sends a status if it changed. Returns false if the write failed.
    pub(super) async fn send(&mut self, pod: &Pod, status: PodStatus) -> bool {
        self.publish(pod, status);
        self.writer.flush(&self.shared.source, pod).await
    }

    /// Makes a status the current one for the rest of the agent, and the next to be written.
    pub(super) fn publish(&mut self, pod: &Pod, status: PodStatus) {
        if let Some(same) = self.latest.as_ref().filter(|latest| ***latest == status) {
            return self.writer.queue(same.clone());
        }
        let before = self.reported(pod).status();
        if before.and_then(|it| it.phase.as_deref()) == Some("Pending")
            && status.phase.as_deref() == Some("Running")
        {
            crate::metrics::pod_started(self.first_seen.elapsed());
        }
        count_terminations(before, &status);
        self.writer.queue(self.latest.insert(Arc::new(status)).clone());
        let watched = self.updates.borrow().pod.clone();
        self.shared.known.note(&self.uid, watched, self.latest.clone());
    }

    /// Reads the termination messages of exited containers.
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

/// Counts the runs whose end `after` is the first status to show.
fn count_terminations(before: Option<&PodStatus>, after: &PodStatus) {
    for (kind, name, end) in latest_ends(after) {
        let mut known = before.into_iter().flat_map(latest_ends);
        if !known.any(|(_, of, it)| of == name && it.container_id == end.container_id) {
            let reason = end.reason.as_deref().unwrap_or_default();
            crate::metrics::container_terminated(kind, end.exit_code, reason);
        }
    }
}

/// The type, name and latest end of each container. In a crash loop, only `lastState` shows an end.
fn latest_ends(
    status: &PodStatus,
) -> impl Iterator<Item = (&'static str, &str, &ContainerStateTerminated)> {
    fn end(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
        status.state.iter().chain(&status.last_state).find_map(|it| it.terminated.as_ref())
    }
    let lists = [
        ("init_container", &status.init_container_statuses),
        ("container", &status.container_statuses),
        ("ephemeral_container", &status.ephemeral_container_statuses),
    ];
    lists.into_iter().flat_map(|(kind, list)| {
        list.iter().flatten().filter_map(move |it| Some((kind, it.name.as_str(), end(it)?)))
    })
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
