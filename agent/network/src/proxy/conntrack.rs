//! Counts conntrack entries, and deletes UDP flows to endpoints that a Service no longer has.
//!
//! NAT rules apply only to a flow's first packet, so a client that keeps sending would otherwise be
//! stuck with a deleted pod.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use kijabi_common::ip::{self, Family, OfFamily as _};
use rustix::io::Errno;
use rustix::net::{SendFlags, send};

use super::plan::Frontend;
use crate::netlink::{self, REQUEST, attribute, attributes, message};

const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const UDP: u8 = 17;
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const ASSURED: u32 = 1 << 2;

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Flow {
    /// The original tuple, which identifies it.
    tuple: Vec<u8>,
    destination: SocketAddr,
    /// The source of the reply direction: the endpoint.
    reply_source: SocketAddr,
}

/// Deletes the flows to `frontends` that lead to none of their endpoints. An endpoint with the
/// unspecified address matches its port at any address.
pub(super) fn forget(
    family: Family,
    frontends: &BTreeMap<Frontend, BTreeSet<SocketAddr>>,
) -> Result<usize, Errno> {
    let own = LazyCell::new(crate::interfaces::global_addresses);
    let is_own = |ip: IpAddr| ip.is_loopback() || own.iter().any(|it| it.net.addr() == ip);
    let mut gone = Vec::new();
    let socket = dump(netlink::family(family), |entry| {
        gone.extend(flow(entry).filter(|flow| is_stale(flow, frontends, is_own)));
    })?;
    for flow in &gone {
        // No acknowledgement is needed: a flow that has already ended is fine.
        send(
            &socket,
            &message(DELETE, REQUEST, netlink::family(family), &flow.tuple),
            SendFlags::empty(),
        )?;
    }
    Ok(gone.len())
}

/// The number of assured connections that each address has opened. The others do not count: the kernel
/// evicts them when it needs room, and their source may be forged.
pub(super) fn count_by_client() -> Result<BTreeMap<IpAddr, usize>, Errno> {
    let mut clients = BTreeMap::new();
    dump(netlink::ANY_FAMILY, |entry| {
        if let Some(client) = assured_client(entry) {
            *clients.entry(client).or_default() += 1;
        }
    })?;
    Ok(clients)
}

fn assured_client(entry: &[u8]) -> Option<IpAddr> {
    let status = u32::from_be_bytes(attribute(entry, STATUS)?.try_into().ok()?);
    address(attribute(entry, ORIGINAL)?, true).filter(|_| status & ASSURED != 0)
}

/// The source or the destination of a tuple, which has attributes of its own for each family.
fn address(tuple: &[u8], is_source: bool) -> Option<IpAddr> {
    let (addresses, kinds) = (attribute(tuple, 1)?, if is_source { [1, 3] } else { [2, 4] });
    ip::from_octets(kinds.into_iter().find_map(|kind| attribute(addresses, kind))?)
}

/// Visits the attributes of each entry, and returns the socket for further requests.
fn dump(family: u8, visit: impl FnMut(&[u8])) -> Result<OwnedFd, Errno> {
    let socket = netlink::netfilter()?;
    netlink::dump(&socket, (GET, family), &[], visit)?;
    Ok(socket)
}

fn is_stale(
    flow: &Flow,
    frontends: &BTreeMap<Frontend, BTreeSet<SocketAddr>>,
    is_own: impl Fn(IpAddr) -> bool,
) -> bool {
    let port = flow.destination.port();
    let anywhere =
        SocketAddr::new(flow.reply_source.ip().family().unspecified(), flow.reply_source.port());
    let has = |ends: &BTreeSet<_>| ends.contains(&flow.reply_source) || ends.contains(&anywhere);
    match frontends.get(&(Some(flow.destination.ip()), port)) {
        Some(endpoints) => !has(endpoints),
        // A node port. An untranslated flow is older than the rule, unless it is for another host.
        None => frontends.get(&(None, port)).is_some_and(|ends| {
            !has(ends) && (flow.destination != flow.reply_source || is_own(flow.destination.ip()))
        }),
    }
}

