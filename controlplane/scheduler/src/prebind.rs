//! The PreBind phase: writes a pod's device allocations, then binds its volumes.

use kube::Client;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;

use crate::errors::BindError;
use crate::pod::PodInfo;
use crate::pod_api::PodApi;
use crate::resource_claims::{pre_bind, wait_until_ready};
use crate::state::Shared;
use crate::volumes;

/// Waiting for a driver may take minutes. Before it waits, this releases `permit` and nominates the
/// node, for autoscalers and the next leader to see (KEP-5278).
pub(crate) async fn run(
    client: &Client,
    shared: &Shared,
    pod: &PodInfo,
    node: &str,
    permit: &mut Option<OwnedSemaphorePermit>,
    on_unready_devices: impl FnOnce(),
) -> Result<(), BindError> {
    let failed = |plugin: &'static str| move |error| BindError::PreBind(plugin, Box::new(error));
    let reserved = shared.state.lock().cluster.storage.reserved(&pod.uid).cloned();
    let unready = pre_bind(client, shared, pod).await.map_err(failed("DynamicResources"))?;
    if unready.is_empty() && reserved.is_none() {
        return Ok(());
    }
    if !unready.is_empty() {
        on_unready_devices();
    }
    nominate(client, pod, Some(node)).await;
    *permit = None;
    wait_until_ready(shared, pod, &unready).await.map_err(failed("DynamicResources"))?;
    let Some(reserved) = reserved else { return Ok(()) };
    volumes::bind(client, shared, pod, &reserved).await.map_err(failed("VolumeBinding"))
}

/// Sets or clears `status.nominatedNodeName`. It is only a hint, so a failure stops nothing.
pub(crate) async fn nominate(client: &Client, pod: &PodInfo, node: Option<&str>) {
    let patch = json!({"metadata": {"uid": pod.uid}, "status": {"nominatedNodeName": node}});
    if let Err(error) = PodApi::new(client, &pod.key).patch_status(patch).await {
        tracing::debug!(pod = %pod.key, %error, "could not write the nominated node");
    }
}
