//! From a service and its endpoints to what the kernel is told about it.
//!
//! Owns: kube-proxy's rules: which of a service's addresses lead where, from whom, and what is
//! refused. Pure. Must not know: other services, or what the kernel has already. A newcomer's trap:
//! everything here becomes text for `nft`, so only what was parsed as a number, an address or a name
//! of Kubernetes gets in.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::{ANNOUNCED_BY, Key};

use super::endpoints::{Place, Targets, targets};
use super::shared::{ENDPOINTS_MAX, Entry, Shared, share};
use crate::containerd::network::Cidr;
use crate::image::hex_sha256;

/// Longest name of a chain or set, below the kernel's 127.
const NAME_MAX: usize = 120;

/// What the table has for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// Sets that remember clients, with their seconds.
    pub(super) clients: BTreeMap<String, u32>,
    pub(super) chains: BTreeMap<String, Vec<String>>,
    /// Entries in the shared sets and maps, by key.
    pub(super) elements: BTreeMap<(Shared, String), Entry>,
    /// Where UDP is forwarded to, for the kernel's memory of earlier packets.
    pub(super) flows: BTreeMap<Front, BTreeSet<SocketAddrV4>>,
    /// For load balancers: the port, and how many endpoints this node has.
    pub(super) health: Option<(u16, usize)>,
}

/// An address and port of a service; no address: a port of the node.
pub(super) type Front = (Option<Ipv4Addr>, u16);

/// What of the node and its network the rules depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Around {
    pub(super) place: Place,
    /// All pods' range.
    pub(super) cluster: Option<Cidr>,
}

/// One port of a service, while its rules are written.
struct Port<'a> {
    /// The start of its chains' names.
    id: String,
    protocol: &'static str,
    number: u16,
    targets: Targets,
    /// How long a client stays with its endpoint.
    affinity: Option<u32>,
    around: &'a Around,
}

