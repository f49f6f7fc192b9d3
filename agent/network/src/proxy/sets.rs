//! The sets and maps that lead from an address to a pool of endpoints, and changes of elements.
//!
//! A service is only elements. It has no chain or set, because `nft` loads all of those for each
//! transaction, and no element that jumps, because the kernel then validates the whole table again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use kijabi_common::ip::{Family, IpNet};

use super::pools::PoolId;
use crate::nft::{Syntax as _, TableId};

const PORT: &str = "meta l4proto . th dport";
const PORT_TYPE: &str = "inet_proto . inet_service";

/// Elements by set and key, each with the text that follows its key.
pub(super) type Elements = BTreeMap<(String, String), String>;

/// A set, or a group of sets and maps with the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    /// Ports of cluster IPs.
    Services,
    /// Ports of external and load balancer IPs. Anybody may name one, so cluster IPs take precedence.
    External,
    /// Ports of all the node's own addresses.
    NodePorts,
    /// Ports that only some sources may reach.
    Guarded,
    /// Cluster IPs, whose other ports are closed.
    ClusterIps,
    /// Addresses that a node has for load balancers only: their other ports are closed.
    Announced,
    /// Pods of this node that may reach themselves through a service.
    Hairpins,
    /// Endpoints outside the pod network.
    Outside,
    /// The address of the cluster DNS, with the pool of other nodes that answer for this one.
    DnsStandbys,
    /// The same address, if there are such nodes.
    DnsReplicated,
    /// The addresses of other Services in front of the cluster DNS.
    DnsAliases,
    /// The addresses of all nodes, and the ports that no Service gets there.
    NodeAddresses,
    ReservedPorts,
}

/// What a service has under one key of a group. `P` names a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry<P> {
    /// An element of a set.
    Member,
    /// The same with a comment, for people who list the table.
    Named(String),
    /// Connections go to an endpoint of the pool.
    Forward(P),
    /// Pods and the node reach `all`. Other clients reach `local`, or are dropped if there is none.
    ForwardLocally {
        all: P,
        local: Option<P>,
    },
    Drop,
    Refuse,
    /// Connections from anywhere else are dropped.
    Sources(BTreeSet<IpNet>),
}

/// Elements that were touched, each with its text before and now.
#[derive(Debug, Default)]
pub(super) struct ElementDiff(BTreeMap<(String, String), [Option<String>; 2]>);

// === impl Entry ===

impl<P> Entry<P> {
    /// The same entry with the pools' numbers. Connections to a pool without one are refused.
    pub(super) fn resolve(self, id: impl Fn(P) -> Option<PoolId>) -> Entry<PoolId> {
        match self {
            Self::Member => Entry::Member,
            Self::Named(comment) => Entry::Named(comment),
            Self::Forward(pool) => id(pool).map_or(Entry::Refuse, Entry::Forward),
            Self::ForwardLocally { all, local } => id(all).map_or(Entry::Refuse, |all| {
                Entry::ForwardLocally { all, local: local.and_then(&id) }
            }),
            Self::Drop => Entry::Drop,
            Self::Refuse => Entry::Refuse,
            Self::Sources(ranges) => Entry::Sources(ranges),
        }
    }
}

// === impl Group ===

