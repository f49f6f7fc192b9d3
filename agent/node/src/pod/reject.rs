//! Reports admission failures, and runs the checks that need the Node object.
//!
//! The scheduler has not checked the node selector and affinity of a pod that sets `nodeName`. They
//! are checked only when the pod arrives, so a running pod is never rejected for them.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeSelector as Required, Pod, PodSpec};
use kijabi_client::Key;
use kijabi_client::node_selector::NodeSelector;
use kijabi_common::backoff::Backoff;
use tokio::sync::watch;

use super::update::Update;
use super::{Shared, status};
use crate::api::ApiError;
use crate::events::EventType;
use crate::limits::{NODE_STATUS_EVERY, OBJECT_SYNC_MAX};
use crate::pod_state::{has_ended, is_static};

/// Longest wait before a rejection that the API did not take is sent again.
const REJECT_RETRY_MAX: Duration = Duration::from_secs(10);

/// Marks a pod as failed, and tries until the API has taken that or the pod is gone.
pub(super) async fn reject(shared: &Shared, pod: &Pod, reason: &'static str, message: &str) {
    shared.events.pod(pod, EventType::Warning, reason, message.to_owned());
    let message = format!("Pod was rejected: {message}");
    let status = status::rejected(pod, reason, &message, crate::time::now());
    let key = Key::of(pod);
    let patch = serde_json::json!({"metadata": {"uid": pod.metadata.uid}, "status": status});
    let mut retries = Backoff { min: Duration::from_millis(200), max: REJECT_RETRY_MAX }.retries();
    let mut is_retry = false;
    loop {
        let turn = shared.source.status_turn(&key.namespace, is_retry).await;
        let written =
            shared.source.patch_pod_status(&key.namespace, &key.name, patch.clone()).await;
        drop(turn);
        let Err(ApiError::Other(error) | ApiError::Conflict(error)) = written else { return };
        is_retry = true;
        tracing::warn!(error, pod = %key, "cannot report a rejected pod yet");
        tokio::time::sleep(retries.failed()).await;
    }
}

/// Rejects a new pod that is meant for other nodes. Returns once the pod may run, has ended or is deleted.
pub(super) async fn check_placement(shared: &Shared, mut updates: watch::Receiver<Update>) {
    let pod = updates.borrow().pod.clone();
    let is_new = !is_static(&pod) && pod.status.as_ref().is_none_or(|it| it.start_time.is_none());
    let chooses = |spec: &&PodSpec| spec.node_selector.is_some() || required(spec).is_some();
    let Some(spec) = pod.spec.as_ref().filter(chooses).filter(|_| is_new) else { return };
    if is_confirmed(shared, &pod, spec) {
        return;
    }
    let check = async {
        let name = &shared.node.name;
        let labels = tokio::time::timeout(OBJECT_SYNC_MAX, shared.source.node_labels(name)).await;
        // A rejection is final, so labels that cannot be read are no reason for one.
        if matches!(labels, Ok(Ok(Some(labels))) if !is_meant_for(spec, name, &labels)) {
            let message =
                "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
            reject(shared, &pod, "NodeAffinity", message).await;
            std::future::pending::<()>().await;
        }
    };
    let over = async { updates.wait_for(|it| it.stops() || has_ended(&it.pod)).await.is_ok() };
    tokio::select! {
        biased;
        _ = over => {}
        () = check => {}
    }
}

/// Whether a scheduler chose this node, and the labels that the heartbeat has just read agree.
fn is_confirmed(shared: &Shared, pod: &Pod, spec: &PodSpec) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| it.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "PodScheduled" && it.status == "True")
        && shared.host.labels.lock().as_ref().is_some_and(|(read, labels)| {
            read.elapsed() < NODE_STATUS_EVERY * 2 && is_meant_for(spec, &shared.node.name, labels)
        })
}

fn required(spec: &PodSpec) -> Option<&Required> {
    let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
    affinity.required_during_scheduling_ignored_during_execution.as_ref()
}

fn is_meant_for(spec: &PodSpec, node: &str, labels: &BTreeMap<String, String>) -> bool {
    spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && required(spec).is_none_or(|it| NodeSelector::compile(it).matches(node, labels))
}
