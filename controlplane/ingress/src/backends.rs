//! Resolves a Service port to its endpoints, from the watch caches.
//!
//! Requests go directly to pods, not to the cluster IP, so that each is balanced separately and a
//! pod that refuses the connection can be skipped.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kijabi_client::{Cache, Key};
use kijabi_common::rng;
use kijabi_model::well_known::SERVICE_LABEL;
use kube::ResourceExt as _;
use parking_lot::Mutex;

use crate::annotations::{SHARE_WITH, is_shared_with};
use crate::failure::{Failure, NameError};
use crate::limits::{HOPS_MAX, KNOWN_ADDRESSES_MAX, TRIES_MAX};
use crate::target::{Port, Target};

const BY_SERVICE: &str = "service";
/// The `appProtocol` for cleartext HTTP/2, such as gRPC.
const HTTP2: &str = "kubernetes.io/h2c";

/// Services and their endpoints.
#[derive(Clone, Debug)]
pub(crate) struct Backends {
    pub(crate) services: Arc<Cache<Service>>,
    pub(crate) slices: Arc<Cache<EndpointSlice>>,
    known: Arc<Mutex<Known>>,
    /// If it is not known, any domain may follow `NAME.NAMESPACE.svc`.
    pub(crate) cluster_domain: Option<Arc<str>>,
}

/// Lookups cached since the last change of a Service or EndpointSlice.
#[derive(Debug, Default)]
struct Known {
    changes: u64,
    endpoints: BTreeMap<Target, Arc<Endpoints>>,
    addresses: usize,
}

/// The endpoints of a target.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Endpoints {
    /// Each `host:port`.
    addresses: Vec<Arc<str>>,
    pub(crate) speaks_http2: bool,
    pub(crate) is_external: bool,
}

impl Known {
    fn forget(&mut self) {
        *self = Self { changes: self.changes + 1, ..Self::default() };
    }
}

impl Endpoints {
    pub(crate) fn external(address: String) -> Self {
        Self { addresses: vec![address.into()], speaks_http2: false, is_external: true }
    }

    /// The addresses to try for one request, from an arbitrary offset.
    pub(crate) fn to_try(&self) -> impl Iterator<Item = &Arc<str>> {
        let first = rng::below(self.addresses.len() as u64) as usize;
        let (last, first) = self.addresses.split_at(first);
        first.iter().chain(last).take(TRIES_MAX)
    }
}

impl Backends {
    /// The caches start empty.
    pub(crate) fn new() -> Self {
        let (services, slices) = (Cache::new(&[]), Cache::new(&[(BY_SERVICE, service_of)]));
        let known: Arc<Mutex<Known>> = Arc::default();
        let (one, other) = (known.clone(), known.clone());
        services.subscribe(move |_| one.lock().forget());
        slices.subscribe(move |_| other.lock().forget());
        Self { services, slices, known, cluster_domain: None }
    }

    /// The ready endpoints of a target. Results are cached, because a lookup is linear in the pods.
    pub(crate) fn find(&self, target: &Target) -> Result<Arc<Endpoints>, Failure> {
        let changes = {
            let known = self.known.lock();
            if let Some(endpoints) = known.endpoints.get(target) {
                return Ok(endpoints.clone());
            }
            known.changes
        };
        let endpoints = Arc::new(self.search(target)?);
        let mut known = self.known.lock();
        if known.addresses > KNOWN_ADDRESSES_MAX {
            known.forget();
        } else if known.changes == changes {
            known.addresses += endpoints.addresses.len();
            known.endpoints.insert(target.clone(), endpoints.clone());
        }
        Ok(endpoints)
    }

    /// The Service that the cluster's DNS would find for the host of an `auth-url`. Any namespace
    /// may use it, unless it lists those that may.
    pub(crate) fn named(
        &self,
        host: &str,
        port: u16,
        asked_by: &str,
    ) -> Result<Option<Target>, Failure> {
        let short = host.split_once('.').map(|(name, namespace)| Key::new(namespace, name));
        let short = short.filter(|it| self.services.get(it).is_some());
        let Some(service) = short.or_else(|| self.service_of_name(host)) else { return Ok(None) };
        let found = self.services.get(&service);
        let list = found.as_ref().and_then(|it| it.annotations().get(SHARE_WITH));
        if service.namespace != asked_by && list.is_some_and(|list| !is_shared_with(list, asked_by))
        {
            return Err(Failure::AuthService(format!(
                "{SHARE_WITH} of {service} lacks {asked_by}"
            )));
        }
        Ok(Some(Target { service, port: Port::Number(port.into()) }))
    }

