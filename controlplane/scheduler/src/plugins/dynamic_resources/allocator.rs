//! Chooses devices on one node for all pending claims of a pod, by backtracking.
//!
//! The search is exponential in the worst case, so it is bounded for each node and for the pod.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceConstraint,
    DeviceRequestAllocationResult, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::capacity;
use super::request::{Alternative, Request, spec_of};
use crate::devices::{Availability, Device, Inventory};
use crate::errors::ClaimError;
use crate::limits;
use crate::node::Node;

/// The API's limit of `status.allocation.devices.results`.
const CLAIM_DEVICES_MAX: usize = 32;

type Pick<'a> = (&'a Alternative, &'a Device);

/// The devices that one alternative could get, and how many of them it needs.
struct Candidates<'a> {
    alternative: &'a Alternative,
    devices: Vec<&'a Device>,
    count: usize,
}

struct Search<'a> {
    claims: &'a [Arc<ResourceClaim>],
    inventory: &'a Inventory,
    /// The devices whose counters earlier shares have consumed.
    shared: BTreeSet<[&'a str; 3]>,
    picks: Vec<Pick<'a>>,
    steps_left: u64,
}

/// One result for each claim, or `None` if the node cannot satisfy them. The effort is subtracted from
/// `budget`. An error (a failing selector, an exhausted budget) ends the pod's scheduling attempt.
pub(super) fn allocate(
    claims: &[Arc<ResourceClaim>],
    requests: &[Request],
    inventory: &Inventory,
    node: &Node,
    budget: &mut u64,
) -> Result<Option<Vec<AllocationResult>>, ClaimError> {
    let devices = inventory.on(node);
    let mut choices = Vec::new();
    for Request(alternatives) in requests {
        let mut possible = Vec::new();
        for alternative in alternatives {
            spend(budget, devices.len() as u64)?;
            possible.extend(candidates(alternative, &devices, inventory, budget)?);
        }
        if possible.is_empty() {
            return Ok(None);
        }
        choices.push(possible);
    }
    let steps_left = limits::ALLOCATION_NODE_STEPS_MAX;
    let shared =
        devices.iter().filter(|it| it.1 == Availability::Shared).map(|it| it.0.id()).collect();
    let mut search = Search { claims, inventory, shared, picks: Vec::new(), steps_left };
    let is_found = search.satisfy(&choices);
    spend(budget, steps_left - search.steps_left)?;
    let results = claims.iter().enumerate().map(|(index, claim)| {
        let picks: Vec<_> = search.picks.iter().copied().filter(|it| it.0.claim == index).collect();
        result(claim, &picks, node)
    });
    Ok(is_found.then(|| results.collect()))
}

fn spend(budget: &mut u64, cost: u64) -> Result<(), ClaimError> {
    *budget = budget.checked_sub(cost).ok_or(ClaimError::BudgetExhausted)?;
    Ok(())
}

fn candidates<'a>(
    alternative: &'a Alternative,
    on_node: &[(&'a Device, Availability)],
    inventory: &Inventory,
    budget: &mut u64,
) -> Result<Option<Candidates<'a>>, ClaimError> {
    let mut devices = Vec::new();
    for &(device, availability) in on_node {
        let is_usable = alternative.tolerates(device)
            && (matches!(availability, Availability::Free | Availability::Shared)
                || availability == Availability::InUse && alternative.is_admin());
        if (is_usable || alternative.count().is_none())
            && alternative.selects(device, budget)?
            && has_capacity(inventory, device, &[alternative])
        {
            if !is_usable {
                return Ok(None);
            }
            devices.push(device);
        }
    }
    let count = alternative.count().unwrap_or(devices.len());
    let is_enough = (1..=devices.len().min(CLAIM_DEVICES_MAX)).contains(&count);
    Ok(is_enough.then_some(Candidates { alternative, devices, count }))
}