/// The rules of a service; none if it has no address.
pub(super) fn rules<'a>(
    service: &Service,
    slices: impl IntoIterator<Item = &'a EndpointSlice> + Clone,
    around: &Around,
) -> Rules {
    let mut rules = Rules::default();
    let Some(spec) = service.spec.as_ref().filter(|_| is_ours(service)) else { return rules };
    let address = spec.cluster_ip.as_deref().and_then(|it| it.parse::<Ipv4Addr>().ok());
    let Some(address) = address.filter(|_| spec.type_.as_deref() != Some("ExternalName")) else {
        return rules;
    };
    let named = Entry::Named(Key::of(service).to_string());
    rules.elements.insert((Shared::ClusterIps, address.to_string()), named);
    let balancers = balancers(service);
    let notes = service.metadata.annotations.as_ref();
    if notes.is_some_and(|notes| notes.contains_key(ANNOUNCED_BY)) {
        let own = balancers.iter().map(|it| ((Shared::Announced, it.to_string()), Entry::Member));
        rules.elements.extend(own);
    }
    for one in spec.ports.iter().flatten() {
        let Some(port) = port(service, spec, one, slices.clone(), around) else { continue };
        port.endpoints(&mut rules);
        let inside = port.inside(spec, &mut rules);
        rules.open(Shared::Services, (Some(address), port.number), &port, &inside);
        let mut external: BTreeSet<Ipv4Addr> = balancers.clone();
        external.extend(
            spec.external_ips.iter().flatten().filter_map(|it| it.parse::<Ipv4Addr>().ok()),
        );
        let node_port = one.node_port.and_then(|it| u16::try_from(it).ok()).filter(|it| *it > 0);
        if external.is_empty() && node_port.is_none() {
            continue;
        }
        let outside = port.outside(spec, &mut rules);
        for address in external {
            rules.open(Shared::External, (Some(address), port.number), &port, &outside);
        }
        if let Some(number) = node_port {
            rules.open(Shared::NodePorts, (None, number), &port, &outside);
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

/// Whether no other proxy takes care of it.
fn is_ours(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    labels.is_none_or(|it| !it.contains_key("service.kubernetes.io/service-proxy-name"))
}

/// Addresses of load balancers that hand packets on as they are.
fn balancers(service: &Service) -> BTreeSet<Ipv4Addr> {
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|it| it.ingress.iter().flatten());
    let direct = ingress.filter(|it| it.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|it| it.ip.as_ref()?.parse().ok()).collect()
}

fn port<'a, 'b>(
    service: &Service,
    spec: &ServiceSpec,
    one: &ServicePort,
    slices: impl IntoIterator<Item = &'b EndpointSlice>,
    around: &'a Around,
) -> Option<Port<'a>> {
    let protocol = match one.protocol.as_deref() {
        None | Some("TCP") => "tcp",
        Some("UDP") => "udp",
        Some("SCTP") => "sctp",
        Some(_) => return None,
    };
    let number = u16::try_from(one.port).ok()?;
    let (namespace, name) = (service.metadata.namespace.as_ref()?, service.metadata.name.as_ref()?);
    let sticky = spec.session_affinity.as_deref() == Some("ClientIP");
    let config = spec.session_affinity_config.as_ref().and_then(|it| it.client_ip.as_ref());
    let seconds = config.and_then(|it| it.timeout_seconds).and_then(|it| u32::try_from(it).ok());
    Some(Port {
        id: format!("{namespace}/{name}/{protocol}/{number}"),
        protocol,
        number,
        targets: targets(slices, one, &around.place),
        affinity: sticky.then(|| seconds.unwrap_or(10_800)),
        around,
    })
}

/// Where a connection goes.
struct Way {
    entry: Entry,
    endpoints: BTreeSet<SocketAddrV4>,
}

// === impl Port ===

impl Port<'_> {
    /// What the shared sets have to know of the endpoints.
    fn endpoints(&self, rules: &mut Rules) {
        for target in self.targets.all.iter().chain(&self.targets.local) {
            let is_pod = self.around.cluster.is_some_and(|pods| pods.contains(*target.ip()));
            if !is_pod {
                let key = self.key(Some(*target.ip()), target.port());
                rules.elements.insert((Shared::Outside, key), Entry::Member);
            } else if self.targets.local.contains(target) {
                let key = format!("{0} . {0}", target.ip());
                rules.elements.insert((Shared::Hairpins, key), Entry::Member);
            }
        }
    }

    /// The way from the service's own address.
    fn inside(&self, spec: &ServiceSpec, rules: &mut Rules) -> Way {
        if spec.internal_traffic_policy.as_deref() == Some("Local") {
            self.way("near", &self.targets.local, rules)
        } else {
            self.way("any", &self.targets.all, rules)
        }
    }

    /// The way from addresses that are known outside of the cluster.
    fn outside(&self, spec: &ServiceSpec, rules: &mut Rules) -> Way {
        let Targets { all, local, .. } = &self.targets;
        if spec.external_traffic_policy.as_deref() != Some("Local") || all.is_empty() {
            return self.way("any", all, rules);
        }
        let everywhere = self.balance("any", all, rules);
        // Pods and the node itself are no clients whose address could be lost.
        let mut chain: Vec<String> = Vec::new();
        if let Some(pods) = self.around.cluster {
            chain.push(format!("ip saddr {pods} goto {everywhere}"));
        }
        chain.push(format!("fib saddr type local goto {everywhere}"));
        let name = name("from-outside", &self.id);
        let entry = if local.is_empty() {
            Entry::ChainOrDrop(name.clone())
        } else {
            chain.push(format!("goto {}", self.balance("near", local, rules)));
            Entry::Chain(name.clone())
        };
        rules.chains.insert(name, chain);
        Way { entry, endpoints: all.iter().chain(local).copied().collect() }
    }

    fn way(&self, kind: &str, targets: &[SocketAddrV4], rules: &mut Rules) -> Way {
        let entry = match targets.len() {
            0 if self.targets.all.is_empty() => Entry::Refuse,
            // Other nodes have some: a load balancer tries those when nothing comes back.
            0 => Entry::Drop,
            1..=ENDPOINTS_MAX if self.affinity.is_none() => Entry::Endpoints(targets.to_vec()),
            _ => Entry::Chain(self.balance(kind, targets, rules)),
        };
        Way { entry, endpoints: targets.iter().copied().collect() }
    }

    /// Adds a chain that gives each endpoint the same share of the connections, and returns its name.
    fn balance(&self, kind: &str, targets: &[SocketAddrV4], rules: &mut Rules) -> String {
        let chain = match self.affinity {
            None => balanced(self.protocol, targets),
            Some(seconds) => self.with_affinity(targets, seconds, rules),
        };
        let name = name(kind, &self.id);
        rules.chains.insert(name.clone(), chain);
        name
    }

    /// Each endpoint has a set of its clients and a chain that puts them there.
    fn with_affinity(
        &self,
        targets: &[SocketAddrV4],
        seconds: u32,
        rules: &mut Rules,
    ) -> Vec<String> {
        let (mut known, mut new) = (Vec::new(), Vec::new());
        for (index, target) in targets.iter().enumerate() {
            let id = format!("{}/{}/{}", self.id, target.ip(), target.port());
            let clients = name(&format!("clients-{seconds}"), &id);
            let to = name(&format!("to-{seconds}"), &id);
            known.push(format!("ip saddr @{clients} goto {to}"));
            new.push(format!("{}goto {to}", share(targets.len() - index)));
            let forward = format!("meta l4proto {} dnat to {target}", self.protocol);
            rules.chains.insert(to, vec![format!("update @{clients} {{ ip saddr }}"), forward]);
            rules.clients.insert(clients, seconds);
        }
        known.extend(new);
        known
    }

    /// Closes the load balancers' addresses to all but those who are named.
    fn guard(&self, spec: &ServiceSpec, balancers: &BTreeSet<Ipv4Addr>, rules: &mut Rules) {
        let ranges: Vec<&String> = spec.load_balancer_source_ranges.iter().flatten().collect();
        if ranges.is_empty() || balancers.is_empty() {
            return;
        }
        let ranges = ranges.into_iter().filter_map(|it| it.trim().parse::<Cidr>().ok());
        let mut chain: Vec<String> = ranges.map(|it| format!("ip saddr {it} return")).collect();
        chain.push("drop".to_owned());
        let name = name("guard", &self.id);
        for address in balancers {
            let key = self.key(Some(*address), self.number);
            rules.elements.insert((Shared::Guarded, key), Entry::Chain(name.clone()));
        }
        rules.chains.insert(name, chain);
    }

    fn key(&self, address: Option<Ipv4Addr>, port: u16) -> String {
        match address {
            Some(address) => format!("{address} . {} . {port}", self.protocol),
            None => format!("{} . {port}", self.protocol),
        }
    }
}

