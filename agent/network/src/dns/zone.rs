//! The records of the cluster domain, per the Kubernetes DNS specification 1.1.
//!
//! An existing name without records of the queried type gets NODATA. After NXDOMAIN, clients that
//! try AAAA first would never ask for A.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::rr::{Name, RData, Record, RecordType, rdata};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kijabi_client::Key;
use kijabi_common::ip::Dual;

use super::message::parse_name;
use crate::services::{Directory, cluster_ips};

/// In seconds. Short, because Services change quickly.
const TTL: u32 = 5;
/// The version of the specification.
const VERSION: &str = "1.1.0";

/// The cluster's domain and what is in it.
#[derive(Clone, Debug)]
pub(super) struct Zone {
    domain: Name,
    /// The labels of the domain in lower case.
    labels: Vec<String>,
    directory: Directory,
}

/// The result of a lookup.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Found {
    /// Whether the name exists, even without records of this type.
    pub(super) exists: bool,
    pub(super) answers: Vec<Record>,
    /// Addresses of what the answers name.
    pub(super) additionals: Vec<Record>,
    /// The CNAME target to resolve next.
    pub(super) alias: Option<Name>,
}

/// A port behind an endpoint or a service.
struct Port {
    name: String,
    protocol: String,
    number: u16,
}

// === impl Found ===

impl Found {
    fn no_data() -> Self {
        Self { exists: true, ..Self::default() }
    }

    fn with(answers: Vec<Record>) -> Self {
        Self { exists: true, answers, ..Self::default() }
    }
}

// === impl Zone ===

impl Zone {
    /// `None` if the domain is invalid.
    pub(super) fn new(domain: &str, directory: Directory) -> Option<Self> {
        let domain = parse_name(domain)?;
        Some(Self { labels: labels(&domain), domain, directory })
    }

    /// Whether a name is in the cluster's domain.
    pub(super) fn has(&self, name: &Name) -> bool {
        self.domain.zone_of(name)
    }

    /// Whether the caches have synced.
    pub(super) fn is_ready(&self) -> bool {
        self.directory.services.is_synced() && self.directory.slices.is_synced()
    }

    /// `None` if the query must be forwarded.
    pub(super) fn find(&self, name: &Name, query_type: RecordType) -> Option<Found> {
        let labels = labels(name);
        let Some(inside) = labels.strip_suffix(self.labels.as_slice()) else {
            return (query_type == RecordType::PTR)
                .then(|| self.reverse_lookup(name, &labels))
                .flatten();
        };
        let inside: Vec<&str> = inside.iter().map(String::as_str).collect();
        Some(match *inside.as_slice() {
            [] if query_type == RecordType::SOA => Found::with(vec![self.authority()]),
            ["dns-version"] if query_type == RecordType::TXT => {
                let version = rdata::TXT::try_new([VERSION.as_bytes()].into_iter()).ok()?;
                Found::with(vec![record(name, RData::TXT(version))])
            }
            [] | ["dns-version" | "svc" | "pod"] | [_, "pod"] => Found::no_data(),
            // NODATA for any label would make musl stop searching before it reaches the right
            // domain.
            [namespace, "svc"] => {
                Found { exists: self.directory.services.has_any_in(namespace), ..Found::default() }
            }
            [address, _, "pod"] => {
                let found = [".", ":"].iter().find_map(|it| address.replace('-', it).parse().ok());
                found.map(|address| addresses(name, query_type, [address])).unwrap_or_default()
            }
            [ref more @ .., service, namespace, "svc"] => {
                let key = Key::new(namespace, service);
                let service = self.directory.services.get(&key);
                service
                    .map(|it| self.service(name, query_type, &key, &it, more))
                    .unwrap_or_default()
            }
            _ => Found::default(),
        })
    }

    /// The addresses of the Node of this name.
    pub(super) fn node(&self, name: &Name) -> Option<Dual<IpAddr>> {
        self.directory.nodes.get(&Key::new("", labels(name).join(".")))?.internal_addresses()
    }

    /// The SOA record, which sets the negative caching TTL.
    pub(super) fn authority(&self) -> Record {
        let below = |label: &str| child(&self.domain, label).unwrap_or_else(|| self.domain.clone());
        let (server, mailbox) = (below("ns"), below("hostmaster"));
        let (serial, refresh, retry, expire) = (1, 7_200, 1_800, 86_400);
        let soa = rdata::SOA::new(server, mailbox, serial, refresh, retry, expire, TTL);
        record(&self.domain, RData::SOA(soa))
    }

