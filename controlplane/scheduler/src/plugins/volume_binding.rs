//! VolumeBinding: finds nodes where a pod's volumes are accessible or can be provisioned.
//!
//! It chooses volumes for `WaitForFirstConsumer` claims, and `volumes.rs` writes the result. For
//! `Immediate` claims, the pod waits for the volume controller.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use kijabi_client::Key;
use kijabi_client::node_selector::Labels;
use kijabi_client::quantity::whole;
use kijabi_client::volumes::{
    NO_PROVISIONER, Place, Search, WAIT_FOR_FIRST_CONSUMER, best_match, class_of_claim,
    class_of_volume, is_bound_to, is_complete, reaches, volume_of,
};
use kube::core::{Selector, SelectorExt as _};

use super::node_resources_fit::interpolate;
use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, SCORE_MAX, Score, View};
use crate::node::Node;
use crate::pod::PodInfo;
use crate::storage::{Reserved, Storage};

/// An unbound `WaitForFirstConsumer` claim.
struct UnboundClaim {
    claim: Arc<PersistentVolumeClaim>,
    class: Arc<StorageClass>,
    /// The node already selected for it through another pod.
    selected: Option<String>,
    /// Candidate volumes, on any node.
    volumes: Vec<Arc<PersistentVolume>>,
    /// The nodes with space for a new volume, and how much; `None` if the driver does not report it.
    space: Option<Vec<(Selector, i64)>>,
}

#[derive(Default)]
struct Volumes {
    bound: Vec<Arc<PersistentVolume>>,
    is_any_gone: bool,
    /// Smallest first, so that large volumes are left for large claims.
    waiting: Vec<UnboundClaim>,
}

/// Why the pod's claims make it unschedulable on every node, if they do.
pub(crate) fn barred(pod: &PodInfo, storage: &Storage) -> Option<String> {
    let mut is_waiting = false;
    for one in &pod.claims {
        let name = &one.key.name;
        let Some(claim) = storage.claims.get(&one.key) else {
            return Some(if one.is_own {
                format!(
                    "waiting for ephemeral volume controller to create the persistentvolumeclaim \
                     {name:?}"
                )
            } else {
                format!("persistentvolumeclaim {name:?} not found")
            });
        };
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        if phase == Some("Lost") {
            let volume = volume_of(claim).unwrap_or_default();
            return Some(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
            ));
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Some(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        if one.is_own && !is_owner(pod, claim) {
            let (namespace, pod) = (&pod.key.namespace, &pod.key.name);
            return Some(format!(
                "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
            ));
        }
        is_waiting |= !is_complete(claim) && delayed_binding_class(claim, storage).is_none();
    }
    is_waiting.then(|| "pod has unbound immediate PersistentVolumeClaims".to_owned())
}

fn is_owner(pod: &PodInfo, claim: &PersistentVolumeClaim) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && owner.uid == pod.uid)
}

/// The claim's class, if its binding mode is `WaitForFirstConsumer`.
fn delayed_binding_class(
    claim: &PersistentVolumeClaim,
    storage: &Storage,
) -> Option<Arc<StorageClass>> {
    let class = storage.classes.get(&Key::new("", class_of_claim(claim)))?;
    let waits = class.volume_binding_mode.as_deref() == Some(WAIT_FOR_FIRST_CONSUMER);
    (waits && volume_of(claim).is_none()).then(|| class.clone())
}

/// The filter, if the pod uses claims.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    (!pod.claims.is_empty())
        .then(|| Box::new(Volumes::of(pod, &cluster.storage)) as Box<dyn Filter>)
}

/// The score, if claims of the pod wait for it (KEP-4049).
pub(crate) fn prepare_score(
    pod: &PodInfo,
    cluster: &mut Cluster,
    _: &[Slot],
) -> Option<Box<dyn Score>> {
    let volumes = Volumes::of(pod, &cluster.storage);
    (!volumes.waiting.is_empty()).then(|| Box::new(volumes) as Box<dyn Score>)
}

/// Chooses volumes on this node for the pod's unbound claims.
pub(crate) fn decide(pod: &PodInfo, cluster: &Cluster, node: &str) -> Option<Reserved> {
    let volumes = Volumes::of(pod, &cluster.storage);
    if volumes.waiting.is_empty() {
        return None;
    }
    let chosen = volumes.choose(cluster.node(cluster.find(node)?)).ok()?;
    Some(Reserved { node: node.to_owned(), ..chosen })
}

fn size(claim: &PersistentVolumeClaim) -> i64 {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    requests.and_then(|requests| requests.get("storage")).map_or(0, whole)
}

impl Volumes {
    fn of(pod: &PodInfo, storage: &Storage) -> Self {
        let mut all = Self::default();
        for claim in pod.claims.iter().filter_map(|one| storage.claims.get(&one.key)) {
            if is_complete(claim) {
                match storage.volume_of(claim) {
                    Some(volume) => all.bound.push(volume.clone()),
                    None => all.is_any_gone = true,
                }
            } else if let Some(class) = delayed_binding_class(claim, storage) {
                let name = class_of_claim(claim);
                let may_suit = |volume: &&Arc<PersistentVolume>| {
                    let is_free = volume.spec.as_ref().is_some_and(|it| it.claim_ref.is_none());
                    let name_of_volume = volume.metadata.name.as_deref().unwrap_or_default();
                    is_bound_to(volume, claim)
                        || is_free
                            && class_of_volume(volume) == name
                            && !storage.is_taken(name_of_volume)
                };
                all.waiting.push(UnboundClaim {
                    claim: claim.clone(),
                    space: space_for(claim, &class, storage),
                    class,
                    selected: storage.selected_node(claim),
                    volumes: storage.volumes.values().filter(may_suit).cloned().collect(),
                });
            }
        }
        all.waiting.sort_by_key(|one| size(&one.claim));
        all
    }

