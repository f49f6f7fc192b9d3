//! DynamicResources (KEP-4381): pods go where their ResourceClaims are allocated, or can be.
//!
//! `devices` holds the devices, `allocator` chooses among them, `resource_claims` writes the result.
//!
//! Differs from Kubernetes: the search is bounded by steps and devices, not by time.

mod allocator;
mod capacity;
mod extended;
pub(crate) mod readiness;
mod request;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use kijabi_client::Key;
use kijabi_client::node_selector::NodeSelector;
use kijabi_client::resource_claims::{
    CONSUMERS_MAX, ClaimName, allocation_of, check_owner, consumers_of, is_reserved_for,
};
use kijabi_client::time::{now, now_time};

use self::request::Request;
use crate::cluster::{Cluster, Slot};
use crate::devices::Devices;
use crate::devices::{Assignment, Inventory};
use crate::errors::{AllocationError, ClaimError};
use crate::framework::{Filter, Plugin, Reason, Refusal, Score, View, normalize_to_highest};
use crate::limits;
use crate::node::Node;
use crate::pod::PodInfo;

/// Claims that have to be allocated.
#[derive(Clone, Default)]
struct Pending {
    claims: Vec<Arc<ResourceClaim>>,
    requests: Vec<Request>,
    /// Of the last claim, if that is for extended resources.
    mappings: Vec<ContainerExtendedResourceRequest>,
}

/// The claims of one pod during one scheduling attempt.
#[derive(Default)]
struct PodClaims {
    allocated: Vec<Assignment>,
    /// The nodes that can use the allocated claims.
    selectors: Vec<NodeSelector>,
    own: Pending,
    /// `own` with the claim for extended resources, by the resources that a node needs from classes.
    variants: RefCell<BTreeMap<BTreeMap<String, String>, Rc<Pending>>>,
    inventory: Inventory,
    budget: Cell<u64>,
    /// Once set, every node is refused.
    error: OnceCell<String>,
    /// Why the last node was refused with [`Reason::Failed`].
    failure: RefCell<Option<AllocationError>>,
}

/// Whether this plugin provides the resource on this node.
pub(super) fn provides(view: View<'_>, node: &Node, resource: &str) -> bool {
    view.cluster.devices.class_for(resource).is_some()
        && node.allocatable.scalar(resource) == 0
        && view.pod.extended.iter().any(|it| it.resource == resource)
        && view.pod.profile.filters_with("DynamicResources")
}

pub(crate) fn may_need_devices(pod: &PodInfo) -> bool {
    !pod.resource_claims.is_empty() || !pod.extended.is_empty()
}

/// The filter, if the pod has resource claims or requests extended resources.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    if !may_need_devices(pod) {
        return None;
    }
    let failed =
        |error: ClaimError| PodClaims { error: error.to_string().into(), ..PodClaims::default() };
    Some(Box::new(PodClaims::of(pod, &cluster.devices).unwrap_or_else(failed)))
}

/// The score, if a request of the pod has alternatives (KEP-4816).
pub(crate) fn prepare_score(
    pod: &PodInfo,
    cluster: &mut Cluster,
    _: &[Slot],
) -> Option<Box<dyn Score>> {
    let claims = PodClaims::of(pod, &cluster.devices).ok()?;
    let has_choice = claims.own.requests.iter().any(|request| request.0.len() > 1);
    has_choice.then(|| Box::new(claims) as Box<dyn Score>)
}

/// Allocates the pod's claims on the chosen node. The devices count as in use from now on.
pub(crate) fn reserve(pod: &PodInfo, cluster: &mut Cluster, node: &str) {
    if may_need_devices(pod)
        && pod.profile.filters_with("DynamicResources")
        && let Ok(claims) = PodClaims::of(pod, &cluster.devices)
        && let Some(slot) = cluster.find(node)
        && let Ok((pending, results)) = claims.allocate(pod, &cluster.devices, cluster.node(slot))
    {
        let mut all = Vec::new();
        for (claim, mut allocation) in pending.claims.iter().cloned().zip(results) {
            allocation.allocation_timestamp = Some(now_time());
            let devices =
                allocation.devices.iter_mut().flat_map(|it| it.results.iter_mut().flatten());
            for share in devices.filter(|it| it.consumed_capacity.is_some()) {
                let mut random = [0; 16];
                kijabi_common::rng::fill(&mut random);
                share.share_id =
                    Some(uuid::Builder::from_random_bytes(random).into_uuid().to_string());
            }
            all.push(Assignment { claim, allocation, mappings: Vec::new() });
        }
        if let Some(last) = all.last_mut() {
            last.mappings.clone_from(&pending.mappings);
        }
        all.extend(claims.allocated);
        if !all.is_empty() {
            cluster.devices.assumed.insert(pod.uid.clone(), all);
        }
    }
}

impl Pending {
    fn add(&mut self, claim: Arc<ResourceClaim>, devices: &Devices) -> Result<(), ClaimError> {
        self.requests.extend(Request::of(&claim, self.claims.len(), devices)?);
        self.claims.push(claim);
        if self.requests.len() > limits::POD_DEVICES_MAX {
            return Err(ClaimError::TooManyRequests);
        }
        Ok(())
    }
}

