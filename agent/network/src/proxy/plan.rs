//! Computes one Service's table entries, with kube-proxy's semantics.
//!
//! The output becomes `nft` source, so only parsed numbers, addresses and Kubernetes names may
//! enter it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::{ANNOUNCED_BY, Key};
use kijabi_common::ip::{self, Family, IpNet, OfFamily as _};

use super::endpoints::{Targets, Topology, targets};
use super::pools::{DEFAULT_TIMEOUT, PoolSpec};
use super::sets::{Entry, Group};
use crate::dns::STANDBY_PORT;
use crate::services::{cluster_ips, has_node_addresses};

/// What the table has for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) pools: BTreeMap<PoolName, PoolSpec>,
    /// Entries in the sets and maps, by key.
    pub(super) elements: BTreeMap<(Group, String), Entry<PoolName>>,
    /// The endpoints of each UDP frontend, for conntrack cleanup.
    pub(super) flows: BTreeMap<Frontend, BTreeSet<SocketAddr>>,
    /// The `healthCheckNodePort` and the number of local endpoints.
    pub(super) health: Option<(u16, usize)>,
}

/// One of a service's pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolName {
    protocol: &'static str,
    port: u16,
    scope: Scope,
}

/// Which of a port's endpoints a pool has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Cluster,
    Node,
}

/// A Service's address and port, or without an address a node port.
pub(super) type Frontend = (Option<IpAddr>, u16);

/// The properties of the node that the rules depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeContext {
    pub(super) topology: Topology,
    /// The cluster CIDR.
    pub(super) cluster: Option<IpNet>,
}

/// One port of a service, while its rules are written.
struct Port<'a> {
    protocol: &'static str,
    number: u16,
    targets: Targets,
    /// The session affinity timeout, in seconds.
    affinity: Option<u32>,
    context: &'a NodeContext,
}

/// The rules of a service in one family; none if it has no address there.
pub(super) fn rules<'a>(
    service: &Service,
    slices: impl IntoIterator<Item = &'a EndpointSlice> + Clone,
    context: &NodeContext,
) -> Rules {
    let mut rules = Rules::default();
    let Some(spec) = service.spec.as_ref().filter(|_| is_ours(service)) else { return rules };
    let family = context.topology.family;
    let Some(address) = cluster_ips(service).and_then(|it| it.of(family)) else { return rules };
    let named = Entry::Named(Key::of(service).to_string());
    rules.elements.insert((Group::ClusterIps, address.to_string()), named);
    let balancers = balancers(service, family);
    let notes = service.metadata.annotations.as_ref();
    if notes.is_some_and(|notes| notes.contains_key(ANNOUNCED_BY)) && !has_node_addresses(service) {
        let own = balancers.iter().map(|it| ((Group::Announced, it.to_string()), Entry::Member));
        rules.elements.extend(own);
    }
    for one in spec.ports.iter().flatten() {
        let Some(port) = port(spec, one, slices.clone(), context) else { continue };
        port.endpoints(&mut rules);
        let internal_route = port.internal_route(spec, &mut rules);
        rules.open(Group::Services, (Some(address), port.number), &port, &internal_route);
        let mut external: BTreeSet<IpAddr> = balancers.clone();
        external.extend(spec.external_ips.iter().flatten().filter_map(|it| address_in(family, it)));
        let node_port = one.node_port.and_then(|it| u16::try_from(it).ok()).filter(|it| *it > 0);
        if external.is_empty() && node_port.is_none() {
            continue;
        }
        let external_route = port.external_route(spec, &mut rules);
        for address in external {
            rules.open(Group::External, (Some(address), port.number), &port, &external_route);
        }
        if let Some(number) = node_port {
            rules.open(Group::NodePorts, (None, number), &port, &external_route);
        }
        port.guard(spec, &balancers, &mut rules);
        if spec.external_traffic_policy.as_deref() == Some("Local") {
            let health = spec.health_check_node_port.and_then(|it| u16::try_from(it).ok());
            let local = port.targets.local_ready.max(rules.health.map_or(0, |(_, local)| local));
            rules.health = health.filter(|it| *it > 0).map(|health| (health, local));
        }
    }
    rules
}

/// The rules that lead queries for the cluster DNS at `service` to these standbys; see `dns.rs`.
pub(super) fn dns_standbys(service: IpAddr, standbys: &[IpAddr]) -> Rules {
    let mut rules = Rules::default();
    if !standbys.is_empty() {
        let pool = PoolName { protocol: "udp", port: 53, scope: Scope::Cluster };
        let endpoints = standbys.iter().map(|it| SocketAddr::new(*it, STANDBY_PORT)).collect();
        rules.pools.insert(pool, PoolSpec { endpoints, affinity: None });
        rules.elements.insert((Group::DnsStandbys, service.to_string()), Entry::Forward(pool));
        rules.elements.insert((Group::DnsReplicated, service.to_string()), Entry::Member);
    }
    rules
}

/// Lets the cluster DNS, and the standbys in `rules`, answer at another address, too.
pub(super) fn add_dns_alias(rules: &mut Rules, alias: IpAddr) {
    rules.elements.insert((Group::DnsAliases, alias.to_string()), Entry::Member);
    if let Some(pool) = rules.pools.keys().next() {
        rules.elements.insert((Group::DnsStandbys, alias.to_string()), Entry::Forward(*pool));
    }
}

/// Whether no other proxy takes care of it.
pub(super) fn is_ours(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    labels.is_none_or(|it| !it.contains_key("service.kubernetes.io/service-proxy-name"))
}

