//! Matches PersistentVolumes to claims. The volume controller and the scheduler share this logic
//! because they must agree.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeClaimVolumeSource, PersistentVolumeSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_model::well_known::STORAGE_CLASS as CLASS;
use kube::core::{Selector, SelectorExt as _};

use crate::events::reference_to;
use crate::node_selector::{Labels, NodeSelector};
use crate::quantity::parse_nanos;

/// Marks a fully bound claim. If its volume then disappears, the claim is `Lost`.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Marks a binding made by the controller. A user's pre-binding survives deletion of the other
/// side.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// On a claim: the node for which the scheduler wants a volume.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a volume: the provisioner that created it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// On a claim: the provisioner that should create its volume.
pub const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The beta form of that annotation, for older provisioners.
pub const BETA_STORAGE_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// The provisioner of classes whose volumes are created manually.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The binding mode of classes whose claims wait for a pod.
pub const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";

/// An annotation.
pub fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

/// A claim's storage class, or empty. The beta annotation takes precedence.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> &str {
    let named = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&claim.metadata, CLASS).or(named).unwrap_or_default()
}

/// Whether a claim sets a storage class. The empty string counts, and means no class.
pub fn names_class(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, CLASS).is_some()
        || claim.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some())
}

/// A volume's storage class, or empty.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&volume.metadata, CLASS).or(named).unwrap_or_default()
}

/// The volume that a claim names, if it names one.
pub fn volume_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    let name = claim.spec.as_ref()?.volume_name.as_deref();
    name.filter(|name| !name.is_empty())
}

/// The phase of a volume.
pub fn phase_of(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// The claim behind a pod's `persistentVolumeClaim` or `ephemeral` volume.
pub fn claim_name(pod: &str, volume: &Volume) -> Option<String> {
    let source = volume.persistent_volume_claim.as_ref();
    name_of_claim(pod, &volume.name, source, volume.ephemeral.is_some())
}

pub(crate) fn name_of_claim(
    pod: &str,
    volume: &str,
    source: Option<&PersistentVolumeClaimVolumeSource>,
    is_ephemeral: bool,
) -> Option<String> {
    match source {
        Some(source) => Some(source.claim_name.clone()),
        None => is_ephemeral.then(|| format!("{pod}-{volume}")),
    }
}

/// Whether an ephemeral volume's claim was created for this pod.
pub fn is_made_for(claim: &PersistentVolumeClaim, pod: &impl kube::Resource) -> bool {
    let owners = claim.metadata.owner_references.iter().flatten();
    owners
        .filter(|owner| owner.controller == Some(true))
        .any(|owner| Some(&owner.uid) == pod.meta().uid.as_ref())
}

/// Whether a volume is bound or pre-bound to this claim.
pub fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    reference.is_some_and(|one| {
        let uid = one.uid.as_ref().filter(|uid| !uid.is_empty());
        one.name == claim.metadata.name
            && one.namespace == claim.metadata.namespace
            && (uid.is_none() || uid == claim.metadata.uid.as_ref())
    })
}

/// Whether a volume is bound to this very claim and not to an earlier one of its name.
pub fn is_of(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    reference.is_some_and(|one| one.uid.is_some() && one.uid == claim.metadata.uid)
}

