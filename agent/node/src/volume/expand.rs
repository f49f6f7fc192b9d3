//! The node's part of volume expansion (KEP-284, KEP-1790).
//!
//! A resizer grows the disk and the PersistentVolume, and marks the claim. The node then grows the file
//! system and records the new capacity in the claim's status.

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeClaimStatus as Status,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kijabi_client::Key;
use kijabi_client::quantity::whole;
use kijabi_client::volumes::{annotation, volume_of};
use kube::api::{Api, PostParams};

use super::csi::Published;
use crate::api::ObjectSource;
use crate::csi::Drivers;

const STORAGE: &str = "storage";
const PENDING: &str = "FileSystemResizePending";
const ERROR: &str = "NodeResizeError";
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

/// Expands a published volume if its claim asks for it.
///
/// `known_bytes` is the claim's capacity at the previous call. If it has grown since, another pod's
/// node has finished the expansion of a shared volume, and this mount has to follow.
pub(super) async fn reconcile(
    drivers: &Drivers,
    volume: &Published,
    key: &Key,
    known_bytes: &mut Option<i64>,
    source: &dyn ObjectSource,
) -> anyhow::Result<()> {
    let driver = drivers.get(&volume.record.driver_name).ok().filter(|it| it.expands());
    let (Some(driver), Some(client)) = (driver, drivers.client.get()) else { return Ok(()) };
    let _guard = drivers.operation_lock(&volume.record.volume_handle).await;
    let claim = source.claim(&key.namespace, &key.name).await?;
    let Some(mut claim) = claim else { return Ok(()) };
    let status = claim.status.get_or_insert_default();
    if !is_pending(status) {
        let bytes = status.capacity.as_ref().and_then(|it| it.get(STORAGE)).map_or(0, whole);
        if known_bytes.is_some_and(|known| bytes > known)
            && annotation(&claim.metadata, NOT_REQUIRED).is_none()
        {
            volume.expand(&driver, bytes, source).await?;
        }
        *known_bytes = Some(bytes);
        return Ok(());
    }
    let grow = |bytes| volume.expand(&driver, bytes, source);
    *known_bytes = Some(finish(client, claim, source, grow).await?);
    Ok(())
}

/// Has `grow` bring the file system to the PersistentVolume's size in bytes, which is returned, and
/// records the outcome in the claim.
pub(super) async fn finish<F: Future<Output = anyhow::Result<()>>>(
    client: &kube::Client,
    mut claim: PersistentVolumeClaim,
    source: &dyn ObjectSource,
    grow: impl FnOnce(i64) -> F,
) -> anyhow::Result<i64> {
    let name = volume_of(&claim).context("the claim is not bound")?;
    let persistent = source.volume(name).await?;
    let size = persistent.and_then(|it| it.spec?.capacity?.remove(STORAGE));
    let size = size.ok_or_else(|| anyhow!("persistentvolume {name:?} not found"))?;
    let bytes = whole(&size);
    let outcome = grow(bytes).await;
    let status = claim.status.get_or_insert_default();
    match &outcome {
        Ok(()) => mark_finished(status, size),
        Err(error) => mark_failed(status, &error.to_string()),
    }
    let key = Key::of(&claim);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &key.namespace);
    claims.replace_status(&key.name, &PostParams::default(), &claim).await?;
    outcome.map(|()| bytes)
}

/// Resizers from before KEP-1790 set the condition only.
pub(super) fn is_pending(status: &Status) -> bool {
    match status.allocated_resource_statuses.as_ref().and_then(|it| it.get(STORAGE)) {
        Some(state) => state == "NodeResizePending" || state == "NodeResizeInProgress",
        None => status.conditions.iter().flatten().any(|it| it.type_ == PENDING),
    }
}

fn mark_finished(status: &mut Status, size: Quantity) {
    status.capacity.get_or_insert_default().insert(STORAGE.to_owned(), size);
    status.allocated_resource_statuses.get_or_insert_default().remove(STORAGE);
    let of_resize = ["Resizing", "ControllerResizeError", PENDING, ERROR];
    status.conditions.get_or_insert_default().retain(|it| !of_resize.contains(&it.type_.as_str()));
}

fn mark_failed(status: &mut Status, error: &str) {
    let conditions = status.conditions.get_or_insert_default();
    let since = conditions
        .iter()
        .find(|it| it.type_ == ERROR)
        .and_then(|it| it.last_transition_time.clone());
    conditions.retain(|it| it.type_ != ERROR);
    conditions.push(PersistentVolumeClaimCondition {
        type_: ERROR.to_owned(),
        status: "True".to_owned(),
        message: Some(format!("failed to expand pvc with {error}")),
        last_transition_time: since.or_else(|| Some(kijabi_client::time::now_time())),
        ..PersistentVolumeClaimCondition::default()
    });
}
