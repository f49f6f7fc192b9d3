//! The in-tree plugins and the default profile.
//!
//! The first filter that rejects a node gives the reason that users see, so their order matters.

pub(crate) mod dynamic_resources;
pub(crate) mod image_locality;
pub(crate) mod inter_pod_affinity;
pub(crate) mod node_affinity;
pub(crate) mod node_declared_features;
pub(crate) mod node_name;
pub(crate) mod node_ports;
pub(crate) mod node_resources_balanced;
pub(crate) mod node_resources_fit;
pub(crate) mod node_unschedulable;
pub mod node_volume_limits;
pub(crate) mod pod_topology_spread;
pub(crate) mod taint_toleration;
pub(crate) mod volume_binding;
pub(crate) mod volume_restrictions;
pub(crate) mod volume_zone;

use crate::framework::{PrepareFilter, PrepareScore};
use crate::profile::Profile;

/// The filters that `profile` enables, in order.
pub(crate) fn filters_of(profile: &Profile) -> impl Iterator<Item = (&'static str, PrepareFilter)> {
    FILTERS.iter().copied().filter(|(name, _)| profile.filters_with(name))
}

/// The scores that `profile` enables, with their weights.
pub(crate) fn scores_of(profile: &Profile) -> impl Iterator<Item = (i64, PrepareScore)> {
    SCORES.iter().filter_map(|(name, default, prepare)| {
        let weight = profile.score_weights.get(name).copied().unwrap_or(Some(*default));
        Some((weight?, *prepare))
    })
}

/// The filters of kube-scheduler's default profile, in its order.
pub(crate) const FILTERS: &[(&str, PrepareFilter)] = &[
    ("NodeUnschedulable", node_unschedulable::prepare),
    ("NodeName", node_name::prepare),
    ("TaintToleration", taint_toleration::prepare),
    ("NodeAffinity", node_affinity::prepare),
    ("NodePorts", node_ports::prepare),
    ("NodeResourcesFit", node_resources_fit::prepare),
    ("VolumeRestrictions", volume_restrictions::prepare),
    ("NodeVolumeLimits", node_volume_limits::prepare),
    ("VolumeBinding", volume_binding::prepare),
    ("VolumeZone", volume_zone::prepare),
    ("PodTopologySpread", pod_topology_spread::filter::prepare),
    ("InterPodAffinity", inter_pod_affinity::filter::prepare),
    ("DynamicResources", dynamic_resources::prepare),
    ("NodeDeclaredFeatures", node_declared_features::prepare),
];

/// The scores of kube-scheduler's default profile, with their weights.
pub(crate) const SCORES: &[(&str, i64, PrepareScore)] = &[
    ("TaintToleration", 3, taint_toleration::prepare_score),
    ("NodeAffinity", 2, node_affinity::prepare_score),
    ("NodeResourcesFit", 1, node_resources_fit::prepare_score),
    ("NodeResourcesBalancedAllocation", 1, node_resources_balanced::prepare_score),
    ("VolumeBinding", 1, volume_binding::prepare_score),
    ("PodTopologySpread", 2, pod_topology_spread::score::prepare),
    ("InterPodAffinity", 2, inter_pod_affinity::score::prepare),
    ("DynamicResources", 2, dynamic_resources::prepare_score),
    ("ImageLocality", 1, image_locality::prepare_score),
];
