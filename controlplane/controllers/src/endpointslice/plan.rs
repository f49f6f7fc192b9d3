//! Distributes a Service's endpoints over EndpointSlices with as few writes as possible. Endpoints
//! with different ports cannot share a slice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use kijabi_client::pod_view::PodView;
use kijabi_common::ip::Family;
use kijabi_model::well_known::SERVICE_LABEL;
use kube::api::ObjectMeta;

use super::hints::{self, ZoneCpu};
use crate::owner;
use crate::pods::{is_ready, node_of};
use crate::service;

const MANAGED_BY: (&str, &str) =
    ("endpointslice.kubernetes.io/managed-by", crate::caches::SLICE_CONTROLLER);
/// Endpoints in one slice (`--max-endpoints-per-slice`).
const ENDPOINTS_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum SliceWrite {
    Create(Box<EndpointSlice>),
    Replace(Box<EndpointSlice>),
    Delete { name: String, uid: String },
}

/// The name of the Service a slice of ours belongs to.
pub(crate) fn owner_of(slice: &EndpointSlice) -> Option<&str> {
    let labels = slice.metadata.labels.as_ref()?;
    let is_ours = labels.get(MANAGED_BY.0).map(String::as_str) == Some(MANAGED_BY.1);
    labels.get(SERVICE_LABEL).filter(|_| is_ours).map(String::as_str)
}

/// Name, port, protocol and application protocol; sorted, for use as a map key.
type Ports = Vec<(String, Option<i32>, String, Option<String>)>;

/// `pods`: those the Service selects. `present`: its slices.
pub(crate) fn plan(
    service: &Service,
    pods: &[Arc<PodView>],
    present: &[Arc<EndpointSlice>],
    zones: &ZoneCpu,
    zone_of: impl Fn(&str) -> Option<String>,
) -> Vec<SliceWrite> {
    if service::selector_of(service).is_none() {
        return Vec::new();
    }
    let families = service::families_of(service);
    let is_unwanted = |slice: &&Arc<EndpointSlice>| !families.iter().any(|it| is_of(slice, it));
    let mut steps = Vec::new();
    for family in families.iter() {
        let groups = group(service, family, pods, &zone_of);
        let mut own = Vec::new();
        plan_family((service, family), groups, present, zones, &mut own);
        steps.extend(recycled(own, service, present));
    }
    steps.extend(present.iter().filter(is_unwanted).map(|slice| delete(slice)));
    // A new slice would keep a foreground deletion from ending.
    if service.metadata.deletion_timestamp.is_some() {
        steps.retain(|step| !matches!(step, SliceWrite::Create(_)));
    }
    steps
}

fn is_of(slice: &EndpointSlice, family: Family) -> bool {
    slice.address_type == family.name()
}

fn plan_family(
    (service, family): (&Service, Family),
    mut groups: BTreeMap<Ports, Endpoints>,
    present: &[Arc<EndpointSlice>],
    zones: &ZoneCpu,
    steps: &mut Vec<SliceWrite>,
) {
    hints::assign(service, groups.values_mut().flat_map(BTreeMap::values_mut), zones);
    if groups.is_empty() {
        // A Service without endpoints gets a placeholder slice.
        groups.insert(Ports::new(), BTreeMap::new());
    }
    let mut unused: Vec<_> = present.iter().filter(|it| is_of(it, family)).collect();
    for (ports, endpoints) in groups {
        let (same, others): (Vec<_>, Vec<_>) =
            unused.into_iter().partition(|slice| ports_of(slice) == ports);
        unused = others;
        distribute((service, family), &ports, endpoints, &same, steps);
    }
    steps.extend(unused.into_iter().map(|slice| delete(slice)));
}