/// The load balancer IPs with `ipMode: VIP`.
fn balancers(service: &Service, family: Family) -> BTreeSet<IpAddr> {
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|it| it.ingress.iter().flatten());
    let direct = ingress.filter(|it| it.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|it| address_in(family, it.ip.as_ref()?)).collect()
}

fn address_in(family: Family, text: &str) -> Option<IpAddr> {
    text.parse().ok().filter(|it: &IpAddr| it.family() == family)
}

fn port<'a, 'b>(
    spec: &ServiceSpec,
    one: &ServicePort,
    slices: impl IntoIterator<Item = &'b EndpointSlice>,
    context: &'a NodeContext,
) -> Option<Port<'a>> {
    let protocol = match one.protocol.as_deref() {
        None | Some("TCP") => "tcp",
        Some("UDP") => "udp",
        Some("SCTP") => "sctp",
        Some(_) => return None,
    };
    let number = u16::try_from(one.port).ok()?;
    let sticky = spec.session_affinity.as_deref() == Some("ClientIP");
    let config = spec.session_affinity_config.as_ref().and_then(|it| it.client_ip.as_ref());
    let seconds = config.and_then(|it| it.timeout_seconds).and_then(|it| u32::try_from(it).ok());
    Some(Port {
        protocol,
        number,
        targets: targets(slices, one, &context.topology),
        affinity: sticky.then(|| seconds.unwrap_or(DEFAULT_TIMEOUT)),
        context,
    })
}

/// Where a connection goes.
struct Route {
    entry: Entry<PoolName>,
    endpoints: BTreeSet<SocketAddr>,
}

// === impl Port ===

impl Port<'_> {
    /// Adds the endpoints to the sets that control masquerading.
    fn endpoints(&self, rules: &mut Rules) {
        for target in self.targets.all.iter().chain(&self.targets.local) {
            let is_pod = self.context.cluster.is_some_and(|pods| pods.contains(&target.ip()));
            if !is_pod {
                let key = self.key(Some(target.ip()), target.port());
                rules.elements.insert((Group::Outside, key), Entry::Member);
            } else if self.targets.local.contains(target) {
                let key = format!("{0} . {0}", target.ip());
                rules.elements.insert((Group::Hairpins, key), Entry::Member);
            }
        }
    }

    /// For the cluster IP.
    fn internal_route(&self, spec: &ServiceSpec, rules: &mut Rules) -> Route {
        let is_local = spec.internal_traffic_policy.as_deref() == Some("Local");
        self.route(if is_local { Scope::Node } else { Scope::Cluster }, rules)
    }

    /// For node ports, external IPs and load balancer IPs.
    fn external_route(&self, spec: &ServiceSpec, rules: &mut Rules) -> Route {
        let mut route = self.route(Scope::Cluster, rules);
        if let Entry::Forward(all) = route.entry
            && spec.external_traffic_policy.as_deref() == Some("Local")
        {
            route.entry = Entry::ForwardLocally { all, local: self.pool(Scope::Node, rules) };
            route.endpoints.extend(&self.targets.local);
        }
        route
    }

    fn route(&self, scope: Scope, rules: &mut Rules) -> Route {
        let entry = match self.pool(scope, rules) {
            Some(pool) => Entry::Forward(pool),
            None if self.targets.all.is_empty() => Entry::Refuse,
            // Other nodes have endpoints, and a load balancer tries those after a timeout.
            None => Entry::Drop,
        };
        Route { entry, endpoints: self.targets_in(scope).iter().copied().collect() }
    }

    /// Adds the pool of these endpoints, if there are any.
    fn pool(&self, scope: Scope, rules: &mut Rules) -> Option<PoolName> {
        let endpoints = Some(self.targets_in(scope)).filter(|it| !it.is_empty())?.to_vec();
        let name = PoolName { protocol: self.protocol, port: self.number, scope };
        rules.pools.insert(name, PoolSpec { endpoints, affinity: self.affinity });
        Some(name)
    }

    fn targets_in(&self, scope: Scope) -> &[SocketAddr] {
        match scope {
            Scope::Cluster => &self.targets.all,
            Scope::Node => &self.targets.local,
        }
    }

    /// Enforces `loadBalancerSourceRanges`.
    fn guard(&self, spec: &ServiceSpec, balancers: &BTreeSet<IpAddr>, rules: &mut Rules) {
        let ranges = spec.load_balancer_source_ranges.as_ref().filter(|it| !it.is_empty());
        let Some(ranges) = ranges else { return };
        // Differs from Kubernetes: kube-proxy leaves a family open to all if no range is of it.
        let ranges = ranges.iter().filter_map(|it| ip::range(it.trim()));
        let sources = Entry::Sources(
            ranges.filter(|it| it.family() == self.context.topology.family).collect(),
        );
        for address in balancers {
            let key = self.key(Some(*address), self.number);
            rules.elements.insert((Group::Guarded, key), sources.clone());
        }
    }

    fn key(&self, address: Option<IpAddr>, port: u16) -> String {
        match address {
            Some(address) => format!("{address} . {} . {port}", self.protocol),
            None => format!("{} . {port}", self.protocol),
        }
    }
}

// === impl Rules ===

impl Rules {
    /// Adds the entry for one frontend of a port.
    fn open(&mut self, group: Group, frontend: Frontend, port: &Port<'_>, route: &Route) {
        self.elements.insert((group, port.key(frontend.0, frontend.1)), route.entry.clone());
        if port.protocol == "udp" {
            self.flows.insert(frontend, route.endpoints.clone());
        }
    }
}
