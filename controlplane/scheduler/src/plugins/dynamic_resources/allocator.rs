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
use kijabi_client::Key;

use super::capacity;
use super::request::{Alternative, Request, spec_of};
use crate::devices::{Availability, Device, Inventory};
use crate::errors::{AllocationError, ClaimError};
use crate::limits;
use crate::node::Node;

/// The API's limit of `status.allocation.devices.results`.
const CLAIM_DEVICES_MAX: usize = 32;

type Pick<'a> = (&'a Alternative, &'a Device);

/// A device that an alternative could get, or on which one of its selectors fails. Kubernetes
/// evaluates selectors as it goes, so a failure counts only once the search comes to that device.
type Candidate<'a> = (&'a Device, Option<Box<AllocationError>>);

/// The candidates of one alternative, and how many of them it needs.
struct Candidates<'a> {
    alternative: &'a Alternative,
    devices: Vec<Candidate<'a>>,
    count: usize,
    has_failure: bool,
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
/// `budget`.
pub(super) fn allocate(
    claims: &[Arc<ResourceClaim>],
    requests: &[Request],
    inventory: &Inventory,
    node: &Node,
    budget: &mut u64,
) -> Result<Option<Vec<AllocationResult>>, ClaimError> {
    let devices = inventory.on(node);
    let choices = choices(requests, &devices, inventory, budget)?;
    check_sizes(claims, &choices)?;
    let choices: Vec<Vec<_>> = choices
        .into_iter()
        .map(|all| all.into_iter().filter(Candidates::is_worth_trying).collect())
        .collect();
    if choices.iter().any(Vec::is_empty) && !choices.iter().flatten().any(|it| it.has_failure) {
        return Ok(None);
    }
    let steps_left = limits::ALLOCATION_NODE_STEPS_MAX;
    let shared =
        devices.iter().filter(|it| it.1 == Availability::Shared).map(|it| it.0.id()).collect();
    let mut search = Search { claims, inventory, shared, picks: Vec::new(), steps_left };
    let is_found = search.satisfy(&choices);
    let spent = spend(budget, steps_left - search.steps_left);
    let is_found = is_found?;
    spent?;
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

/// The candidates of each alternative, by request.
fn choices<'a>(
    requests: &'a [Request],
    on_node: &[(&'a Device, Availability)],
    inventory: &Inventory,
    budget: &mut u64,
) -> Result<Vec<Vec<Candidates<'a>>>, ClaimError> {
    let mut choices = Vec::new();
    let mut is_hopeless = false;
    for Request(alternatives) in requests {
        let mut all = Vec::new();
        for alternative in alternatives {
            // The search will not get here, but requests for all devices are checked before it.
            let is_moot = is_hopeless && alternative.count().is_some();
            let on_node = if is_moot { &[] } else { on_node };
            spend(budget, on_node.len() as u64)?;
            all.push(Candidates::of(alternative, on_node, inventory, budget)?);
        }
        is_hopeless |= !all.iter().any(Candidates::is_worth_trying);
        choices.push(all);
    }
    Ok(choices)
}

/// Fails if a claim needs too many devices even with its smallest alternatives.
fn check_sizes(
    claims: &[Arc<ResourceClaim>],
    choices: &[Vec<Candidates<'_>>],
) -> Result<(), AllocationError> {
    for (index, claim) in claims.iter().enumerate() {
        let smallest = choices.iter().filter_map(|all| all.iter().min_by_key(|it| it.count));
        let own = smallest.filter(|it| it.alternative.claim == index);
        let count = own.map(|it| it.count).fold(0, usize::saturating_add);
        if count > CLAIM_DEVICES_MAX {
            let claim = Key::of(&**claim);
            return Err(AllocationError::TooManyDevices { claim, count, max: CLAIM_DEVICES_MAX });
        }
    }
    Ok(())
}

impl<'a> Candidates<'a> {
    fn of(
        alternative: &'a Alternative,
        on_node: &[(&'a Device, Availability)],
        inventory: &Inventory,
        budget: &mut u64,
    ) -> Result<Self, ClaimError> {
        let wants_all = alternative.count().is_none();
        let mut devices = Vec::new();
        let mut selected = 0;
        for &(device, availability) in on_node {
            if wants_all && availability == Availability::IncompletePool {
                let request = alternative.title();
                let pool = format!("{}/{}", device.driver, device.pool);
                return Err(AllocationError::IncompletePool { request, pool }.into());
            }
            let is_free = matches!(availability, Availability::Free | Availability::Shared)
                || availability == Availability::InUse && alternative.is_admin();
            if !is_free && !wants_all {
                continue;
            }
            match alternative.selects(device, budget) {
                Ok(true) if has_capacity(inventory, device, &[alternative]) => {
                    selected += 1;
                    if is_free && alternative.tolerates(device) {
                        devices.push((device, None));
                    }
                }
                Ok(_) => {}
                // The selector was cut short, which is no fault of its own.
                Err(_) if *budget == 0 => return Err(ClaimError::BudgetExhausted),
                Err(error) if wants_all => return Err(error.into()),
                Err(error) => devices.push((device, Some(Box::new(error)))),
            }
        }
        let count = alternative.count().unwrap_or(selected);
        let has_failure = devices.iter().any(|it| it.1.is_some());
        Ok(Self { alternative, devices, count, has_failure })
    }

    fn is_worth_trying(&self) -> bool {
        (1..=CLAIM_DEVICES_MAX).contains(&self.count)
            && (self.devices.len() >= self.count || self.has_failure)
    }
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
    fn satisfy(&mut self, requests: &[Vec<Candidates<'a>>]) -> Result<bool, AllocationError> {
        let Some((first, rest)) = requests.split_first() else { return Ok(true) };
        for candidates in first {
            if self.pick(candidates, &candidates.devices, candidates.count, rest)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Picks `count` of `devices`, then satisfies the remaining requests.
    fn pick(
        &mut self,
        candidates: &Candidates<'a>,
        mut devices: &[Candidate<'a>],
        count: usize,
        rest: &[Vec<Candidates<'a>>],
    ) -> Result<bool, AllocationError> {
        if count == 0 {
            return self.satisfy(rest);
        }
        let alternative = candidates.alternative;
        while (devices.len() >= count || candidates.has_failure)
            && self.steps_left > 0
            && let Some((&(device, ref failure), later)) = devices.split_first()
        {
            devices = later;
            let capacities = device.spec.capacity.as_ref().filter(|_| device.is_shareable());
            let cost = (1 + self.picks.len()) * (1 + capacities.map_or(0, |it| it.len()));
            self.steps_left = self.steps_left.saturating_sub(cost as u64);
            let pick = (alternative, device);
            if self.is_taken(pick) {
                continue;
            }
            if let Some(failure) = failure {
                return Err((**failure).clone());
            }
            if !self.has_room_for(pick) {
                continue;
            }
            if self.satisfies_constraints(pick) {
                self.picks.push(pick);
                if self.pick(candidates, later, count - 1, rest)? {
                    return Ok(true);
                }
                self.picks.pop();
            } else if alternative.count().is_none() {
                let device = device.id().join("/");
                return Err(AllocationError::Constraint { request: alternative.title(), device });
            }
        }
        Ok(false)
    }

    /// Whether an earlier pick has the device for itself.
    fn is_taken(&self, (alternative, device): Pick<'a>) -> bool {
        let conflicts = |(other, taken): &Pick<'_>| {
            taken.id() == device.id()
                && (other.claim == alternative.claim
                    || !other.is_admin() && !alternative.is_admin())
        };
        !device.is_shareable() && self.picks.iter().any(conflicts)
    }

    fn has_room_for(&self, pick: Pick<'a>) -> bool {
        let (alternative, device) = pick;
        let of_claim = self.picks.iter().filter(|it| it.0.claim == alternative.claim);
        self.picks.len() < limits::POD_DEVICES_MAX
            && of_claim.count() < CLAIM_DEVICES_MAX
            && (!device.is_shareable() || self.has_share_for(pick))
            && (alternative.is_admin() || self.has_counters_for(device))
    }

    fn satisfies_constraints(&self, pick: Pick<'a>) -> bool {
        let spec = self.claims.get(pick.0.claim).and_then(|it| spec_of(it));
        let mut constraints = spec.into_iter().flat_map(|it| it.constraints.iter().flatten());
        constraints.all(|constraint| self.satisfies_constraint(constraint, pick))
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