/// As in Kubernetes, a slice that would be deleted takes the place of one that would be created,
/// unless it is the garbage collector's.
fn recycled(
    mut steps: Vec<SliceWrite>,
    service: &Service,
    present: &[Arc<EndpointSlice>],
) -> Vec<SliceWrite> {
    let deleted_name = |step: &SliceWrite| match step {
        SliceWrite::Delete { name, .. } => Some(name.clone()),
        _ => None,
    };
    let deleted: BTreeSet<_> = steps.iter().filter_map(deleted_name).collect();
    let owners = Some(vec![owner::reference_to(service)]);
    let mut spare = present.iter().map(|slice| &slice.metadata).filter(|meta| {
        meta.name.as_ref().is_some_and(|name| deleted.contains(name))
            && meta.deletion_timestamp.is_none()
            && meta.owner_references == owners
    });
    let mut reused = BTreeSet::new();
    for step in &mut steps {
        if let SliceWrite::Create(new) = step
            && let Some(old) = spare.next()
        {
            new.metadata = ObjectMeta { labels: new.metadata.labels.take(), ..old.clone() };
            *step = SliceWrite::Replace(std::mem::take(new));
            reused.extend(old.name.clone());
        }
    }
    steps.retain(|step| deleted_name(step).is_none_or(|name| !reused.contains(&name)));
    steps
}

fn delete(slice: &EndpointSlice) -> SliceWrite {
    let meta = &slice.metadata;
    SliceWrite::Delete {
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
    }
}

/// Endpoints by the uid of their pod.
type Endpoints = BTreeMap<String, Endpoint>;

fn group(
    service: &Service,
    family: Family,
    pods: &[Arc<PodView>],
    zone_of: impl Fn(&str) -> Option<String>,
) -> BTreeMap<Ports, Endpoints> {
    let mut groups: BTreeMap<Ports, Endpoints> = BTreeMap::new();
    for pod in pods {
        let Some(address) = service::address_of(pod, family) else { continue };
        let ports = ports_for(service, pod);
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let endpoint = endpoint(service, pod, address, zone_of(node_of(pod)));
        groups.entry(ports).or_default().insert(uid, endpoint);
    }
    groups
}

fn ports_for(service: &Service, pod: &PodView) -> Ports {
    let mut ports: Ports = service::ports_of(service)
        .iter()
        .filter_map(|port| {
            let number = service::target_port(pod, port)?;
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
            let name = port.name.clone().unwrap_or_default();
            Some((name, Some(number), protocol, port.app_protocol.clone()))
        })
        .collect();
    ports.sort();
    ports
}

fn ports_of(slice: &EndpointSlice) -> Ports {
    let mut ports: Ports = slice
        .ports
        .iter()
        .flatten()
        .map(|port| {
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
            (port.name.clone().unwrap_or_default(), port.port, protocol, port.app_protocol.clone())
        })
        .collect();
    ports.sort();
    ports
}

fn endpoint(service: &Service, pod: &PodView, address: &str, zone: Option<String>) -> Endpoint {
    let serving = is_ready(pod);
    let terminating = pod.metadata.deletion_timestamp.is_some();
    let ready = service::publishes_not_ready(service) || (serving && !terminating);
    Endpoint {
        addresses: vec![address.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: service::hostname_of(pod, service).map(str::to_owned),
        node_name: Some(node_of(pod).to_owned()).filter(|node| !node.is_empty()),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..ObjectReference::default()
        }),
        zone,
        ..Endpoint::default()
    }
}

fn pod_uid(endpoint: &Endpoint) -> Option<&String> {
    endpoint.target_ref.as_ref().and_then(|target| target.uid.as_ref())
}

