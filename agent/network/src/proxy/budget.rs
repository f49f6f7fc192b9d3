//! Limits the table entries of each namespace's Services.
//!
//! Ports multiply with addresses and endpoints, so a Service of a few hundred kilobytes can need
//! more entries than fit in memory. They are counted before any is built.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::Key;

use crate::limits::NAMESPACE_SERVICE_ENTRIES_MAX;
use crate::services::cluster_ips;

/// What Services take, and those that did not fit.
#[derive(Debug, Default)]
pub(super) struct Budget {
    namespaces: BTreeMap<String, usize>,
    admitted: BTreeMap<Key, usize>,
    refused: BTreeMap<Key, usize>,
    /// Refused Services whose event is still to be recorded, with the reason.
    pub(super) unreported: Vec<(Arc<Service>, String)>,
}

impl Budget {
    /// Takes note of a changed or deleted Service, and returns it if it may have rules.
    pub(super) fn admit(
        &mut self,
        key: &Key,
        service: Option<Arc<Service>>,
        slices: &[Arc<EndpointSlice>],
    ) -> Option<Arc<Service>> {
        let held = self.namespaces.remove(&key.namespace).unwrap_or(0);
        let others = held - self.admitted.remove(key).unwrap_or(0);
        if others > 0 {
            self.namespaces.insert(key.namespace.clone(), others);
        }
        let was_refused = self.refused.remove(key).is_some();
        let service = service?;
        let wanted = entries(&service, slices);
        if self.fits(key, wanted) {
            self.namespaces.insert(key.namespace.clone(), others + wanted);
            self.admitted.insert(key.clone(), wanted);
            return Some(service);
        }
        self.refused.insert(key.clone(), wanted);
        if !was_refused {
            let why = format!(
                "not forwarded: its ports, addresses and endpoints need {wanted} entries on each node, \
                 and its namespace has {} of {NAMESPACE_SERVICE_ENTRIES_MAX} left",
                NAMESPACE_SERVICE_ENTRIES_MAX - others
            );
            self.unreported.push((service, why));
        }
        None
    }

    /// Refused Services for which there is room now.
    pub(super) fn retries(&self) -> Vec<Key> {
        let fitting = self.refused.iter().filter(|(key, wanted)| self.fits(key, **wanted));
        fitting.map(|(key, _)| key.clone()).collect()
    }

    fn fits(&self, key: &Key, wanted: usize) -> bool {
        wanted <= NAMESPACE_SERVICE_ENTRIES_MAX - self.namespaces.get(&key.namespace).unwrap_or(&0)
    }
}

/// The entries that a Service needs; what is cheaper than an entry counts as a part of one.
fn entries(service: &Service, slices: &[Arc<EndpointSlice>]) -> usize {
    fn count<T>(list: Option<&Vec<T>>) -> u128 {
        list.map_or(0, Vec::len) as u128
    }
    let spec = service.spec.as_ref().filter(|_| cluster_ips(service).is_some());
    let Some(spec) = spec else { return 0 };
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let balancers = count(status.and_then(|it| it.ingress.as_ref()));
    let (ports, addresses) =
        (count(spec.ports.as_ref()), balancers + count(spec.external_ips.as_ref()));
    let ranges = balancers.max(1) * count(spec.load_balancer_source_ranges.as_ref());
    let udp =
        spec.ports.iter().flatten().filter(|it| it.protocol.as_deref() == Some("UDP")).count();
    let (mut targets, mut flows, mut comparisons) = (0, 0, 0);
    for slice in slices {
        let (endpoints, offered) = (count(slice.endpoints.as_ref()), count(slice.ports.as_ref()));
        targets += endpoints * offered.min(ports);
        flows += endpoints * offered.min(udp as u128) * addresses;
        comparisons += ports * (1 + offered);
    }
    let all = ports * (4 + addresses + ranges) + targets + flows / 16 + comparisons / 1_000;
    usize::try_from(all).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn service(ports: usize, addresses: usize) -> Arc<Service> {
        let (ports, addresses) = (vec![json!({"port": 80}); ports], vec!["192.0.2.1"; addresses]);
        let spec = json!({"clusterIP": "10.96.0.7", "ports": ports, "externalIPs": addresses});
        Arc::new(from_value(json!({"spec": spec})).unwrap())
    }

    #[test]
    fn a_service_waits_for_room_in_its_own_namespace_only() {
        let mut budget = Budget::default();
        let [first, second, other] =
            [("a", "1"), ("a", "2"), ("b", "1")].map(|(a, b)| Key::new(a, b));
        assert!(budget.admit(&first, Some(service(500, 500)), &[]).is_some());
        for _ in 0..2 {
            assert!(budget.admit(&second, Some(service(500, 500)), &[]).is_none());
            assert!(budget.admit(&other, Some(service(500, 500)), &[]).is_some());
        }
        assert_eq!((budget.unreported.len(), budget.retries()), (1, vec![]));
        budget.admit(&first, None, &[]);
        assert_eq!(budget.retries(), std::slice::from_ref(&second));
        assert!(budget.admit(&second, Some(service(500, 500)), &[]).is_some());
        for key in [second, other] {
            budget.admit(&key, None, &[]);
        }
        assert!(
            budget.namespaces.is_empty() && budget.admitted.is_empty() && budget.refused.is_empty()
        );
    }

    #[test]
    fn ports_multiply_with_endpoints() {
        let endpoints = vec![json!({"addresses": ["172.16.0.2"]}); 1_000];
        let slice =
            json!({"addressType": "IPv4", "endpoints": endpoints, "ports": vec![json!({}); 10]});
        assert_eq!(entries(&service(10, 0), &[Arc::new(from_value(slice).unwrap())]), 10_040);
    }
}
