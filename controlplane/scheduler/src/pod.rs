//! The fields of a pod that plugins need, parsed once.
//!
//! This happens when the watch delivers the pod, not when it is scheduled, so nothing here may
//! depend on other objects.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    NodeAffinity, Pod, PodSpec, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::Key;
use kijabi_client::node_selector::{Labels, NodeSelector, Term};
use kijabi_client::resource_claims::{ClaimName, claims_of};
use kijabi_client::volumes::claim_name;
use kube::core::{Expression, Selector};

use crate::affinity::{self, Namespaces, PodSelector, Rule, compile_selector};
use crate::profile::Profile;
use crate::resources::{self, Resources};

/// A taint effect.
pub(crate) const NO_SCHEDULE: &str = "NoSchedule";
/// The effect of a taint that also evicts running pods.
pub(crate) const NO_EXECUTE: &str = "NoExecute";
/// The effect of a taint that only lowers a node's score.
pub const PREFER_NO_SCHEDULE: &str = "PreferNoSchedule";
/// The condition of a pod that is about to be terminated by a disruption.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// The reason of that condition on a preemption victim.
pub(crate) const PREEMPTION_BY_SCHEDULER: &str = "PreemptionByScheduler";

/// A host port of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The address; `0.0.0.0` stands for all.
    pub ip: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port.
    pub port: i32,
}

/// A preferred node affinity term.
#[derive(Clone, Debug)]
pub(crate) struct Preference {
    /// 1 to 100.
    pub(crate) weight: i64,
    /// Which nodes.
    pub(crate) term: Term,
}

/// A claim that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimUse {
    /// Its namespace and name.
    pub key: Key,
    /// Whether it belongs to a generic ephemeral volume.
    pub is_own: bool,
}

/// One topology spread constraint.
#[derive(Clone, Debug)]
pub struct Spread {
    /// `maxSkew`.
    pub(crate) max_skew: i64,
    /// The node label whose values are the domains.
    pub(crate) topology_key: String,
    /// Whether an uneven placement is refused (`DoNotSchedule`) or only scored worse.
    pub hard: bool,
    /// The pods that count.
    pub selector: Selector,
    /// Fewer domains than this count as a minimum of zero.
    pub(crate) min_domains: i64,
    /// Count only nodes that the pod's affinity and node selector admit.
    pub(crate) honor_affinity: bool,
    /// Count only nodes whose taints the pod tolerates.
    pub(crate) honor_taints: bool,
}

/// The scheduler's parsed form of a pod.
#[derive(Clone, Debug)]
pub struct PodInfo {
    /// Namespace and name.
    pub key: Key,
    /// Its UID.
    pub uid: String,
    /// The profile that schedules it.
    pub(crate) profile: Arc<Profile>,
    /// The images it needs.
    pub images: Vec<String>,
    /// Its labels.
    pub labels: Labels,
    /// Its priority; higher is scheduled first.
    pub priority: i32,
    /// When it was created.
    pub created: Timestamp,
    /// When its node started it; later than any other pod if that has not happened.
    pub started: Timestamp,
    /// Its effective resource requests.
    pub requests: Resources,
    /// Its requests for scoring, with defaults for missing ones.
    pub(crate) scored: Resources,
    /// Its host ports.
    pub(crate) host_ports: Vec<HostPort>,
    /// Taints it tolerates.
    pub tolerations: Vec<Toleration>,
    /// `spec.nodeSelector`.
    pub node_labels: Labels,
    /// The node affinity it requires.
    pub(crate) required_nodes: Option<NodeSelector>,
    /// The nodes it prefers.
    pub(crate) preferred_nodes: Vec<Preference>,
    /// Its own spread constraints.
    pub(crate) spreads: Vec<Spread>,
    /// `spec.nodeName`.
    pub node_name: Option<String>,
    /// The ReplicaSet or similar that owns it: kind and name.
    pub owner: Option<(String, String)>,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// Whether it is a preemption victim.
    pub preempted: bool,
    /// Whether it may preempt pods of lower priority.
    pub(crate) preempts: bool,
    /// `status.nominatedNodeName`.
    pub nominated: Option<String>,
    /// Whether scheduling gates hold it back.
    pub(crate) gated: bool,
    /// The claims it uses.
    pub claims: Vec<ClaimUse>,
    /// The ResourceClaims it uses.
    pub resource_claims: Vec<ClaimName>,
    /// The features that its node must declare.
    pub(crate) features: Vec<&'static str>,
    /// Extended resource requests, which DRA may have to provide.
    pub(crate) extended: Box<[resources::ExtendedRequest]>,
    /// Whether its status names a claim for those.
    pub(crate) has_extended_claim: bool,
    /// Affinity to other pods.
    pub(crate) affinity_terms: Vec<Arc<affinity::Term>>,
}