/// Keeps endpoints in the slices they are in, fills those with room, and makes as many more as needed.
fn distribute(
    of: (&Service, Family),
    ports: &Ports,
    mut endpoints: Endpoints,
    slices: &[&Arc<EndpointSlice>],
    steps: &mut Vec<SliceWrite>,
) {
    let mut kept: Vec<(&Arc<EndpointSlice>, Vec<Endpoint>)> = slices
        .iter()
        .map(|slice| {
            let stay =
                slice.endpoints.iter().flatten().filter_map(|old| endpoints.remove(pod_uid(old)?));
            (*slice, stay.take(ENDPOINTS_MAX).collect())
        })
        .collect();
    let mut new: VecDeque<Endpoint> = endpoints.into_values().collect();
    // The fullest first, so that slices become full rather than many.
    kept.sort_by_key(|(_, endpoints)| std::cmp::Reverse(endpoints.len()));
    for (_, endpoints) in &mut kept {
        let room = (ENDPOINTS_MAX - endpoints.len()).min(new.len());
        endpoints.extend(new.drain(..room));
    }
    let total: usize = kept.iter().map(|(_, endpoints)| endpoints.len()).sum();
    let mut has_placeholder = false;
    for (slice, endpoints) in kept {
        let is_placeholder = endpoints.is_empty() && total == 0 && !has_placeholder;
        if endpoints.is_empty() && !is_placeholder {
            steps.push(delete(slice));
            continue;
        }
        has_placeholder |= is_placeholder;
        let wanted = slice_of(of, ports, endpoints, Some(slice));
        if wanted != normal(slice) {
            steps.push(SliceWrite::Replace(Box::new(wanted)));
        }
    }
    let mut first = slices.is_empty();
    while first || !new.is_empty() {
        first = false;
        let endpoints = new.drain(..new.len().min(ENDPOINTS_MAX)).collect();
        steps.push(SliceWrite::Create(Box::new(slice_of(of, ports, endpoints, None))));
    }
}

/// Normalizes empty lists to `None` for comparison.
fn normal(slice: &EndpointSlice) -> EndpointSlice {
    let mut slice = slice.clone();
    slice.endpoints = slice.endpoints.filter(|endpoints| !endpoints.is_empty());
    slice.ports = slice.ports.filter(|ports| !ports.is_empty());
    slice
}