/// A UDP flow, if it is one.
fn flow(bytes: &[u8]) -> Option<Flow> {
    let (_, original, tuple) = attributes(bytes).find(|(kind, _, _)| *kind == ORIGINAL)?;
    let reply = attribute(bytes, REPLY)?;
    let destination = end(original, false)?;
    Some(Flow { tuple: tuple.to_vec(), destination, reply_source: end(reply, true)? })
}

/// The source or the destination of one direction of a UDP flow.
fn end(tuple: &[u8], is_source: bool) -> Option<SocketAddr> {
    let protocol = attribute(tuple, 2)?;
    if attribute(protocol, 1)? != [UDP] {
        return None;
    }
    let port: [u8; 2] = attribute(protocol, if is_source { 2 } else { 3 })?.try_into().ok()?;
    Some(SocketAddr::new(address(tuple, is_source)?, u16::from_be_bytes(port)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::{DONE, FAMILY_BYTES, IPV4, messages};

    fn put(kind: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = ((value.len() + 4) as u16).to_ne_bytes().to_vec();
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn tuple(kind: u16, protocol: u8, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
        const NESTED: u16 = 0x8000;
        let addresses = [put(1, &ip::octets(from.ip())), put(2, &ip::octets(to.ip()))].concat();
        let ports = [
            put(1, &[protocol]),
            put(2, &from.port().to_be_bytes()),
            put(3, &to.port().to_be_bytes()),
        ];
        put(
            kind | NESTED,
            &[put(1 | NESTED, &addresses), put(2 | NESTED, &ports.concat())].concat(),
        )
    }

    #[test]
    fn flows_to_endpoints_that_are_gone_are_found() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (client, service) = (at("172.16.0.2:4000"), at("10.96.0.7:53"));
        let frontends: BTreeMap<Frontend, BTreeSet<SocketAddr>> = [
            ((Some(service.ip()), 53), [at("172.16.0.3:5353")].into()),
            ((None, 30053), [at("172.16.0.3:5353")].into()),
            ((Some([10, 96, 0, 10].into()), 53), [at("0.0.0.0:20053")].into()),
        ]
        .into();
        let is_own = |ip: IpAddr| ip == IpAddr::from([192, 0, 2, 1]);
        let cases = [
            (UDP, service, at("172.16.0.3:5353"), Some(false)),
            (UDP, service, at("172.16.0.4:5353"), Some(true)),
            (UDP, service, service, Some(true)),
            (UDP, at("10.96.0.8:53"), at("172.16.0.4:5353"), Some(false)),
            (UDP, at("192.0.2.1:30053"), at("172.16.0.4:5353"), Some(true)),
            (UDP, at("192.0.2.1:30053"), at("192.0.2.1:30053"), Some(true)),
            (UDP, at("192.0.2.2:30053"), at("192.0.2.2:30053"), Some(false)),
            (6, service, at("172.16.0.4:5353"), None),
            (UDP, at("10.96.0.10:53"), at("192.0.2.1:20053"), Some(false)),
            (UDP, at("10.96.0.10:53"), at("172.16.0.4:53"), Some(true)),
        ];
        for (protocol, destination, reply_source, stale) in cases {
            let original = tuple(1, protocol, client, destination);
            let body = [original.clone(), tuple(2, protocol, reply_source, client)].concat();
            let sent = [message(GET, 0, IPV4, &body), message(DONE, 0, IPV4, &[])].concat();
            let kinds: Vec<u16> = messages(&sent).map(|(kind, _)| kind).collect();
            assert_eq!(kinds, [GET, DONE]);
            let (_, body) = messages(&sent).next().unwrap();
            let flow = flow(&body[FAMILY_BYTES..]);
            assert_eq!(
                flow.as_ref().map(|it| is_stale(it, &frontends, is_own)),
                stale,
                "{destination} {reply_source}"
            );
            assert!(flow.is_none_or(|it| it.tuple == original[..it.tuple.len()]));
        }
        assert_eq!(messages(&[1, 2, 3]).count(), 0);
        assert_eq!(messages(&[0; 40]).count(), 0, "a length of nothing ends the list");
    }
}
