//! Compiles NetworkPolicies into nftables rules for this node's pods.
//!
//! The output is `nft` source, so only parsed addresses, numbers and digests may enter it. Rules
//! grow with pods × peers × ports, so each namespace has a budget; a rule beyond it allows nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kijabi_client::Key;
use kijabi_common::ip::{self, Family, IpNet, OfFamily as _};
use kube::core::{Selector, SelectorExt as _};
use sha2::{Digest as _, Sha256};

use super::pod_view::{Member, protocol};
use crate::dns::STANDBY_PORT;
use crate::limits::NAMESPACE_POLICY_RULES_MAX;
use crate::nft::Syntax as _;

/// Relative to the pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

/// The table's contents. Sets and chains that pods share are named by a digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// Sets: whether they hold ports, too, and their elements.
    pub(super) sets: BTreeMap<String, (bool, BTreeSet<String>)>,
    pub(super) chains: BTreeMap<String, Vec<String>>,
    /// The chains of this node's isolated pods.
    pub(super) pods: BTreeMap<(Direction, IpAddr), String>,
    /// Policies of which something was left out.
    pub(super) over_budget: BTreeSet<Key>,
}

/// The inputs for one IP family.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) family: Family,
    pub(super) policies: Vec<std::sync::Arc<NetworkPolicy>>,
    pub(super) namespaces: Vec<std::sync::Arc<Namespace>>,
    pub(super) pods: Vec<Member>,
    /// The service address of the cluster DNS.
    pub(super) dns: Option<IpAddr>,
    /// Where the built-in ingress connects from.
    pub(super) ingress: BTreeSet<IpAddr>,
}

/// A parsed policy.
struct Policy<'a> {
    name: &'a str,
    namespace: &'a str,
    selector: Selector,
    directions: BTreeMap<Direction, Vec<Allowed<'a>>>,
}

/// One rule of a policy. An empty list means everything.
struct Allowed<'a> {
    peers: &'a [NetworkPolicyPeer],
    ports: &'a [NetworkPolicyPort],
}

/// Accumulates the rules.
struct Writer<'a> {
    inputs: &'a Inputs,
    labels: BTreeMap<&'a str, &'a BTreeMap<String, String>>,
    rules: Rules,
    /// What each namespace has taken of its budget.
    spent: BTreeMap<String, usize>,
}

// === impl Transport ===

impl Direction {
    pub(super) const BOTH: [Self; 2] = [Self::Egress, Self::Ingress];

    /// Its name in the table.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ingress => "to-pods",
            Self::Egress => "from-pods",
        }
    }

    /// The header field with the pod's address.
    pub(super) fn own(self) -> &'static str {
        match self {
            Self::Ingress => "daddr",
            Self::Egress => "saddr",
        }
    }

    /// The header field with the peer's address.
    fn other(self) -> &'static str {
        match self {
            Self::Ingress => "saddr",
            Self::Egress => "daddr",
        }
    }
}

/// The rules for the pods of this node.
pub(super) fn plan(inputs: &Inputs) -> Rules {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    let policies: Vec<Policy<'_>> = inputs.policies.iter().filter_map(|it| read(it)).collect();
    let labels = inputs.namespaces.iter().filter_map(|it| {
        Some((it.metadata.name.as_deref()?, it.metadata.labels.as_ref().unwrap_or(&NONE)))
    });
    let ((rules, spent), ip) = (Default::default(), inputs.family.ip());
    let mut writer = Writer { inputs, labels: labels.collect(), rules, spent };
    for pod in inputs.pods.iter().filter(|pod| pod.is_local) {
        let Some(address) = pod.address else { continue };
        let selects = |policy: &&Policy<'_>| {
            policy.namespace == pod.namespace && policy.selector.matches(&pod.labels)
        };
        let those: Vec<&Policy<'_>> = policies.iter().filter(selects).collect();
        for direction in Direction::BOTH {
            let mut allowed =
                those.iter().filter_map(|it| Some((*it, it.directions.get(&direction)?)));
            let Some(first) = allowed.next() else { continue };
            // A pod may always reach itself, for example through a Service.
            let mut chain = vec![format!("{ip} {} {address} accept", direction.other())];
            for (policy, rules) in std::iter::once(first).chain(allowed) {
                let mut is_whole = true;
                for rule in rules {
                    is_whole &= writer.allow(direction, policy.namespace, rule, pod, &mut chain);
                }
                if !is_whole {
                    writer.rules.over_budget.insert(Key::new(policy.namespace, policy.name));
                }
            }
            chain.push("drop".to_owned());
            let name = format!("{}/{address}", direction.name()).replace(':', "-");
            writer.rules.chains.insert(name.clone(), chain);
            writer.rules.pods.insert((direction, address), name);
        }
    }
    writer.rules
}