impl PodInfo {
    /// Compiles `pod` for the default profile.
    pub fn compile(pod: &Pod) -> Arc<Self> {
        Self::compile_for(pod, Profile::standard())
    }

    /// Compiles `pod` for `profile`.
    pub(crate) fn compile_for(pod: &Pod, profile: Arc<Profile>) -> Arc<Self> {
        let empty = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&empty);
        let meta = &pod.metadata;
        let affinity = spec.affinity.as_ref();
        let nodes = affinity.and_then(|affinity| affinity.node_affinity.as_ref());
        let labels = meta.labels.clone().unwrap_or_default();
        Arc::new(Self {
            key: Key::of(pod),
            uid: meta.uid.clone().unwrap_or_default(),
            priority: spec.priority.unwrap_or(0),
            created: meta.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |at| at.0),
            started: started(pod),
            requests: resources::requests_of(pod),
            scored: resources::scored_requests_of(pod),
            host_ports: host_ports(spec),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            node_labels: spec.node_selector.clone().unwrap_or_default(),
            required_nodes: nodes.and_then(required_nodes),
            preferred_nodes: nodes
                .into_iter()
                .chain(&profile.args.added_affinity)
                .flat_map(preferences)
                .collect(),
            images: images_of(spec),
            spreads: spec
                .topology_spread_constraints
                .iter()
                .flatten()
                .map(|constraint| Spread::compile(constraint, &labels))
                .collect(),
            node_name: spec.node_name.clone().filter(|name| !name.is_empty()),
            owner: meta
                .owner_references
                .iter()
                .flatten()
                .find(|owner| owner.controller == Some(true))
                .map(|owner| (owner.kind.clone(), owner.name.clone())),
            terminating: meta.deletion_timestamp.is_some(),
            preempted: is_preempted(pod),
            preempts: spec.preemption_policy.as_deref() != Some("Never"),
            nominated: pod
                .status
                .as_ref()
                .and_then(|status| status.nominated_node_name.clone())
                .filter(|name| !name.is_empty()),
            claims: claims(pod, spec),
            features: kijabi_client::declared_features::required(spec),
            resource_claims: claims_of(pod).map(|(_, name)| name).collect(),
            extended: resources::extended_requests(spec),
            has_extended_claim: pod
                .status
                .iter()
                .any(|it| it.extended_resource_claim_status.is_some()),
            gated: is_gated(pod, spec, profile.honors_gates),
            affinity_terms: affinity::compile_terms(
                affinity,
                meta.namespace.as_deref().unwrap_or_default(),
                &labels,
            ),
            labels,
            profile,
        })
    }

    /// Its affinity terms with this rule.
    pub(crate) fn terms(&self, rule: Rule) -> impl Iterator<Item = &affinity::Term> {
        self.affinity_terms.iter().map(Arc::as_ref).filter(move |term| term.rule == rule)
    }

    pub(crate) fn is_selected_by(&self, selector: &PodSelector, namespaces: &Namespaces) -> bool {
        selector.matches(&self.key.namespace, &self.labels, namespaces)
    }

    /// Whether the pod tolerates a taint.
    pub fn tolerates(&self, key: &str, value: &str, effect: &str) -> bool {
        self.tolerations.iter().any(|toleration| tolerates(toleration, key, value, effect))
    }

    /// Whether the node's labels and name satisfy what the pod requires of them.
    pub(crate) fn admits_node(&self, name: &str, labels: &Labels) -> bool {
        self.node_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.required_nodes.as_ref().is_none_or(|nodes| nodes.matches(name, labels))
    }
}

