//! Resource vectors and a pod's effective requests.
//!
//! CPU is in millicores and everything else in whole units. Fractions round up.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kijabi_client::quantity::{millis, whole};

/// The request assumed for scoring when a container names none (kube-scheduler's values).
const DEFAULT_CPU_MILLIS: i64 = 100;
const DEFAULT_MEMORY_BYTES: i64 = 200 * 1024 * 1024;

type Amounts = BTreeMap<String, Quantity>;

/// A pod's requests or a node's allocatable resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU in millicores.
    pub(crate) cpu_millis: i64,
    /// Bytes of memory.
    pub(crate) memory_bytes: i64,
    /// Bytes of ephemeral storage.
    pub(crate) ephemeral_bytes: i64,
    /// Pods (only nodes have this).
    pub pods: i64,
    /// All others by name: extended resources and huge pages. Sorted by name.
    pub scalars: Vec<(Arc<str>, i64)>,
}

/// A resource name, resolved once for lookups on many nodes.
#[derive(Debug)]
pub(crate) enum Resource {
    Cpu,
    Memory,
    Ephemeral,
    Scalar(Box<str>),
}

impl Resource {
    pub(crate) fn named(name: &str) -> Self {
        match name {
            "cpu" => Self::Cpu,
            "memory" => Self::Memory,
            "ephemeral-storage" => Self::Ephemeral,
            name => Self::Scalar(name.into()),
        }
    }

    #[inline]
    pub(crate) fn of(&self, resources: &Resources) -> i64 {
        match self {
            Self::Cpu => resources.cpu_millis,
            Self::Memory => resources.memory_bytes,
            Self::Ephemeral => resources.ephemeral_bytes,
            Self::Scalar(name) => resources.scalar(name),
        }
    }
}

impl Resources {
    /// The sum of a resource map.
    pub(crate) fn from_amounts(amounts: Option<&Amounts>) -> Self {
        let mut sum = Self::default();
        for (name, quantity) in amounts.into_iter().flatten() {
            match name.as_str() {
                "cpu" => sum.cpu_millis = millis(quantity),
                "memory" => sum.memory_bytes = whole(quantity),
                "ephemeral-storage" => sum.ephemeral_bytes = whole(quantity),
                "pods" => sum.pods = whole(quantity),
                name => sum.scalars.push((Arc::from(name), whole(quantity))),
            }
        }
        sum
    }

    /// How much there is of the scalar `name`.
    pub(crate) fn scalar(&self, name: &str) -> i64 {
        self.scalars
            .binary_search_by(|(known, _)| known.as_ref().cmp(name))
            .map_or(0, |at| self.scalars[at].1)
    }

    /// The amount of any resource by name; cpu in thousandths.
    pub fn amount(&self, name: &str) -> i64 {
        Resource::named(name).of(self)
    }

    /// Whether a resource takes part in the scores of a pod with these requests: extended resources
    /// only do if the pod requests them.
    pub(crate) fn scores_on(&self, name: &str) -> bool {
        matches!(name, "cpu" | "memory" | "ephemeral-storage") || self.scalar(name) > 0
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        self.merge(other, i64::saturating_add);
    }

    /// Subtracts `other`.
    pub(crate) fn subtract(&mut self, other: &Self) {
        self.merge(other, i64::saturating_sub);
    }

    /// Raises each amount to at least `other`'s.
    pub(crate) fn raise_to(&mut self, other: &Self) {
        self.merge(other, i64::max);
    }

    fn merge(&mut self, other: &Self, with: fn(i64, i64) -> i64) {
        self.cpu_millis = with(self.cpu_millis, other.cpu_millis);
        self.memory_bytes = with(self.memory_bytes, other.memory_bytes);
        self.ephemeral_bytes = with(self.ephemeral_bytes, other.ephemeral_bytes);
        for (name, amount) in &other.scalars {
            match self.scalars.binary_search_by(|(known, _)| known.cmp(name)) {
                Ok(at) => self.scalars[at].1 = with(self.scalars[at].1, *amount),
                Err(at) => self.scalars.insert(at, (name.clone(), with(0, *amount))),
            }
        }
    }

    /// Whether nothing is requested.
    pub(crate) fn is_nothing(&self) -> bool {
        self.cpu_millis == 0
            && self.memory_bytes == 0
            && self.ephemeral_bytes == 0
            && self.scalars.iter().all(|(_, amount)| *amount == 0)
    }
}

/// A pod's effective requests, or what it still holds while a resize is pending (KEP-1287).
pub(crate) fn requests_of(pod: &Pod) -> Resources {
    let mut requests =
        pod.spec.as_ref().map(|spec| effective(spec, requests_of_container)).unwrap_or_default();
    let mut held = Resources::default();
    for amounts in actuated(pod) {
        held.add(&Resources::from_amounts(Some(amounts)));
    }
    requests.raise_to(&held);
    requests
}

fn actuated(pod: &Pod) -> impl Iterator<Item = &Amounts> {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    statuses.filter_map(|one| one.resources.as_ref()?.requests.as_ref())
}

/// A pod's requests for scoring, with defaults for missing ones.
pub(crate) fn scored_requests_of(pod: &Pod) -> Resources {
    pod.spec.as_ref().map(|spec| effective(spec, scored_of_container)).unwrap_or_default()
}

/// One container's request for one extended resource.
#[derive(Clone, Debug)]
pub(crate) struct ExtendedRequest {
    pub(crate) resource: String,
    pub(crate) count: i64,
    pub(crate) container: String,
    /// The index of the container, init containers first, and of the resource among its requests.
    pub(crate) position: (usize, usize),
    /// Whether the container ends before the next one starts.
    pub(crate) is_init: bool,
}

