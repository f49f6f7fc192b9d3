//! Pod selection and port resolution for the Endpoints and EndpointSlice controllers. A named port
//! may resolve differently in each pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kijabi_client::pod_view::{Container, PodView};
use kijabi_client::{Cache, Key, ObjectChange, WorkQueue};
use kijabi_common::ip::{Dual, Family};
use kijabi_model::well_known::HEADLESS_LABEL;

use crate::pods::{candidates, is_finished, is_ready, node_of};

/// The labels pods must have, if the Service selects any.
pub(crate) fn selector_of(service: &Service) -> Option<&BTreeMap<String, String>> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// Whether `service` selects a pod with these labels.
pub(crate) fn selects(service: &Service, pod: &PodView) -> bool {
    let labels = pod.metadata.labels.as_ref();
    selector_of(service).is_some_and(|selector| {
        selector.iter().all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
    })
}

/// The pods that `service` selects, ordered by name.
pub(crate) fn pods_of(service: &Service, pods: &Cache<PodView>) -> Vec<Arc<PodView>> {
    let Some(selector) = selector_of(service) else { return Vec::new() };
    let mut found = candidates(pods, &Key::of(service).namespace, selector.iter());
    found.retain(|pod| selects(service, pod));
    found
}

pub(crate) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None")
}

pub(crate) fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses).unwrap_or(false)
}

pub(crate) fn ports_of(service: &Service) -> &[ServicePort] {
    service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default()
}

/// The Service's families, the primary one first.
pub(crate) fn families_of(service: &Service) -> Dual<Family> {
    let named = service.spec.iter().flat_map(|it| it.ip_families.iter().flatten());
    // It may have been stored before there were families.
    let by_address = || service.spec.as_ref()?.cluster_ip.as_deref().map(Family::of_text);
    Dual::among(named.filter_map(|it| Family::named(it)))
        .unwrap_or_else(|| by_address().unwrap_or_default().into())
}

/// The pod's IP of this family, unless the pod has finished.
pub(crate) fn address_of(pod: &PodView, family: Family) -> Option<&str> {
    let mut all = addresses(pod).into_iter().flatten();
    all.find(|it| !it.is_empty() && Family::of_text(it) == family).filter(|_| !is_finished(pod))
}

fn addresses(pod: &PodView) -> [Option<&str>; 2] {
    pod.status
        .as_ref()
        .map(|it| [it.pod_ip.as_deref(), it.second_ip.as_deref()])
        .unwrap_or_default()
}

/// The pod's hostname, if its subdomain is this Service.
pub(crate) fn hostname_of<'a>(pod: &'a PodView, service: &Service) -> Option<&'a str> {
    let spec = pod.spec.as_ref()?;
    let hostname = spec.hostname.as_deref().filter(|hostname| !hostname.is_empty())?;
    (spec.subdomain.as_deref() == service.metadata.name.as_deref()).then_some(hostname)
}

fn protocol(protocol: Option<&String>) -> &str {
    protocol.map_or("TCP", String::as_str)
}

/// Resolves `targetPort` for a pod.
pub(crate) fn target_port(pod: &PodView, port: &ServicePort) -> Option<i32> {
    let name = match &port.target_port {
        None => return Some(port.port),
        Some(IntOrString::Int(0)) => return Some(port.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) if name.is_empty() => return Some(port.port),
        Some(IntOrString::String(name)) => name,
    };
    let spec = pod.spec.as_ref()?;
    let is_sidecar = |one: &&Container| one.restart_policy.as_deref() == Some("Always");
    let sidecars = spec.init_containers.iter().flatten().filter(is_sidecar);
    spec.containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten())
        .find(|one| {
            one.name.as_ref() == Some(name)
                && protocol(one.protocol.as_ref()) == protocol(port.protocol.as_ref())
        })
        .map(|one| one.container_port)
}

/// The labels of the Service, with those of `extra`, as its Endpoints and slices carry them.
pub(crate) fn labels_with(service: &Service, extra: &[(&str, &str)]) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    }
    labels.extend(extra.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    labels
}

/// The index `selector`: a Service's namespace and selector, sorted, each part followed by a space.
pub(crate) fn selector_index(service: &Service) -> Vec<String> {
    let Some(selector) = selector_of(service) else { return Vec::new() };
    let labels: Vec<_> = selector.iter().map(|(key, value)| format!("{key}={value} ")).collect();
    vec![format!("{} {}", Key::of(service).namespace, labels.concat())]
}

