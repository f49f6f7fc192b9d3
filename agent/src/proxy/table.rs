//! The table of all services, and what has to be told to `nft` when some of them change.
//!
//! Owns: who of several services has an address that they all claim, and the order of commands in a
//! transaction. Pure. Must not know: what the rules of a service say. A newcomer's trap: one command
//! that the kernel refuses undoes the whole transaction, so nothing is added that is there and
//! nothing removed that is not.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};

use kijabi_client::Key;

use super::plan::{Front, Rules, Shared};
use crate::containerd::network::Cidr;

type Element = (Shared, String);

/// What of the table does not depend on services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// The table's name.
    pub(super) table: String,
    /// This node's own devices, whose names start like those of other agents'.
    pub(super) bridge: String,
    pub(super) tunnel: String,
    /// All pods' range, and that of this node.
    pub(super) cluster: Option<Cidr>,
    pub(super) own: Option<Cidr>,
    /// Whether packets between pods of this node pass the kernel's tables, which then translate the
    /// answers back.
    pub(super) bridge_is_filtered: bool,
    /// The service address of the cluster's names, and the port where this agent answers for it.
    pub(super) names: Option<(Ipv4Addr, u16)>,
    /// Where DNS queries are sent. `None` is the address of the interface they arrive at, which some
    /// CNI plugins leave without one.
    pub(super) dns_address: Option<Ipv4Addr>,
}

/// The rules of all services as the kernel should have them.
#[derive(Debug, Default)]
pub(super) struct Table {
    services: BTreeMap<Key, Rules>,
    /// Who claims an element, and with which verdict: the first one has it.
    claims: BTreeMap<Element, BTreeMap<Key, String>>,
}

/// What is different now.
#[derive(Debug, Default)]
pub(super) struct Change {
    chains: BTreeMap<String, Option<Vec<String>>>,
    new_chains: BTreeSet<String>,
    new_clients: BTreeMap<String, u32>,
    old_clients: BTreeSet<String>,
    /// The elements that were touched, and their verdicts before.
    elements: BTreeMap<Element, Option<String>>,
    /// Where UDP goes now, from fronts that changed.
    pub(super) flows: BTreeMap<Front, BTreeSet<SocketAddrV4>>,
}

/// Chains and sets that nothing leads to any more. The kernel may take a moment to see that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Leftovers {
    chains: BTreeSet<String>,
    clients: BTreeSet<String>,
}

// === impl Leftovers ===

impl Leftovers {
    /// Adds what a change has emptied, without what it uses again.
    pub(super) fn follow(&mut self, change: &Change) {
        self.chains.retain(|name| !change.new_chains.contains(name));
        self.clients.retain(|name| !change.new_clients.contains_key(name));
        let gone = change.chains.iter().filter(|(_, chain)| chain.is_none());
        self.chains.extend(gone.map(|(name, _)| name.clone()));
        self.clients.extend(change.old_clients.iter().cloned());
    }

    /// The transaction that removes them.
    pub(super) fn commands(&self, table: &str) -> String {
        let chains = self.chains.iter().map(|name| format!("delete chain ip {table} {name}\n"));
        let clients = self.clients.iter().map(|name| format!("delete set ip {table} {name}\n"));
        chains.chain(clients).collect()
    }
}

// === impl Table ===