    /// Matches or provisions each unbound claim on a node.
    fn choose(&self, node: &Node) -> Result<Reserved, Reason> {
        let place = Place { name: &node.name, labels: &node.labels };
        let mut chosen = Reserved::default();
        for one in &self.waiting {
            if one.selected.as_ref().is_some_and(|selected| *selected != node.name) {
                return Err(Reason::NoVolume);
            }
            let key = Key::of(&*one.claim);
            let name = |volume: &PersistentVolume| volume.metadata.name.clone().unwrap_or_default();
            let is_left = |volume: &&Arc<PersistentVolume>| {
                !chosen.volumes.iter().any(|(_, taken)| *taken == name(volume))
            };
            // A claim that is being provisioned is not matched to an existing volume.
            let volumes = one.volumes.iter().filter(|_| one.selected.is_none()).filter(is_left);
            let has_space = || {
                one.space.as_ref().is_none_or(|all| all.iter().any(|it| it.0.matches(&node.labels)))
            };
            match best_match(&one.claim, volumes, Search::On(place)) {
                Some(volume) => chosen.volumes.push((key, name(&volume))),
                None if !can_provision(&one.class, &node.labels) => return Err(Reason::NoVolume),
                None if has_space() => chosen.new.push(key),
                None => return Err(Reason::NoStorageCapacity),
            }
        }
        Ok(chosen)
    }
}

/// The topology segments whose CSIStorageCapacity fits a claim (KEP-1472).
fn space_for(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    storage: &Storage,
) -> Option<Vec<(Selector, i64)>> {
    let driver = storage.csi_drivers.get(&Key::new("", class.provisioner.as_str()))?;
    let fitting = storage.capacities.values().filter(|it| {
        let limit = it.maximum_volume_size.as_ref().or(it.capacity.as_ref());
        it.storage_class_name == class_of_claim(claim)
            && limit.is_some_and(|limit| whole(limit) >= size(claim))
    });
    let segments = fitting.filter_map(|it| {
        let nodes = Selector::try_from(it.node_topology.clone()?).ok()?;
        Some((nodes, it.capacity.as_ref().map_or(0, whole)))
    });
    driver.spec.storage_capacity?.then(|| segments.collect())
}

/// Whether a class can provision volumes for a node with these labels.
fn can_provision(class: &StorageClass, labels: &Labels) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let holds = |term: &TopologySelectorTerm| {
        term.match_label_expressions
            .iter()
            .flatten()
            .all(|rule| labels.get(&rule.key).is_some_and(|value| rule.values.contains(value)))
    };
    class.provisioner != NO_PROVISIONER && (terms.is_empty() || terms.iter().any(holds))
}

impl Filter for Volumes {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let node = view.node(slot);
        let place = Place { name: &node.name, labels: &node.labels };
        let reason = if self.is_any_gone {
            Reason::VolumeGone
        } else if !self.bound.iter().all(|volume| reaches(volume, place)) {
            Reason::VolumeElsewhere
        } else if let Err(reason) = self.choose(node) {
            reason
        } else {
            return Ok(());
        };
        Err(Refusal::unresolvable(Plugin::VolumeBinding, reason))
    }
}

/// The mean over storage classes of how much the claims leave: of the existing volumes that they get,
/// or if there are none, of the capacity for new ones.
impl Score for Volumes {
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        let node = view.node(slot);
        let chosen = self.choose(node).unwrap_or_default();
        let mut classes: BTreeMap<&str, (i128, i128)> = BTreeMap::new();
        for one in &self.waiting {
            let capacity = if chosen.volumes.is_empty() {
                one.space.iter().flatten().find(|it| it.0.matches(&node.labels)).map(|it| it.1)
            } else {
                let given = chosen.volumes.iter().find(|it| it.0 == Key::of(&*one.claim));
                let volume =
                    given.and_then(|it| view.cluster.storage.volumes.get(&Key::new("", &it.1)));
                volume.and_then(|it| it.spec.as_ref()?.capacity.as_ref()?.get("storage")).map(whole)
            };
            let Some(capacity) = capacity.map(i128::from) else { continue };
            let (requested, total) = classes.entry(class_of_claim(&one.claim)).or_default();
            *requested += i128::from(size(&one.claim));
            // New volumes of a class share its capacity.
            *total = if chosen.volumes.is_empty() { capacity } else { *total + capacity };
        }
        let scores = classes.values().map(|(requested, total)| {
            let used =
                (requested * 100).checked_div(*total).map_or(100, |it| it.clamp(0, 100)) as i64;
            match view.pod.profile.args.volume_shape.as_slice() {
                [] => SCORE_MAX - used,
                shape => interpolate(shape, used),
            }
        });
        scores.sum::<i64>() / classes.len().max(1) as i64
    }
}

#[cfg(test)]
#[path = "volume_binding_tests.rs"]
mod tests;
