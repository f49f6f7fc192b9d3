//! The PreBind of VolumeBinding: writes the chosen volumes and waits until the claims are bound.
//!
//! Provisioning may take minutes, during which the pod stays assumed on its node.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kijabi_client::Key;
use kijabi_client::cache::version_of;
use kijabi_client::volumes::{Place, SELECTED_NODE, annotation, is_complete, reaches, with_claim};
use kube::Client;
use kube::api::{Api, PostParams};

use crate::errors::BindError;
use crate::pod::PodInfo;
use crate::state::{Shared, State};
use crate::storage::Reserved;

/// A claim, and the resource version that the watch must reach before it is checked.
struct PendingBinding {
    claim: Key,
    version: u64,
    is_new: bool,
}

/// Binds the volumes that were reserved for a pod.
pub(crate) async fn bind(
    client: &Client,
    shared: &Shared,
    pod: &PodInfo,
    reserved: &Reserved,
) -> Result<(), BindError> {
    let mut pending = Vec::new();
    for (claim, volume) in &reserved.volumes {
        pending.push(set_claim_ref(client, shared, claim, volume).await?);
    }
    for claim in &reserved.new {
        pending.push(select_node(client, shared, claim, &reserved.node).await?);
    }
    let done = async {
        loop {
            // Subscribe before checking, so that no change is missed.
            let changed = shared.storage_changed.notified();
            if check_bindings(&shared.state.lock(), pod, &pending, &reserved.node)? {
                return Ok(());
            }
            changed.await;
        }
    };
    let limit = Duration::from_secs(pod.profile.args.bind_timeout_seconds.into());
    let outcome = tokio::time::timeout(limit, done).await;
    let outcome = outcome.unwrap_or(Err(BindError::Timeout));
    outcome.map_err(|error| BindError::WaitingForVolumes(Box::new(error)))
}

fn claim_of(shared: &Shared, key: &Key) -> Result<PersistentVolumeClaim, BindError> {
    let found = shared.state.lock().cluster.storage.claims.get(key).cloned();
    let found =
        found.ok_or_else(|| BindError::NotFound("persistentvolumeclaim", key.name.clone()))?;
    Ok((*found).clone())
}

/// Sets a volume's `claimRef`. The volume controller completes the binding.
async fn set_claim_ref(
    client: &Client,
    shared: &Shared,
    claim: &Key,
    volume: &str,
) -> Result<PendingBinding, BindError> {
    let for_claim = claim_of(shared, claim)?;
    let found = shared.state.lock().cluster.storage.volumes.get(&Key::new("", volume)).cloned();
    let found = found.ok_or_else(|| BindError::NotFound("persistentvolume", volume.to_owned()))?;
    if let Some(bound) = with_claim(&found, &for_claim) {
        let volumes: Api<PersistentVolume> = Api::all(client.clone());
        volumes.replace(volume, &PostParams::default(), &bound).await?;
    }
    Ok(PendingBinding { claim: claim.clone(), version: 0, is_new: false })
}

/// Annotates a claim with the selected node, which triggers provisioning.
async fn select_node(
    client: &Client,
    shared: &Shared,
    key: &Key,
    node: &str,
) -> Result<PendingBinding, BindError> {
    let mut claim = claim_of(shared, key)?;
    if annotation(&claim.metadata, SELECTED_NODE) != Some(node) {
        let annotations = claim.metadata.annotations.get_or_insert_default();
        annotations.insert(SELECTED_NODE.to_owned(), node.to_owned());
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &key.namespace);
        claim = claims.replace(&key.name, &PostParams::default(), &claim).await?;
    }
    Ok(PendingBinding { claim: key.clone(), version: version_of(&claim.metadata), is_new: true })
}

/// Whether all claims are bound to volumes that are accessible from the node.
fn check_bindings(
    state: &State,
    pod: &PodInfo,
    pending: &[PendingBinding],
    node: &str,
) -> Result<bool, BindError> {
    let cluster = &state.cluster;
    if !cluster.holds(&pod.uid) {
        return Err(BindError::PodDeleted);
    }
    let slot = cluster.find(node).ok_or_else(|| BindError::NotFound("node", node.to_owned()))?;
    let place = Place { name: node, labels: &cluster.node(slot).labels };
    for one in pending {
        let name = &one.claim.name;
        let claim = cluster.storage.claims.get(&one.claim);
        let claim =
            claim.ok_or_else(|| BindError::NotFound("persistentvolumeclaim", name.clone()))?;
        if version_of(&claim.metadata) < one.version {
            return Ok(false);
        }
        if one.is_new && annotation(&claim.metadata, SELECTED_NODE) != Some(node) {
            return Err(BindError::ProvisioningFailed(name.clone()));
        }
        let Some(volume) = cluster.storage.volume_of(claim).filter(|_| is_complete(claim)) else {
            return Ok(false);
        };
        if !reaches(volume, place) {
            let volume = volume.metadata.name.clone().unwrap_or_default();
            return Err(BindError::VolumeNodeAffinity { volume, node: node.to_owned() });
        }
    }
    Ok(true)
}