impl Table {
    /// Takes the rules of a service; none: it is gone.
    pub(super) fn set(&mut self, key: &Key, rules: Option<Rules>, change: &mut Change) {
        let old = self.services.remove(key).unwrap_or_default();
        let new = rules.unwrap_or_default();
        if old == new {
            if new != Rules::default() {
                self.services.insert(key.clone(), new);
            }
            return;
        }
        for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
            change.chains.insert(name.clone(), None);
        }
        for (name, chain) in &new.chains {
            let before = old.chains.get(name);
            if before.is_none() {
                change.new_chains.insert(name.clone());
            }
            if before != Some(chain) {
                change.chains.insert(name.clone(), Some(chain.clone()));
            }
        }
        let is_new = |(name, _): &(&String, &u32)| !old.clients.contains_key(*name);
        change
            .new_clients
            .extend(new.clients.iter().filter(is_new).map(|(name, it)| (name.clone(), *it)));
        let is_gone = |name: &&String| !new.clients.contains_key(*name);
        change.old_clients.extend(old.clients.keys().filter(is_gone).cloned());
        for element in old.elements.keys().filter(|it| !new.elements.contains_key(*it)) {
            self.claim(element, key, None, change);
        }
        for (element, verdict) in &new.elements {
            if old.elements.get(element) != Some(verdict) {
                self.claim(element, key, Some(verdict.clone()), change);
            }
        }
        for front in old.flows.keys().filter(|front| !new.flows.contains_key(*front)) {
            if !self.is_of_another(key, *front) {
                change.flows.insert(*front, BTreeSet::new());
            }
        }
        for (front, endpoints) in &new.flows {
            if old.flows.get(front) != Some(endpoints) && !self.is_of_another(key, *front) {
                change.flows.insert(*front, endpoints.clone());
            }
        }
        if new != Rules::default() {
            self.services.insert(key.clone(), new);
        }
    }

    /// Whether the address is another service's own, which `key` can only claim in vain.
    fn is_of_another(&self, key: &Key, front: Front) -> bool {
        let Some(address) = front.0 else { return false };
        let owners = self.claims.get(&(Shared::ClusterIps, address.to_string()));
        owners.is_some_and(|owners| !owners.contains_key(key))
    }

    fn claim(
        &mut self,
        element: &Element,
        key: &Key,
        verdict: Option<String>,
        change: &mut Change,
    ) {
        let claims = self.claims.entry(element.clone()).or_default();
        let before = claims.values().next().cloned();
        change.elements.entry(element.clone()).or_insert(before);
        match verdict {
            Some(verdict) => drop(claims.insert(key.clone(), verdict)),
            None => drop(claims.remove(key)),
        }
        if claims.is_empty() {
            self.claims.remove(element);
        }
    }

    /// The ports where load balancers ask for a service's endpoints on this node.
    pub(super) fn health(&self) -> BTreeMap<u16, (Key, usize)> {
        let asked = self.services.iter().filter_map(|(key, rules)| {
            let (port, local) = rules.health?;
            Some((port, (key.clone(), local)))
        });
        asked.collect()
    }

    /// Where UDP goes from all fronts.
    pub(super) fn flows(&self) -> BTreeMap<Front, BTreeSet<SocketAddrV4>> {
        let all = self.services.iter().flat_map(|(key, rules)| {
            rules.flows.iter().filter(|(front, _)| !self.is_of_another(key, **front))
        });
        all.map(|(front, endpoints)| (*front, endpoints.clone())).collect()
    }

    /// The transaction that carries out a change, but for what it leaves over.
    pub(super) fn commands(&self, frame: &Frame, change: &Change) -> String {
        let table = &frame.table;
        let mut first = String::new();
        for (name, seconds) in &change.new_clients {
            let _ = writeln!(first, "add set ip {table} {name} {}", clients(*seconds));
        }
        // All chains come before the rules that lead to them.
        for name in &change.new_chains {
            let _ = writeln!(first, "add chain ip {table} {name}");
        }
        for (name, chain) in &change.chains {
            if !change.new_chains.contains(name) {
                let _ = writeln!(first, "flush chain ip {table} {name}");
            }
            for rule in chain.iter().flatten() {
                let _ = writeln!(first, "add rule ip {table} {name} {rule}");
            }
        }
        let mut added = String::new();
        for (element, before) in &change.elements {
            let now = self.verdict(element);
            if before.as_deref() == now {
                continue;
            }
            let (shared, key) = (element.0.name(), &element.1);
            if before.is_some() {
                let _ = writeln!(first, "delete element ip {table} {shared} {{ {key} }}");
            }
            if let Some(verdict) = now {
                let element = with_verdict(key, verdict);
                let _ = writeln!(added, "add element ip {table} {shared} {{ {element} }}");
            }
        }
        first.push_str(&added);
        first
    }

    fn verdict(&self, element: &Element) -> Option<&str> {
        self.claims.get(element)?.values().next().map(String::as_str)
    }

    /// The transaction that makes the whole table, in place of one that may be there.
    pub(super) fn whole(&self, frame: &Frame) -> String {
        let table = &frame.table;
        let mut text =
            format!("add table ip {table}\ndelete table ip {table}\ntable ip {table} {{\n");
        for shared in Shared::ALL {
            let _ =
                writeln!(text, "{} {} {{ type {}; }}", shared.form(), shared.name(), shared.key());
        }
        let all = || self.services.values();
        for (name, seconds) in all().flat_map(|rules| &rules.clients) {
            let _ = writeln!(text, "set {name} {}", clients(*seconds));
        }
        for (name, rules) in all().flat_map(|rules| &rules.chains) {
            let _ = writeln!(text, "chain {name} {{\n{}\n}}", rules.join("\n"));
        }
        frame.chains(&mut text);
        text.push_str("}\n");
        for shared in Shared::ALL {
            let of_shared = (shared, String::new())..;
            let claims =
                self.claims.range(of_shared).take_while(|(element, _)| element.0 == shared);
            let elements: Vec<String> = claims
                .filter_map(|((_, key), claims)| Some(with_verdict(key, claims.values().next()?)))
                .collect();
            if !elements.is_empty() {
                let (name, elements) = (shared.name(), elements.join(", "));
                let _ = writeln!(text, "add element ip {table} {name} {{ {elements} }}");
            }
        }
        text
    }
}