/// Whether a claim is fully bound.
pub fn is_complete(claim: &PersistentVolumeClaim) -> bool {
    volume_of(claim).is_some() && annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// A copy of the volume whose `claimRef` names the claim, unless it already does.
pub fn with_claim(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<PersistentVolume> {
    if is_of(volume, claim) {
        return None;
    }
    let mut bound = volume.clone();
    if !is_bound_to(volume, claim) {
        let notes = bound.metadata.annotations.get_or_insert_default();
        notes.entry(BOUND_BY_CONTROLLER.to_owned()).or_insert_with(|| "yes".to_owned());
    }
    bound.spec.get_or_insert_default().claim_ref = Some(reference_to(claim));
    Some(bound)
}

/// The parts of a node that volume node affinity matches.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its labels.
    pub labels: &'a Labels,
}

/// Whether a volume can be used on a node.
pub fn reaches(volume: &PersistentVolume, place: Place<'_>) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|one| NodeSelector::compile(one).matches(place.name, place.labels))
}

/// Why a claim does not get the volume that it names.
pub fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return None };
    let why = if volume.metadata.deletion_timestamp.is_some() {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        return Some(format!("the volume is marked for deletion {name:?}"));
    } else if capacity(has) < request(wants) {
        "requested PV is too small"
    } else if class_of_volume(volume) != class_of_claim(claim) {
        "storageClassName does not match"
    } else if attributes(has.volume_attributes_class_name.as_ref())
        != attributes(wants.volume_attributes_class_name.as_ref())
    {
        "volumeAttributesClassName does not match"
    } else if mode(has.volume_mode.as_ref()) != mode(wants.volume_mode.as_ref()) {
        "incompatible volumeMode"
    } else if !has_modes(has, wants) {
        "incompatible accessMode"
    } else {
        return None;
    };
    Some(why.to_owned())
}

/// Whether a volume and a claim have the same `volumeMode`.
pub fn same_mode(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let has = volume.spec.as_ref().map(|spec| mode(spec.volume_mode.as_ref()));
    has == claim.spec.as_ref().map(|spec| mode(spec.volume_mode.as_ref()))
}

fn mode(mode: Option<&String>) -> &str {
    mode.map_or("Filesystem", String::as_str)
}

fn attributes(class: Option<&String>) -> &str {
    class.map_or("", String::as_str)
}

fn capacity(spec: &PersistentVolumeSpec) -> i128 {
    let amount = spec.capacity.as_ref().and_then(|amounts| amounts.get("storage"));
    amount.and_then(|amount| parse_nanos(&amount.0)).unwrap_or(0)
}

fn request(spec: &PersistentVolumeClaimSpec) -> i128 {
    let requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let amount = requests.and_then(|amounts| amounts.get("storage"));
    amount.and_then(|amount| parse_nanos(&amount.0)).unwrap_or(0)
}

fn has_modes(has: &PersistentVolumeSpec, wants: &PersistentVolumeClaimSpec) -> bool {
    let all = has.access_modes.as_deref().unwrap_or_default();
    wants.access_modes.iter().flatten().all(|mode| all.contains(mode))
}

/// Which volumes are candidates for a claim.
#[derive(Clone, Copy, Debug)]
pub enum Search<'a> {
    /// Any volume: the claim's binding mode is `Immediate`.
    Anywhere,
    /// Only a pre-bound volume: the claim waits for its first consumer.
    Kept,
    /// Volumes accessible from this node.
    On(Place<'a>),
}