/// The Services that select `pod`. The index is walked like a trie, along the pod's labels only, so
/// other Services cost nothing even if they share a label.
pub(crate) fn selecting(services: &Cache<Service>, pod: &PodView) -> Vec<Arc<Service>> {
    let mut found = Vec::new();
    let root = format!("{} ", pod.metadata.namespace.as_deref().unwrap_or_default());
    if !services.has_index_prefix("selector", &root) {
        return found;
    }
    let mut prefixes = vec![root];
    for (key, value) in pod.metadata.labels.iter().flatten() {
        let longer: Vec<_> = prefixes.iter().map(|it| format!("{it}{key}={value} ")).collect();
        for path in longer.into_iter().filter(|it| services.has_index_prefix("selector", it)) {
            found.extend(services.indexed("selector", &path));
            prefixes.push(path);
        }
    }
    found
}

/// Queues the Services that selected a changed pod before, or select it now.
pub(crate) fn enqueue_on_pods(
    pods: &Cache<PodView>,
    services: &Arc<Cache<Service>>,
    queue: &Arc<WorkQueue<Key>>,
) {
    let (services, queue) = (services.clone(), queue.clone());
    pods.subscribe(move |change: &ObjectChange<PodView>| {
        if change.old.as_deref().map(endpoint_fields) == change.new.as_deref().map(endpoint_fields)
        {
            return;
        }
        for pod in [&change.old, &change.new].into_iter().flatten() {
            for service in selecting(&services, pod) {
                queue.add(Key::of(service.as_ref()));
            }
        }
    });
}

/// The fields of a pod that affect endpoints. Other changes are ignored.
type EndpointFields<'a> =
    ([Option<&'a str>; 2], bool, bool, bool, &'a str, Option<&'a BTreeMap<String, String>>);

fn endpoint_fields(pod: &PodView) -> EndpointFields<'_> {
    (
        addresses(pod),
        is_finished(pod),
        is_ready(pod),
        pod.metadata.deletion_timestamp.is_some(),
        node_of(pod),
        pod.metadata.labels.as_ref(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn the_index_finds_exactly_the_services_that_select_a_pod() {
        // Every combination of three labels that are absent or have one of two values.
        let labels = |number: usize| -> BTreeMap<&str, &str> {
            let digits = [("a", number % 3), ("ab", number / 3 % 3), ("c", number / 9)];
            digits.into_iter().filter_map(|(key, n)| Some((key, *["", "x"].get(n)?))).collect()
        };
        let services = Cache::<Service>::new(&[("selector", selector_index)]);
        for (namespace, number) in (0..27).flat_map(|number| [("n", number), ("n2", number)]) {
            let metadata = json!({"namespace": namespace, "name": number.to_string()});
            let service = json!({"metadata": metadata, "spec": {"selector": labels(number)}});
            services.upsert(serde_json::from_value(service).unwrap());
        }
        for number in 0..27 {
            let pod = json!({"metadata": {"namespace": "n", "labels": labels(number)}});
            let pod: PodView = serde_json::from_value(pod).unwrap();
            let (mut found, mut expected) =
                (selecting(&services, &pod), services.in_namespace("n"));
            found.sort_by_key(|it| Key::of(&**it));
            expected.retain(|it| selects(it, &pod));
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn which_port_of_the_pod_is_meant() {
        let pod: PodView = serde_json::from_value(json!({"spec": {"containers": [{"name": "c", "ports": [
            {"name": "web", "containerPort": 8080}, {"name": "dns", "containerPort": 53, "protocol": "UDP"}]}]}}))
        .unwrap();
        for (target, udp, expected) in [
            (json!(null), false, Some(80)),
            (json!(0), false, Some(80)),
            (json!(9), false, Some(9)),
            (json!("web"), false, Some(8080)),
            (json!("dns"), true, Some(53)),
            (json!("dns"), false, None),
            (json!("gone"), false, None),
        ] {
            let protocol: Value = if udp { json!("UDP") } else { json!("TCP") };
            let port = serde_json::from_value(
                json!({"port": 80, "targetPort": target, "protocol": protocol}),
            )
            .unwrap();
            assert_eq!(target_port(&pod, &port), expected, "{target} udp={udp}");
        }
    }
}