fn clients(seconds: u32) -> String {
    format!("{{ type ipv4_addr; flags dynamic, timeout; timeout {seconds}s; }}")
}

fn with_verdict(key: &str, verdict: &str) -> String {
    if verdict.is_empty() { key.to_owned() } else { format!("{key} : {verdict}") }
}

// === impl Shared ===

impl Shared {
    const ALL: [Self; 11] = [
        Self::Services,
        Self::External,
        Self::NodePorts,
        Self::Refused,
        Self::RefusedExternal,
        Self::RefusedPorts,
        Self::Guarded,
        Self::ClusterIps,
        Self::Announced,
        Self::Hairpins,
        Self::Outside,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::External => "external",
            Self::NodePorts => "node-ports",
            Self::Refused => "refused",
            Self::RefusedExternal => "refused-external",
            Self::RefusedPorts => "refused-ports",
            Self::Guarded => "guarded",
            Self::ClusterIps => "cluster-ips",
            Self::Announced => "announced",
            Self::Hairpins => "hairpins",
            Self::Outside => "outside",
        }
    }

    fn form(self) -> &'static str {
        match self {
            Self::ClusterIps | Self::Announced | Self::Hairpins | Self::Outside => "set",
            _ => "map",
        }
    }

    fn key(self) -> &'static str {
        match self {
            Self::Services
            | Self::External
            | Self::Refused
            | Self::RefusedExternal
            | Self::Guarded => "ipv4_addr . inet_proto . inet_service : verdict",
            Self::NodePorts | Self::RefusedPorts => "inet_proto . inet_service : verdict",
            Self::ClusterIps | Self::Announced => "ipv4_addr",
            Self::Hairpins => "ipv4_addr . ipv4_addr",
            Self::Outside => "ipv4_addr . inet_proto . inet_service",
        }
    }
}

// === impl Frame ===

