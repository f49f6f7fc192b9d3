//! Builds daemon pods. The target node goes into the pod's node affinity, so that the scheduler
//! binds it and makes room for it as for any other pod.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Toleration,
};
use kijabi_client::pod_view::PodView;

use crate::history::{POD_LABEL, Revisioned as _};
use crate::pod_control::pod_of;
use crate::pods::node_of;

/// Older clients identify the template by this label.
const GENERATION_LABEL: &str = "pod-template-generation";
const GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
const NODE_NAME: &str = "metadata.name";

/// Taints that every daemon pod tolerates, so that it also runs on unhealthy nodes.
const TOLERATED: &[(&str, &str)] = &[
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
/// Also tolerated with `hostNetwork`.
const TOLERATED_ON_HOST_NETWORK: (&str, &str) =
    ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// The template's tolerations, and those of all daemons.
pub(crate) fn tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let mut all = spec.tolerations.clone().unwrap_or_default();
    let network = (spec.host_network == Some(true)).then_some(&TOLERATED_ON_HOST_NETWORK);
    for (key, effect) in TOLERATED.iter().chain(network) {
        let wanted = Toleration {
            key: Some((*key).to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some((*effect).to_owned()),
            ..Toleration::default()
        };
        let is_same =
            |one: &Toleration| Toleration { toleration_seconds: None, ..one.clone() } == wanted;
        match all.iter_mut().find(|one| is_same(one)) {
            Some(there) => *there = wanted,
            None => all.push(wanted),
        }
    }
    all
}

/// The deprecated template generation, if an API server set it.
fn generation(set: &DaemonSet) -> Option<&String> {
    set.metadata.annotations.as_ref()?.get(GENERATION_ANNOTATION)
}

/// The set's pod for `node`.
pub(crate) fn new_pod(set: &DaemonSet, hash: &str, node: &str) -> Pod {
    let mut pod = pod_of(set, set.template());
    let labels = pod.metadata.labels.get_or_insert_default();
    if let Some(generation) = generation(set) {
        labels.insert(GENERATION_LABEL.to_owned(), generation.clone());
    }
    if !hash.is_empty() {
        labels.insert(POD_LABEL.to_owned(), hash.to_owned());
    }
    let spec = pod.spec.get_or_insert_default();
    spec.tolerations = Some(tolerations(spec));
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    let this_one = NodeSelectorRequirement {
        key: NODE_NAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    // Replaces the template's terms, which the node already satisfies.
    let term = NodeSelectorTerm { match_fields: Some(vec![this_one]), match_expressions: None };
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
    pod
}

/// The node that a pod is bound to or targets; empty if none.
pub(crate) fn target_node(pod: &PodView) -> &str {
    let bound = node_of(pod);
    if !bound.is_empty() {
        return bound;
    }
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
    let node = affinity.and_then(|affinity| affinity.node_affinity.as_ref());
    let required =
        node.and_then(|node| node.required_during_scheduling_ignored_during_execution.as_ref());
    let terms = required.into_iter().flat_map(|required| &required.node_selector_terms);
    let mut fields = terms.flat_map(|term| term.match_fields.iter().flatten());
    let named = fields.find(|field| field.key == NODE_NAME && field.operator == "In");
    let names = named.and_then(|field| field.values.as_ref());
    names.and_then(|names| names.first()).map(String::as_str).unwrap_or_default()
}

/// Whether a pod was made from the set's present template.
pub(crate) fn is_updated(pod: &PodView, set: &DaemonSet, hash: &str) -> bool {
    let label = |key: &str| pod.metadata.labels.as_ref().and_then(|labels| labels.get(key));
    let has_hash = !hash.is_empty() && label(POD_LABEL).is_some_and(|has| has == hash);
    has_hash || generation(set).is_some_and(|number| label(GENERATION_LABEL) == Some(number))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_new_pod_records_its_target_node_and_template() {
        let set: DaemonSet = serde_json::from_value(json!({
            "metadata": {"name": "agent", "namespace": "default", "uid": "u",
                "annotations": {GENERATION_ANNOTATION: "3"}},
            "spec": {"selector": {}, "template": {"metadata": {"labels": {"app": "agent"}},
                "spec": {"containers": [], "tolerations": [
                    {"key": "mine", "operator": "Exists"},
                    {"key": "node.kubernetes.io/not-ready", "operator": "Exists",
                        "effect": "NoExecute", "tolerationSeconds": 5}]}}}}))
        .unwrap();
        let pod = crate::testing::view(&new_pod(&set, "h", "w1"));
        assert_eq!((target_node(&pod), node_of(&pod)), ("w1", ""));
        let borne = pod.spec.as_ref().unwrap().tolerations.as_ref().unwrap();
        assert_eq!(borne.len(), 1 + TOLERATED.len());
        assert!(borne.iter().all(|one| one.toleration_seconds.is_none()));
        assert!(is_updated(&pod, &set, "h"));
        assert!(is_updated(&pod, &set, "other"), "by the generation");
        let mut changed = set.clone();
        let notes = changed.metadata.annotations.as_mut().unwrap();
        notes.insert(GENERATION_ANNOTATION.to_owned(), "4".to_owned());
        assert!(!is_updated(&pod, &changed, "other"));
        assert!(is_updated(&pod, &changed, "h"), "back to an older template");
    }
}
