//! Plans the binding and reclaiming of volumes.
//!
//! A claim and its volume refer to each other but cannot be written atomically, so every step can
//! be resumed from the state of the two objects.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeStatus,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kijabi_client::events::EventType;
use kijabi_client::volumes::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONED_BY, SELECTED_NODE, Search,
    WAIT_FOR_FIRST_CONSUMER, annotation, best_match, class_of_claim, is_bound_to, is_of, mismatch,
    names_class, phase_of, same_mode, volume_of,
};

/// In-tree provisioners and the CSI drivers that replaced them.
const MIGRATED: [(&str, &str); 7] = [
    ("kubernetes.io/aws-ebs", "ebs.csi.aws.com"),
    ("kubernetes.io/azure-disk", "disk.csi.azure.com"),
    ("kubernetes.io/azure-file", "file.csi.azure.com"),
    ("kubernetes.io/cinder", "cinder.csi.openstack.org"),
    ("kubernetes.io/gce-pd", "pd.csi.storage.gke.io"),
    ("kubernetes.io/portworx-volume", "pxd.portworx.com"),
    ("kubernetes.io/vsphere-volume", "csi.vsphere.vmware.com"),
];

/// An event for a claim or a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedEvent {
    pub(crate) kind: EventType,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl PlannedEvent {
    pub(crate) fn normal(reason: &'static str, message: impl Into<String>) -> Self {
        Self { kind: EventType::Normal, reason, message: message.into() }
    }

    fn warning(reason: &'static str, message: impl Into<String>) -> Self {
        Self { kind: EventType::Warning, reason, message: message.into() }
    }
}

/// The inputs of one claim's sync.
#[derive(Debug)]
pub(crate) struct ClaimView<'a> {
    pub(crate) claim: &'a PersistentVolumeClaim,
    pub(crate) class: Option<&'a StorageClass>,
    /// The class of claims that name none.
    pub(crate) default_class: Option<&'a str>,
    /// The volume that the claim names, if it is there.
    pub(crate) named: Option<Arc<PersistentVolume>>,
    /// The candidate volumes.
    pub(crate) volumes: &'a [Arc<PersistentVolume>],
    /// Unscheduled pods that use the claim.
    pub(crate) waiting_pods: &'a [String],
}

#[derive(Debug)]
pub(crate) enum ClaimStep {
    Bind(Arc<PersistentVolume>),
    Pending(Option<PlannedEvent>),
    /// Its volume is gone.
    Lost(PlannedEvent),
    SetClass(String),
    /// Request a volume from this provisioner.
    Provision(String),
}

pub(crate) fn plan_claim(view: &ClaimView<'_>) -> ClaimStep {
    let is_complete = annotation(&view.claim.metadata, BIND_COMPLETED).is_some();
    match (is_complete, volume_of(view.claim), &view.named) {
        (true, None, _) => lost("Bound claim has lost reference to PersistentVolume"),
        (true, Some(_), None) => lost("Bound claim has lost its PersistentVolume"),
        (true, _, Some(volume)) if !is_claimed(volume) || is_of(volume, view.claim) => {
            ClaimStep::Bind(volume.clone())
        }
        (true, ..) => ClaimStep::Lost(PlannedEvent::warning(
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
        )),
        (false, Some(_), None) => ClaimStep::Pending(None),
        (false, _, Some(volume)) => take_named(volume, view.claim),
        (false, None, _) => find_volume(view),
    }
}

fn lost(what: &str) -> ClaimStep {
    let message = format!("{what}. Data on the volume is lost!");
    ClaimStep::Lost(PlannedEvent::warning("ClaimLost", message))
}

fn is_claimed(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some())
}

/// Plans for a claim that is pre-bound by `volumeName`.
fn take_named(volume: &Arc<PersistentVolume>, claim: &PersistentVolumeClaim) -> ClaimStep {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    if is_bound_to(volume, claim) {
        return ClaimStep::Bind(volume.clone());
    }
    let event = if is_claimed(volume) {
        let message = format!("volume {name:?} already bound to a different claim.");
        PlannedEvent::warning("FailedBinding", message)
    } else if let Some(why) = mismatch(volume, claim) {
        let message = format!("Cannot bind to requested volume {name:?}: {why}");
        PlannedEvent::warning("VolumeMismatch", message)
    } else {
        return ClaimStep::Bind(volume.clone());
    };
    ClaimStep::Pending(Some(event))
}