// === impl Rules ===

impl Rules {
    /// Lets connections to the port at `front` take this way.
    fn open(&mut self, group: Shared, front: Front, port: &Port<'_>, way: &Way) {
        self.elements.insert((group, port.key(front.0, front.1)), way.entry.clone());
        if port.protocol == "udp" {
            self.flows.insert(front, way.endpoints.clone());
        }
    }
}

/// Rules that forward to one of `targets`. Only many get a map: the kernel takes quadratic time to
/// create anonymous maps.
fn balanced(protocol: &str, targets: &[SocketAddrV4]) -> Vec<String> {
    if targets.len() <= ENDPOINTS_MAX {
        let rule = |(index, target): (usize, &SocketAddrV4)| {
            format!("meta l4proto {protocol} {}dnat to {target}", share(targets.len() - index))
        };
        return targets.iter().enumerate().map(rule).collect();
    }
    let mut map = String::new();
    for (index, target) in targets.iter().enumerate() {
        let _ = write!(map, "{index} : {} . {}, ", target.ip(), target.port());
    }
    let map = map.trim_end_matches(", ");
    vec![format!(
        "meta l4proto {protocol} dnat ip to numgen random mod {} map {{ {map} }}",
        targets.len()
    )]
}

/// A name for a chain or set; where it would be too long, a digest of it.
fn name(kind: &str, id: &str) -> String {
    let full = format!("{kind}/{id}");
    if full.len() <= NAME_MAX {
        full
    } else {
        format!("{kind}/{}", &hex_sha256(id.as_bytes())[..40])
    }
}
