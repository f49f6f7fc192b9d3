//! Routes cluster DNS to this node's agent, or to other nodes while it is down.
//!
//! Failover happens in the kernel, because the agent may have crashed or hung. Its DNS server sends
//! itself a datagram every second, which renews the element of the set `dns-alive`. Without that
//! element, queries go to a pool of standbys: the first address of other nodes' pod CIDRs, which is
//! routed to those nodes and belongs to no pod.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kijabi_common::ip::{self, IpNet, OfFamily as _};

use crate::dns::{HEARTBEAT_EVERY, STANDBY_PORT};
use crate::nft::{Syntax as _, TableId};

/// Heartbeats that may be missing before the standbys take over.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// Where this node's DNS server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalDns {
    /// The address of the Service `kube-dns`.
    pub service: IpAddr,
    /// The port of its sockets.
    pub port: u16,
    /// Where queries are sent. `None` is the address of the interface they arrive at, which some CNI
    /// plugins leave without one.
    pub address: Option<IpAddr>,
    /// Where it takes other nodes' queries. The node's `coredns` pods show this address.
    pub standby: Option<IpAddr>,
}

// === impl LocalDns ===

impl LocalDns {
    /// Matches what was sent to no Service of the cluster DNS.
    fn is_for_no_service(&self) -> String {
        let target = format!("ct original {} daddr", self.service.family().ip());
        format!("ct direction original {target} != {} {target} != @dns-aliases", self.service)
    }

    /// Declares its sets and chains inside a table's block. The chain `to-dns` forwards queries.
    pub(super) fn declare(&self, cluster: Option<IpNet>, text: &mut String) {
        let Self { service, port, .. } = self;
        let timeout = (HEARTBEAT_EVERY * HEARTBEATS_MISSED_MAX).as_secs();
        let family = service.family();
        let (ip, address, icmp) =
            (family.ip(), family.address_type(), family.pick("icmp", "icmpv6"));
        let forward = match self.address {
            Some(node) => format!("dnat to {}", SocketAddr::new(node, *port)),
            None => format!("redirect to :{port}"),
        };
        let to = |port: u16| format!("meta l4proto {{ tcp, udp }} th dport {port}");
        let query = to(53);
        // The one element of `dns-alive`. `nft` could not read its own listing of a literal in its place.
        let zero = family.unspecified();
        let key = format!("{ip} daddr & {zero}");
        let (mut for_others, mut is_not_for_others) = (String::new(), String::new());
        if let Some(standby) = self.standby {
            for_others = format!(
                "{ip} daddr {standby} {} {forward}\n{ip} daddr {standby} {query} {forward}\n",
                to(STANDBY_PORT)
            );
            is_not_for_others = format!("ct original {ip} daddr != {standby} ");
        } else if let Some(node) = self.address {
            // For service proxies that go by the endpoints of `kube-dns`. Others on the LAN get no answer.
            for from in cluster.iter().map(IpNet::to_string).chain(["@node-addresses".to_owned()]) {
                let _ = writeln!(
                    for_others,
                    "{ip} saddr {from} {ip} daddr {node} {} {forward}",
                    to(STANDBY_PORT)
                );
            }
            is_not_for_others = format!("ct original proto-dst != {STANDBY_PORT} ");
        }
        // After a set of protocols, `nft` could not read its own listing of the original port.
        let is_stray = format!("{} {is_not_for_others}", self.is_for_no_service());
        // The server answers at those addresses only. A query that finds its port closed ends the wait
        // for heartbeats, and its client is told, so that it asks again at once. If nobody else can
        // answer, it is better left waiting: the agent may be back by the next attempt.
        let _ = write!(
            text,
            "set dns-alive {{\n\
               type {address}; flags dynamic, timeout; timeout {timeout}s; elements = {{ {zero} }}\n\
             }}\n\
             map dns-standbys {{ type {address} : classid; }}\n\
             set dns-replicated {{ type {address}; }}\n\
             set dns-aliases {{ type {address}; }}\n\
             chain to-dns {{\n\
               {key} != @dns-alive {query} meta priority set {ip} daddr map @dns-standbys goto balance\n\
               {ip} daddr {service} {query} {forward}\n\
               {ip} daddr @dns-aliases {query} {forward}\n\
               {for_others}\
             }}\n\
             chain dns-input {{\n\
               type filter hook input priority 0; policy accept;\n\
               tcp dport {port} {is_stray} drop\n\
               udp dport {port} {is_stray} drop\n\
             }}\n\
             chain dns-output {{\n\
               type filter hook output priority 0; policy accept;\n\
               udp dport {port} udp sport {port} oifname \"lo\" update @dns-alive {{ {key} }}\n\
               {icmp} type destination-unreachable ct state related ct original {ip} daddr {service} \
                 ct status dnat jump dns-closed\n\
             }}\n\
             chain dns-closed {{\n\
               delete @dns-alive {{ {key} }}\n\
               ct original {ip} daddr != @dns-replicated drop\n\
             }}\n"
        );
    }
}

/// Whether a Service is another address for the cluster DNS, such as node-local-dns' upstream.
pub(super) fn is_alias(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    let selects = |it: &BTreeMap<String, String>| {
        it.len() == 1 && it.get("k8s-app").is_some_and(|app| app == "kube-dns")
    };
    service.metadata.namespace.as_deref() == Some("kube-system")
        && spec.selector.as_ref().is_some_and(selects)
        && spec.type_.as_deref().is_none_or(|it| it == "ClusterIP")
        && spec.ports.iter().flatten().any(|it| it.port == 53)
}

/// Removes the agents of nodes with another CNI plugin. Only the slices of `kube-dns` show which they are.
pub(super) fn without_agents_of(
    mut slice: EndpointSlice,
    kube_dns: &[Arc<EndpointSlice>],
) -> EndpointSlice {
    let agents = kube_dns.iter().filter(|it| has_only_agents(it));
    let agents: Vec<_> = agents.flat_map(|it| it.endpoints.iter().flatten()).collect();
    if let Some(endpoints) = &mut slice.endpoints {
        endpoints.retain(|it| agents.iter().all(|agent| agent.addresses != it.addresses));
    }
    slice
}

fn has_only_agents(slice: &EndpointSlice) -> bool {
    slice.ports.iter().flatten().any(|it| it.port == Some(STANDBY_PORT.into()))
}

/// A slice of `kube-dns` without the endpoints that are agents, since each node asks its own. They
/// have the first address of a node's range on the built-in network; `range_of` gives one of that size.
pub(super) fn without_agents(
    slice: &EndpointSlice,
    range_of: impl Fn(&str) -> Option<IpNet>,
) -> EndpointSlice {
    let is_agent = |endpoint: &Endpoint| {
        let range = range_of(endpoint.node_name.as_deref().unwrap_or_default());
        let address = endpoint.addresses.first().and_then(|it| it.parse::<IpAddr>().ok());
        let is_first =
            |(it, range): (IpAddr, IpNet)| ip::number(it) & ip::number(range.hostmask()) == 0;
        address.zip(range).is_some_and(is_first)
    };
    let has_only_agents = has_only_agents(slice);
    let mut slice = slice.clone();
    if let Some(endpoints) = &mut slice.endpoints {
        endpoints.retain(|it| !has_only_agents && !is_agent(it));
    }
    slice
}

/// The transaction by which an agent that stops hands over to the standbys.
pub(super) fn handover(table: &TableId) -> String {
    format!("flush set {table} dns-alive\n")
}