/// Whether the device has enough left for all these requests. Admin access consumes nothing.
fn has_capacity(inventory: &Inventory, device: &Device, requests: &[&Alternative]) -> bool {
    if !device.is_shareable() && requests.iter().all(|it| it.spec.capacity.is_none()) {
        return true;
    }
    let mut total = std::collections::BTreeMap::<&str, i128>::new();
    for request in requests {
        let Some(amounts) = capacity::consumed(&request.spec, &device.spec) else { return false };
        for (name, amount) in amounts.into_iter().filter(|_| !request.is_admin()) {
            let sum = total.entry(name).or_default();
            *sum = sum.saturating_add(amount.nanos());
        }
    }
    total.into_iter().all(|(name, sum)| sum <= inventory.left(device, name))
}

impl<'a> Search<'a> {
    fn satisfy(&mut self, requests: &[Vec<Candidates<'a>>]) -> bool {
        let Some((first, rest)) = requests.split_first() else { return true };
        first.iter().any(|it| self.pick(it.alternative, &it.devices, it.count, rest))
    }

    /// Picks `count` of `devices`, then satisfies the remaining requests.
    fn pick(
        &mut self,
        alternative: &'a Alternative,
        mut devices: &[&'a Device],
        count: usize,
        rest: &[Vec<Candidates<'a>>],
    ) -> bool {
        if count == 0 {
            return self.satisfy(rest);
        }
        while devices.len() >= count
            && self.steps_left > 0
            && let Some((&device, later)) = devices.split_first()
        {
            let capacities = device.spec.capacity.as_ref().filter(|_| device.is_shareable());
            let cost = (1 + self.picks.len()) * (1 + capacities.map_or(0, |it| it.len()));
            self.steps_left = self.steps_left.saturating_sub(cost as u64);
            if self.fits((alternative, device)) {
                self.picks.push((alternative, device));
                if self.pick(alternative, later, count - 1, rest) {
                    return true;
                }
                self.picks.pop();
            }
            devices = later;
        }
        false
    }

    fn fits(&self, pick: Pick<'a>) -> bool {
        let (alternative, device) = pick;
        let conflicts = |(other, taken): &Pick<'_>| {
            taken.id() == device.id()
                && (other.claim == alternative.claim
                    || !other.is_admin() && !alternative.is_admin())
        };
        let of_claim = self.picks.iter().filter(|it| it.0.claim == alternative.claim);
        let spec = self.claims.get(alternative.claim).and_then(|it| spec_of(it));
        let mut constraints = spec.into_iter().flat_map(|it| it.constraints.iter().flatten());
        self.picks.len() < limits::POD_DEVICES_MAX
            && of_claim.count() < CLAIM_DEVICES_MAX
            && if device.is_shareable() {
                self.has_share_for(pick)
            } else {
                !self.picks.iter().any(conflicts)
            }
            && (alternative.is_admin() || self.has_counters_for(device))
            && constraints.all(|constraint| self.satisfies_constraint(constraint, pick))
    }

    fn has_share_for(&self, (alternative, device): Pick<'a>) -> bool {
        let others = self.picks.iter().filter(|it| it.1.id() == device.id()).map(|it| it.0);
        has_capacity(self.inventory, device, &others.chain([alternative]).collect::<Vec<_>>())
    }

    /// A device consumes its counters once, however many share it.
    fn has_counters_for(&self, device: &Device) -> bool {
        if device.consumes.is_empty() || self.shared.contains(&device.id()) {
            return true;
        }
        let mut seen = BTreeSet::new();
        let new: Vec<&Device> = self
            .picks
            .iter()
            .filter(|it| !it.0.is_admin())
            .map(|it| it.1)
            .chain([device])
            .filter(|it| {
                !it.is_shareable() || !self.shared.contains(&it.id()) && seen.insert(it.id())
            })
            .collect();
        device.consumes.keys().all(|key| {
            let amounts = new.iter().filter_map(|it| it.consumes.get(key).copied());
            let needed = amounts.fold(0, i128::saturating_add);
            self.inventory.counters.get(key).is_some_and(|left| needed <= *left)
        })
    }

    fn satisfies_constraint(
        &self,
        constraint: &DeviceConstraint,
        (alternative, device): Pick<'_>,
    ) -> bool {
        let applies = |to: &Alternative| {
            to.claim == alternative.claim && to.is_among(constraint.requests.as_deref())
        };
        let name = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref());
        let Some(name) = name.filter(|_| applies(alternative)) else { return true };
        let (value, must_match) = (device.attribute(name), constraint.match_attribute.is_some());
        let mut others = self.picks.iter().filter(|it| applies(it.0));
        value.is_some() && others.all(|it| (it.1.attribute(name) == value) == must_match)
    }
}

fn result(claim: &ResourceClaim, picks: &[Pick<'_>], node: &Node) -> AllocationResult {
    let results = picks.iter().map(|(alternative, device)| DeviceRequestAllocationResult {
        request: alternative.name.clone(),
        driver: device.driver.clone(),
        pool: device.pool.clone(),
        device: device.spec.name.clone(),
        admin_access: alternative.spec.admin_access,
        tolerations: alternative.spec.tolerations.clone(),
        binding_conditions: device.spec.binding_conditions.clone(),
        binding_failure_conditions: device.spec.binding_failure_conditions.clone(),
        consumed_capacity: device.is_shareable().then(|| {
            let amounts = capacity::consumed(&alternative.spec, &device.spec).into_iter().flatten();
            amounts.map(|(name, it)| (name.to_owned(), Quantity(it.to_string()))).collect()
        }),
        ..DeviceRequestAllocationResult::default()
    });
    let mut chosen: Vec<&Alternative> = picks.iter().map(|pick| pick.0).collect();
    chosen.dedup_by(|one, other| one.name == other.name);
    let from_classes = chosen.iter().flat_map(|alternative| {
        let configs = alternative.class.spec.iter().flat_map(|it| it.config.iter().flatten());
        configs.map(|config| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            requests: Some(vec![alternative.name.clone()]),
            opaque: config.opaque.clone(),
        })
    });
    let own = spec_of(claim).into_iter().flat_map(|devices| devices.config.iter().flatten());
    let own = own.filter(|config| chosen.iter().any(|it| it.is_among(config.requests.as_deref())));
    let from_claim = own.map(|config| DeviceAllocationConfiguration {
        source: "FromClaim".to_owned(),
        requests: config.requests.clone(),
        opaque: config.opaque.clone(),
    });
    let config = Some(from_classes.chain(from_claim).collect());
    AllocationResult {
        devices: Some(DeviceAllocationResult { results: Some(results.collect()), config }),
        node_selector: node_term(picks, node)
            .map(|it| NodeSelector { node_selector_terms: vec![it] }),
        allocation_timestamp: None,
    }
}

/// The nodes that can use all picked devices; `None` for every node.
fn node_term(picks: &[Pick<'_>], node: &Node) -> Option<NodeSelectorTerm> {
    let mut all = NodeSelectorTerm::default();
    if picks.iter().any(|it| it.1.node_name.is_some() || it.1.spec.binds_to_node == Some(true)) {
        let (key, operator) = ("metadata.name".to_owned(), "In".to_owned());
        let requirement =
            NodeSelectorRequirement { key, operator, values: Some(vec![node.name.clone()]) };
        return Some(NodeSelectorTerm { match_fields: Some(vec![requirement]), ..all });
    }
    let selectors = picks.iter().filter_map(|pick| pick.1.node_selector.as_ref());
    for term in selectors.flat_map(|selector| &selector.0.node_selector_terms) {
        for (from, to) in [
            (&term.match_expressions, &mut all.match_expressions),
            (&term.match_fields, &mut all.match_fields),
        ] {
            for requirement in from.iter().flatten() {
                let to = to.get_or_insert_default();
                if !to.contains(requirement) {
                    to.push(requirement.clone());
                }
            }
        }
    }
    (all != NodeSelectorTerm::default()).then_some(all)
}
