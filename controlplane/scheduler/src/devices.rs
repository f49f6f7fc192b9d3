//! Published devices, and which of them are in use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ContainerExtendedResourceRequest, Node as ApiNode, NodeSelector as ApiNodeSelector,
};
use k8s_openapi::api::resource::v1::{
    self as api, AllocationResult, Counter, DeviceAttribute, DeviceClass,
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use kijabi_cel::DeviceInput;
use kijabi_client::Key;
use kijabi_client::node_selector::NodeSelector;
use kijabi_client::quantity::parse_nanos;
use kijabi_client::resource_claims::{allocation_of, is_tainted_by};
use kijabi_model::version::Level;

use crate::node::Node;

/// Amounts, in billionths, by driver, pool, counter set and counter (KEP-4815).
pub(crate) type Counters = BTreeMap<[String; 4], i128>;

/// The allocations of each device, by share ID. An exclusive one has none.
type InUse<'a> =
    BTreeMap<[&'a str; 3], BTreeMap<Option<&'a str>, &'a DeviceRequestAllocationResult>>;

/// Every class offers the extended resource of this prefix and its name.
const CLASS_RESOURCE: &str = "deviceclass.resource.kubernetes.io/";

/// The version from which API servers and nodes know the claim for a pod's extended resources.
pub(crate) const EXTENDED_RESOURCES_SINCE: Level = Level::new(37);

/// The scheduler's view of `resource.k8s.io`.
#[derive(Debug, Default)]
pub struct Devices {
    pub(crate) claims: BTreeMap<Key, Arc<ResourceClaim>>,
    pub(crate) classes: BTreeMap<Key, Arc<DeviceClass>>,
    slices: BTreeMap<Key, Arc<Slice>>,
    rules: BTreeMap<Key, Arc<DeviceTaintRule>>,
    /// The name of the class behind each extended resource.
    resources: BTreeMap<String, String>,
    /// Set while the cluster's API level would drop a pod's `extendedResourceClaimStatus`.
    pub(crate) ignores_extended_resources: bool,
    /// The nodes that would start a pod without the devices of that claim.
    pub(crate) older_nodes: BTreeSet<String>,
    /// Decisions that are being written to the API, by pod uid.
    pub(crate) assumed: BTreeMap<String, Vec<Assignment>>,
}

/// A claim as it was when its pod was scheduled, and the allocation that the decision relies on.
#[derive(Clone, Debug)]
pub(crate) struct Assignment {
    pub(crate) claim: Arc<ResourceClaim>,
    pub(crate) allocation: AllocationResult,
    /// Not empty for the claim of extended resources, which is still to be created.
    pub(crate) mappings: Vec<ContainerExtendedResourceRequest>,
}

#[derive(Clone, Debug)]
struct Slice {
    object: Arc<ResourceSlice>,
    devices: Vec<Arc<Device>>,
}

/// One device, compiled.
#[derive(Clone, Debug)]
pub(crate) struct Device {
    pub(crate) driver: String,
    pub(crate) pool: String,
    pub(crate) spec: api::Device,
    pub(crate) input: DeviceInput,
    pub(crate) node_name: Option<String>,
    pub(crate) node_selector: Option<(ApiNodeSelector, NodeSelector)>,
    pub(crate) consumes: Counters,
    /// From DeviceTaintRules.
    pub(crate) rule_taints: Vec<DeviceTaint>,
}

/// Whether a device can be allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    Free,
    /// Others have shares of it, and its counters are consumed already.
    Shared,
    InUse,
    /// Its driver has not published all slices of its pool yet.
    IncompletePool,
}

/// The devices of each pool's latest generation at one moment.
#[derive(Default)]
pub(crate) struct Inventory {
    /// By node name; under the empty name those that are not local to one node.
    devices: BTreeMap<String, Vec<(Arc<Device>, Availability)>>,
    /// What allocated devices have left of the shared counters.
    pub(crate) counters: Counters,
    /// What shares have consumed, by driver, pool, device and capacity.
    consumed: Counters,
}

impl Devices {
    /// Records a claim, unless a later version that the scheduler wrote itself is known already.
    pub(crate) fn set_claim(&mut self, key: Key, claim: Option<Arc<ResourceClaim>>) {
        let version = |claim: &ResourceClaim| {
            claim.metadata.resource_version.as_ref().and_then(|it| it.parse::<u64>().ok())
        };
        match claim {
            Some(new) if self.claims.get(&key).is_some_and(|old| version(old) > version(&new)) => {}
            Some(new) => drop(self.claims.insert(key, new)),
            None => drop(self.claims.remove(&key)),
        }
    }

    /// Records a class, or its deletion.
    pub fn set_class(&mut self, key: Key, class: Option<Arc<DeviceClass>>) {
        self.classes.remove(&key);
        self.classes.extend(class.map(|class| (key, class)));
        // Of classes with the same resource the newest wins, then the first by name.
        let mut all: Vec<_> = self.classes.iter().collect();
        all.sort_by_key(|&(key, class)| (&class.metadata.creation_timestamp, Reverse(key)));
        self.resources.clear();
        for (Key { name, .. }, class) in all {
            let explicit = class.spec.as_ref().and_then(|it| it.extended_resource_name.clone());
            for resource in explicit.into_iter().chain([format!("{CLASS_RESOURCE}{name}")]) {
                self.resources.insert(resource, name.clone());
            }
        }
    }

    /// The class whose devices count as this extended resource.
    pub fn class_for(&self, resource: &str) -> Option<&String> {
        self.resources.get(resource).filter(|_| !self.ignores_extended_resources)
    }

    /// Records a node's version. Returns whether the change can affect scheduling.
    pub(crate) fn set_node(&mut self, node: &ApiNode) -> bool {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let info = node.status.as_ref().and_then(|it| it.node_info.as_ref());
        match info.and_then(|it| Level::parse(&it.kubelet_version)) {
            Some(level) if level < EXTENDED_RESOURCES_SINCE => {
                self.older_nodes.insert(name.to_owned())
            }
            _ => self.older_nodes.remove(name),
        }
    }

    /// Records a rule, or its deletion.
    pub(crate) fn set_rule(&mut self, key: Key, rule: Option<Arc<DeviceTaintRule>>) {
        let old = self.rules.remove(&key);
        self.rules.extend(rule.clone().map(|rule| (key, rule)));
        if old.as_ref().map(|it| &it.spec) == rule.as_ref().map(|it| &it.spec) {
            return;
        }
        for device in self.slices.values_mut().flat_map(|it| &mut Arc::make_mut(it).devices) {
            if old.iter().chain(&rule).any(|it| is_tainted_by(it, device.id())) {
                Arc::make_mut(device).apply(&self.rules);
            }
        }
    }

    /// Records a slice, or its deletion.
    pub(crate) fn set_slice(&mut self, key: Key, slice: Option<Arc<ResourceSlice>>) {
        self.slices.remove(&key);
        if let Some(object) = slice {
            let devices = object.spec.devices.iter().flatten().map(|spec| {
                let mut device = Device::new(&object, spec);
                device.apply(&self.rules);
                Arc::new(device)
            });
            let devices = devices.collect();
            self.slices.insert(key, Arc::new(Slice { object, devices }));
        }
    }

    /// Whether a pod that uses the claim is being bound.
    pub(crate) fn is_assumed(&self, claim: &ResourceClaim) -> bool {
        self.assumed.values().flatten().any(|one| one.claim.metadata.uid == claim.metadata.uid)
    }

    fn in_use(&self) -> InUse<'_> {
        let assumed = self.assumed.values().flatten().map(|one| &one.allocation);
        let stored = self.claims.values().filter_map(|claim| allocation_of(claim));
        let results = stored.chain(assumed).filter_map(|it| it.devices.as_ref()?.results.as_ref());
        // An allocation that is both stored and assumed counts once.
        let mut all = InUse::new();
        for it in results.flatten().filter(|result| result.admin_access != Some(true)) {
            all.entry([&it.driver, &it.pool, &it.device])
                .or_default()
                .insert(it.share_id.as_deref(), it);
        }
        all
    }

    pub(crate) fn inventory(&self) -> Inventory {
        let mut pools: BTreeMap<_, Vec<&Slice>> = BTreeMap::new();
        for slice in self.slices.values() {
            let spec = &slice.object.spec;
            pools.entry((&spec.driver, &spec.pool.name)).or_default().push(slice);
        }
        let (in_use, mut inventory) = (self.in_use(), Inventory::default());
        let mut pools: Vec<_> = pools.into_values().collect();
        // Devices that are ready at once come first.
        pools.sort_by_cached_key(|slices| {
            slices.iter().flat_map(|it| &it.devices).any(|it| it.spec.binding_conditions.is_some())
        });
        for mut slices in pools {
            let latest = slices.iter().map(|slice| slice.object.spec.pool.generation).max();
            slices.retain(|slice| Some(slice.object.spec.pool.generation) == latest);
            for slice in &slices {
                let expected = usize::try_from(slice.object.spec.pool.resource_slice_count);
                inventory.add(slice, expected == Ok(slices.len()), &in_use);
            }
        }
        inventory
    }
}