fn find_volume(view: &ClaimView<'_>) -> ClaimStep {
    let claim = view.claim;
    let waits = view
        .class
        .is_some_and(|class| class.volume_binding_mode.as_deref() == Some(WAIT_FOR_FIRST_CONSUMER));
    let search = if waits { Search::Kept } else { Search::Anywhere };
    if let Some(volume) = best_match(claim, view.volumes, search) {
        return ClaimStep::Bind(volume);
    }
    if let Some(class) = view.default_class.filter(|_| !names_class(claim)) {
        return ClaimStep::SetClass(class.to_owned());
    }
    let name = class_of_claim(claim);
    if waits && annotation(&claim.metadata, SELECTED_NODE).is_none() {
        return ClaimStep::Pending(Some(waits_for(view.waiting_pods)));
    }
    if name.is_empty() {
        let message = "no persistent volumes available for this claim and no storage class is set";
        return ClaimStep::Pending(Some(PlannedEvent::normal("FailedBinding", message)));
    }
    let Some(class) = view.class else {
        let message = format!("storageclass.storage.k8s.io {name:?} not found");
        return ClaimStep::Pending(Some(PlannedEvent::warning("ProvisioningFailed", message)));
    };
    if let Some((_, driver)) = MIGRATED.iter().find(|(old, _)| *old == class.provisioner) {
        return ClaimStep::Provision((*driver).to_owned());
    }
    if class.provisioner.starts_with("kubernetes.io/") {
        let message = format!("no volume plugin matched name: {}", class.provisioner);
        return ClaimStep::Pending(Some(PlannedEvent::warning("ProvisioningFailed", message)));
    }
    ClaimStep::Provision(class.provisioner.clone())
}

