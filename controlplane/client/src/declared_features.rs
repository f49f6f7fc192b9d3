//! What a pod needs among a node's `status.declaredFeatures` (KEP-5328).

use k8s_openapi::api::core::v1::PodSpec;
use kijabi_model::well_known::RESTARTS_ALL_CONTAINERS;

/// The features without which a node cannot run the pod.
pub fn required(spec: &PodSpec) -> Vec<&'static str> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut rules = containers.flat_map(|one| one.restart_policy_rules.iter().flatten());
    let restarts_all = rules.any(|rule| rule.action == "RestartAllContainers");
    restarts_all.then_some(RESTARTS_ALL_CONTAINERS).into_iter().collect()
}