impl Inventory {
    fn add(&mut self, slice: &Slice, is_complete: bool, in_use: &InUse<'_>) {
        for set in slice.object.spec.shared_counters.iter().flatten() {
            add_counters(&mut self.counters, &counters(&slice.object, &set.name, &set.counters), 1);
        }
        for device in &slice.devices {
            let availability = if !is_complete {
                Availability::IncompletePool
            } else if let Some(shares) = in_use.get(&device.id()) {
                add_counters(&mut self.counters, &device.consumes, -1);
                for (name, amount) in
                    shares.values().flat_map(|it| it.consumed_capacity.iter().flatten())
                {
                    let total = self.consumed.entry(device.capacity_key(name)).or_default();
                    *total = total.saturating_add(parse_nanos(&amount.0).unwrap_or(0));
                }
                let is_shared = device.is_shareable() && !shares.contains_key(&None);
                if is_shared { Availability::Shared } else { Availability::InUse }
            } else {
                Availability::Free
            };
            let node = device.node_name.clone().unwrap_or_default();
            self.devices.entry(node).or_default().push((device.clone(), availability));
        }
    }

    /// What allocated shares have left of one capacity of a device, in billionths.
    pub(crate) fn left(&self, device: &Device, name: &str) -> i128 {
        let all = device.spec.capacity.as_ref().and_then(|it| parse_nanos(&it.get(name)?.value.0));
        let consumed = self.consumed.get(&device.capacity_key(name));
        all.unwrap_or(0).saturating_sub(consumed.copied().unwrap_or(0))
    }

