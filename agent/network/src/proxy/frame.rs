//! The chains that the kernel calls: the part of the table that does not depend on services. Pure.

use std::fmt::Write as _;

use ipnet::Ipv4Net;

use super::dns::DnsServer;
use super::reserved::{SETS, SKIP};

/// What of the table does not depend on services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// The table's name.
    pub(super) table: String,
    /// This node's own devices, whose names start like those of other agents'.
    pub(super) bridge: String,
    pub(super) tunnel: String,
    /// All pods' range, and that of this node.
    pub(super) cluster: Option<Ipv4Net>,
    pub(super) own: Option<Ipv4Net>,
    /// Whether packets between pods of this node pass the kernel's tables, which then translate the
    /// answers back.
    pub(super) bridge_is_filtered: bool,
    pub(super) dns: Option<DnsServer>,
    /// Whether the other Services are left to another proxy.
    pub(super) is_only_for_dns: bool,
}

// === impl Frame ===

impl Frame {
    /// The chains that the kernel calls, and those that all services share.
    pub(super) fn chains(&self, text: &mut String) {
        let Self { bridge, tunnel, .. } = self;
        // Before the rules of another service proxy, which has the usual priority.
        let priority = if self.is_only_for_dns { -101 } else { -100 };
        text.push_str(SETS);
        if let Some(dns) = &self.dns {
            dns.declare(self.cluster, text);
        }
        // What a flooding pod sends is not translated: the reset would come from the wrong address.
        let _ = write!(
            text,
            "set flooding {{ type ipv4_addr; flags timeout; }}\n\
             chain forward-services {{\n\
               ip daddr @cluster-ips jump to-services\n{}\
               ip daddr @cluster-ips return\n{SKIP}\
               jump to-external\n\
               fib daddr type local jump to-node-ports\n\
             }}\n\
             chain dnat-prerouting {{\n\
               type nat hook prerouting priority {priority}; policy accept;\n\
               iifname \"kj*\" iifname != {{ \"{bridge}\", \"{tunnel}\" }} return\n\
               ip saddr @flooding return\n\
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
               ip saddr @flooding fib saddr type != local goto refuse\n\
               jump close-services\n\
               ip daddr @cluster-ips goto refuse\n{SKIP}\
               jump close-external\n\
               ip daddr @announced goto refuse\n\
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
        let port = "meta l4proto . th dport";
        // Loopback addresses may be routed here (see `kernel.rs`), but not from elsewhere. The number
        // that `pools.rs` has left in a packet's priority must not reach a queueing discipline.
        let _ = write!(
            text,
            "chain guard {{\n\
               type filter hook prerouting priority -110; policy accept;\n\
               ip daddr 127.0.0.0/8 iifname != \"lo\" drop\n\
               ct state new ip daddr != @cluster-ips ip daddr . {port} @guarded goto guard-port\n\
             }}\n\
             chain guard-port {{\n{SKIP}goto check-source\n}}\n\
             chain nat-postrouting {{\n\
               type nat hook postrouting priority 100; policy accept;\n\
               ct status dnat meta priority set none\n{}\
             }}\n",
            self.masquerade()
        );
    }

    /// Connections whose answers would not come back this way without it.
    // Differs from Kubernetes: kube-proxy masquerades all connections from outside to services that
    // have no local traffic policy; here a pod of this node sees who asks.
    fn masquerade(&self) -> String {
        let mut rules = String::from(
            "ct status dnat ip saddr . ip daddr @hairpins masquerade fully-random\n\
             ct status dnat ip saddr 127.0.0.0/8 ip daddr != 127.0.0.0/8 masquerade fully-random\n",
        );
        let not = |what: &str, range: Option<Ipv4Net>| {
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
