//! The status manager of one pod: writes patches one at a time, in order. A patch is built when the
//! pod's turn comes, so a status that was replaced during the wait is never sent.
//!
//! As with the kubelet's `needsReconcile`, a status is written again if the API's copy differs,
//! because it was edited or the store was restored.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kijabi_client::Key;
use kijabi_client::outcome::LATE_WRITE_MAX;
use kijabi_client::pods::{has_ended, is_terminal};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::update::Update;
use crate::api::{ApiError, ObjectSource};
use crate::pod_manager::reported::{
    RESIZE_IN_PROGRESS, RESIZE_PENDING, Reported, is_own_condition,
};

/// A write that the watch has not shown after this time may have been lost in a restore.
const WATCH_LAG_MAX: Duration = Duration::from_secs(30);
/// Wait after a write that failed.
const RETRY: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(8) };

/// A write that waits for its turn or for its response.
struct Request {
    /// What it will send. Replacing this has no effect once the turn has come.
    status: Arc<Mutex<Arc<PodStatus>>>,
    task: AbortOnDropHandle<Option<Sent>>,
}

/// A status that was sent, and the new resourceVersion if the API took it.
type Sent = (Arc<PodStatus>, Result<String, ApiError>);

pub(super) struct StatusWriter {
    updates: watch::Receiver<Update>,
    /// The status to be written next.
    queued: Option<Arc<PodStatus>>,
    /// The last status that the API took.
    written: Option<Arc<PodStatus>>,
    /// The resourceVersion and the time of that write.
    version: Option<(u64, Instant)>,
    /// The resourceVersion of the pod at the last call.
    watched: Option<u64>,
    request: Option<Request>,
    /// Whether the last write failed.
    is_retry: bool,
    /// Until then a failed write may still arrive, and would revive the pod if it had ended.
    ends_after: Instant,
}

impl StatusWriter {
    pub(super) fn new(updates: watch::Receiver<Update>) -> Self {
        Self {
            updates,
            queued: None,
            written: None,
            version: None,
            watched: None,
            request: None,
            is_retry: false,
            ends_after: clock::now(),
        }
    }

    pub(super) fn written(&self) -> Option<&PodStatus> {
        self.written.as_deref()
    }

    /// As in the kubelet's status manager, this replaces a status that has not had its turn.
    pub(super) fn queue(&mut self, status: Arc<PodStatus>) {
        if let Some(request) = &self.request {
            *request.status.lock() = status.clone();
        }
        self.queued = Some(status);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queued.is_none()
    }

    /// Flushes until that succeeds. It never resolves: it runs beside whatever the worker waits for.
    pub(super) async fn run(&mut self, source: &Arc<dyn ObjectSource>, pod: &Pod) -> Infallible {
        self.queued.take_if(|it| would_revive(pod, it));
        let mut retries = RETRY.retries();
        while !self.flush(source, pod).await {
            tokio::time::sleep(retries.failed()).await;
        }
        std::future::pending().await
    }

    /// Writes the queued status unless the API has it already. False: try again.
    ///
    /// May be cancelled. A request that has begun goes on, and the next call waits for it.
    pub(super) async fn flush(&mut self, source: &Arc<dyn ObjectSource>, pod: &Pod) -> bool {
        if let Some(status) = self.queued.clone()
            && self.write(source, pod, status).await
        {
            self.queued = None;
        }
        self.is_idle()
    }

    async fn write(
        &mut self,
        source: &Arc<dyn ObjectSource>,
        pod: &Pod,
        status: Arc<PodStatus>,
    ) -> bool {
        if crate::pod_state::is_static(pod) {
            self.written = Some(status);
            return true;
        }
        self.finish(pod).await;
        let is_overwritten = self.is_foreign(version(pod))
            && !pod.status.as_ref().is_some_and(|watched| shows(watched, &status));
        if self.written() == Some(&status) && !is_overwritten {
            return true;
        }
        self.begin(source.clone(), Key::of(pod), status);
        self.finish(pod).await
    }

    /// Whether the pod of this version has replaced the last write. An older one usually means that
    /// the watch lags, but a restored object has its old version, too.
    fn is_foreign(&mut self, watched: Option<u64>) -> bool {
        if watched < std::mem::replace(&mut self.watched, watched) {
            self.version = None;
        }
        let Some(watched) = watched else { return false };
        self.version.is_none_or(|(written, at)| {
            watched > written || (watched < written && at.elapsed() > WATCH_LAG_MAX)
        })
    }

    /// The wait is in a task, so that the pod keeps its place and uses its turn whatever the worker
    /// is doing.
    fn begin(&mut self, source: Arc<dyn ObjectSource>, key: Key, status: Arc<PodStatus>) {
        let (status, is_retry) = (Arc::new(Mutex::new(status)), self.is_retry);
        let (latest, updates, written) =
            (status.clone(), self.updates.clone(), self.written.clone());
        let ends_after = self.ends_after;
        let task = tasks::spawn("pod-status", async move {
            let (_turn, status) = loop {
                let turn = source.status_turn(&key.namespace, is_retry).await;
                let status = latest.lock().clone();
                if !is_terminal(status.phase.as_deref()) || ends_after <= clock::now() {
                    break (turn, status);
                }
                drop(turn);
                tokio::time::sleep_until(ends_after).await;
            };
            let pod = updates.borrow().pod.clone();
            if would_revive(&pod, &status) {
                return None;
            }
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            let patch = patch(uid, &pod, written.as_deref(), &status);
            Some((status, source.patch_pod_status(&key.namespace, &key.name, patch).await))
        });
        self.request = Some(Request { status, task: AbortOnDropHandle::new(task) });
    }

