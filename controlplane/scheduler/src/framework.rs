//! The scheduling framework: the Filter and Score traits, and the reasons for rejecting a node.
//!
//! A plugin's `prepare` function is its PreFilter or PreScore. It builds the state for one pod, or
//! returns `None` to skip the plugin.

use std::fmt;

use crate::cluster::{Cluster, Slot};
use crate::node::Node;
use crate::pod::PodInfo;

/// The highest normalized score.
pub(crate) const SCORE_MAX: i64 = 100;

/// The filter plugins, by their Kubernetes names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plugin {
    /// Any of the configured extenders.
    Extender,
    /// Cordoned nodes.
    NodeUnschedulable,
    /// `spec.nodeName`.
    NodeName,
    /// Taints.
    TaintToleration,
    /// `spec.nodeSelector` and required node affinity.
    NodeAffinity,
    /// Host ports.
    NodePorts,
    /// Resource requests.
    NodeResourcesFit,
    /// `ReadWriteOncePod` claims.
    VolumeRestrictions,
    /// CSI attach limits.
    NodeVolumeLimits,
    /// Volume node affinity and provisioning.
    VolumeBinding,
    /// Zones of volumes.
    VolumeZone,
    /// Topology spread constraints.
    PodTopologySpread,
    /// Pod affinity and anti-affinity.
    InterPodAffinity,
    /// Devices for ResourceClaims.
    DynamicResources,
    /// `status.declaredFeatures`.
    NodeDeclaredFeatures,
}

/// A set of plugins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PluginSet(u16);

impl PluginSet {
    /// Adds a plugin.
    pub(crate) fn insert(&mut self, plugin: Plugin) {
        self.0 |= 1 << plugin as u16;
    }

    /// Whether the set contains `plugin`.
    pub(crate) fn contains(self, plugin: Plugin) -> bool {
        self.0 & (1 << plugin as u16) != 0
    }

    /// Whether it is empty.
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// A node's insufficient resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shortage {
    /// Too many pods.
    pub pods: bool,
    /// Insufficient CPU.
    pub cpu: bool,
    /// Insufficient memory.
    pub memory: bool,
    /// Insufficient ephemeral storage.
    pub ephemeral: bool,
    /// Bit n is set if the pod's n-th scalar resource is insufficient.
    pub scalars: u64,
}

impl Shortage {
    /// Whether any resource is insufficient.
    pub(crate) fn is_any(self) -> bool {
        self != Self::default()
    }

    /// The names of the insufficient resources that `pod` requests. The number of pods is not one.
    pub fn resources(self, pod: &PodInfo) -> impl Iterator<Item = &str> {
        let named =
            [(self.cpu, "cpu"), (self.memory, "memory"), (self.ephemeral, "ephemeral-storage")];
        let scalars = pod.requests.scalars.iter().enumerate().take(64);
        let scalars =
            scalars.map(move |(bit, (name, _))| (self.scalars & (1 << bit) != 0, &**name));
        named.into_iter().chain(scalars).filter_map(|(is_short, name)| is_short.then_some(name))
    }
}

/// Why a node was rejected. It is `Copy`, so that filtering 5,000 nodes allocates nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// It is cordoned.
    Unschedulable,
    /// It is not the node the pod names.
    NodeName,
    /// It has a taint the pod does not tolerate.
    Taint,
    /// Its labels are not what the pod requires.
    Affinity,
    /// Its labels are not what the profile's `addedAffinity` requires.
    EnforcedAffinity,
    /// An extender did not accept it.
    Extender,
    /// The pod's affinity names other nodes.
    NotNamed,
    /// A host port is in use.
    Ports,
    /// It has insufficient resources.
    Short(Shortage),
    /// Another pod uses a `ReadWriteOncePod` claim.
    VolumeInUse,
    /// It has as many volumes as their driver allows.
    TooManyVolumes,
    /// A volume of the pod cannot be reached from it.
    VolumeElsewhere,
    /// A bound PersistentVolume does not exist.
    VolumeGone,
    /// No volume matches a claim, and none can be provisioned.
    NoVolume,
    /// The driver reports too little free space there.
    NoStorageCapacity,
    /// A volume of the pod is in another zone.
    VolumeZone,
    /// Placing the pod would exceed `maxSkew`.
    Spread,
    /// It lacks a spread constraint's topology key.
    SpreadLabel,
    /// The pod's affinity is not satisfied.
    PodAffinity,
    /// The pod's anti-affinity is not satisfied.
    PodAntiAffinity,
    /// An existing pod's anti-affinity is not satisfied.
    ExistingAntiAffinity,
    /// It cannot use the devices that a ResourceClaim already has.
    ClaimElsewhere,
    /// It has no free devices for a ResourceClaim.
    NoDevices,
    /// The node does not declare a feature that the pod needs.
    Features,
    /// The filter has failed, which ends the attempt. `Filter::failure` says why.
    Failed,
}

/// A filter's rejection of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The rejecting plugin.
    pub plugin: Plugin,
    /// Its reason.
    pub reason: Reason,
    /// Whether preemption could help.
    pub(crate) resolvable: bool,
}

impl Refusal {
    /// `Unschedulable`: preemption could help.
    pub(crate) fn resolvable(plugin: Plugin, reason: Reason) -> Self {
        Self { plugin, reason, resolvable: true }
    }

    /// `UnschedulableAndUnresolvable`: preemption cannot help.
    pub(crate) fn unresolvable(plugin: Plugin, reason: Reason) -> Self {
        Self { plugin, reason, resolvable: false }
    }
}

/// The input of plugins.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    /// The pod to place.
    pub(crate) pod: &'a PodInfo,
    /// All nodes.
    pub(crate) cluster: &'a Cluster,
    /// A simulated node that overrides the one at its slot.
    pub(crate) imagined: Option<(Slot, &'a Node)>,
}