impl Frame {
    /// The chains that the kernel calls, and those that all services share.
    fn chains(&self, text: &mut String) {
        let Self { bridge, tunnel, .. } = self;
        let port = "meta l4proto . th dport";
        let _ = write!(
            text,
            "chain forward-services {{\n\
               ip daddr . {port} vmap @services\n{}\
               ip daddr @cluster-ips return\n\
               ip daddr . {port} vmap @external\n\
               fib daddr type local {port} vmap @node-ports\n\
             }}\n\
             chain dnat-prerouting {{\n\
               type nat hook prerouting priority -100; policy accept;\n\
               iifname \"kj*\" iifname != {{ \"{bridge}\", \"{tunnel}\" }} return\n\
               jump forward-services\n\
             }}\n\
             chain dnat-output {{\n\
               type nat hook output priority -100; policy accept;\n\
               jump forward-services\n\
             }}\n\
             chain refuse {{\n\
               meta l4proto tcp reject with tcp reset\n\
               reject\n\
             }}\n\
             chain no-endpoints {{\n\
               ip daddr . {port} vmap @refused\n\
               ip daddr @cluster-ips goto refuse\n\
               ip daddr . {port} vmap @refused-external\n\
               ip daddr @announced goto refuse\n\
               fib daddr type local {port} vmap @refused-ports\n\
             }}\n",
            self.dns_rule()
        );
        for hook in ["input", "forward", "output"] {
            let _ = write!(
                text,
                "chain filter-{hook} {{\n\
                   type filter hook {hook} priority 0; policy accept;\n{}\
                   ct state new jump no-endpoints\n\
                 }}\n",
                self.guard_of_names(hook)
            );
        }
        // Loopback addresses may be routed here (see `kernel.rs`), but not from elsewhere.
        let _ = write!(
            text,
            "chain before {{\n\
               type filter hook prerouting priority -300; policy accept;\n\
               iifname != \"lo\" ip daddr 127.0.0.0/8 drop\n\
             }}\n\
             chain guard {{\n\
               type filter hook prerouting priority -110; policy accept;\n\
               ct state new ip daddr != @cluster-ips ip daddr . {port} vmap @guarded\n\
             }}\n\
             chain nat-postrouting {{\n\
               type nat hook postrouting priority 100; policy accept;\n{}\
             }}\n",
            self.masquerade()
        );
    }

    fn dns_rule(&self) -> String {
        let Some((service, own)) = self.names else { return String::new() };
        let target = self
            .dns_address
            .map_or_else(|| "redirect to ".to_owned(), |ip| format!("dnat to {ip}"));
        ["udp", "tcp"]
            .map(|protocol| format!("ip daddr {service} {protocol} dport 53 {target}:{own}\n"))
            .concat()
    }

    /// The agent's server for names answers to its service address only. While no agent runs, clients
    /// are not told so: they ask again a little later, and it is back.
    fn guard_of_names(&self, hook: &str) -> String {
        match (self.names, hook) {
            (Some((service, own)), "input") => format!(
                "meta l4proto {{ tcp, udp }} th dport {own} ct original ip daddr != {service} drop\n"
            ),
            (Some((service, _)), "output") => format!(
                "icmp type destination-unreachable ct state related ct original ip daddr {service} drop\n"
            ),
            _ => String::new(),
        }
    }

    /// Connections whose answers would not come back this way without it.
    // Differs from Kubernetes: kube-proxy masquerades all connections from outside to services that
    // have no local traffic policy; here a pod of this node sees who asks.
    fn masquerade(&self) -> String {
        let mut rules = String::from(
            "ct status dnat ip saddr . ip daddr @hairpins masquerade fully-random\n\
             ct status dnat ip saddr 127.0.0.0/8 ip daddr != 127.0.0.0/8 masquerade fully-random\n",
        );
        let not = |what: &str, range: Option<Cidr>| {
            range.map_or_else(String::new, |range| format!("ip {what} != {range} "))
        };
        let from_outside = not("saddr", self.cluster);
        let elsewhere = match self.own {
            Some(_) => not("daddr", self.own),
            // A CNI plugin may ignore the node's pod CIDR; this set has all local endpoints.
            None => "ip daddr . ip daddr != @hairpins ".to_owned(),
        };
        if let Some(cluster) = self.cluster {
            let _ = writeln!(
                rules,
                "ct status dnat {from_outside}ip daddr {cluster} {elsewhere}masquerade fully-random"
            );
        }
        let _ = writeln!(
            rules,
            "ct status dnat {from_outside}ip daddr . meta l4proto . th dport @outside masquerade fully-random"
        );
        if let Some(own) = self.own.filter(|_| !self.bridge_is_filtered) {
            let _ = writeln!(
                rules,
                "ct status dnat ip saddr {own} ip daddr {own} masquerade fully-random"
            );
        }
        rules
    }
}
