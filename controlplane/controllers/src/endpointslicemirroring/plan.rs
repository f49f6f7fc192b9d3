//! Computes the mirrored slices: one per address type and set of ports. Labels and annotations are
//! copied too, so that selectors match both objects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use kijabi_model::well_known::SERVICE_LABEL;
use kube::api::ObjectMeta;

use crate::owner;

const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = crate::caches::MIRRORING_CONTROLLER;
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Marks Endpoints that are used as a leader election lock.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotations that are not mirrored.
const OWN_ANNOTATIONS: [&str; 2] =
    [kijabi_model::well_known::TRIGGER_TIME, "kubectl.kubernetes.io/last-applied-configuration"];
/// Addresses copied from one subset (`--mirroring-max-endpoints-per-subset`).
const ADDRESSES_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MirrorWrite {
    Create(Box<EndpointSlice>),
    Replace(Box<EndpointSlice>),
    Delete(Arc<EndpointSlice>),
}

/// The name of the Endpoints that a slice of ours copies.
pub(crate) fn mirrored(slice: &EndpointSlice) -> Option<&str> {
    let labels = slice.metadata.labels.as_ref()?;
    let is_ours = labels.get(MANAGED_BY).is_some_and(|manager| manager == MANAGER);
    labels.get(SERVICE_LABEL).filter(|_| is_ours).map(String::as_str)
}

/// A slice's address type and ports.
type SliceKey = (String, Vec<(String, i32, String, Option<String>)>);

/// The steps that make `present` a copy of `endpoints`.
pub(crate) fn plan(
    service: Option<&Service>,
    endpoints: Option<&Endpoints>,
    present: &[Arc<EndpointSlice>],
) -> Vec<MirrorWrite> {
    let endpoints = endpoints.filter(|endpoints| is_mirrored(service, endpoints));
    let mut wanted: BTreeMap<SliceKey, Vec<Endpoint>> = BTreeMap::new();
    for subset in endpoints.iter().flat_map(|one| one.subsets.iter().flatten()) {
        for (family, endpoint) in addresses(subset) {
            let place = (family.to_owned(), ports_of(subset));
            wanted.entry(place).or_default().push(endpoint);
        }
    }
    let mut steps = Vec::new();
    for slice in present {
        let place = (slice.address_type.clone(), ports_in(slice));
        let copy = wanted.remove(&place).zip(endpoints);
        let Some((addresses, endpoints)) = copy else {
            steps.push(MirrorWrite::Delete(slice.clone()));
            continue;
        };
        let copy = slice_of(endpoints, place, addresses, slice.metadata.clone());
        if copy != **slice {
            steps.push(MirrorWrite::Replace(Box::new(copy)));
        }
    }
    for (place, addresses) in wanted {
        let Some(endpoints) = endpoints else { break };
        let name = endpoints.metadata.name.as_deref().unwrap_or_default();
        let metadata = ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: endpoints.metadata.namespace.clone(),
            owner_references: Some(vec![owner::reference_to(endpoints)]),
            ..ObjectMeta::default()
        };
        steps.push(MirrorWrite::Create(Box::new(slice_of(endpoints, place, addresses, metadata))));
    }
    steps
}

fn is_mirrored(service: Option<&Service>, endpoints: &Endpoints) -> bool {
    let meta = &endpoints.metadata;
    let label = meta.labels.as_ref().and_then(|labels| labels.get(SKIP));
    let is_lock = meta.annotations.as_ref().is_some_and(|notes| notes.contains_key(LEADER));
    let spec = service.and_then(|service| service.spec.as_ref());
    spec.is_some_and(|spec| spec.selector.as_ref().is_none_or(BTreeMap::is_empty))
        && label.is_none_or(|label| label != "true")
        && !is_lock
        && meta.deletion_timestamp.is_none()
}

