//! The base chains of the proxy's table, which do not depend on Services.

use std::fmt::Write as _;

use kijabi_common::ip::IpNet;

use super::dns::LocalDns;
use super::reserved;
use crate::nft::{Syntax as _, TableId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BaseChains {
    pub(super) table: TableId,
    /// This node's own devices, whose names start like those of other agents'.
    pub(super) bridge: String,
    pub(super) tunnel: String,
    /// The cluster CIDR, and this node's pod CIDR.
    pub(super) cluster: Option<IpNet>,
    pub(super) own: Option<IpNet>,
    /// Whether bridged traffic passes netfilter, which then reverses DNAT between local pods.
    pub(super) bridge_is_filtered: bool,
    pub(super) dns: Option<LocalDns>,
    /// Whether the other Services are left to another proxy.
    pub(super) is_only_for_dns: bool,
}

// === impl BaseChains ===

impl BaseChains {
    /// The base chains, and those that all Services share.
    pub(super) fn chains(&self, text: &mut String) {
        let Self { bridge, tunnel, table: TableId { family, .. }, .. } = self;
        let (ip, address) = (family.ip(), family.address_type());
        let skip = reserved::skip(*family);
        // The kernel cannot route from `::1` to a pod, so a client is better refused at once.
        let is_local = family.pick("fib daddr type local", "ip6 daddr != ::1 fib daddr type local");
        // Before the rules of another service proxy, which has the usual priority.
        let priority = if self.is_only_for_dns { -101 } else { -100 };
        text.push_str(&reserved::sets(*family));
        if let Some(dns) = &self.dns {
            dns.declare(self.cluster, text);
        }
        // What a flooding pod sends is not translated: the reset would come from the wrong address.
        let _ = write!(
            text,
            "set flooding {{ type {address}; flags timeout; }}\n\
             chain forward-services {{\n\
               {ip} daddr @cluster-ips jump to-services\n{}\
               {ip} daddr @cluster-ips return\n{skip}\
               jump to-external\n\
               {is_local} jump to-node-ports\n\
             }}\n\
             chain dnat-prerouting {{\n\
               type nat hook prerouting priority {priority}; policy accept;\n\
               iifname \"kj*\" iifname != {{ \"{bridge}\", \"{tunnel}\" }} return\n\
               {ip} saddr @flooding return\n\
               jump forward-services\n\
             }}\n\
             chain dnat-output {{\n\
               type nat hook output priority {priority}; policy accept;\n\
               jump forward-services\n\
             }}\n\
             chain refuse {{\n\
               meta l4proto tcp reject with tcp reset\n\
               reject\n\
             }}\n\
             chain no-endpoints {{\n\
               {ip} saddr @flooding fib saddr type != local goto refuse\n\
               jump close-services\n\
               {ip} daddr @cluster-ips goto refuse\n{skip}\
               jump close-external\n\
               {ip} daddr @announced goto refuse\n\
               fib daddr type local jump close-node-ports\n\
             }}\n",
            if self.dns.is_some() { "jump to-dns\n" } else { "" }
        );
        for hook in ["input", "forward", "output"] {
            let _ = write!(
                text,
                "chain filter-{hook} {{\n\
                   type filter hook {hook} priority 0; policy accept;\n\
                   ct state new jump no-endpoints\n\
                 }}\n"
            );
        }
        self.guard_and_masquerade(text);
    }

    fn guard_and_masquerade(&self, text: &mut String) {
        let (family, port) = (self.table.family, "meta l4proto . th dport");
        let (ip, loopback, skip) = (family.ip(), family.loopback(), reserved::skip(family));
        // Loopback addresses may be routed here (see `kernel.rs`), but not from elsewhere. The number
        // that `pools.rs` has left in a packet's priority must not reach a queueing discipline.
        let _ = write!(
            text,
            "chain guard {{\n\
               type filter hook prerouting priority -110; policy accept;\n\
               {ip} daddr {loopback} iifname != \"lo\" drop\n\
               ct state new {ip} daddr != @cluster-ips {ip} daddr . {port} @guarded goto guard-port\n\
             }}\n\
             chain guard-port {{\n{skip}goto check-source\n}}\n\
             chain nat-postrouting {{\n\
               type nat hook postrouting priority 100; policy accept;\n\
               ct status dnat meta priority set none\n{}\
             }}\n",
            self.masquerade()
        );
    }

    /// Masquerades connections whose replies would otherwise bypass this node.
    // Differs from Kubernetes: kube-proxy masquerades all external connections to Services without
    // a local traffic policy; here a pod on this node sees the client's address.
    fn masquerade(&self) -> String {
        let (ip, loopback) = (self.table.family.ip(), self.table.family.loopback());
        let mut rules = format!(
            "ct status dnat {ip} saddr . {ip} daddr @hairpins masquerade fully-random\n\
             ct status dnat {ip} saddr {loopback} {ip} daddr != {loopback} masquerade fully-random\n",
        );
        let not = |what: &str, range: Option<IpNet>| {
            range.map_or_else(String::new, |range| format!("{ip} {what} != {range} "))
        };
        let from_outside = not("saddr", self.cluster);
        let elsewhere = match self.own {
            Some(_) => not("daddr", self.own),
            // A CNI plugin may ignore the node's pod CIDR; this set has all local endpoints.
            None => format!("{ip} daddr . {ip} daddr != @hairpins "),
        };
        if let Some(cluster) = self.cluster {
            let _ = writeln!(
                rules,
                "ct status dnat {from_outside}{ip} daddr {cluster} {elsewhere}masquerade fully-random"
            );
        }
        let _ = writeln!(
            rules,
            "ct status dnat {from_outside}{ip} daddr . meta l4proto . th dport @outside masquerade fully-random"
        );
        if let Some(own) = self.own.filter(|_| !self.bridge_is_filtered) {
            let _ = writeln!(
                rules,
                "ct status dnat {ip} saddr {own} {ip} daddr {own} masquerade fully-random"
            );
        }
        rules
    }
}