impl Group {
    fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::External => "external",
            Self::NodePorts => "node-ports",
            Self::Guarded => "guarded",
            Self::ClusterIps => "cluster-ips",
            Self::Announced => "announced",
            Self::Hairpins => "hairpins",
            Self::Outside => "outside",
            Self::DnsStandbys => "dns-standbys",
            Self::DnsReplicated => "dns-replicated",
            Self::DnsAliases => "dns-aliases",
            Self::NodeAddresses => "node-addresses",
            Self::ReservedPorts => "reserved-ports",
        }
    }

    /// The elements that stand for `entry`.
    pub(super) fn elements(self, key: &str, entry: &Entry<PoolId>) -> Elements {
        let at = |suffix: &str| (format!("{}{suffix}", self.name()), key.to_owned());
        let member = |suffix| (at(suffix), String::new());
        let forward = |suffix, pool: PoolId| (at(suffix), format!(" : {pool}"));
        match entry {
            Entry::Member => [member("")].into(),
            Entry::Named(comment) => [(at(""), format!(" comment \"{comment}\""))].into(),
            Entry::Forward(pool) => [forward("", *pool)].into(),
            Entry::ForwardLocally { all, local } => {
                let local = local.map_or_else(|| member("-dropped"), |it| forward("-local", it));
                [forward("", *all), local].into()
            }
            Entry::Drop => [member("-dropped")].into(),
            Entry::Refuse => [member("-refused")].into(),
            Entry::Sources(ranges) => {
                let allowed = ranges.iter().map(|range| {
                    let key = format!("{key} . {} . {}", range.network(), range.broadcast());
                    (("allowed-sources".to_owned(), key), String::new())
                });
                allowed.chain([member("")]).collect()
            }
        }
    }

    /// Declares a group with its chains `to-…`, which forwards, and `close-…`. `is_outsider` matches
    /// the clients that `externalTrafficPolicy` applies to, if it applies to the group.
    fn declare(self, kind: &str, key: &str, is_outsider: Option<&str>, text: &mut String) {
        let name = self.name();
        let forward = |map: &str| format!("meta priority set {key} map @{map} goto balance\n");
        let mut rules = forward(name);
        if let Some(is_outsider) = is_outsider {
            let local = format!("{name}-local");
            rules = format!("{is_outsider} jump to-{local}\n{rules}");
            let _ = write!(
                text,
                "map {local} {{ type {kind} : classid; }}\n\
                 chain to-{local} {{\n{}\
                   {key} @{name}-dropped accept\n\
                 }}\n",
                forward(&local)
            );
        }
        let _ = write!(
            text,
            "map {name} {{ type {kind} : classid; }}\n\
             set {name}-dropped {{ type {kind}; }}\n\
             set {name}-refused {{ type {kind}; }}\n\
             chain to-{name} {{\n{rules}}}\n\
             chain close-{name} {{\n\
               {key} @{name}-dropped drop\n\
               {key} @{name}-refused goto refuse\n\
             }}\n"
        );
    }
}

/// Declares the services' groups inside a table's block. `cluster` is the range of all pods.
pub(super) fn declare(family: Family, cluster: Option<IpNet>, text: &mut String) {
    let (ip, address) = (family.ip(), family.address_type());
    let (kind, key) = (format!("{address} . {PORT_TYPE}"), format!("{ip} daddr . {PORT}"));
    // `externalTrafficPolicy` does not apply to pods or the node itself.
    let is_no_pod = cluster.map_or_else(String::new, |pods| format!("{ip} saddr != {pods} "));
    let is_outsider = format!("{is_no_pod}fib saddr type != local");
    Group::Services.declare(&kind, &key, None, text);
    Group::External.declare(&kind, &key, Some(&is_outsider), text);
    Group::NodePorts.declare(PORT_TYPE, PORT, Some(&is_outsider), text);
    let _ = write!(
        text,
        "set cluster-ips {{ type {address}; }}\n\
         set announced {{ type {address}; }}\n\
         set hairpins {{ type {address} . {address}; }}\n\
         set outside {{ type {kind}; }}\n\
         set guarded {{ type {kind}; }}\n\
         set allowed-sources {{ type {kind} . {address} . {address}; }}\n\
         chain check-source {{\n"
    );
    // A range is its first and last address, looked up for each prefix length. A set of intervals
    // would need one rule, but both `nft` and the kernel copy all of it for each change.
    for prefix in 0..=family.bits() {
        let all = IpNet::new_assert(family.unspecified(), prefix);
        let range = format!("{ip} saddr & {} . {ip} saddr | {}", all.netmask(), all.hostmask());
        let _ = writeln!(text, "{key} . {range} @allowed-sources return");
    }
    text.push_str("drop\n}\n");
}

// === impl ElementDiff ===

impl ElementDiff {
    /// Notes that the elements `old` have become `new`.
    pub(super) fn replace(&mut self, mut old: Elements, new: Elements) {
        for (element, now) in new {
            let before = old.remove(&element);
            self.note(element, before, Some(now));
        }
        for (element, before) in old {
            self.note(element, Some(before), None);
        }
    }

    fn note(&mut self, element: (String, String), before: Option<String>, now: Option<String>) {
        if before != now {
            self.0.entry(element).or_insert([before, None])[1] = now;
        }
    }

    /// The commands that carry it out, at most two for each set.
    pub(super) fn commands(&self, table: &TableId) -> String {
        let mut deleted = BTreeMap::<&str, Vec<String>>::new();
        let mut added = deleted.clone();
        for ((set, key), [before, now]) in self.0.iter().filter(|(_, [before, now])| before != now)
        {
            if before.is_some() {
                deleted.entry(set).or_default().push(key.clone());
            }
            if let Some(now) = now {
                added.entry(set).or_default().push(format!("{key}{now}"));
            }
        }
        let mut text = String::new();
        for (verb, sets) in [("delete", deleted), ("add", added)] {
            for (set, elements) in sets {
                let elements = elements.join(", ");
                let _ = writeln!(text, "{verb} element {table} {set} {{ {elements} }}");
            }
        }
        text
    }
}