    /// The devices that a node can use, its own first.
    pub(crate) fn on(&self, node: &Node) -> Vec<(&Device, Availability)> {
        let lists = [&*node.name, ""].into_iter().filter_map(|name| self.devices.get(name));
        let reachable = lists.flatten().filter(|(device, _)| {
            device.node_selector.as_ref().is_none_or(|it| it.1.matches(&node.name, &node.labels))
        });
        reachable.map(|(device, availability)| (&**device, *availability)).collect()
    }
}

impl Device {
    fn new(slice: &ResourceSlice, spec: &api::Device) -> Self {
        let json = serde_json::to_value(spec).unwrap_or_default();
        let selector = spec.node_selector.as_ref().or(slice.spec.node_selector.as_ref());
        let sets = spec.consumes_counters.iter().flatten();
        Self {
            driver: slice.spec.driver.clone(),
            pool: slice.spec.pool.name.clone(),
            input: DeviceInput::new(&slice.spec.driver, &json),
            node_name: spec.node_name.as_ref().or(slice.spec.node_name.as_ref()).cloned(),
            node_selector: selector.map(|it| (it.clone(), NodeSelector::compile(it))),
            consumes: sets.flat_map(|it| counters(slice, &it.counter_set, &it.counters)).collect(),
            spec: spec.clone(),
            rule_taints: Vec::new(),
        }
    }

    fn apply(&mut self, rules: &BTreeMap<Key, Arc<DeviceTaintRule>>) {
        let own = rules.values().filter(|rule| is_tainted_by(rule, self.id()));
        self.rule_taints = own.map(|rule| rule.spec.taint.clone()).collect();
    }

    fn capacity_key(&self, name: &str) -> [String; 4] {
        [&*self.driver, &*self.pool, &*self.spec.name, name].map(str::to_owned)
    }

    pub(crate) fn is_shareable(&self) -> bool {
        self.spec.allow_multiple_allocations == Some(true)
    }

    pub(crate) fn id(&self) -> [&str; 3] {
        [&self.driver, &self.pool, &self.spec.name]
    }

    /// An attribute by `domain/name`. The driver may leave out its own domain.
    pub(crate) fn attribute(&self, name: &str) -> Option<&DeviceAttribute> {
        let all = self.spec.attributes.as_ref()?;
        all.get(name).or_else(|| all.get(name.strip_prefix(&self.driver)?.strip_prefix('/')?))
    }
}

fn counters(slice: &ResourceSlice, set: &str, values: &BTreeMap<String, Counter>) -> Counters {
    let entries = values.iter().map(|(name, counter)| {
        let key = [&*slice.spec.driver, &*slice.spec.pool.name, set, name.as_str()];
        (key.map(str::to_owned), parse_nanos(&counter.value.0).unwrap_or(0))
    });
    entries.collect()
}

fn add_counters(totals: &mut Counters, amounts: &Counters, sign: i128) {
    for (key, amount) in amounts {
        let total = totals.entry(key.clone()).or_default();
        *total = total.saturating_add(amount.saturating_mul(sign));
    }
}
