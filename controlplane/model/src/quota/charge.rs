//! Computes the quota usage of one object, like Kubernetes' quota evaluators.
//!
//! `pods` counts only non-terminal pods, whereas `count/pods` counts all.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{Amounts, amounts};
use crate::look::Look;
use crate::pod_resources::qos_class;
use crate::pod_resources::{amount, held_spec, whole_pod};
use crate::quantity::{Format, Quantity};

const OF_STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
pub(super) const OF_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// The prefix of the implicit extended resource of each DeviceClass.
pub(super) const OF_ANY_CLASS: &str = "deviceclass.resource.kubernetes.io/";
const RESOURCE_CLAIMS: &str = "count/resourceclaims.resource.k8s.io";
/// What a request for all devices is charged: the most that a claim can get.
const ALL_DEVICES: i64 = 32;
/// Resources that every container must specify if a quota limits them.
const MUST_SPECIFY: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// How objects of a resource are counted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sort {
    /// By requests and limits.
    Pod,
    /// By node ports and load balancers.
    Service,
    /// By storage.
    Claim,
    /// By devices of each class.
    ResourceClaim,
    /// By object count under this name, and for some core resources also under the plain plural.
    Other(String, Option<String>),
}

/// The quota usage of one object.
#[derive(Clone, Debug)]
pub struct Charge {
    /// How it is counted.
    pub sort: Sort,
    /// The usage by resource name.
    pub usage: Amounts,
    pub(super) pod: Option<PodFacts>,
    /// The VolumeAttributesClasses that a claim has or asks for.
    pub(super) attributes_classes: Vec<String>,
}

/// The properties of a pod that scopes and constraints depend on.
#[derive(Clone, Debug)]
pub(super) struct PodFacts {
    pub(super) has_deadline: bool,
    pub(super) is_best_effort: bool,
    pub(super) has_cross_namespace_affinity: bool,
    pub(super) priority_class: Option<String>,
    /// For each resource, the containers that do not specify it.
    unspecified: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Sort {
    /// How the objects of a resource are counted.
    pub fn of(group: &str, plural: &str) -> Self {
        match (group, plural) {
            ("", "pods") => Self::Pod,
            ("", "services") => Self::Service,
            ("", "persistentvolumeclaims") => Self::Claim,
            ("resource.k8s.io", "resourceclaims") => Self::ResourceClaim,
            ("", _) => {
                let old = ["configmaps", "resourcequotas", "replicationcontrollers", "secrets"];
                let alias = old.contains(&plural).then(|| plural.to_owned());
                Self::Other(format!("count/{plural}"), alias)
            }
            _ => Self::Other(format!("count/{plural}.{group}"), None),
        }
    }

    /// Whether such objects consume the quota resource `name`.
    pub fn counts(&self, name: &str) -> bool {
        match self {
            Self::Pod => {
                let plain = name.strip_prefix("requests.").unwrap_or(name);
                let of_limits = name.strip_prefix("limits.").unwrap_or(plain);
                matches!(name, "pods" | "count/pods")
                    || COMPUTE.contains(&of_limits)
                    || plain.starts_with("hugepages-")
                    || (name.starts_with("requests.") && is_extended(name))
            }
            Self::Service => matches!(
                name,
                "services" | "count/services" | "services.nodeports" | "services.loadbalancers"
            ),
            Self::Claim => {
                let plain = name.split_once(OF_STORAGE_CLASS).map_or(name, |(_, plain)| plain);
                name == "count/persistentvolumeclaims"
                    || matches!(plain, "persistentvolumeclaims" | "requests.storage")
            }
            Self::ResourceClaim => {
                name == RESOURCE_CLAIMS
                    || name.ends_with(OF_DEVICE_CLASS)
                    || name.starts_with("requests.") && is_extended(name)
            }
            Self::Other(count, alias) => name == count || alias.as_deref() == Some(name),
        }
    }
}

/// Whether a resource is neither Kubernetes' own nor counted as an object.
fn is_extended(name: &str) -> bool {
    name.contains('/')
        && (!name.contains("kubernetes.io/") || name.contains(OF_ANY_CLASS))
        && !name.contains(OF_STORAGE_CLASS)
}

fn one() -> Quantity {
    Quantity::from_units(1, Format::Decimal)
}

/// A request with alternatives is charged the largest of them in each class.
fn of_resource_claim(claim: &Value) -> Amounts {
    let mut usage = Amounts::from([(RESOURCE_CLAIMS.to_owned(), one())]);
    for request in claim["spec"]["devices"].list("requests") {
        let mut largest = Amounts::new();
        for exact in request.list("firstAvailable").iter().chain(request.get("exactly")) {
            let count = exact.int_opt("count").unwrap_or(ALL_DEVICES);
            let count = Quantity::from_units(count, Format::Decimal);
            let name = format!("{}{OF_DEVICE_CLASS}", exact.text("deviceClassName"));
            if largest.get(&name) < Some(&count) {
                largest.insert(name, count);
            }
        }
        usage = super::sum(&usage, &largest);
    }
    usage
}

fn attributes_classes(claim: &Value) -> Vec<String> {
    let names = [
        claim["spec"].text("volumeAttributesClassName"),
        claim["status"].text("currentVolumeAttributesClassName"),
        claim["status"]["modifyVolumeStatus"].text("targetVolumeAttributesClassName"),
    ];
    names.into_iter().filter(|it| !it.is_empty()).map(str::to_owned).collect()
}

impl Charge {
    /// The usage of an object at `now`.
    pub fn of(group: &str, plural: &str, object: &Value, now: Timestamp) -> Self {
        let sort = Sort::of(group, plural);
        let (usage, pod) = match &sort {
            Sort::Pod => (of_pod(object, now), Some(PodFacts::of(object.get_or_null("spec")))),
            Sort::Service => (of_service(object.get_or_null("spec")), None),
            Sort::Claim => (of_claim(object), None),
            Sort::ResourceClaim => (of_resource_claim(object), None),
            Sort::Other(count, alias) => {
                let names = [Some(count), alias.as_ref()].into_iter().flatten();
                (names.map(|name| (name.clone(), one())).collect(), None)
            }
        };
        let attributes_classes =
            if sort == Sort::Claim { attributes_classes(object) } else { Vec::new() };
        Self { sort, usage, pod, attributes_classes }
    }