    fn service(
        &self,
        name: &Name,
        query_type: RecordType,
        key: &Key,
        service: &Service,
        more: &[&str],
    ) -> Found {
        let Some(spec) = &service.spec else { return Found::no_data() };
        if spec.type_.as_deref() == Some("ExternalName") {
            let target = spec.external_name.as_deref().and_then(parse_name);
            let Some(target) = target.filter(|_| more.is_empty()) else { return Found::default() };
            let alias = (query_type != RecordType::CNAME).then(|| target.clone());
            return Found {
                alias,
                ..Found::with(vec![record(name, RData::CNAME(rdata::CNAME(target)))])
            };
        }
        let address = cluster_ips(service);
        match (more, address) {
            ([], _) if query_type == RecordType::SRV => {
                self.ports(name, key, service, address, None)
            }
            ([port, protocol], _) if port.starts_with('_') && protocol.starts_with('_') => {
                let wanted = Some((&port[1..], &protocol[1..]));
                let mut found = self.ports(name, key, service, address, wanted);
                found.exists = !found.answers.is_empty();
                if query_type != RecordType::SRV {
                    (found.answers, found.additionals) = (Vec::new(), Vec::new());
                }
                found
            }
            ([], Some(all)) => addresses(name, query_type, all.iter()),
            ([], None) => {
                let slices = self.directory.slices_of(key);
                let all = ready(&slices, |_, address, _| Some(address));
                if all.is_empty() { Found::default() } else { addresses(name, query_type, all) }
            }
            ([host], _) => {
                let slices = self.directory.slices_of(key);
                let those = ready(&slices, |_, address, it| {
                    (host_of(it, address) == *host).then_some(address)
                });
                if those.is_empty() { Found::default() } else { addresses(name, query_type, those) }
            }
            _ => Found::default(),
        }
    }

    /// SRV records: all ports, or the one that is wanted by name and protocol.
    fn ports(
        &self,
        name: &Name,
        key: &Key,
        service: &Service,
        address: Option<Dual<IpAddr>>,
        wanted: Option<(&str, &str)>,
    ) -> Found {
        let mut found = Found::no_data();
        let is_wanted = |port: &Port| {
            wanted.is_none_or(|(name, protocol)| port.name == name && port.protocol == protocol)
        };
        let Some(own) = self.name_of_service(key) else { return found };
        let mut named = BTreeSet::new();
        let mut add = |ports: &[Port], target: &Name, address: IpAddr| {
            for port in ports.iter().filter(|port| is_wanted(port)) {
                let srv = RData::SRV(rdata::SRV::new(0, 100, port.number, target.clone()));
                // A target with two addresses is named once.
                if named.insert((target.clone(), port.number, port.protocol.clone())) {
                    found.answers.push(record(name, srv));
                }
            }
            found.additionals.push(address_record(target, address));
        };
        if let Some(all) = address {
            for address in all.iter() {
                add(&ports_of(service), &own, address);
            }
        } else {
            let slices = self.directory.slices_of(key);
            let ports = slices.iter().map(|slice| {
                let ports = slice.ports.iter().flatten().filter_map(|port| {
                    Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port?)
                });
                ports.collect::<Vec<_>>()
            });
            let ports: Vec<_> = ports.collect();
            let mut hosts =
                ready(&slices, |slice, address, it| Some((address, host_of(it, address), slice)));
            hosts.dedup_by(|one, before| (one.0, &one.1) == (before.0, &before.1));
            for (address, host, slice) in hosts {
                let Some(target) = child(&own, &host) else { continue };
                add(ports.get(slice).map_or(&[], Vec::as_slice), &target, address);
            }
        }
        if found.answers.is_empty() {
            found.additionals.clear();
        }
        found
    }

    fn name_of_service(&self, key: &Key) -> Option<Name> {
        child(&child(&child(&self.domain, "svc")?, &key.namespace)?, &key.name)
    }

    /// The PTR records of a cluster IP or a ready endpoint.
    fn reverse_lookup(&self, name: &Name, labels: &[String]) -> Option<Found> {
        let ip = reversed(labels)?;
        let address = ip.to_string();
        let services = self.directory.services_at(&address);
        let services = services.iter().filter_map(|it| self.name_of_service(&Key::of(&**it)));
        let mut names: Vec<Name> = services.collect();
        let mut hosts = Vec::new();
        for (key, slice) in self.directory.slices_at(&address) {
            let Some(service) = self.name_of_service(&key) else { continue };
            hosts.extend(ready(&[slice], |_, at, it| {
                let host = (at == ip).then(|| host_of(it, at))?;
                Some((it.hostname.is_some(), child(&service, &host)?))
            }));
        }
        // Clients use one name only, so a pod's own hostname hides those made from its address.
        let has_own = hosts.iter().any(|(is_own, _)| *is_own);
        names.extend(hosts.into_iter().filter(|it| it.0 == has_own).map(|(_, name)| name));
        let pointers = names.into_iter().map(|to| record(name, RData::PTR(rdata::PTR(to))));
        Some(Found::with(pointers.collect())).filter(|found| !found.answers.is_empty())
    }
}