/// The volume pre-bound to a claim, or else the smallest that satisfies it.
pub fn best_match<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a Arc<PersistentVolume>>,
    search: Search<'_>,
) -> Option<Arc<PersistentVolume>> {
    let wants = claim.spec.as_ref()?;
    let selector: Option<Selector> =
        wants.selector.clone().map(Selector::try_from).transpose().ok()?;
    let class = class_of_claim(claim);
    let place = match search {
        Search::On(place) => Some(place),
        Search::Anywhere | Search::Kept => None,
    };
    let mut best: Option<((usize, i128), &Arc<PersistentVolume>)> = None;
    for volume in volumes {
        let Some(has) = &volume.spec else { continue };
        let is_kept = is_bound_to(volume, claim);
        let fits = (is_kept || has.claim_ref.is_none())
            && capacity(has) >= request(wants)
            && mode(has.volume_mode.as_ref()) == mode(wants.volume_mode.as_ref())
            && attributes(has.volume_attributes_class_name.as_ref())
                == attributes(wants.volume_attributes_class_name.as_ref())
            && volume.metadata.deletion_timestamp.is_none()
            && has_modes(has, wants);
        if !fits {
            continue;
        }
        let is_here = place.is_none_or(|place| reaches(volume, place));
        if is_kept {
            return is_here.then(|| volume.clone());
        }
        let labels = volume.metadata.labels.clone().unwrap_or_default();
        let suits = !matches!(search, Search::Kept)
            && phase_of(volume) == "Available"
            && selector.as_ref().is_none_or(|selector| selector.matches(&labels))
            && class_of_volume(volume) == class
            && is_here;
        // The controller prefers the fewest access modes; the scheduler compares only sizes.
        let modes = if place.is_some() { 0 } else { has.access_modes.as_ref().map_or(0, Vec::len) };
        let rank = (modes, capacity(has));
        if suits && best.is_none_or(|(least, _)| rank < least) {
            best = Some((rank, volume));
        }
    }
    best.map(|(_, volume)| volume.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn merged(mut spec: Value, extra: &Value) -> Value {
        for (key, value) in extra.as_object().unwrap() {
            spec[key] = value.clone();
        }
        spec
    }

    fn claim(extra: &Value) -> PersistentVolumeClaim {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "s",
            "resources": {"requests": {"storage": "2Gi"}}});
        serde_json::from_value(json!({"metadata": {"namespace": "n", "name": "c", "uid": "u"},
            "spec": merged(spec, extra)}))
        .unwrap()
    }

    fn volume(name: &str, size: &str, extra: &Value) -> Arc<PersistentVolume> {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "s",
            "capacity": {"storage": size}});
        serde_json::from_value(json!({
            "metadata": {"name": name, "labels": {"name": name}}, "status": {"phase": "Available"},
            "spec": merged(spec, extra)}))
        .unwrap()
    }

    #[test]
    fn the_smallest_matching_volume_is_chosen_unless_one_is_pre_bound() {
        let on = |zone: &str| {
            json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "zone", "operator": "In", "values": [zone]}]}]}}})
        };
        let for_claim = |name: &str| json!({"claimRef": {"namespace": "n", "name": name}});
        let volumes = [
            volume("small", "1Gi", &json!({})),
            volume("big", "9Gi", &json!({})),
            volume("shared", "2Gi", &json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]})),
            volume("other-class", "2Gi", &json!({"storageClassName": "t"})),
            volume("blocks", "2Gi", &json!({"volumeMode": "Block"})),
            volume("here", "3Gi", &on("a")),
            volume("there", "3Gi", &on("b")),
            volume("taken", "2Gi", &for_claim("other")),
        ];
        let kept = volume("kept", "5Gi", &for_claim("c"));
        let labels = Labels::from([("zone".to_owned(), "b".to_owned())]);
        let node = Search::On(Place { name: "node", labels: &labels });
        let by_label = json!({"selector": {"matchLabels": {"name": "big"}}});
        let many = json!({"accessModes": ["ReadWriteMany"]});
        for (claim_spec, search, expected) in [
            (json!({}), Search::Anywhere, Some("here")),
            (json!({}), Search::Kept, None),
            (json!({}), node, Some("shared")),
            (by_label, Search::Anywhere, Some("big")),
            (many, Search::Anywhere, Some("shared")),
            (json!({"volumeMode": "Block"}), Search::Anywhere, Some("blocks")),
            (json!({"storageClassName": "u"}), Search::Anywhere, None),
        ] {
            let claim = claim(&claim_spec);
            let name = |found: Option<Arc<PersistentVolume>>| found?.metadata.name.clone();
            assert_eq!(name(best_match(&claim, &volumes, search)).as_deref(), expected);
            let with_kept = volumes.iter().chain([&kept]);
            if claim_spec == json!({}) {
                assert_eq!(name(best_match(&claim, with_kept, search)).unwrap(), "kept");
            }
        }
    }

    #[test]
    fn why_a_volume_that_was_named_is_not_given() {
        for (size, extra, expected) in [
            ("2Gi", json!({}), None),
            ("1Gi", json!({}), Some("requested PV is too small")),
            ("2Gi", json!({"storageClassName": null}), Some("storageClassName does not match")),
            ("2Gi", json!({"volumeMode": "Block"}), Some("incompatible volumeMode")),
            ("2Gi", json!({"accessModes": ["ReadOnlyMany"]}), Some("incompatible accessMode")),
        ] {
            let why = mismatch(&volume("v", size, &extra), &claim(&json!({})));
            assert_eq!(why.as_deref(), expected);
        }
    }
}