fn read(policy: &NetworkPolicy) -> Option<Policy<'_>> {
    let spec = policy.spec.as_ref()?;
    let types: Vec<&str> = spec.policy_types.iter().flatten().map(String::as_str).collect();
    let mut directions = BTreeMap::new();
    if types.contains(&"Ingress") {
        let rules = spec.ingress.iter().flatten().map(|rule| Allowed {
            peers: rule.from.as_deref().unwrap_or_default(),
            ports: rule.ports.as_deref().unwrap_or_default(),
        });
        directions.insert(Direction::Ingress, rules.collect());
    }
    if types.contains(&"Egress") {
        let rules = spec.egress.iter().flatten().map(|rule| Allowed {
            peers: rule.to.as_deref().unwrap_or_default(),
            ports: rule.ports.as_deref().unwrap_or_default(),
        });
        directions.insert(Direction::Egress, rules.collect());
    }
    let selector = selector(spec.pod_selector.as_ref())?;
    let name = policy.metadata.name.as_deref().unwrap_or_default();
    Some(Policy { name, namespace: policy.metadata.namespace.as_deref()?, selector, directions })
}

/// A missing selector matches everything. `None` if it is invalid.
fn selector(given: Option<&LabelSelector>) -> Option<Selector> {
    Selector::try_from(given.cloned().unwrap_or_default()).ok()
}

// === impl Writer ===