fn slice_of(
    (service, family): (&Service, Family),
    ports: &Ports,
    endpoints: Vec<Endpoint>,
    present: Option<&EndpointSlice>,
) -> EndpointSlice {
    let name = service.metadata.name.clone().unwrap_or_default();
    let labels = service::labels_with(service, &[MANAGED_BY, (SERVICE_LABEL, &name)]);
    let ports: Vec<EndpointPort> = ports
        .iter()
        .map(|(name, port, protocol, app_protocol)| EndpointPort {
            name: Some(name.clone()),
            port: *port,
            protocol: Some(protocol.clone()),
            app_protocol: app_protocol.clone(),
        })
        .collect();
    let fresh = || ObjectMeta {
        generate_name: Some(format!("{name}-")),
        namespace: service.metadata.namespace.clone(),
        owner_references: Some(vec![owner::reference_to(service)]),
        ..ObjectMeta::default()
    };
    let mut metadata = present.map_or_else(fresh, |present| present.metadata.clone());
    metadata.labels = Some(labels);
    // Empty lists are written as `None`, which is how they read back.
    EndpointSlice {
        metadata,
        address_type: family.name().to_owned(),
        endpoints: (!endpoints.is_empty()).then_some(endpoints),
        ports: (!ports.is_empty()).then_some(ports),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{pod, set_fields};
    use serde_json::{Value, json};

    fn service() -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "default", "uid": "svc"},
            "spec": {"clusterIP": "10.0.0.1", "selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]}}))
        .unwrap()
    }

    fn running(number: usize, extra: Value) -> Arc<PodView> {
        let mut value = json!({"node": "n", "phase": "Running", "ready": 1, "ip": format!("172.16.{}.{}", number / 250, number % 250 + 1)});
        set_fields(&mut value, &extra);
        pod(&format!("u{number:04}"), value)
    }

    /// Carries the steps out one at a time and plans anew after each: the end is the same (SYNC-1).
    fn settle(pods: &[Arc<PodView>], slices: &mut Vec<Arc<EndpointSlice>>) -> usize {
        for round in 0..100 {
            let steps = plan(&service(), pods, slices, &ZoneCpu::new(), |_| None);
            let Some(step) = steps.into_iter().next() else { return round };
            match step {
                SliceWrite::Create(mut slice) => {
                    let name = format!("web-{}", slices.len() + round * 10);
                    slice.metadata.uid = Some(name.clone());
                    slice.metadata.name = Some(name);
                    slices.push(Arc::new(*slice));
                }
                SliceWrite::Replace(slice) => {
                    let old = slices
                        .iter_mut()
                        .find(|old| old.metadata.name == slice.metadata.name)
                        .unwrap();
                    *old = Arc::new(*slice);
                }
                SliceWrite::Delete { name, .. } => {
                    slices.retain(|slice| slice.metadata.name.as_ref() != Some(&name));
                }
            }
        }
        panic!("does not settle");
    }

    fn sizes(slices: &[Arc<EndpointSlice>]) -> Vec<usize> {
        let mut sizes: Vec<usize> =
            slices.iter().map(|slice| slice.endpoints.as_ref().map_or(0, Vec::len)).collect();
        sizes.sort_unstable();
        sizes
    }

    #[test]
    fn slices_grow_shrink_and_end_as_one_empty_one() {
        let pods: Vec<_> = (0..230).map(|number| running(number, json!({}))).collect();
        let mut slices = Vec::new();
        settle(&[], &mut slices);
        assert_eq!(sizes(&slices), [0]);
        settle(&pods, &mut slices);
        assert_eq!(sizes(&slices), [30, 100, 100]);
        settle(&pods[..200], &mut slices);
        assert_eq!(sizes(&slices).iter().sum::<usize>(), 200);
        settle(&[], &mut slices);
        assert_eq!(sizes(&slices), [0]);
    }

    #[test]
    fn the_empty_slice_is_filled_unless_it_is_of_an_earlier_service() {
        let (pods, mut slices) = ([running(0, json!({}))], Vec::new());
        settle(&[], &mut slices);
        let name = slices[0].metadata.name.clone();
        for pods in [&pods[..], &[]] {
            assert_eq!(settle(pods, &mut slices), 1);
            assert_eq!((sizes(&slices), &slices[0].metadata.name), (vec![pods.len()], &name));
        }
        let mut again = service();
        again.metadata.uid = Some("other".to_owned());
        let steps = plan(&again, &pods, &slices, &ZoneCpu::new(), |_| None);
        assert!(matches!(steps[..], [SliceWrite::Create(_), SliceWrite::Delete { .. }]));
    }

    #[test]
    fn one_more_pod_changes_one_slice() {
        let pods: Vec<_> = (0..151).map(|number| running(number, json!({}))).collect();
        let mut slices = Vec::new();
        settle(&pods[..150], &mut slices);
        assert_eq!(plan(&service(), &pods, &slices, &ZoneCpu::new(), |_| None).len(), 1);
    }

    #[test]
    fn the_three_conditions() {
        let publishing = |publishes: bool| {
            let mut service = service();
            service.spec.as_mut().unwrap().publish_not_ready_addresses = Some(publishes);
            service
        };
        for (extra, publishes, expected) in [
            (json!({}), false, (true, true, false)),
            (json!({"ready": null}), false, (false, false, false)),
            (json!({"deleted": 5}), false, (false, true, true)),
            (json!({"ready": null}), true, (true, false, false)),
        ] {
            let pods = [running(1, extra.clone())];
            let steps =
                plan(&publishing(publishes), &pods, &[], &ZoneCpu::new(), |_| Some("z".to_owned()));
            let Some(SliceWrite::Create(slice)) = steps.first() else { panic!("not made") };
            let endpoint = &slice.endpoints.as_ref().unwrap()[0];
            let conditions = endpoint.conditions.clone().unwrap();
            let told = (
                conditions.ready.unwrap(),
                conditions.serving.unwrap(),
                conditions.terminating.unwrap(),
            );
            assert_eq!(told, expected, "{extra}");
            assert_eq!(endpoint.zone.as_deref(), Some("z"));
        }
    }

    #[test]
    fn a_service_that_is_being_deleted_keeps_its_slices_current_and_gets_no_new_one() {
        let (mut held, mut slices) = (service(), Vec::new());
        held.metadata.deletion_timestamp = Some(kijabi_client::time::now_time());
        settle(&[running(0, json!({}))], &mut slices);
        let pods = [running(1, json!({}))];
        let steps = plan(&held, &pods, &slices, &ZoneCpu::new(), |_| None);
        assert!(matches!(steps[..], [SliceWrite::Replace(_)]));
        assert!(plan(&held, &pods, &[], &ZoneCpu::new(), |_| None).is_empty());
    }
}