    /// The Service that `NAME.NAMESPACE.svc[.DOMAIN]` stands for.
    fn service_of_name(&self, host: &str) -> Option<Key> {
        let labels: Vec<&str> = host.trim_end_matches('.').splitn(4, '.').collect();
        let is_ours = |domain| self.cluster_domain.as_deref().is_none_or(|it| it == domain);
        match labels[..] {
            [name, namespace, "svc"] | [name, namespace, "svc", "cluster.local"] => {
                Some(Key::new(namespace, name))
            }
            [name, namespace, "svc", domain] if is_ours(domain) => Some(Key::new(namespace, name)),
            _ => None,
        }
    }

    fn search(&self, first: &Target) -> Result<Endpoints, Failure> {
        let mut target = first.clone();
        for _ in 0..=HOPS_MAX {
            let service = self.services.get(&target.service);
            let (own, asked_by) = (&target.service.namespace, &first.service.namespace);
            let list = service.as_ref().and_then(|it| it.annotations().get(SHARE_WITH));
            // The controller is not subject to network policies, so the other namespace has to agree.
            if own != asked_by && !list.is_some_and(|list| is_shared_with(list, asked_by)) {
                let namespace = asked_by.clone();
                let why = NameError::NotShared { service: target.service, namespace };
                return Err(Failure::ExternalName(first.service.clone(), why));
            }
            let spec = service.as_ref().and_then(|it| it.spec.as_ref());
            let spec = spec.ok_or_else(|| Failure::NoService(target.service.clone()))?;
            let ports = spec.ports.iter().flatten();
            let mut ports = ports.filter(|it| it.protocol.as_deref().is_none_or(|it| it == "TCP"));
            let port = ports.find(|port| match &target.port {
                Port::Name(name) => port.name.as_ref() == Some(name),
                Port::Number(number) => port.port == *number,
            });
            let no_port = || Failure::NoPort(target.service.clone(), target.port.clone());
            if spec.type_.as_deref() != Some("ExternalName") {
                let second = spec.ip_families.as_ref().and_then(|it| it.get(1));
                return self.pods(&target, port.ok_or_else(no_port)?, second);
            }
            let number = external_port(&target.port, port).ok_or_else(no_port)?;
            let name = spec.external_name.as_deref().unwrap_or_default();
            let Some(service) = self.service_of_name(name) else {
                let addresses = vec![format!("{name}:{number}").into()];
                let speaks_http2 = port.is_some_and(speaks_http2);
                return Ok(Endpoints { addresses, speaks_http2, is_external: true });
            };
            target = Target { service, port: Port::Number(number) };
        }
        Err(Failure::Loop)
    }

    /// Each pod is used at one address, so the `second` IP family counts only if there is no other.
    fn pods(
        &self,
        target: &Target,
        port: &ServicePort,
        second: Option<&String>,
    ) -> Result<Endpoints, Failure> {
        let name = port.name.as_deref().unwrap_or_default();
        let (mut addresses, mut has_any) = (Vec::new(), false);
        let mut slices = self.slices.indexed(BY_SERVICE, &target.service.to_string());
        // The API server keeps loopback and link-local addresses only out of the other types.
        slices.retain(|it| it.address_type != "FQDN");
        let is_first = |slice: &Arc<EndpointSlice>| Some(&slice.address_type) != second;
        if slices.iter().any(|it| is_first(it) && it.endpoints.iter().flatten().next().is_some()) {
            slices.retain(is_first);
        }
        for slice in slices {
            let mut ports = slice.ports.iter().flatten();
            let port = ports.find(|it| it.name.as_deref().unwrap_or_default() == name);
            let Some(number) = port.and_then(|it| u16::try_from(it.port?).ok()) else { continue };
            for endpoint in slice.endpoints.iter().flatten() {
                has_any = true;
                let is_ready = endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true);
                let address = endpoint.addresses.first().and_then(|it| it.parse::<IpAddr>().ok());
                let address = address.filter(|_| is_ready);
                addresses.extend(address.map(|address| SocketAddr::new(address, number)));
            }
        }
        if !has_any {
            return Err(Failure::NoEndpoints(target.service.clone(), target.port.clone()));
        }
        if addresses.is_empty() {
            return Err(Failure::NotReady(target.service.clone()));
        }
        let addresses = addresses.iter().map(|it| it.to_string().into()).collect();
        Ok(Endpoints { addresses, speaks_http2: speaks_http2(port), is_external: false })
    }

    /// Whether an address is that of a Service or of a pod behind one.
    pub(crate) fn is_in_cluster(&self, address: IpAddr) -> bool {
        let is_it = |text: &String| text.parse::<IpAddr>() == Ok(address);
        let (services, slices) = (self.services.all(), self.slices.all());
        let specs = services.iter().filter_map(|service| service.spec.as_ref());
        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        let pods = endpoints.filter(|it| it.target_ref.is_some()).flat_map(|it| &it.addresses);
        specs.flat_map(|spec| spec.cluster_ips.iter().flatten()).chain(pods).any(is_it)
    }
}

