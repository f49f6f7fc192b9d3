//! Reads containers, resources and object references from a pod's spec.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::quantity::{milli, units};

/// Whether an init container stays up beside the others ("sidecar").
pub(crate) fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

pub(crate) fn init_containers(pod: &Pod) -> &[Container] {
    pod.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default()
}

pub(crate) fn app_containers(pod: &Pod) -> &[Container] {
    pod.spec.as_ref().map(|spec| spec.containers.as_slice()).unwrap_or_default()
}

/// The pod's containers, then its init containers.
pub(crate) fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    app_containers(pod).iter().chain(init_containers(pod))
}

/// A request and a limit: millicores for `cpu`, otherwise bytes.
pub(crate) type Bounds = (Option<i64>, Option<i64>);

pub(crate) fn amount(list: Option<&BTreeMap<String, Quantity>>, name: &str) -> Option<i64> {
    list?.get(name).and_then(if name == "cpu" { milli } else { units })
}

pub(crate) fn bounds(resources: Option<&ResourceRequirements>, name: &str) -> Bounds {
    let limit = amount(resources.and_then(|it| it.limits.as_ref()), name).filter(|it| *it > 0);
    (amount(resources.and_then(|it| it.requests.as_ref()), name).or(limit), limit)
}

/// The pod-level resources (KEP-2837).
pub(crate) fn pod_level(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec.as_ref()?.resources.as_ref()
}

/// A container's request and limit. Without a limit of its own it has the pod-level one.
pub(crate) fn effective(pod: &Pod, container: &Container, name: &str) -> Bounds {
    let (request, limit) = bounds(container.resources.as_ref(), name);
    (request, limit.or(bounds(pod_level(pod), name).1))
}

/// `terminationGracePeriodSeconds`, defaulted.
pub(crate) fn grace_of(pod: &Pod) -> Duration {
    let seconds = pod.spec.as_ref().and_then(|it| it.termination_grace_period_seconds);
    Duration::from_secs(seconds.unwrap_or(30).max(0) as u64)
}

/// The names of the ConfigMaps and Secrets a container's environment refers to.
pub(crate) fn references(wanted: &Container) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut config_maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for from in wanted.env_from.iter().flatten() {
        config_maps.extend(from.config_map_ref.as_ref().map(|it| it.name.clone()));
        secrets.extend(from.secret_ref.as_ref().map(|it| it.name.clone()));
    }
    for source in wanted.env.iter().flatten().filter_map(|it| it.value_from.as_ref()) {
        config_maps.extend(source.config_map_key_ref.as_ref().map(|it| it.name.clone()));
        secrets.extend(source.secret_key_ref.as_ref().map(|it| it.name.clone()));
    }
    (config_maps, secrets)
}

/// The same for all containers of a pod, and its pull secrets.
pub(crate) fn start_references(pod: &Pod) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut config_maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for names in all_containers(pod).map(references) {
        config_maps.extend(names.0);
        secrets.extend(names.1);
    }
    let logins = pod.spec.iter().flat_map(|it| it.image_pull_secrets.iter().flatten());
    secrets.extend(logins.map(|it| it.name.clone()));
    (config_maps, secrets)
}

/// The names of the ConfigMaps and of the Secrets in a pod's volumes.
pub(crate) fn volume_references(pod: &Pod) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut config_maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    let volumes = pod.spec.as_ref().and_then(|it| it.volumes.as_deref()).unwrap_or_default();
    for volume in volumes {
        config_maps.extend(volume.config_map.as_ref().map(|it| it.name.clone()));
        secrets.extend(volume.secret.as_ref().and_then(|it| it.secret_name.clone()));
        let sources = volume.projected.as_ref().and_then(|it| it.sources.as_ref());
        for source in sources.into_iter().flatten() {
            config_maps.extend(source.config_map.as_ref().map(|it| it.name.clone()));
            secrets.extend(source.secret.as_ref().map(|it| it.name.clone()));
        }
    }
    (config_maps, secrets)
}