impl Writer<'_> {
    /// Takes from a namespace's budget, if it has that much left.
    fn spend(&mut self, namespace: &str, cost: usize) -> bool {
        let spent = self.spent.entry(namespace.to_owned()).or_default();
        let fits = spent.saturating_add(cost) <= NAMESPACE_POLICY_RULES_MAX;
        *spent += if fits { cost } else { 0 };
        fits
    }

    /// Keeps a new set. Its cost is known only now, so it may overdraw the budget.
    fn add_set(
        &mut self,
        namespace: &str,
        name: &str,
        has_ports: bool,
        elements: BTreeSet<String>,
    ) {
        let cost = self.inputs.pods.len() / 1_000 + elements.len() / 10;
        *self.spent.entry(namespace.to_owned()).or_default() += cost;
        self.rules.sets.insert(name.to_owned(), (has_ports, elements));
    }

    /// Adds what a rule allows to a pod's chain. False: not all of it fitted into the budget.
    fn allow(
        &mut self,
        direction: Direction,
        namespace: &str,
        rule: &Allowed<'_>,
        pod: &Member,
        chain: &mut Vec<String>,
    ) -> bool {
        let exceptions = rule.peers.iter().filter_map(|it| it.ip_block.as_ref()?.except.as_ref());
        let pairs = rule.peers.len().max(1).saturating_mul(rule.ports.len().max(1));
        if !self.spend(namespace, pairs.saturating_add(exceptions.map(Vec::len).sum())) {
            return false;
        }
        if direction == Direction::Egress {
            chain.extend(self.accept_dns(namespace, rule, pod));
        } else {
            chain.extend(self.accept_ingress(namespace, rule, pod));
        }
        if rule.peers.is_empty() {
            chain.extend(self.accept(direction, namespace, None, rule.ports, pod));
        }
        for peer in rule.peers {
            if !self.spend(namespace, 0) {
                return false;
            }
            let accept = self.accept(direction, namespace, Some(peer), rule.ports, pod);
            if accept.is_empty() {
                continue;
            }
            let Some((source, exceptions)) = self.source(direction, namespace, peer) else {
                continue;
            };
            match accept.as_slice() {
                [one] if exceptions.is_empty() => chain.push(format!("{source}{one}")),
                _ => {
                    let body = exceptions.into_iter().chain(accept).collect();
                    let shared = self.shared_chain(body);
                    chain.push(format!("{source}jump {shared}"));
                }
            }
        }
        self.spend(namespace, 0)
    }

    /// The rule that accepts the built-in ingress of other nodes, if `rule` would allow its pod.
    ///
    /// What those nodes masquerade has the same source. But the ingress sends with the highest TTL, which
    /// no forwarded packet has (RFC 5082); this node has taken one off.
    fn accept_ingress(
        &mut self,
        namespace: &str,
        rule: &Allowed<'_>,
        pod: &Member,
    ) -> Option<String> {
        let labels = [("app.kubernetes.io/name".to_owned(), "kijabi-ingress".to_owned())].into();
        let ingress = [Member { namespace: "kube-system".to_owned(), labels, ..Member::default() }];
        let mut peers = rule.peers.iter().filter(|peer| peer.ip_block.is_none());
        if self.inputs.ingress.is_empty()
            || !peers.any(|peer| {
                self.members(&ingress, namespace, peer).is_some_and(|it| !it.is_empty())
            })
        {
            return None;
        }
        let sources: Vec<_> = self.inputs.ingress.iter().map(IpAddr::to_string).collect();
        let accept = self.accept(Direction::Ingress, namespace, None, rule.ports, pod);
        let chain = self.shared_chain(accept);
        let (ip, ttl) = (self.inputs.family.ip(), self.inputs.family.pick("ttl", "hoplimit"));
        Some(format!(
            "meta l4proto tcp {ip} {ttl} 254 {ip} saddr {{ {} }} jump {chain}",
            sources.join(", ")
        ))
    }

    /// The rules that accept queries to the agent's DNS server, if `rule` would allow them to CoreDNS.
    fn accept_dns(&self, namespace: &str, rule: &Allowed<'_>, pod: &Member) -> Vec<String> {
        let Some(service) = self.inputs.dns else { return Vec::new() };
        let labels = [("k8s-app".to_owned(), "kube-dns".to_owned())].into();
        let server = [Member { namespace: "kube-system".to_owned(), labels, ..Member::default() }];
        let is_server = |peer: &NetworkPolicyPeer| match &peer.ip_block {
            // The pod's own address stands for the pod network, where CoreDNS would be.
            Some(block) => pod.address.into_iter().chain([service]).any(|it| covers(block, it)),
            None => self.members(&server, namespace, peer).is_some_and(|it| !it.is_empty()),
        };
        if !rule.peers.is_empty() && !rule.peers.iter().any(is_server) {
            return Vec::new();
        }
        let is_open = |over: &&str| {
            rule.ports.is_empty() || rule.ports.iter().any(|it| is_dns_port(it, over))
        };
        let open = ["udp", "tcp"].into_iter().filter(is_open);
        // This node's agent, or another's in its place.
        let agents = ["fib daddr type local".to_owned(), format!("th dport {STANDBY_PORT}")];
        let ip = service.family().ip();
        let accept = |over: &str, agent: &String| {
            format!("meta l4proto {over} ct original {ip} daddr {service} {agent} accept")
        };
        open.flat_map(|over| agents.iter().map(move |agent| accept(over, agent))).collect()
    }

    /// The rules that accept what goes to these ports.
    fn accept(
        &mut self,
        direction: Direction,
        namespace: &str,
        peer: Option<&NetworkPolicyPeer>,
        ports: &[NetworkPolicyPort],
        pod: &Member,
    ) -> Vec<String> {
        if ports.is_empty() {
            return vec!["accept".to_owned()];
        }
        let (mut all, ip) = (Vec::new(), self.inputs.family.ip());
        for port in ports {
            let Some(protocol) = protocol(port.protocol.as_deref()) else { continue };
            match &port.port {
                None => all.push(format!("meta l4proto {protocol} accept")),
                Some(IntOrString::Int(first)) => {
                    let last = port.end_port.unwrap_or(*first);
                    let (Ok(first), Ok(last)) = (u16::try_from(*first), u16::try_from(last)) else {
                        continue;
                    };
                    let range =
                        if first == last { first.to_string() } else { format!("{first}-{last}") };
                    all.push(format!("meta l4proto {protocol} th dport {range} accept"));
                }
                Some(IntOrString::String(name)) if direction == Direction::Ingress => {
                    let is_it = |it: &&(String, &str, u16)| it.0 == *name && it.1 == protocol;
                    all.extend(pod.ports.iter().filter(is_it).map(|(_, _, number)| {
                        format!("meta l4proto {protocol} th dport {number} accept")
                    }));
                }
                Some(IntOrString::String(name)) => {
                    if !self.spend(namespace, 0) {
                        break;
                    }
                    let set = self.named_ports(namespace, peer, name, protocol);
                    all.push(format!("{ip} daddr . meta l4proto . th dport @{set} accept"));
                }
            }
        }
        all
    }

    /// The match for a peer's packets, and the rules for its `except` ranges.
    fn source(
        &mut self,
        direction: Direction,
        namespace: &str,
        peer: &NetworkPolicyPeer,
    ) -> Option<(String, Vec<String>)> {
        let (other, ip) = (direction.other(), self.inputs.family.ip());
        if let Some(block) = &peer.ip_block {
            let (range, except) = ranges(block, self.inputs.family)?;
            let except = except.iter().map(|it| format!("{ip} {other} {it} return"));
            return Some((format!("{ip} {other} {range} "), except.collect()));
        }
        let set = format!("peers/{}", digest(&peer_id(namespace, peer)));
        if !self.rules.sets.contains_key(&set) {
            let members = self.members(&self.inputs.pods, namespace, peer)?;
            let elements = members.iter().filter_map(|it| it.address).map(|it| it.to_string());
            let elements = elements.collect();
            self.add_set(namespace, &set, false, elements);
        }
        Some((format!("{ip} {other} @{set} "), Vec::new()))
    }

    /// The set for a named port, whose number may differ between pods.
    fn named_ports(
        &mut self,
        namespace: &str,
        peer: Option<&NetworkPolicyPeer>,
        name: &str,
        protocol: &str,
    ) -> String {
        let id = peer.map(|peer| peer_id(namespace, peer)).unwrap_or_default();
        let set = format!("ports/{}", digest(&format!("{id}/{protocol}/{name}")));
        if self.rules.sets.contains_key(&set) {
            return set;
        }
        let members = match peer {
            Some(peer) if peer.ip_block.is_none() => {
                self.members(&self.inputs.pods, namespace, peer)
            }
            _ => Some(self.inputs.pods.iter().collect()),
        };
        let elements = members.into_iter().flatten().flat_map(|pod| {
            let ports = pod.ports.iter().filter(|port| port.0 == name && port.1 == protocol);
            ports.filter_map(|port| Some(format!("{} . {protocol} . {}", pod.address?, port.2)))
        });
        let elements = elements.collect();
        self.add_set(namespace, &set, true, elements);
        set
    }

    /// Those of `all` that a peer selects.
    fn members<'m>(
        &self,
        all: &'m [Member],
        namespace: &str,
        peer: &NetworkPolicyPeer,
    ) -> Option<Vec<&'m Member>> {
        let pods = selector(peer.pod_selector.as_ref())?;
        let spaces = peer.namespace_selector.as_ref();
        let spaces = spaces.map(|it| selector(Some(it))).map_or(Some(None), |it| it.map(Some))?;
        let is_in = |pod: &Member| match &spaces {
            None => pod.namespace == namespace,
            Some(selector) => {
                let labels = self.labels.get(pod.namespace.as_str());
                labels.is_some_and(|labels| selector.matches(labels))
            }
        };
        Some(all.iter().filter(|pod| is_in(pod) && pods.matches(&pod.labels)).collect())
    }

    /// Adds a chain named by its contents, so that identical ones are shared.
    fn shared_chain(&mut self, rules: Vec<String>) -> String {
        let name = format!("rules/{}", digest(&rules.join("\n")));
        self.rules.chains.insert(name.clone(), rules);
        name
    }
}