/// The required part of a node affinity.
pub(crate) fn required_nodes(affinity: &NodeAffinity) -> Option<NodeSelector> {
    affinity.required_during_scheduling_ignored_during_execution.as_ref().map(NodeSelector::compile)
}

fn preferences(affinity: &NodeAffinity) -> impl Iterator<Item = Preference> {
    let terms = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
    terms.map(|one| Preference {
        weight: i64::from(one.weight),
        term: Term::compile(&one.preference),
    })
}

/// The images of a pod's containers and image volumes, with `:latest` where they have no tag.
fn images_of(spec: &PodSpec) -> Vec<String> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let volumes =
        spec.volumes.iter().flatten().filter_map(|one| one.image.as_ref()?.reference.as_ref());
    let tagged = |name: &String| {
        if name.rfind(':') > name.rfind('/') { name.clone() } else { format!("{name}:latest") }
    };
    containers.filter_map(|one| one.image.as_ref()).chain(volumes).map(tagged).collect()
}

fn is_gated(pod: &Pod, spec: &PodSpec, honors_gates: bool) -> bool {
    honors_gates && spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty())
        || claims_of(pod).any(|(_, name)| name == ClaimName::Pending)
}

fn claims(pod: &Pod, spec: &PodSpec) -> Vec<ClaimUse> {
    let Key { namespace, name } = Key::of(pod);
    let all = spec.volumes.iter().flatten().filter_map(|volume| {
        let claim = claim_name(&name, volume)?;
        Some(ClaimUse {
            key: Key::new(namespace.clone(), claim),
            is_own: volume.ephemeral.is_some(),
        })
    });
    all.collect()
}

impl Spread {
    pub(crate) fn compile(constraint: &TopologySpreadConstraint, labels: &Labels) -> Self {
        let mut selector = compile_selector(constraint.label_selector.clone());
        for key in constraint.match_label_keys.iter().flatten() {
            if let Some(value) = labels.get(key) {
                selector.extend([Expression::Equal(key.clone(), value.clone())]);
            }
        }
        let honored = |policy: &Option<String>, default: bool| {
            policy.as_deref().map_or(default, |policy| policy == "Honor")
        };
        Self {
            max_skew: i64::from(constraint.max_skew),
            topology_key: constraint.topology_key.clone(),
            hard: constraint.when_unsatisfiable == "DoNotSchedule",
            selector,
            min_domains: i64::from(constraint.min_domains.unwrap_or(1)),
            honor_affinity: honored(&constraint.node_affinity_policy, true),
            honor_taints: honored(&constraint.node_taints_policy, false),
        }
    }
}

/// Whether one toleration covers a taint.
pub(crate) fn tolerates(toleration: &Toleration, key: &str, value: &str, effect: &str) -> bool {
    let wanted_key = toleration.key.as_deref().unwrap_or_default();
    let wanted_effect = toleration.effect.as_deref().unwrap_or_default();
    if !(wanted_effect.is_empty() || wanted_effect == effect) {
        return false;
    }
    if !(wanted_key.is_empty() || wanted_key == key) {
        return false;
    }
    match toleration.operator.as_deref() {
        Some("Exists") => true,
        None | Some("" | "Equal") => toleration.value.as_deref().unwrap_or_default() == value,
        _ => false,
    }
}

pub(crate) fn started(pod: &Pod) -> Timestamp {
    pod.status
        .as_ref()
        .and_then(|status| status.start_time.as_ref())
        .map_or(Timestamp::MAX, |at| at.0)
}

fn is_preempted(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let target = conditions.into_iter().flatten().find(|one| one.type_ == DISRUPTION_TARGET);
    target.is_some_and(|one| {
        one.status == "True" && one.reason.as_deref() == Some(PREEMPTION_BY_SCHEDULER)
    })
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| container.restart_policy.as_deref() == Some("Always"));
    spec.containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            let host_port = port.host_port.filter(|port| *port > 0)?;
            let ip = port.host_ip.clone().filter(|ip| !ip.is_empty());
            Some(HostPort {
                ip: ip.unwrap_or_else(|| "0.0.0.0".to_owned()),
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                port: host_port,
            })
        })
        .collect()
}