fn speaks_http2(port: &ServicePort) -> bool {
    port.app_protocol.as_deref() == Some(HTTP2)
}

/// An ExternalName Service need not list its ports.
fn external_port(asked: &Port, listed: Option<&ServicePort>) -> Option<i32> {
    match (listed, asked) {
        (Some(ServicePort { target_port: Some(IntOrString::Int(number @ 1..)), .. }), _)
        | (None, Port::Number(number)) => Some(*number),
        (Some(listed), _) => Some(listed.port),
        (None, Port::Name(_)) => None,
    }
}

fn service_of(slice: &EndpointSlice) -> Vec<String> {
    let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_LABEL));
    let namespace = slice.metadata.namespace.clone().unwrap_or_default();
    name.map(|name| Key::new(namespace, name).to_string()).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ports_are_found_by_name_and_number() {
        let backends = Backends::new();
        let service = json!({"metadata": {"namespace": "a", "name": "web"}, "spec": {"ports": [
            {"name": "http", "port": 80}, {"name": "rpc", "port": 81, "appProtocol": "kubernetes.io/h2c"}]}});
        backends.services.upsert(serde_json::from_value(service).unwrap());
        let slice = json!({"metadata": {"namespace": "a", "name": "web-1", "labels": {SERVICE_LABEL: "web"}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": 8080}, {"name": "rpc", "port": 8081}],
            "endpoints": [{"addresses": ["172.16.0.2"]},
                {"addresses": ["172.16.0.3"], "conditions": {"ready": false}}]});
        backends.slices.upsert(serde_json::from_value(slice).unwrap());
        for (namespace, name, to) in [
            ("a", "alias", "web.a.svc.cluster.local"),
            ("b", "alias", "web.a.svc.cluster.local"),
            ("a", "far", "far.example"),
            ("a", "round", "round.a.svc"),
        ] {
            let service = json!({"metadata": {"namespace": namespace, "name": name},
                "spec": {"type": "ExternalName", "externalName": to}});
            backends.services.upsert(serde_json::from_value(service).unwrap());
        }
        let find = |namespace: &str, name: &str, port: Port| match backends
            .find(&Target { service: Key::new(namespace, name), port })
        {
            Ok(found) => format!("{} {}", found.addresses.join(","), found.speaks_http2),
            Err(failure) => failure.class().1.to_owned(),
        };
        assert_eq!(find("a", "web", Port::Number(80)), "172.16.0.2:8080 false");
        assert_eq!(find("a", "web", Port::Name("rpc".to_owned())), "172.16.0.2:8081 true");
        assert_eq!(find("a", "web", Port::Number(8080)), "no_port");
        assert_eq!(find("a", "other", Port::Number(80)), "no_service");
        assert_eq!(find("a", "alias", Port::Number(80)), "172.16.0.2:8080 false");
        assert_eq!(find("a", "far", Port::Number(81)), "far.example:81 false");
        assert_eq!(find("a", "round", Port::Number(80)), "loop");
        assert_eq!(find("b", "alias", Port::Number(80)), "external_name");
        let mut shared = Service::clone(&backends.services.get(&Key::new("a", "web")).unwrap());
        shared.metadata.resource_version = Some("2".to_owned());
        shared.annotations_mut().insert(SHARE_WITH.to_owned(), "b".to_owned());
        backends.services.upsert(shared);
        assert_eq!(find("b", "alias", Port::Number(80)), "172.16.0.2:8080 false");
    }

    #[test]
    fn endpoints_are_recalled_until_a_service_or_a_slice_changes() {
        let backends = Backends::new();
        let service = json!({"metadata": {"namespace": "a", "name": "web"}, "spec": {"ports": [{"port": 80}]}});
        backends.services.upsert(serde_json::from_value(service).unwrap());
        let target = Target { service: Key::new("a", "web"), port: Port::Number(80) };
        let recall = || backends.find(&target).ok();
        for pods in [1, 5] {
            let endpoints: Vec<_> =
                (0..pods).map(|at| json!({"addresses": [format!("172.16.0.{at}")]})).collect();
            let slice = json!({"addressType": "IPv4", "ports": [{"port": 80}], "endpoints": endpoints,
                "metadata": {"namespace": "a", "name": "web-1", "resourceVersion": pods.to_string(),
                    "labels": {SERVICE_LABEL: "web"}}});
            backends.slices.upsert(serde_json::from_value(slice).unwrap());
            let found = recall().unwrap();
            assert!(Arc::ptr_eq(&found, &recall().unwrap()));
            assert_eq!(found.to_try().count(), pods.min(TRIES_MAX));
            let first: std::collections::BTreeSet<_> =
                (0..500).map(|_| found.to_try().next()).collect();
            assert_eq!(first.len(), pods);
        }
        backends.services.remove(&target.service);
        assert_eq!(recall(), None);
    }
}