fn waits_for(pods: &[String]) -> PlannedEvent {
    let message = match pods {
        [] => {
            let message = "waiting for first consumer to be created before binding";
            return PlannedEvent::normal("WaitForFirstConsumer", message);
        }
        [pod] => format!("waiting for pod {pod} to be scheduled"),
        pods => format!("waiting for pods {} to be scheduled", pods.join(",")),
    };
    PlannedEvent::normal("WaitForPodScheduled", message)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VolumeStep {
    Phase(&'static str),
    /// The claim's own sync completes the binding.
    SyncClaim,
    /// The volume does not fit its claim: an event for the volume, and one for the claim.
    Mismatch(PlannedEvent, PlannedEvent),
    /// Its claim is bound to another volume.
    Unbind,
    /// Its claim is gone.
    Reclaim,
}

/// `claim` is the target of the volume's `claimRef`, if it exists.
pub(crate) fn plan_volume(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
) -> VolumeStep {
    let spec = volume.spec.as_ref();
    let reference = spec.and_then(|spec| spec.claim_ref.as_ref());
    if reference.and_then(|one| one.uid.as_deref()).is_none_or(str::is_empty) {
        return VolumeStep::Phase("Available");
    }
    let Some(claim) = claim.filter(|claim| is_of(volume, claim)) else {
        return VolumeStep::Reclaim;
    };
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    match volume_of(claim) {
        Some(named) if named == name => VolumeStep::Phase("Bound"),
        None if same_mode(volume, claim) => VolumeStep::SyncClaim,
        None => {
            let of = |volume: &str, claim: &str| {
                let message = format!(
                    "Cannot bind PersistentVolume {volume}to requested PersistentVolumeClaim \
                     {claim}due to incompatible volumeMode."
                );
                PlannedEvent::warning("VolumeMismatch", message)
            };
            let claim = claim.metadata.name.as_deref().unwrap_or_default();
            VolumeStep::Mismatch(of("", &format!("{claim:?} ")), of(&format!("{name:?} "), ""))
        }
        Some(_) => {
            let is_made = annotation(&volume.metadata, PROVISIONED_BY).is_some();
            if is_made && policy_of(volume) == "Delete" {
                VolumeStep::Reclaim
            } else {
                VolumeStep::Unbind
            }
        }
    }
}

/// The reclaim policy.
pub(crate) fn policy_of(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

/// The failure to report for a released volume, if any. Provisioners delete their own volumes.
pub(crate) fn reclaim(volume: &PersistentVolume) -> Option<PlannedEvent> {
    let event = |reason, message: &str| Some(PlannedEvent::warning(reason, message));
    match policy_of(volume) {
        "Retain" => None,
        "Recycle" => event("VolumeFailedRecycle", "No recycler plugin found for the volume!"),
        "Delete" => match annotation(&volume.metadata, PROVISIONED_BY) {
            Some(by) if !by.is_empty() && !by.starts_with("kubernetes.io/") => None,
            _ if volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some()) => None,
            _ => event("VolumeFailedDelete", "no deletable volume plugin matched"),
        },
        _ => event(
            "VolumeUnknownReclaimPolicy",
            "Volume has unrecognized PersistentVolumeReclaimPolicy",
        ),
    }
}

// === The individual writes of a binding ===

/// The volume in another phase, unless it is in it already.
pub(crate) fn in_phase(
    volume: &PersistentVolume,
    phase: &str,
    message: &str,
) -> Option<PersistentVolume> {
    if phase_of(volume) == phase {
        return None;
    }
    let status = PersistentVolumeStatus {
        phase: Some(phase.to_owned()),
        message: Some(message.to_owned()).filter(|message| !message.is_empty()),
        last_phase_transition_time: None,
        ..volume.status.clone().unwrap_or_default()
    };
    Some(PersistentVolume { status: Some(status), ..volume.clone() })
}

/// Unbinds the volume. A `claimRef` that a user set keeps its name.
pub(crate) fn without_claim(volume: &PersistentVolume) -> PersistentVolume {
    let mut free = volume.clone();
    let notes = free.metadata.annotations.as_mut();
    let was_chosen = notes.is_some_and(|notes| notes.remove(BOUND_BY_CONTROLLER).is_some());
    let spec = free.spec.get_or_insert_default();
    if was_chosen {
        spec.claim_ref = None;
    } else if let Some(reference) = &mut spec.claim_ref {
        reference.uid = None;
        reference.resource_version = None;
    }
    free
}

/// The claim bound to the volume, or `None` if unchanged.
pub(crate) fn with_volume(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<PersistentVolumeClaim> {
    let mut bound = claim.clone();
    let notes = bound.metadata.annotations.get_or_insert_default();
    if volume_of(claim) != volume.metadata.name.as_deref() {
        notes.entry(BOUND_BY_CONTROLLER.to_owned()).or_insert_with(|| "yes".to_owned());
        bound.spec.get_or_insert_default().volume_name.clone_from(&volume.metadata.name);
    } else if notes.contains_key(BIND_COMPLETED) {
        return None;
    }
    notes.insert(BIND_COMPLETED.to_owned(), "yes".to_owned());
    Some(bound)
}

/// The claim with its status updated from the volume, or `None` if unchanged.
pub(crate) fn with_status(
    claim: &PersistentVolumeClaim,
    phase: &str,
    volume: Option<&PersistentVolume>,
) -> Option<PersistentVolumeClaim> {
    let before = claim.status.clone().unwrap_or_default();
    let is_new = before.phase.as_deref() != Some(phase);
    let mut status =
        PersistentVolumeClaimStatus { phase: Some(phase.to_owned()), ..before.clone() };
    let spec = volume.and_then(|volume| volume.spec.as_ref());
    status.access_modes = spec.and_then(|spec| spec.access_modes.clone());
    match spec {
        None => {
            status.capacity = None;
            status.current_volume_attributes_class_name = None;
        }
        // After binding, the resizer maintains the capacity.
        Some(spec) if is_new => {
            status.capacity.clone_from(&spec.capacity);
            status
                .current_volume_attributes_class_name
                .clone_from(&spec.volume_attributes_class_name);
        }
        Some(_) => {}
    }
    (status != before).then(|| PersistentVolumeClaim { status: Some(status), ..claim.clone() })
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