/// The subset's addresses, each with its family.
fn addresses(subset: &EndpointSubset) -> impl Iterator<Item = (&'static str, Endpoint)> {
    let all = [(&subset.addresses, true), (&subset.not_ready_addresses, false)];
    let all = all
        .into_iter()
        .flat_map(|(list, ready)| list.iter().flatten().map(move |address| (address, ready)));
    all.filter_map(|(address, ready)| {
        let family = match address.ip.parse().ok()? {
            IpAddr::V4(_) => "IPv4",
            IpAddr::V6(_) => "IPv6",
        };
        Some((family, endpoint(address, ready)))
    })
    .take(ADDRESSES_MAX)
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions { ready: Some(ready), ..Default::default() }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn protocol(protocol: Option<&String>) -> String {
    protocol.cloned().unwrap_or_else(|| "TCP".to_owned())
}

fn ports_of(subset: &EndpointSubset) -> Vec<(String, i32, String, Option<String>)> {
    let port = |port: &k8s_openapi::api::core::v1::EndpointPort| {
        let name = port.name.clone().unwrap_or_default();
        (name, port.port, protocol(port.protocol.as_ref()), port.app_protocol.clone())
    };
    let mut ports: Vec<_> = subset.ports.iter().flatten().map(port).collect();
    ports.sort();
    ports
}

fn ports_in(slice: &EndpointSlice) -> Vec<(String, i32, String, Option<String>)> {
    let port = |port: &EndpointPort| {
        let name = port.name.clone().unwrap_or_default();
        let number = port.port.unwrap_or(0);
        (name, number, protocol(port.protocol.as_ref()), port.app_protocol.clone())
    };
    let mut ports: Vec<_> = slice.ports.iter().flatten().map(port).collect();
    ports.sort();
    ports
}

fn slice_of(
    endpoints: &Endpoints,
    (address_type, ports): SliceKey,
    addresses: Vec<Endpoint>,
    mut metadata: ObjectMeta,
) -> EndpointSlice {
    let name = endpoints.metadata.name.clone().unwrap_or_default();
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_LABEL.to_owned(), name);
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    metadata.labels = Some(labels);
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| !OWN_ANNOTATIONS.contains(&key.as_str()));
    metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    let ports = ports.into_iter().map(|(name, port, protocol, app_protocol)| EndpointPort {
        name: Some(name),
        port: Some(port),
        protocol: Some(protocol),
        app_protocol,
    });
    let ports: Vec<EndpointPort> = ports.collect();
    EndpointSlice {
        metadata,
        address_type,
        endpoints: Some(addresses),
        ports: Some(ports).filter(|ports| !ports.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn service(selector: Value) -> Service {
        serde_json::from_value(json!({"metadata": {"name": "db"}, "spec": {"selector": selector}}))
            .unwrap()
    }

    fn endpoints(labels: Value, subsets: Value) -> Endpoints {
        serde_json::from_value(json!({
            "metadata": {"name": "db", "namespace": "default", "uid": "e", "labels": labels,
                "annotations": {OWN_ANNOTATIONS[1]: "{}"}},
            "subsets": subsets}))
        .unwrap()
    }

    fn made(steps: Vec<MirrorWrite>) -> Vec<Arc<EndpointSlice>> {
        let slice = |step| match step {
            MirrorWrite::Create(slice) => Arc::new(*slice),
            other => panic!("{other:?}"),
        };
        steps.into_iter().map(slice).collect()
    }

    #[test]
    fn each_family_and_set_of_ports_has_a_slice() {
        let subsets = json!([
            {"addresses": [{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}, {"ip": "nonsense"}],
                "notReadyAddresses": [{"ip": "192.0.2.2"}], "ports": [{"name": "sql", "port": 5432}]},
            {"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": 80}]}]);
        let (service, endpoints) = (service(json!(null)), endpoints(json!({"team": "a"}), subsets));
        let slices = made(plan(Some(&service), Some(&endpoints), &[]));
        let shown = |slice: &Arc<EndpointSlice>| {
            let count = slice.endpoints.as_ref().unwrap().len();
            (slice.address_type.clone(), slice.ports.as_ref().unwrap()[0].port, count)
        };
        let shown: Vec<_> = slices.iter().map(shown).collect();
        let expected = [("IPv4", Some(80), 1), ("IPv4", Some(5432), 2), ("IPv6", Some(5432), 1)];
        assert_eq!(shown, expected.map(|(family, port, count)| (family.to_owned(), port, count)));
        assert_eq!(mirrored(&slices[0]), Some("db"));
        assert_eq!(slices[0].metadata.labels.as_ref().unwrap()["team"], "a");
        assert_eq!(slices[0].metadata.annotations, None);
        // Once they are there, nothing is left to do; without the Endpoints they go.
        assert!(plan(Some(&service), Some(&endpoints), &slices).is_empty());
        assert_eq!(plan(Some(&service), None, &slices).len(), 3);
    }

    #[test]
    fn mirroring_needs_a_selectorless_service_and_no_skip_label() {
        let subsets = || json!([{"addresses": [{"ip": "192.0.2.1"}]}]);
        let copies = |service: Option<Service>, labels: Value| {
            plan(service.as_ref(), Some(&endpoints(labels, subsets())), &[]).len()
        };
        assert_eq!(copies(Some(service(json!({}))), json!({})), 1);
        assert_eq!(copies(Some(service(json!({"app": "db"}))), json!({})), 0);
        assert_eq!(copies(Some(service(json!({}))), json!({SKIP: "true"})), 0);
        assert_eq!(copies(None, json!({})), 0);
    }

    /// SYNC-1.
    #[test]
    fn reconciliation_converges_after_a_crash_at_any_step() {
        let of = |ip: &str, ports: [i32; 2]| {
            let subsets =
                ports.map(|port| json!({"addresses": [{"ip": ip}], "ports": [{"port": port}]}));
            endpoints(json!({}), json!(subsets))
        };
        let (service, after) = (service(json!(null)), of("192.0.2.2", [2, 3]));
        let mut slices = made(plan(Some(&service), Some(&of("192.0.2.1", [1, 2])), &[]));
        for _ in 0..3 {
            match plan(Some(&service), Some(&after), &slices).remove(0) {
                MirrorWrite::Delete(gone) => slices.retain(|one| *one != gone),
                MirrorWrite::Create(new) | MirrorWrite::Replace(new) => {
                    slices.retain(|one| one.ports != new.ports);
                    slices.push(new.into());
                }
            }
        }
        assert_eq!(slices, made(plan(Some(&service), Some(&after), &[])));
    }
}