impl PodClaims {
    fn of(pod: &PodInfo, devices: &Devices) -> Result<Self, ClaimError> {
        let mut all = Self { budget: limits::ALLOCATION_COST_MAX.into(), ..Self::default() };
        let mut seen = std::collections::BTreeSet::new();
        for name in pod.resource_claims.iter().filter(|name| seen.insert(name.get())) {
            let claim = usable_claim(pod, name, devices)?;
            if let Some(allocation) = allocation_of(&claim).cloned() {
                readiness::is_ready(&claim, pod.profile.args.binding_timeout(), now())?;
                all.selectors.extend(allocation.node_selector.as_ref().map(NodeSelector::compile));
                all.allocated.push(Assignment { claim, allocation, mappings: Vec::new() });
            } else {
                all.own.add(claim, devices)?;
            }
        }
        if stale_extended_claim(pod, devices).is_some() {
            return Err(ClaimError::StaleExtendedClaim);
        }
        if !all.own.requests.is_empty()
            || pod.extended.iter().any(|it| devices.class_for(&it.resource).is_some())
        {
            all.inventory = devices.inventory();
        }
        Ok(all)
    }

    /// What has to be allocated on this node.
    fn pending_on(
        &self,
        pod: &PodInfo,
        devices: &Devices,
        node: &Node,
    ) -> Result<Rc<Pending>, ClaimError> {
        let lacking = pod.extended.iter().filter(|it| node.allocatable.scalar(&it.resource) == 0);
        let classes: BTreeMap<_, _> = lacking
            .filter_map(|it| Some((it.resource.clone(), devices.class_for(&it.resource)?.clone())))
            .collect();
        if let Some(known) = self.variants.borrow().get(&classes) {
            return Ok(known.clone());
        }
        let mut pending = self.own.clone();
        if !classes.is_empty() {
            let (claim, mappings) = extended::claim(pod, &classes);
            pending.mappings = mappings;
            pending.add(Arc::new(claim), devices)?;
        }
        Ok(self.variants.borrow_mut().entry(classes).or_insert(Rc::new(pending)).clone())
    }

    /// One result for each pending claim, if the node can satisfy all of them.
    fn allocate(
        &self,
        pod: &PodInfo,
        devices: &Devices,
        node: &Node,
    ) -> Result<(Rc<Pending>, Vec<AllocationResult>), Reason> {
        if self.error.get().is_some() {
            return Err(Reason::NoDevices);
        }
        let mut budget = self.budget.get();
        let outcome = self.pending_on(pod, devices, node).and_then(|it| {
            let results =
                allocator::allocate(&it.claims, &it.requests, &self.inventory, node, &mut budget)?;
            Ok(results.map(|results| (it, results)))
        });
        self.budget.set(budget);
        match outcome {
            Ok(found) => found.ok_or(Reason::NoDevices),
            Err(ClaimError::Allocation(failure)) => {
                self.failure.replace(Some(failure));
                Err(Reason::Failed)
            }
            Err(error) => {
                self.error.get_or_init(|| error.to_string());
                Err(Reason::NoDevices)
            }
        }
    }
}

/// The claim for extended resources that a failed binding left. It must be deleted before the next
/// attempt.
pub(crate) fn stale_extended_claim<'a>(
    pod: &PodInfo,
    devices: &'a Devices,
) -> Option<&'a Arc<ResourceClaim>> {
    pod.extended.first()?;
    devices.claims.get(&extended::key(pod)).filter(|it| check_owner(it, &pod.key, &pod.uid).is_ok())
}

fn usable_claim(
    pod: &PodInfo,
    name: &ClaimName,
    devices: &Devices,
) -> Result<Arc<ResourceClaim>, ClaimError> {
    let key = Key::new(&pod.key.namespace, name.get().ok_or(ClaimError::NotCreated)?);
    let claim = devices.claims.get(&key).ok_or_else(|| ClaimError::NotFound(key.clone()))?;
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(ClaimError::Terminating(key.name));
    }
    if matches!(name, ClaimName::Generated(_)) {
        check_owner(claim, &pod.key, &pod.uid).map_err(ClaimError::NotOwned)?;
    }
    if consumers_of(claim).len() >= CONSUMERS_MAX && !is_reserved_for(claim, &pod.uid) {
        return Err(ClaimError::TooManyConsumers);
    }
    if allocation_of(claim).is_none() && devices.is_assumed(claim) {
        return Err(ClaimError::AllocationInFlight(key));
    }
    Ok(claim.clone())
}

impl Filter for PodClaims {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let node = view.node(slot);
        let needs_claim = view.pod.extended.iter().any(|it| provides(view, node, &it.resource));
        // After a failed binding the claim's name stays in the status, and any node would wait for it.
        let is_misled = view.pod.has_extended_claim && !needs_claim;
        let reason = if !self.selectors.iter().all(|it| it.matches(&node.name, &node.labels)) {
            Reason::ClaimElsewhere
        } else if needs_claim && view.cluster.devices.older_nodes.contains(&node.name) {
            Reason::Features
        } else if is_misled {
            Reason::NoDevices
        } else if let Err(reason) = self.allocate(view.pod, &view.cluster.devices, node) {
            reason
        } else {
            return Ok(());
        };
        Err(Refusal::unresolvable(Plugin::DynamicResources, reason))
    }

    fn error(&self) -> Option<&str> {
        self.error.get().map(String::as_str)
    }

    fn failure(&self) -> Option<String> {
        let failure = self.failure.borrow();
        failure.as_ref().map(|it| format!("running \"DynamicResources\" filter plugin: {it}"))
    }
}

impl Score for PodClaims {
    /// One point for each alternative that is listed after the one that the node satisfies.
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        let (_, allocations) =
            self.allocate(view.pod, &view.cluster.devices, view.node(slot)).unwrap_or_default();
        let points = self.own.requests.iter().filter_map(|Request(alternatives)| {
            let allocation = allocations.get(alternatives.first()?.claim)?;
            let results = allocation.devices.as_ref()?.results.as_ref()?;
            alternatives
                .iter()
                .rev()
                .position(|it| results.iter().any(|one| one.request == it.name))
        });
        i64::try_from(points.sum::<usize>()).unwrap_or(0)
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize_to_highest(scores, false);
    }
}