// === impl Port ===

impl Port {
    fn new(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Self> {
        Some(Self {
            name: name.unwrap_or_default().to_owned(),
            protocol: protocol.unwrap_or("TCP").to_ascii_lowercase(),
            number: u16::try_from(number).ok()?,
        })
    }
}

/// The ready endpoints of a service, each once; `take` is told which slice each is in.
fn ready<T: Ord>(
    slices: &[Arc<EndpointSlice>],
    take: impl Fn(usize, IpAddr, &Endpoint) -> Option<T>,
) -> Vec<T> {
    let mut all = Vec::new();
    for (index, slice) in slices.iter().enumerate() {
        for endpoint in slice.endpoints.iter().flatten() {
            let is_ready = endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true);
            let address = endpoint.addresses.first().and_then(|it| it.parse().ok());
            let address = address.filter(|_| is_ready);
            all.extend(address.and_then(|address| take(index, address, endpoint)));
        }
    }
    all.sort_unstable();
    all.dedup();
    all
}

fn ports_of(service: &Service) -> Vec<Port> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let port =
        ports.filter_map(|it| Port::new(it.name.as_deref(), it.protocol.as_deref(), it.port));
    port.collect()
}

/// An endpoint's name below its service: its hostname, or one made of its address.
fn host_of(endpoint: &Endpoint, address: IpAddr) -> String {
    let own = endpoint.hostname.as_ref().filter(|it| !it.is_empty());
    own.map_or_else(|| dashed(address), |it| it.to_ascii_lowercase())
}

/// As in CoreDNS, a label does not end in a dash.
fn dashed(address: IpAddr) -> String {
    let label = address.to_string().replace(['.', ':'], "-");
    if label.ends_with('-') { label + "0" } else { label }
}

/// The address of a name in `in-addr.arpa` or `ip6.arpa`.
fn reversed(labels: &[String]) -> Option<IpAddr> {
    let labels: Vec<&str> = labels.iter().rev().map(String::as_str).collect();
    let text = match &labels[..] {
        ["arpa", "in-addr", bytes @ ..] if bytes.len() == 4 => bytes.join("."),
        ["arpa", "ip6", digits @ ..]
            if digits.len() == 32 && digits.iter().all(|it| it.len() == 1) =>
        {
            digits.chunks(4).map(<[&str]>::concat).collect::<Vec<_>>().join(":")
        }
        _ => return None,
    };
    text.parse().ok()
}

fn addresses(name: &Name, query_type: RecordType, all: impl IntoIterator<Item = IpAddr>) -> Found {
    let records = all.into_iter().map(|address| address_record(name, address));
    Found::with(
        records
            .filter(|it| query_type == RecordType::ANY || it.record_type() == query_type)
            .collect(),
    )
}

pub(super) fn address_record(name: &Name, address: IpAddr) -> Record {
    record(name, address.into())
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}

/// The name `label` below `parent`, unless it is too long.
fn child(parent: &Name, label: &str) -> Option<Name> {
    parent.prepend_label(label.as_bytes()).ok()
}