/// The extended resource requests of an unscheduled pod.
pub(crate) fn extended_requests(spec: &PodSpec) -> Box<[ExtendedRequest]> {
    let (init, mut all) = (spec.init_containers.as_deref().unwrap_or_default(), Vec::new());
    let waits = spec.node_name.as_deref().is_none_or(str::is_empty);
    for (at, container) in init.iter().chain(&spec.containers).enumerate().filter(|_| waits) {
        let requests = container.resources.iter().flat_map(|it| it.requests.iter().flatten());
        let extended = requests.enumerate().filter(|(_, it)| it.0.contains('/') && whole(it.1) > 0);
        all.extend(extended.map(|(index, (resource, count))| ExtendedRequest {
            resource: resource.clone(),
            count: whole(count),
            container: container.name.clone(),
            position: (at, index),
            is_init: at < init.len() && container.restart_policy.as_deref() != Some("Always"),
        }));
    }
    all.into()
}

fn requests_of_container(container: &Container) -> Resources {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    Resources::from_amounts(requests)
}

fn scored_of_container(container: &Container) -> Resources {
    let named = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let has = |name: &str| named.is_some_and(|named| named.contains_key(name));
    let mut requests = requests_of_container(container);
    if !has("cpu") {
        requests.cpu_millis = DEFAULT_CPU_MILLIS;
    }
    if !has("memory") {
        requests.memory_bytes = DEFAULT_MEMORY_BYTES;
    }
    requests
}

/// The most a pod uses at any time: its containers and sidecars together, or an init container
/// beside the sidecars started before it, whichever is more; then the overhead of its runtime.
fn effective(spec: &PodSpec, of: fn(&Container) -> Resources) -> Resources {
    let mut running = Resources::default();
    for container in &spec.containers {
        running.add(&of(container));
    }
    let mut sidecars = Resources::default();
    let mut starting = Resources::default();
    for container in spec.init_containers.iter().flatten() {
        let mut now = of(container);
        if container.restart_policy.as_deref() == Some("Always") {
            running.add(&now);
            sidecars.add(&now);
            now = sidecars.clone();
        } else {
            now.add(&sidecars);
        }
        starting.raise_to(&now);
    }
    running.raise_to(&starting);
    let whole_pod = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    override_with(&mut running, whole_pod);
    running.add(&Resources::from_amounts(spec.overhead.as_ref()));
    running
}

/// Pod-level requests override the containers' total.
fn override_with(running: &mut Resources, whole_pod: Option<&Amounts>) {
    let Some(amounts) = whole_pod else { return };
    let asked = Resources::from_amounts(Some(amounts));
    if amounts.contains_key("cpu") {
        running.cpu_millis = asked.cpu_millis;
    }
    if amounts.contains_key("memory") {
        running.memory_bytes = asked.memory_bytes;
    }
    for (name, amount) in asked.scalars {
        match running.scalars.binary_search_by(|(known, _)| known.cmp(&name)) {
            Ok(at) => running.scalars[at].1 = amount,
            Err(at) => running.scalars.insert(at, (name, amount)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(json!({ "spec": spec })).unwrap()
    }

    fn asks(cpu: &str) -> serde_json::Value {
        json!({"name": "c", "resources": {"requests": {"cpu": cpu}}})
    }

    #[test]
    fn init_containers_sidecars_and_overhead() {
        let mut sidecar = asks("300m");
        sidecar["restartPolicy"] = json!("Always");
        let table = [
            (json!({"containers": [asks("1"), asks("2")]}), 3_000),
            (json!({"containers": [asks("1")], "initContainers": [asks("4"), asks("2")]}), 4_000),
            (json!({"containers": [asks("1")], "initContainers": [sidecar, asks("2")]}), 2_300),
            (json!({"containers": [asks("2")], "initContainers": [asks("2"), sidecar]}), 2_300),
            (json!({"containers": [asks("1")], "overhead": {"cpu": "250m"}}), 1_250),
            (json!({"containers": [asks("1")], "resources": {"requests": {"cpu": "5"}}}), 5_000),
        ];
        for (spec, cpu_millis) in table {
            assert_eq!(requests_of(&pod(spec.clone())).cpu_millis, cpu_millis, "{spec}");
        }
    }

    #[test]
    fn a_container_that_asks_for_nothing_still_counts_in_scores() {
        let pod = pod(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
        assert!(requests_of(&pod).is_nothing());
        assert_eq!(scored_requests_of(&pod).cpu_millis, 200);
        assert_eq!(scored_requests_of(&pod).memory_bytes, 2 * DEFAULT_MEMORY_BYTES);
    }

    #[test]
    fn scalars_add_and_subtract_by_name() {
        let gpus = |count: i64| Resources {
            scalars: vec![(Arc::from("example.com/gpu"), count)],
            ..Resources::default()
        };
        let mut sum = gpus(2);
        sum.add(&gpus(3));
        sum.subtract(&gpus(1));
        assert_eq!((sum.scalar("example.com/gpu"), sum.scalar("other")), (4, 0));
    }

    #[test]
    fn a_pod_that_shrinks_holds_its_room_until_the_node_has_resized_it() {
        let [old, new] = ["2", "1"].map(|cpu| {
let mut pod = crate::testing::pod_object("p", serde_json::json!({"cpu": "1"}));
let status = serde_json::json!({"containerStatuses": [{"resources": {"requests": {"cpu": cpu}}}]});
pod.status = serde_json::from_value(status).unwrap(); pod });
        assert_eq!((requests_of(&old).cpu_millis, requests_of(&new).cpu_millis), (2_000, 1_000));
    }
}