impl<'a> View<'a> {
    /// The node at `slot`.
    pub(crate) fn node(&self, slot: Slot) -> &'a Node {
        match self.imagined {
            Some((at, node)) if at == slot => node,
            _ => self.cluster.node(slot),
        }
    }
}

/// A filter prepared for one pod.
pub(crate) trait Filter {
    /// Checks whether the pod fits on the node at `slot`.
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal>;

    /// Whether the result depends only on the Node object and the pod's tolerations, node selector
    /// and node affinity. If so, it is cached for the next pod with the same ones.
    fn reads_node_object_only(&self) -> bool {
        false
    }

    /// Simulates adding or removing another pod (`AddPod` and `RemovePod`). Only filters that count
    /// pods on other nodes need it.
    fn moved(&mut self, _view: View<'_>, _slot: Slot, _other: &PodInfo, _there: bool) {}

    /// A problem of the pod itself, which is reported instead of the nodes' reasons.
    fn error(&self) -> Option<&str> {
        None
    }

    /// The error behind its last refusal with [`Reason::Failed`].
    fn failure(&self) -> Option<String> {
        None
    }
}

/// A score prepared for one pod and the nodes that passed the filters.
pub(crate) trait Score {
    /// The raw score of the node at `slot`, before [`Self::normalize`].
    fn score(&self, view: View<'_>, slot: Slot) -> i64;

    /// Scales the scores, which are in the order of the feasible nodes, to 0..=100.
    fn normalize(&self, _scores: &mut [i64]) {}
}

/// Prepares a filter for a pod; `None` skips the plugin.
pub(crate) type PrepareFilter = fn(&PodInfo, &mut Cluster) -> Option<Box<dyn Filter>>;

/// Prepares a score for a pod and its feasible nodes; `None` skips the plugin.
pub(crate) type PrepareScore = fn(&PodInfo, &mut Cluster, &[Slot]) -> Option<Box<dyn Score>>;

/// Scales scores to 0..=100 in proportion to the highest; `reverse` makes the lowest the best.
pub(crate) fn normalize_to_highest(scores: &mut [i64], reverse: bool) {
    let highest = scores.iter().copied().max().unwrap_or(0);
    for score in scores {
        let share = if highest == 0 { 0 } else { *score * SCORE_MAX / highest };
        *score = if reverse { SCORE_MAX - share } else { share };
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unschedulable => "node(s) were unschedulable",
            Self::Features => "node(s) didn't match Pod's required features",
            Self::Failed => "node(s) made a filter fail",
            Self::NodeName => "node(s) didn't match the requested node name",
            Self::Taint => "node(s) had untolerated taint(s)",
            Self::Affinity => "node(s) didn't match Pod's node affinity/selector",
            Self::EnforcedAffinity => "node(s) didn't match scheduler-enforced node affinity",
            Self::Extender => "node(s) were not accepted by an extender",
            Self::NotNamed => "node(s) didn't satisfy plugin(s) [NodeAffinity]",
            Self::Ports => "node(s) didn't have free ports for the requested pod ports",
            Self::Short(_) => "Insufficient resources",
            Self::VolumeInUse => {
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode \
                 already in-use by another pod"
            }
            Self::TooManyVolumes => "node(s) exceed max volume count",
            Self::VolumeElsewhere => "node(s) didn't match PersistentVolume's node affinity",
            Self::VolumeGone => {
                "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)"
            }
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
            Self::NoStorageCapacity => "node(s) did not have enough free storage",
            Self::VolumeZone => "node(s) had no available volume zone",
            Self::Spread => "node(s) didn't match pod topology spread constraints",
            Self::SpreadLabel => {
                "node(s) didn't match pod topology spread constraints (missing required label)"
            }
            Self::ClaimElsewhere => "resourceclaim not available on the node",
            Self::NoDevices => "cannot allocate all claims",
            Self::PodAffinity => "node(s) didn't match pod affinity rules",
            Self::PodAntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::ExistingAntiAffinity => {
                "node(s) didn't satisfy existing pods anti-affinity rules"
            }
        })
    }
}

/// The messages for a reason. Each insufficient resource has its own.
pub(crate) fn texts_of(reason: Reason, pod: &PodInfo) -> Vec<String> {
    let Reason::Short(shortage) = reason else { return vec![reason.to_string()] };
    let pods = shortage.pods.then(|| "Too many pods".to_owned());
    pods.into_iter()
        .chain(shortage.resources(pod).map(|name| format!("Insufficient {name}")))
        .collect()
}

/// `<count> <text>`, sorted as text, separated by commas.
pub(crate) fn histogram<'a>(counts: impl Iterator<Item = (&'a str, usize)>) -> String {
    let mut lines: Vec<String> = counts.map(|(text, count)| format!("{count} {text}")).collect();
    lines.sort();
    lines.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizing() {
        for (scores, reverse, expected) in [
            ([0, 5, 10], false, [0, 50, 100]),
            ([0, 5, 10], true, [100, 50, 0]),
            ([0, 0, 0], false, [0, 0, 0]),
            ([0, 0, 0], true, [100, 100, 100]),
        ] {
            let mut normalized = scores;
            normalize_to_highest(&mut normalized, reverse);
            assert_eq!(normalized, expected, "{scores:?} reverse={reverse}");
        }
    }

    #[test]
    fn plugin_sets() {
        let mut set = PluginSet::default();
        assert!(set.is_empty());
        set.insert(Plugin::NodePorts);
        assert!(set.contains(Plugin::NodePorts) && !set.contains(Plugin::NodeName));
    }
}
