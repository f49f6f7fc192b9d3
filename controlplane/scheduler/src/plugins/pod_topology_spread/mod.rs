//! PodTopologySpread: spreads matching pods evenly over topology domains.
//!
//! A pod without constraints is still spread over hostnames and zones if a Service or its
//! controller selects it.

pub(crate) mod filter;
pub(crate) mod score;

use kijabi_model::well_known::HOSTNAME;
use kube::core::{Expression, Selector, SelectorExt as _};

use crate::affinity::{PodSelector, compile_selector};
use crate::cluster::Cluster;
use crate::node::ZONE_LABEL;
use crate::pod::{PodInfo, Spread};
use crate::pod_counts::Query;
use crate::profile::Defaulting;
use crate::topology::Partition;

/// The pods that count for a constraint. As in Kubernetes, an empty selector counts none.
fn query(spread: &Spread, pod: &PodInfo) -> Query {
    let labels = if spread.selector.selects_all() {
        compile_selector(None)
    } else {
        spread.selector.clone()
    };
    let all_of = vec![PodSelector::in_namespace(&pod.key.namespace, labels)];
    Query { all_of, counts_terminating: false }
}

/// The domains of a constraint. Only nodes that have the keys of all of `required` are eligible.
fn partition(spread: &Spread, required: &[Spread], pod: &PodInfo) -> Partition {
    let mut partition = Partition::by_label(&spread.topology_key);
    let keys = required.iter().map(|one| &one.topology_key);
    partition.required_keys = keys.filter(|key| **key != spread.topology_key).cloned().collect();
    if spread.honor_affinity {
        partition.required_labels.clone_from(&pod.node_labels);
        partition.required_nodes.clone_from(&pod.required_nodes);
    }
    partition.tolerations = spread.honor_taints.then(|| pod.tolerations.clone());
    partition
}

/// Whether `other` counts for a hard constraint of `pod`.
pub(crate) fn counts(pod: &PodInfo, other: &PodInfo, cluster: &Cluster) -> bool {
    pod.key.namespace == other.key.namespace
        && constraints(pod, cluster, true).iter().any(|one| one.selector.matches(&other.labels))
}

fn uses_system_defaults(pod: &PodInfo) -> bool {
    pod.spreads.is_empty() && pod.profile.args.defaulting_type == Defaulting::System
}

/// The pod's hard or soft constraints; the defaults if it has none of either.
fn constraints(pod: &PodInfo, cluster: &Cluster, hard: bool) -> Vec<Spread> {
    if hard && uses_system_defaults(pod) {
        return Vec::new();
    }
    let mut all =
        if pod.spreads.is_empty() { default_spreads(pod, cluster) } else { pod.spreads.clone() };
    all.retain(|spread| spread.hard == hard);
    all
}

/// The profile's default constraints, or the system's (soft; `maxSkew` 3 by hostname and 5 by
/// zone).
fn default_spreads(pod: &PodInfo, cluster: &Cluster) -> Vec<Spread> {
    let selector = grouping_selector(pod, cluster);
    if selector.selects_all() {
        return Vec::new();
    }
    if !uses_system_defaults(pod) {
        let listed = pod.profile.args.default_constraints.iter();
        return listed
            .map(|one| Spread { selector: selector.clone(), ..Spread::compile(one, &pod.labels) })
            .collect();
    }
    [(HOSTNAME, 3), (ZONE_LABEL, 5)]
        .into_iter()
        .map(|(key, max_skew)| Spread {
            max_skew,
            topology_key: key.to_owned(),
            hard: false,
            selector: selector.clone(),
            min_domains: 1,
            honor_affinity: true,
            honor_taints: false,
        })
        .collect()
}

/// The selector of default constraints, from the pod's Services and its controller.
fn grouping_selector(pod: &PodInfo, cluster: &Cluster) -> Selector {
    let mut labels = std::collections::BTreeMap::new();
    for selector in cluster.services.in_namespace(&pod.key.namespace) {
        if !selector.is_empty()
            && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
        {
            labels.extend(selector.clone());
        }
    }
    let mut selector: Selector = labels.into_iter().collect();
    if let Some((kind, name)) = &pod.owner
        && let Some(owned) = cluster.owners.get(kind, &pod.key.namespace, name)
        && owned.matches(&pod.labels)
    {
        let owned: Vec<Expression> = owned.clone().into_iter().collect();
        selector.extend(owned);
    }
    selector
}
