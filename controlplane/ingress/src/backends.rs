//! The pods behind a service's port.
//!
//! Owns: from names to addresses, by what the watches have told. Pods are asked directly, not through
//! the service's address: so each request may go to another one, and one that refuses is passed over.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::{Cache, Key};
use kijabi_common::rng;

use crate::routes::{Port, Target};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const BY_SERVICE: &str = "service";
/// What a service's port says of a server that speaks HTTP/2 without TLS, such as for gRPC.
const HTTP2: &str = "kubernetes.io/h2c";

/// Services and their endpoints.
#[derive(Clone, Debug)]
pub(crate) struct Backends {
    pub(crate) services: Arc<Cache<Service>>,
    pub(crate) slices: Arc<Cache<EndpointSlice>>,
}

/// Who answers for a target.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Endpoints {
    /// In the order in which they are tried.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) speaks_http2: bool,
}

// === impl Backends ===

impl Backends {
    /// Empty, until somebody fills the caches.
    pub(crate) fn new() -> Self {
        Self { services: Cache::new(&[]), slices: Cache::new(&[(BY_SERVICE, service_of)]) }
    }

    /// The ready endpoints of a target, from any of them on.
    pub(crate) fn find(&self, target: &Target) -> Option<Endpoints> {
        let service = self.services.get(&target.service)?;
        let mut ports = service.spec.as_ref()?.ports.iter().flatten();
        let port = ports.find(|port| match &target.port {
            Port::Name(name) => port.name.as_ref() == Some(name),
            Port::Number(number) => port.port == *number,
        })?;
        let name = port.name.as_deref().unwrap_or_default();
        let mut addresses = Vec::new();
        for slice in self.slices.indexed(BY_SERVICE, &target.service.to_string()) {
            let mut ports = slice.ports.iter().flatten();
            let port = ports.find(|it| it.name.as_deref().unwrap_or_default() == name);
            let Some(number) = port.and_then(|it| u16::try_from(it.port?).ok()) else { continue };
            for endpoint in slice.endpoints.iter().flatten() {
                let is_ready = endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true);
                let address = endpoint.addresses.first().and_then(|it| it.parse::<IpAddr>().ok());
                let address = address.filter(|_| is_ready);
                addresses.extend(address.map(|address| SocketAddr::new(address, number)));
            }
        }
        if !addresses.is_empty() {
            let first = rng::below(addresses.len() as u64) as usize;
            addresses.rotate_left(first);
        }
        Some(Endpoints { addresses, speaks_http2: port.app_protocol.as_deref() == Some(HTTP2) })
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
        let find = |name: &str, port: Port| {
            let found = backends.find(&Target { service: Key::new("a", name), port })?;
            let addresses: Vec<_> = found.addresses.iter().map(ToString::to_string).collect();
            Some((addresses.join(","), found.speaks_http2))
        };
        let name = |name: &str| Port::Name(name.to_owned());
        assert_eq!(find("web", Port::Number(80)), Some(("172.16.0.2:8080".to_owned(), false)));
        assert_eq!(find("web", name("rpc")), Some(("172.16.0.2:8081".to_owned(), true)));
        assert_eq!(find("web", Port::Number(8080)), None);
        assert_eq!(find("other", Port::Number(80)), None);
    }
}