/// The labels of a name in lower case.
fn labels(name: &Name) -> Vec<String> {
    name.iter().map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn zone() -> Zone {
        let directory = Directory::new();
        let service = |name: &str, spec: Value| {
            let service = json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec});
            directory.services.upsert(serde_json::from_value(service).unwrap());
        };
        let ports =
            json!([{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
        service("web", json!({"clusterIP": "10.96.0.7", "ports": ports}));
        service("db", json!({"clusterIP": "None", "ports": [{"name": "sql", "port": 5432}]}));
        service("both", json!({"clusterIPs": ["fd00:96::7", "10.96.0.8"], "ports": ports}));
        service("empty", json!({"clusterIP": "None"}));
        service("far", json!({"type": "ExternalName", "externalName": "example.org"}));
        let slice = json!({"metadata": {"name": "db-1", "namespace": "a", "labels": {"kubernetes.io/service-name": "db"}},
            "addressType": "IPv4", "ports": [{"name": "sql", "port": 5432, "protocol": "TCP"}],
            "endpoints": [{"addresses": ["172.16.0.2"], "hostname": "db-0"},
                          {"addresses": ["172.16.0.3"]},
                          {"addresses": ["172.16.0.4"], "conditions": {"ready": false}}]});
        directory.slices.upsert(serde_json::from_value(slice).unwrap());
        Zone::new("cluster.local", directory).unwrap()
    }

    /// The answers as short lines; `-` is NXDOMAIN, and `?` means forwarded.
    fn ask(zone: &Zone, name: &str, query_type: RecordType) -> Vec<String> {
        let Some(found) = zone.find(&parse_name(name).unwrap(), query_type) else {
            return vec!["?".to_owned()];
        };
        assert!(found.exists || found.answers.is_empty());
        let lines = found.answers.iter().map(|record| {
            assert_eq!(record.name.to_ascii(), name);
            record.data.to_string()
        });
        if found.exists { lines.collect() } else { vec!["-".to_owned()] }
    }

    #[test]
    fn names_mean_what_the_specification_says() {
        use RecordType::{A, AAAA, CNAME, PTR, SOA, SRV, TXT};
        let zone = zone();
        let none: &[&str] = &[];
        for (name, kind, wanted) in [
            ("web.a.svc.cluster.local.", A, &["10.96.0.7"][..]),
            ("WEB.a.svc.Cluster.Local.", A, &["10.96.0.7"]),
            ("web.a.svc.cluster.local.", AAAA, none),
            ("web.b.svc.cluster.local.", A, &["-"]),
            ("a.svc.cluster.local.", A, none),
            ("nowhere.svc.cluster.local.", A, &["-"]),
            ("x.cluster.local.", A, &["-"]),
            ("_http._tcp.web.a.svc.cluster.local.", SRV, &["0 100 80 web.a.svc.cluster.local."]),
            ("_http._udp.web.a.svc.cluster.local.", SRV, &["-"]),
            ("_http._tcp.web.a.svc.cluster.local.", A, none),
            ("db.a.svc.cluster.local.", A, &["172.16.0.2", "172.16.0.3"]),
            ("db-0.db.a.svc.cluster.local.", A, &["172.16.0.2"]),
            ("172-16-0-3.db.a.svc.cluster.local.", A, &["172.16.0.3"]),
            ("172-16-0-4.db.a.svc.cluster.local.", A, &["-"]),
            (
                "_sql._tcp.db.a.svc.cluster.local.",
                SRV,
                &[
                    "0 100 5432 db-0.db.a.svc.cluster.local.",
                    "0 100 5432 172-16-0-3.db.a.svc.cluster.local.",
                ],
            ),
            ("empty.a.svc.cluster.local.", A, &["-"]),
            ("far.a.svc.cluster.local.", CNAME, &["example.org."]),
            ("far.a.svc.cluster.local.", A, &["example.org."]),
            ("172-16-9-9.a.pod.cluster.local.", A, &["172.16.9.9"]),
            ("nonsense.a.pod.cluster.local.", A, &["-"]),
            ("dns-version.cluster.local.", TXT, &["1.1.0"]),
            ("7.0.96.10.in-addr.arpa.", PTR, &["web.a.svc.cluster.local."]),
            ("2.0.16.172.in-addr.arpa.", PTR, &["db-0.db.a.svc.cluster.local."]),
            ("3.0.16.172.in-addr.arpa.", PTR, &["172-16-0-3.db.a.svc.cluster.local."]),
            ("4.0.16.172.in-addr.arpa.", PTR, &["?"]),
            ("both.a.svc.cluster.local.", A, &["10.96.0.8"]),
            ("both.a.svc.cluster.local.", AAAA, &["fd00:96::7"]),
            ("_http._tcp.both.a.svc.cluster.local.", SRV, &["0 100 80 both.a.svc.cluster.local."]),
            ("fd00-16--9.a.pod.cluster.local.", AAAA, &["fd00:16::9"]),
            ("fd00-16--9.a.pod.cluster.local.", A, none),
            (
                "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.6.9.0.0.0.0.d.f.ip6.arpa.",
                PTR,
                &["both.a.svc.cluster.local."],
            ),
            ("example.org.", A, &["?"]),
        ] {
            assert_eq!(ask(&zone, name, kind), wanted, "{name} {kind}");
        }
        let far = zone.find(&parse_name("far.a.svc.cluster.local").unwrap(), A).unwrap();
        assert_eq!(far.alias.unwrap().to_string(), "example.org.");
        assert_eq!(ask(&zone, "cluster.local.", SOA).len(), 1);
    }
}