/// The `cidr` and `except` ranges of an `ipBlock` in this family.
fn ranges(block: &IPBlock, family: Family) -> Option<(IpNet, Vec<IpNet>)> {
    let range = |text: &String| ip::range(text).filter(|it| it.family() == family);
    Some((range(&block.cidr)?, block.except.iter().flatten().filter_map(range).collect()))
}

fn covers(block: &IPBlock, address: IpAddr) -> bool {
    ranges(block, address.family()).is_some_and(|(range, except)| {
        range.contains(&address) && !except.iter().any(|it| it.contains(&address))
    })
}

/// Whether `port` includes the DNS port of the protocol `over`, by number or by CoreDNS' name for it.
fn is_dns_port(port: &NetworkPolicyPort, over: &str) -> bool {
    protocol(port.protocol.as_deref()) == Some(over)
        && match &port.port {
            None => true,
            Some(IntOrString::Int(first)) => {
                (*first..=port.end_port.unwrap_or(*first)).contains(&53)
            }
            Some(IntOrString::String(name)) => {
                matches!((name.as_str(), over), ("dns", "udp") | ("dns-tcp", "tcp"))
            }
        }
}

/// Peers with the same ID select the same pods.
fn peer_id(namespace: &str, peer: &NetworkPolicyPeer) -> String {
    let namespace = if peer.namespace_selector.is_some() { "" } else { namespace };
    format!("{namespace}/{}", serde_json::to_string(peer).unwrap_or_default())
}

fn digest(text: &str) -> String {
    base16ct::lower::encode_string(&Sha256::digest(text))[..24].to_owned()
}
