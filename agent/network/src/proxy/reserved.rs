//! Protects the cluster's own ports on node addresses from Services.
//!
//! Anyone who can create a Service can put a node's address in `externalIPs`, and would otherwise
//! capture connections to the API server or the store.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_common::ip::{Family, OfFamily as _};

use super::plan::Rules;
use super::sets::{Entry, Group};
use crate::ReservedPorts;
use crate::nft::Syntax as _;

/// The sets, inside a table's block.
pub(super) fn sets(family: Family) -> String {
    format!(
        "set node-addresses {{ type {}; }}\n\
         set reserved-ports {{ type inet_proto . inet_service; }}\n",
        family.address_type()
    )
}

/// Rules that leave a chain for such connections. A pool's address is local, but not the node's own.
pub(super) fn skip(family: Family) -> String {
    let is_reserved = format!("meta l4proto . th dport @reserved-ports {} daddr", family.ip());
    format!(
        "{is_reserved} @node-addresses return\n\
         {is_reserved} != @announced fib daddr type local return\n"
    )
}

/// The elements of the sets. `api_servers` are the slices of the Service `kubernetes`.
pub(super) fn rules<'a>(
    family: Family,
    ports: &ReservedPorts,
    nodes: impl Iterator<Item = IpAddr>,
    api_servers: impl Iterator<Item = &'a EndpointSlice>,
) -> Rules {
    let (mut addresses, mut ports) = (nodes.collect::<Vec<_>>(), ports.all().collect::<Vec<_>>());
    for slice in api_servers {
        let all = slice.endpoints.iter().flatten().flat_map(|it| &it.addresses);
        addresses.extend(all.filter_map(|it| it.parse::<IpAddr>().ok()));
        let all = slice.ports.iter().flatten().filter_map(|it| u16::try_from(it.port?).ok());
        ports.extend(all.map(|port| ("TCP", port)));
    }
    addresses.retain(|it| it.family() == family);
    let addresses = addresses.iter().map(|it| (Group::NodeAddresses, it.to_string()));
    let ports = ports.iter().map(|(protocol, port)| {
        (Group::ReservedPorts, format!("{} . {port}", protocol.to_ascii_lowercase()))
    });
    Rules {
        elements: addresses.chain(ports).map(|it| (it, Entry::Member)).collect(),
        ..Rules::default()
    }
}
