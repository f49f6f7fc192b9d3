//! The PreBind of VolumeBinding: writes the chosen volumes and waits until the claims are bound.
//!
//! Provisioning may take minutes, during which the pod stays assumed on its node.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kijabi_client::volumes::{Place, SELECTED_NODE, annotation, is_complete, reaches, with_claim};
use kijabi_client::{Key, message_of};
use kube::api::{Api, PostParams};
use kube::{Client, Resource};

use crate::pod::PodInfo;
use crate::state::{Shared, State};
use crate::storage::Reserved;

/// A claim, and the resource version that the watch must reach before it is checked.
struct Asked {
    claim: Key,
    version: u64,
    is_new: bool,
}

/// Binds the volumes that were reserved for a pod. The error is for its event.
pub(crate) async fn bind(
    client: &Client,
    shared: &Shared,
    pod: &PodInfo,
    reserved: &Reserved,
) -> Result<(), String> {
    let mut asked = Vec::new();
    for (claim, volume) in &reserved.volumes {
        asked.push(give(client, shared, claim, volume).await?);
    }
    for claim in &reserved.new {
        asked.push(select_node(client, shared, claim, &reserved.node).await?);
    }
    let done = async {
        loop {
            // Subscribe before checking, so that no change is missed.
            let changed = shared.storage_changed.notified();
            if is_done(&shared.state.lock(), pod, &asked, &reserved.node)? {
                return Ok(());
            }
            changed.await;
        }
    };
    let limit = Duration::from_secs(pod.profile.args.bind_timeout_seconds.into());
    let outcome = tokio::time::timeout(limit, done).await;
    let outcome = outcome.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
    outcome.map_err(|why| format!("binding volumes: {why}"))
}

fn version_of<K: Resource>(object: &K) -> u64 {
    let version = object.meta().resource_version.as_ref();
    version.and_then(|version| version.parse().ok()).unwrap_or(0)
}

fn claim_of(shared: &Shared, key: &Key) -> Result<PersistentVolumeClaim, String> {
    let found = shared.state.lock().cluster.storage.claims.get(key).cloned();
    let found = found.ok_or_else(|| format!("persistentvolumeclaim {:?} not found", key.name))?;
    Ok((*found).clone())
}

/// Sets a volume's `claimRef`. The volume controller completes the binding.
async fn give(
    client: &Client,
    shared: &Shared,
    claim: &Key,
    volume: &str,
) -> Result<Asked, String> {
    let for_claim = claim_of(shared, claim)?;
    let found = shared.state.lock().cluster.storage.volumes.get(&Key::new("", volume)).cloned();
    let found = found.ok_or_else(|| format!("persistentvolume {volume:?} not found"))?;
    if let Some(bound) = with_claim(&found, &for_claim) {
        let volumes: Api<PersistentVolume> = Api::all(client.clone());
        let written = volumes.replace(volume, &PostParams::default(), &bound).await;
        written.map_err(|error| message_of(&error))?;
    }
    Ok(Asked { claim: claim.clone(), version: 0, is_new: false })
}

/// Annotates a claim with the selected node, which triggers provisioning.
async fn select_node(
    client: &Client,
    shared: &Shared,
    key: &Key,
    node: &str,
) -> Result<Asked, String> {
    let mut claim = claim_of(shared, key)?;
    if annotation(&claim.metadata, SELECTED_NODE) != Some(node) {
        let notes = claim.metadata.annotations.get_or_insert_default();
        notes.insert(SELECTED_NODE.to_owned(), node.to_owned());
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &key.namespace);
        let written = claims.replace(&key.name, &PostParams::default(), &claim).await;
        claim = written.map_err(|error| message_of(&error))?;
    }
    Ok(Asked { claim: key.clone(), version: version_of(&claim), is_new: true })
}

/// Whether all claims are bound to volumes that are accessible from the node.
fn is_done(state: &State, pod: &PodInfo, asked: &[Asked], node: &str) -> Result<bool, String> {
    let cluster = &state.cluster;
    if !cluster.holds(&pod.uid) {
        return Err("pod does not exist any more".to_owned());
    }
    let slot = cluster.find(node).ok_or_else(|| format!("node {node:?} not found"))?;
    let place = Place { name: node, labels: &cluster.node(slot).labels };
    for one in asked {
        let name = &one.claim.name;
        let claim = cluster.storage.claims.get(&one.claim);
        let claim = claim.ok_or_else(|| format!("persistentvolumeclaim {name:?} not found"))?;
        if version_of(&**claim) < one.version {
            return Ok(false);
        }
        if one.is_new && annotation(&claim.metadata, SELECTED_NODE) != Some(node) {
            return Err(format!("provisioning failed for PVC {name:?}"));
        }
        let Some(volume) = cluster.storage.volume_of(claim).filter(|_| is_complete(claim)) else {
            return Ok(false);
        };
        if !reaches(volume, place) {
            let volume = volume.metadata.name.as_deref().unwrap_or_default();
            return Err(format!("pv {volume:?} node affinity doesn't match node {node:?}"));
        }
    }
    Ok(true)
}
