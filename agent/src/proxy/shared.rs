//! The sets and maps that all services share, and what a service puts into them. Pure.
//!
//! An ordinary service is only data in these. It has no chain, because `nft` loads all chains for each
//! transaction, and no element that jumps, because the kernel then validates the whole table again.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddrV4;

/// The number of endpoint maps. A port with more endpoints gets a chain of its own.
pub(super) const ENDPOINTS_MAX: usize = 32;

/// A set, or for the first three a group of sets and maps with the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shared {
    /// Ports of cluster IPs.
    Services,
    /// Ports of external and load balancer IPs. Anybody may name one, so cluster IPs take precedence.
    External,
    /// Ports of all the node's own addresses.
    NodePorts,
    /// Ports that only some sources may reach.
    Guarded,
    /// Services' own addresses: their other ports are closed.
    ClusterIps,
    /// Addresses that a node has for load balancers only: their other ports are closed.
    Announced,
    /// Pods of this node that may reach themselves through a service.
    Hairpins,
    /// Endpoints outside the pod network.
    Outside,
}

/// What a service has under one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    /// An element of a set.
    Member,
    /// The same with a comment, for people who list the table.
    Named(String),
    /// Connections are balanced over at most [`ENDPOINTS_MAX`] endpoints.
    Endpoints(Vec<SocketAddrV4>),
    /// A chain decides.
    Chain(String),
    /// A chain decides, and what it does not forward is dropped.
    ChainOrDrop(String),
    Drop,
    Refuse,
}

// === impl Shared ===

impl Shared {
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
        }
    }

    /// The sets and maps in which `entry` has an element, each with the text that follows the key.
    pub(super) fn elements(self, entry: &Entry) -> BTreeMap<String, String> {
        let name = self.name();
        let goto = |chain: &str| (name.to_owned(), format!(" : goto {chain}"));
        let member = |suffix: &str| (format!("{name}{suffix}"), String::new());
        match entry {
            Entry::Member => [member("")].into(),
            Entry::Named(comment) => [(name.to_owned(), format!(" comment \"{comment}\""))].into(),
            Entry::Endpoints(all) => (1..)
                .zip(all)
                .map(|(n, to)| (format!("{name}-{n}"), format!(" : {} . {}", to.ip(), to.port())))
                .collect(),
            Entry::Chain(chain) => [goto(chain)].into(),
            Entry::ChainOrDrop(chain) => [goto(chain), member("-dropped")].into(),
            Entry::Drop => [member("-dropped")].into(),
            Entry::Refuse => [member("-refused")].into(),
        }
    }

    /// Declares a group with its chains `to-…`, which forwards, and `close-…`.
    ///
    /// Map `n` has the `n`th endpoint of each port and is tried with probability 1/`n`, from the last to
    /// the first. A miss goes on to the next rule, so each of a port's endpoints gets the same share.
    fn declare_group(self, kind: &str, key: &str, text: &mut String) {
        let name = self.name();
        let mut forward = format!("{key} vmap @{name}\n");
        for n in (1..=ENDPOINTS_MAX).rev() {
            let _ = writeln!(text, "map {name}-{n} {{ type {kind} : ipv4_addr . inet_service; }}");
            let _ = writeln!(forward, "{}dnat ip to {key} map @{name}-{n}", share(n));
        }
        let _ = write!(
            text,
            "map {name} {{ type {kind} : verdict; }}\n\
             set {name}-dropped {{ type {kind}; }}\n\
             set {name}-refused {{ type {kind}; }}\n\
             chain to-{name} {{\n{forward}}}\n\
             chain close-{name} {{\n\
               {key} @{name}-dropped drop\n\
               {key} @{name}-refused goto refuse\n\
             }}\n"
        );
    }
}

/// Declares all shared sets and maps inside a table's block.
pub(super) fn declare(text: &mut String) {
    let (kind, key) =
        ("ipv4_addr . inet_proto . inet_service", "ip daddr . meta l4proto . th dport");
    Shared::Services.declare_group(kind, key, text);
    Shared::External.declare_group(kind, key, text);
    Shared::NodePorts.declare_group("inet_proto . inet_service", "meta l4proto . th dport", text);
    let _ = write!(
        text,
        "map guarded {{ type {kind} : verdict; }}\n\
         set cluster-ips {{ type ipv4_addr; }}\n\
         set announced {{ type ipv4_addr; }}\n\
         set hairpins {{ type ipv4_addr . ipv4_addr; }}\n\
         set outside {{ type {kind}; }}\n"
    );
}

/// The condition that takes one of `left` connections.
pub(super) fn share(left: usize) -> String {
    if left > 1 { format!("numgen random mod {left} 0 ") } else { String::new() }
}
