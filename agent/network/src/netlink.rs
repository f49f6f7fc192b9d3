//! Netlink sockets and messages, for connection tracking, the checks of nftables, `links` and the
//! floating address.

use std::os::fd::OwnedFd;
use std::time::Duration;

use kijabi_common::ip::Family;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send,
    socket_with,
};

/// The receive timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The kernel's datagrams have at most 32 KiB.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

pub(crate) const REQUEST: u16 = 1;
pub(crate) const DUMP: u16 = 0x300;
const ACKNOWLEDGE: u16 = 4;
const ERROR: u16 = 2;
pub(crate) const DONE: u16 = 3;
pub(crate) const HEADER_BYTES: usize = 16;
pub(crate) const FAMILY_BYTES: usize = 4;

/// Netfilter's numbers of address families.
pub(crate) const ANY_FAMILY: u8 = 0;
pub(crate) const INET: u8 = 1;
pub(crate) const IPV4: u8 = 2;
pub(crate) const IPV6: u8 = 10;

/// The kernel's number of a family.
pub(crate) fn family(family: Family) -> u8 {
    family.pick(IPV4, IPV6)
}

/// A socket for requests to netfilter.
pub(crate) fn netfilter() -> Result<OwnedFd, Errno> {
    open(Some(netlink::NETFILTER))
}

/// Without a protocol it is rtnetlink.
pub(crate) fn open(protocol: Option<Protocol>) -> Result<OwnedFd, Errno> {
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
    Ok(socket)
}

/// Asks for a list, and visits the attributes of each entry.
pub(crate) fn dump(
    socket: &OwnedFd,
    (kind, family): (u16, u8),
    filter: &[u8],
    mut visit: impl FnMut(&[u8]),
) -> Result<(), Errno> {
    send(socket, &message(kind, REQUEST | DUMP, family, filter), SendFlags::empty())?;
    let mut piece = vec![0; BUFFER_BYTES];
    loop {
        let (length, _) = recv(socket, &mut piece[..], RecvFlags::empty())?;
        for (kind, body) in messages(&piece[..length.min(BUFFER_BYTES)]) {
            match (kind, body.get(FAMILY_BYTES..)) {
                (DONE, _) => return Ok(()),
                (ERROR, _) | (_, None) => return Err(Errno::IO),
                (_, Some(attributes)) => visit(attributes),
            }
        }
    }
}

/// Sends a request for a list or an acknowledgement, and visits the body of each entry.
pub(crate) fn exchange(
    socket: &OwnedFd,
    request: &[u8],
    mut visit: impl FnMut(&[u8]),
) -> Result<(), Errno> {
    send(socket, request, SendFlags::empty())?;
    let mut piece = vec![0; BUFFER_BYTES];
    loop {
        let (length, _) = recv(socket, &mut piece[..], RecvFlags::empty())?;
        for (kind, body) in messages(&piece[..length.min(BUFFER_BYTES)]) {
            if matches!(kind, DONE | ERROR) {
                return match body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                    0.. => Ok(()),
                    code => Err(Errno::from_raw_os_error(-code)),
                };
            }
            visit(body);
        }
    }
}

/// Makes one change through rtnetlink, which has answered when the request is sent.
pub(crate) fn change(
    kind: u16,
    flags: u16,
    head: [u8; FAMILY_BYTES],
    rest: &[u8],
) -> Result<(), Errno> {
    let mut request = message(kind, REQUEST | ACKNOWLEDGE | flags, ANY_FAMILY, rest);
    request[HEADER_BYTES..][..FAMILY_BYTES].copy_from_slice(&head);
    exchange(&open(None)?, &request, |_| {})
}

/// A message to netfilter.
pub(crate) fn message(kind: u16, flags: u16, family: u8, attributes: &[u8]) -> Vec<u8> {
    let length = HEADER_BYTES + FAMILY_BYTES + attributes.len();
    let mut message = Vec::with_capacity(length);
    message.extend((length as u32).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    // Sequence number and sender are not needed.
    message.extend([0; 8]);
    message.extend([family, 0, 0, 0]);
    message.extend(attributes);
    message
}

/// An attribute with a text.
pub(crate) fn text_attribute(kind: u16, text: &str) -> Vec<u8> {
    bytes_attribute(kind, &[text.as_bytes(), &[0]].concat())
}

pub(crate) fn bytes_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = [&(length as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}

/// The messages in what was received: kind and body.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
        let body = bytes.get(HEADER_BYTES..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, body))
    })
}

/// Attributes: kind and value, and where each stands.
pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8], &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(rest.get(..2)?.try_into().ok()?));
        // The two highest bits say how the value is written.
        let kind = u16::from_ne_bytes(rest.get(2..4)?.try_into().ok()?) & 0x3fff;
        let (whole, value) = (rest.get(..length)?, rest.get(4..length)?);
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value, whole))
    })
}

pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _, _)| *kind == wanted).map(|(_, value, _)| value)
}

/// The text of an attribute; empty if there is none.
pub(crate) fn text(bytes: &[u8], wanted: u16) -> &str {
    let value = attribute(bytes, wanted).and_then(|it| std::str::from_utf8(it).ok());
    value.unwrap_or_default().trim_end_matches('\0')
}

/// The value of an attribute that is a number of up to 64 bits in network byte order.
pub(crate) fn number(bytes: &[u8], wanted: u16) -> Option<u64> {
    let value = attribute(bytes, wanted).filter(|it| it.len() <= 8)?;
    Some(value.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}