    /// The error for limited resources that some container does not specify.
    pub(super) fn missing_constraints(&self, names: &[&str]) -> Option<String> {
        let unspecified = &self.pod.as_ref()?.unspecified;
        let lacking = unspecified.iter().filter(|(name, _)| names.contains(*name));
        let lacking: Vec<String> = lacking
            .map(|(name, containers)| {
                let containers: Vec<&str> = containers.iter().map(String::as_str).collect();
                format!("{name} for: {}", containers.join(","))
            })
            .collect();
        (!lacking.is_empty()).then(|| format!("must specify {}", lacking.join("; ")))
    }

    /// The increase in usage over `before`.
    pub(super) fn increase_over(&self, before: Option<&Self>) -> Amounts {
        let had = |name: &String| before.and_then(|one| one.usage.get(name)).copied();
        let each = self.usage.iter().map(|(name, amount)| {
            (name.clone(), had(name).map_or(*amount, |had| amount.minus(had)))
        });
        each.filter(|(_, amount)| amount.sign() > 0).collect()
    }
}

fn of_pod(pod: &Value, now: Timestamp) -> Amounts {
    let mut usage = Amounts::from([("count/pods".to_owned(), one())]);
    if has_ended(pod, now) {
        return usage;
    }
    usage.insert("pods".into(), one());
    let held = held_spec(pod);
    let spec = held.as_ref().unwrap_or(pod.get_or_null("spec"));
    let overhead = amounts(spec.get_or_null("overhead"));
    let requests = super::sum(&whole_pod(spec, "requests"), &overhead);
    let mut limits = whole_pod(spec, "limits");
    for (name, limit) in limits.iter_mut().filter(|(_, limit)| !limit.is_zero()) {
        *limit = overhead.get(name).map_or(*limit, |more| limit.plus(*more));
    }
    for (name, amount) in requests {
        let is_compute = COMPUTE.contains(&name.as_str());
        if is_compute || name.starts_with("hugepages-") {
            usage.insert(name.clone(), amount);
            usage.insert(format!("requests.{name}"), amount);
        } else if is_extended(&name) {
            usage.insert(format!("requests.{name}"), amount);
        }
    }
    let computes = limits.into_iter().filter(|(name, _)| COMPUTE.contains(&name.as_str()));
    usage.extend(computes.map(|(name, amount)| (format!("limits.{name}"), amount)));
    usage
}

/// A pod that has ended, or should have by now, uses nothing.
fn has_ended(pod: &Value, now: Timestamp) -> bool {
    let metadata = pod.get_or_null("metadata");
    let deleted: Option<Timestamp> = metadata.text("deletionTimestamp").parse().ok();
    let grace = metadata.int_opt("deletionGracePeriodSeconds").map(SignedDuration::from_secs);
    let is_overdue = deleted
        .zip(grace)
        .and_then(|(at, grace)| at.checked_add(grace).ok())
        .is_some_and(|end| now > end);
    matches!(pod.get_or_null("status").text("phase"), "Failed" | "Succeeded") || is_overdue
}

fn of_service(spec: &Value) -> Amounts {
    let ports = spec.list("ports");
    let count = |number: usize| Quantity::from_units(number as i64, Format::Decimal);
    let (node_ports, balancers) = match spec.text("type") {
        "NodePort" => (count(ports.len()), Quantity::ZERO),
        // Only explicitly requested node ports count.
        "LoadBalancer" if spec.get("allocateLoadBalancerNodePorts") == Some(&false.into()) => {
            (count(ports.iter().filter(|port| port.int("nodePort") != 0).count()), one())
        }
        "LoadBalancer" => (count(ports.len()), one()),
        _ => (Quantity::ZERO, Quantity::ZERO),
    };
    let all = [
        ("count/services", one()),
        ("services", one()),
        ("services.nodeports", node_ports),
        ("services.loadbalancers", balancers),
    ];
    all.into_iter().map(|(name, amount)| (name.to_owned(), amount)).collect()
}

fn of_claim(claim: &Value) -> Amounts {
    let spec = claim.get_or_null("spec");
    let note = claim.get_or_null("metadata").get_or_null("annotations");
    let class = match note.text("volume.beta.kubernetes.io/storage-class") {
        "" => spec.text("storageClassName"),
        class => class,
    };
    let allocated = amount(&claim["status"]["allocatedResources"]["storage"]);
    let storage = amount(&spec["resources"]["requests"]["storage"]).max(allocated);
    let mut usage = Amounts::from([("count/persistentvolumeclaims".to_owned(), one())]);
    let both = [("persistentvolumeclaims", Some(one())), ("requests.storage", storage)];
    for (name, amount) in both.into_iter().filter_map(|(name, amount)| Some((name, amount?))) {
        usage.insert(name.to_owned(), amount);
        if !class.is_empty() {
            usage.insert(format!("{class}{OF_STORAGE_CLASS}{name}"), amount);
        }
    }
    usage
}

impl PodFacts {
    fn of(spec: &Value) -> Self {
        let class = spec.text("priorityClassName");
        Self {
            has_deadline: spec.int_opt("activeDeadlineSeconds").is_some_and(|seconds| seconds >= 0),
            is_best_effort: qos_class(spec) == "BestEffort",
            has_cross_namespace_affinity: has_cross_namespace_affinity(
                spec.get_or_null("affinity"),
            ),
            priority_class: (!class.is_empty()).then(|| class.to_owned()),
            unspecified: unspecified(spec),
        }
    }
}

fn unspecified(spec: &Value) -> BTreeMap<&'static str, BTreeSet<String>> {
    let mut unspecified: BTreeMap<&'static str, BTreeSet<String>> = BTreeMap::new();
    let whole = spec.get_or_null("resources");
    if whole.size("requests") + whole.size("limits") > 0 {
        return unspecified;
    }
    for container in ["containers", "initContainers"].iter().flat_map(|list| spec.list(list)) {
        let resources = container.get_or_null("resources");
        for name in MUST_SPECIFY {
            let said = match name.split_once('.') {
                Some((list, plain)) => resources.get_or_null(list).has(plain),
                None => resources.get_or_null("requests").has(name),
            };
            if !said {
                unspecified.entry(name).or_default().insert(container.text("name").to_owned());
            }
        }
    }
    unspecified
}

fn has_cross_namespace_affinity(affinity: &Value) -> bool {
    let goes_out =
        |term: &Value| !term.list("namespaces").is_empty() || term.has("namespaceSelector");
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let kind = affinity.get_or_null(kind);
        let required = kind.list("requiredDuringSchedulingIgnoredDuringExecution").iter();
        let preferred = kind.list("preferredDuringSchedulingIgnoredDuringExecution").iter();
        required.chain(preferred.map(|one| one.get_or_null("podAffinityTerm"))).any(goes_out)
    })
}