    /// Waits for the request, if there is one.
    async fn finish(&mut self, pod: &Pod) -> bool {
        let Some(Request { status, task }) = &mut self.request else { return true };
        let sent = task.await.unwrap_or_else(|error| {
            Some((status.lock().clone(), Err(ApiError::Other(error.to_string()))))
        });
        (self.request, self.is_retry) = (None, matches!(sent, Some((_, Err(ApiError::Other(_))))));
        match sent {
            Some((status, Ok(version))) => {
                self.written = Some(status);
                self.version = version.parse().ok().map(|version| (version, clock::now()));
            }
            // Ended, deleted or recreated, which the watch will report.
            None | Some((_, Err(ApiError::NotFound(_) | ApiError::Conflict(_)))) => {}
            Some((status, Err(ApiError::Other(error)))) => {
                if !is_terminal(status.phase.as_deref()) {
                    self.ends_after = clock::now() + LATE_WRITE_MAX;
                }
                tracing::warn!(pod = %Key::of(pod), %error, "cannot update the pod status");
                return false;
            }
        }
        true
    }
}

/// Whether somebody else has ended the pod, and this status would undo that.
fn would_revive(pod: &Pod, status: &PodStatus) -> bool {
    has_ended(pod) && !is_terminal(status.phase.as_deref())
}

fn version(pod: &Pod) -> Option<u64> {
    pod.metadata.resource_version.as_ref()?.parse().ok()
}

/// Whether the API's copy has the agent's part of a status.
fn shows(watched: &PodStatus, own: &PodStatus) -> bool {
    fn conditions(status: &PodStatus) -> Vec<(&String, &String)> {
        let own = status.conditions.iter().flatten().filter(|it| is_own_condition(&it.type_));
        let mut own: Vec<_> = own.map(|it| (&it.type_, &it.status)).collect();
        own.sort_unstable();
        own
    }
    watched.phase == own.phase
        && watched.pod_ips == own.pod_ips
        && watched.host_ips == own.host_ips
        && watched.container_statuses == own.container_statuses
        && watched.init_container_statuses == own.init_container_statuses
        && watched.ephemeral_container_statuses == own.ephemeral_container_statuses
        && conditions(watched) == conditions(own)
}

/// The strategic merge patch that leads to `after`, whether the API has the pod's status or the
/// `written` one. It is guarded by the uid.
fn patch(uid: &str, pod: &Pod, written: Option<&PodStatus>, after: &PodStatus) -> Value {
    let either = [Reported::of(pod, written), Reported::of(pod, None)];
    let known = |kind: &str| either.map(|before| before.condition(kind)).into_iter().flatten();
    let mut status = serde_json::to_value(after).unwrap_or_default();
    let all = status["conditions"].as_array_mut().map(std::mem::take).unwrap_or_default();
    let mut conditions = Vec::with_capacity(all.len());
    for (it, mut condition) in after.conditions.iter().flatten().zip(all) {
        if known(&it.type_).next().is_some() && !is_own_condition(&it.type_) {
            continue;
        }
        // Omitted fields would keep their stale values.
        for (key, was, is) in [
            ("reason", known(&it.type_).any(|it| it.reason.is_some()), it.reason.is_some()),
            ("message", known(&it.type_).any(|it| it.message.is_some()), it.message.is_some()),
        ] {
            if was && !is {
                condition[key] = Value::Null;
            }
        }
        conditions.push(condition);
    }
    for kind in [RESIZE_PENDING, RESIZE_IN_PROGRESS] {
        if known(kind).next().is_some() && !conditions.iter().any(|it| it["type"] == kind) {
            conditions.push(json!({"$patch": "delete", "type": kind}));
        }
    }
    status["conditions"] = Value::Array(conditions);
    // Lists merge by their key, so an address that is gone must be named.
    for before in written.into_iter().chain(&pod.status) {
        let of_pod = before.pod_ips.iter().flatten().map(|it| ("podIPs", &it.ip));
        let of_host = before.host_ips.iter().flatten().map(|it| ("hostIPs", &it.ip));
        for (field, ip) in of_pod.chain(of_host) {
            if let Some(list) = status[field].as_array_mut()
                && list.iter().all(|it| it["ip"] != *ip)
            {
                list.push(json!({"$patch": "delete", "ip": ip}));
            }
        }
    }
    if let Some(before) = either[0].status() {
        for (key, was, is) in [
            ("reason", before.reason.is_some(), after.reason.is_some()),
            ("message", before.message.is_some(), after.message.is_some()),
        ] {
            if was && !is {
                status[key] = Value::Null;
            }
        }
    }
    Value::from_iter([("metadata", json!({"uid": uid})), ("status", status)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: Value) -> PodStatus {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_patch_names_what_is_gone_and_leaves_others_conditions_alone() {
        let before = status(json!({
            "reason": "X", "podIPs": [{"ip": "172.16.0.2"}],
            "conditions": [{"type": "example.com/gate", "status": "True"},
                           {"type": "Ready", "status": "False", "reason": "ContainersNotReady"}],
        }));
        let after = status(json!({
            "phase": "Running", "podIPs": [{"ip": "172.16.0.3"}],
            "conditions": [{"type": "Ready", "status": "True"},
                           {"type": "example.com/gate", "status": "True"}],
        }));
        let pod = Pod { status: Some(before), ..Pod::default() };
        assert_eq!(
            patch("u", &pod, None, &after),
            json!({"metadata": {"uid": "u"}, "status": {
                "phase": "Running",
                "reason": null,
                "podIPs": [{"ip": "172.16.0.3"}, {"$patch": "delete", "ip": "172.16.0.2"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null}],
            }})
        );
    }
}
