//! Writes one pod's status to the API as patches, one at a time and in order.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kijabi_client::Key;
use kijabi_common::tasks;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::status;
use crate::api::{ApiError, ObjectSource};
use crate::known::reported::{RESIZE_IN_PROGRESS, RESIZE_PENDING, Reported, is_own_condition};

/// A patch in flight; it yields the new resourceVersion.
type Request = AbortOnDropHandle<Result<String, ApiError>>;

#[derive(Default)]
pub(super) struct StatusWriter {
    /// The last status that the API took.
    written: Option<Arc<PodStatus>>,
    /// The resourceVersion of that write.
    version: Option<u64>,
    in_flight: Option<(Arc<PodStatus>, Request)>,
}

impl StatusWriter {
    pub(super) fn written(&self) -> Option<&PodStatus> {
        self.written.as_deref()
    }

    /// Writes a status unless the API has it already. False: try again.
    ///
    /// May be cancelled. A request that has begun goes on, and the next call waits for it.
    pub(super) async fn write(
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
        // The node lifecycle controller marks pods as not ready while it does not hear from the node.
        let is_overwritten = version(pod) > self.version
            && pod.status.as_ref().is_some_and(status::is_ready) != status::is_ready(&status);
        if self.written() == Some(&status) && !is_overwritten {
            return true;
        }
        self.begin(source, pod, status);
        self.finish(pod).await
    }

    fn begin(&mut self, source: &Arc<dyn ObjectSource>, pod: &Pod, status: Arc<PodStatus>) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let patch = patch(uid, Reported::of(pod, self.written()), &status);
        let (source, Key { namespace, name }) = (source.clone(), Key::of(pod));
        let request = async move { source.patch_pod_status(&namespace, &name, patch).await };
        self.in_flight = Some((status, Request::new(tasks::spawn("pod-status", request))));
    }

    /// Waits for the request in flight, if there is one.
    async fn finish(&mut self, pod: &Pod) -> bool {
        let Some((_, request)) = &mut self.in_flight else { return true };
        let outcome = request.await.unwrap_or_else(|error| Err(ApiError::Other(error.to_string())));
        let status = self.in_flight.take().map(|(status, _)| status);
        match outcome {
            Ok(version) => (self.written, self.version) = (status, version.parse().ok()),
            // Deleted, or another pod by this name: the watch will tell; nothing to write to.
            Err(ApiError::NotFound(_) | ApiError::Conflict(_)) => {}
            Err(ApiError::Other(error)) => {
                tracing::warn!(pod = %Key::of(pod), %error, "cannot update the pod status");
                return false;
            }
        }
        true
    }
}

fn version(pod: &Pod) -> Option<u64> {
    pod.metadata.resource_version.as_ref()?.parse().ok()
}

/// The strategic merge patch that makes `after` of `before`, guarded by the uid.
fn patch(uid: &str, before: Reported<'_>, after: &PodStatus) -> Value {
    let mut status = serde_json::to_value(after).unwrap_or_default();
    let all = status["conditions"].as_array_mut().map(std::mem::take).unwrap_or_default();
    let mut conditions = Vec::with_capacity(all.len());
    for (it, mut condition) in after.conditions.iter().flatten().zip(all) {
        let known = before.condition(&it.type_);
        if known.is_some() && !is_own_condition(&it.type_) {
            continue;
        }
        // What is not named stays, and would explain a state that is over.
        for (key, was, is) in [
            ("reason", known.is_some_and(|it| it.reason.is_some()), it.reason.is_some()),
            ("message", known.is_some_and(|it| it.message.is_some()), it.message.is_some()),
        ] {
            if was && !is {
                condition[key] = Value::Null;
            }
        }
        conditions.push(condition);
    }
    for kind in [RESIZE_PENDING, RESIZE_IN_PROGRESS] {
        if before.condition(kind).is_some() && !conditions.iter().any(|it| it["type"] == kind) {
            conditions.push(json!({"$patch": "delete", "type": kind}));
        }
    }
    status["conditions"] = Value::Array(conditions);
    if let Some(before) = before.status() {
        // Lists merge by their key, so an address that is gone must be named.
        for gone in before.pod_ips.iter().flatten() {
            let kept = after.pod_ips.iter().flatten().any(|it| it.ip == gone.ip);
            if let (false, Some(list)) = (kept, status["podIPs"].as_array_mut()) {
                list.push(json!({"$patch": "delete", "ip": gone.ip}));
            }
        }
        for gone in before.host_ips.iter().flatten() {
            let kept = after.host_ips.iter().flatten().any(|it| it.ip == gone.ip);
            if let (false, Some(list)) = (kept, status["hostIPs"].as_array_mut()) {
                list.push(json!({"$patch": "delete", "ip": gone.ip}));
            }
        }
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
            "conditions": [{"type": "PodScheduled", "status": "True"},
                           {"type": "Ready", "status": "False", "reason": "ContainersNotReady"}],
        }));
        let after = status(json!({
            "phase": "Running", "podIPs": [{"ip": "172.16.0.3"}],
            "conditions": [{"type": "Ready", "status": "True"},
                           {"type": "PodScheduled", "status": "True"}],
        }));
        let pod = Pod { status: Some(before), ..Pod::default() };
        assert_eq!(
            patch("u", Reported::of(&pod, None), &after),
            json!({"metadata": {"uid": "u"}, "status": {
                "phase": "Running",
                "reason": null,
                "podIPs": [{"ip": "172.16.0.3"}, {"$patch": "delete", "ip": "172.16.0.2"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null}],
            }})
        );
    }
}
