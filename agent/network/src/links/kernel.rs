//! The rtnetlink requests behind [`Links`] and [`Change`].

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;

use kijabi_common::ip::{Family, IpNet, OfFamily as _};
use rtnetlink::packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkMessage, Parseable,
};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage, AddressScope,
};
use rtnetlink::packet_route::link::{LinkAttribute, LinkExtMask, LinkFlags, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteScope, RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{
    LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVxlan, LinkWireguard,
};

use super::change::unreachable_metric;
use super::{Address, Change, Device, Hop, Links, Mac, PROTOCOL, Route, Setting};
use crate::{Error, netlink};

const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;
const REPLACE: u16 = NLM_F_CREATE | NLM_F_REPLACE;

/// What is decoded of a message: the length of its header, and the numbers of attributes. The library
/// rejects a whole message for one attribute that it does not expect, and kernels keep extending them.
struct Parts(usize, &'static [u16]);

/// `IFLA_ADDRESS`, `IFLA_IFNAME`, `IFLA_MTU` and `IFLA_MASTER`.
const LINK: Parts = Parts(16, &[1, 3, 4, 10]);
/// `IFA_ADDRESS` and `IFA_LOCAL`.
const ADDRESS: Parts = Parts(8, &[1, 2]);
/// `RTA_DST`, `RTA_OIF`, `RTA_GATEWAY` and `RTA_VIA`.
const ROUTE: Parts = Parts(12, &[1, 4, 5, 18]);

impl Parts {
    fn decode<T: Parseable<[u8]>>(&self, body: &[u8]) -> Option<T> {
        let (header, attributes) = body.split_at_checked(self.0)?;
        let mut kept = header.to_vec();
        for (kind, value, _) in netlink::attributes(attributes).filter(|it| self.1.contains(&it.0))
        {
            kept.extend(netlink::bytes_attribute(kind, value));
        }
        T::parse(kept.as_slice())
            .inspect_err(|error| tracing::warn!(%error, "skipping an rtnetlink message"))
            .ok()
    }
}

/// The kernel does a request's work within the system call, under a lock that the teardown of a pod's
/// network can hold for long.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = kijabi_common::tasks::blocking(work).await.unwrap_or_else(|it| Err(it.into()));
    done.map_err(|error| Error::Command {
        command: "rtnetlink".to_owned(),
        reason: error.to_string(),
    })
}

fn request(
    socket: &OwnedFd,
    message: Message,
    flags: u16,
    visit: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    let mut bytes = Vec::new();
    message.emit(&mut bytes).map_err(io::Error::other)?;
    Ok(netlink::exchange(socket, &bytes, visit)?)
}

fn number(family: Family) -> AddressFamily {
    family.pick(AddressFamily::Inet, AddressFamily::Inet6)
}

pub(super) fn read(families: &[Family]) -> io::Result<Links> {
    let (socket, mut routes) = (netlink::open(None)?, Vec::new());
    let mut devices = BTreeMap::<u32, Device>::new();
    let mut links = LinkMessage::default();
    links.attributes.push(LinkAttribute::ExtMask(LinkExtMask::SkipStats));
    request(&socket, Message::GetLink(links), NLM_F_DUMP, |body| {
        devices.extend(LINK.decode::<LinkMessage>(body).map(|it| (it.header.index, device_of(it))));
    })?;
    request(&socket, Message::GetAddress(AddressMessage::default()), NLM_F_DUMP, |body| {
        if let Some(address) = ADDRESS.decode::<AddressMessage>(body)
            && let Some(device) = devices.get_mut(&address.header.index)
        {
            device.assigned.extend(address_of(&address));
        }
    })?;
    for &family in families {
        let mut all = RouteMessage::default();
        all.header.address_family = number(family);
        request(&socket, Message::GetRoute(all), NLM_F_DUMP, |body| {
            routes.extend(ROUTE.decode(body).and_then(|it| route_of(it, family, &devices)));
        })?;
    }
    Ok(Links { devices: devices.into_values().collect(), routes })
}

fn device_of(link: LinkMessage) -> Device {
    let mut device =
        Device { is_up: link.header.flags.contains(LinkFlags::Up), ..Device::default() };
    for attribute in link.attributes {
        match attribute {
            LinkAttribute::IfName(name) => device.name = name,
            LinkAttribute::Mtu(mtu) => device.mtu = mtu,
            LinkAttribute::Address(bytes) => {
                device.hardware_address = bytes.try_into().ok().map(Mac);
            }
            LinkAttribute::Controller(_) => device.has_master = true,
            _ => {}
        }
    }
    device
}

fn address_of(message: &AddressMessage) -> Option<Address> {
    // With both, `Address` is the other end of a point-to-point link.
    let own = message.attributes.iter().fold(None, |own, attribute| match attribute {
        AddressAttribute::Local(it) => Some(*it),
        AddressAttribute::Address(it) => own.or(Some(*it)),
        _ => own,
    });
    let header = &message.header;
    let net = IpNet::new(own?, header.prefix_len).ok()?;
    Some(Address { net, is_global: header.scope == AddressScope::Universe, flags: header.flags })
}

fn route_of(
    message: RouteMessage,
    family: Family,
    devices: &BTreeMap<u32, Device>,
) -> Option<Route> {
    let header = message.header;
    // A kernel without IPv6 answers for all families. Cloned routes are its cache of path MTUs.
    if (header.address_family, header.table) != (number(family), RouteHeader::RT_TABLE_MAIN)
        || header.flags.contains(RouteFlags::Cloned)
    {
        return None;
    }
    let ip = |address| match address {
        RouteAddress::Inet(it) => Some(IpAddr::V4(it)),
        RouteAddress::Inet6(it) => Some(IpAddr::V6(it)),
        _ => None,
    };
    let (mut to, mut gateway, mut dev, mut has_via) = (family.unspecified(), None, None, false);
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Destination(it) => to = ip(it)?,
            RouteAttribute::Gateway(it) => gateway = ip(it),
            RouteAttribute::Oif(index) => dev = devices.get(&index).map(|it| it.name.clone()),
            RouteAttribute::Via(_) => has_via = true,
            _ => {}
        }
    }
    let destination = IpNet::new(to, header.destination_prefix_length).ok()?;
    let is_own = u8::from(header.protocol) == PROTOCOL;
    Some(Route { destination, gateway, dev, is_own, kind: header.kind, has_via })
}

/// Makes the changes in order. One that fails does not stop the others; the error is that of the first.
pub(crate) async fn apply(changes: impl Into<Vec<Change>>) -> Result<(), Error> {
    let changes = changes.into();
    if changes.is_empty() {
        return Ok(());
    }
    blocking(move || {
        let (socket, mut outcome) = (netlink::open(None)?, Ok(()));
        for change in changes {
            let done = encode(&change)
                .and_then(|(message, flags)| request(&socket, message, NLM_F_ACK | flags, |_| {}));
            outcome = outcome.and(done.map_err(|why| io::Error::other(format!("{change}: {why}"))));
        }
        outcome
    })
    .await
}

fn index(name: &str) -> io::Result<u32> {
    Ok(rustix::net::netdevice::name_to_index(UnixDatagram::unbound()?, name)?)
}

/// The request for a change, and its flags.
fn encode(change: &Change) -> io::Result<(Message, u16)> {
    Ok(match change {
        Change::AddBridge(name, address) => {
            let mut link = LinkMessageBuilder::<LinkBridge>::new(name).build();
            link.attributes.extend(address.map(|it| LinkAttribute::Address(it.0.into())));
            (Message::NewLink(link), CREATE)
        }
        Change::AddVxlan(name, it) => {
            let link = LinkVxlan::new(name, it.id).port(it.port).learning(false);
            let link = match it.local {
                IpAddr::V4(local) => link.local(local),
                IpAddr::V6(local) => link.local6(local),
            };
            (Message::NewLink(link.address(it.address.0.into()).mtu(it.mtu).build()), CREATE)
        }
        Change::AddWireguard(name) => (Message::NewLink(LinkWireguard::new(name).build()), CREATE),
        Change::Set(name, setting) => (Message::NewLink(link(name, setting)?), 0),
        Change::Delete(name) => {
            (Message::DelLink(LinkUnspec::new_with_ifindex(index(name)?).build()), 0)
        }
        Change::Address(name, net) => {
            (Message::NewAddress(address(name, *net, AddressFlags::NoDad)?), REPLACE)
        }
        Change::ExpiringAddress(name, ip, seconds) => {
            let mut it =
                address(name, (*ip).into(), AddressFlags::NoDad | AddressFlags::NoPrefixRoute)?;
            let mut times = AddressCacheInfo::default();
            (times.ifa_valid, times.ifa_preferred) = (*seconds, ip.family().pick(*seconds, 0));
            it.attributes.push(AddressAttribute::CacheInfo(times));
            (Message::NewAddress(it), REPLACE)
        }
        Change::DeleteAddress(name, net) => {
            (Message::DelAddress(address(name, *net, AddressFlags::empty())?), 0)
        }
        Change::Route(to, hop) => (Message::NewRoute(route(*to, Some(hop))?), REPLACE),
        Change::DeleteRoute(to) => (Message::DelRoute(route(*to, None)?), 0),
        Change::DeleteUnreachable(to) => {
            (Message::DelRoute(route(*to, Some(&Hop::Unreachable))?), 0)
        }
        Change::Neighbour(name, ip, mac) => {
            (Message::NewNeighbour(neighbour(name, *ip, *mac)?), REPLACE)
        }
        Change::Forward(name, ip, mac) => {
            let mut it = neighbour(name, *ip, *mac)?;
            (it.header.family, it.header.flags) = (AddressFamily::Bridge, NeighbourFlags::Own);
            (Message::NewNeighbour(it), REPLACE)
        }
    })
}

fn link(name: &str, setting: &Setting) -> io::Result<LinkMessage> {
    let link = LinkUnspec::new_with_ifindex(index(name)?);
    Ok(match setting {
        Setting::Up => link.up().build(),
        Setting::Mtu(mtu) => link.mtu(*mtu).build(),
        Setting::Address(address) => link.address(address.0.into()).build(),
        Setting::Master(bridge) => link.controller(index(bridge)?).build(),
        Setting::Hairpin => LinkBridgePort::new(index(name)?).hairpin(true).build(),
        Setting::Filtered => LinkMessageBuilder::<LinkBridge>::new(name)
            .nf_call_iptables(true)
            .nf_call_ip6tables(true)
            .build(),
    })
}

fn address(name: &str, net: IpNet, ipv6_flags: AddressFlags) -> io::Result<AddressMessage> {
    let mut it = AddressMessage::default();
    (it.header.family, it.header.prefix_len) = (number(net.family()), net.prefix_len());
    it.header.index = index(name)?;
    it.attributes =
        vec![AddressAttribute::Local(net.addr()), AddressAttribute::Address(net.addr())];
    it.attributes.extend(net.addr().is_ipv6().then_some(AddressAttribute::Flags(ipv6_flags)));
    Ok(it)
}

/// Without a hop it matches any route of the agents to that range.
fn route(to: IpNet, hop: Option<&Hop>) -> io::Result<RouteMessage> {
    let mut it = RouteMessage::default();
    let (header, attributes) = (&mut it.header, &mut it.attributes);
    (header.address_family, header.destination_prefix_length) =
        (number(to.family()), to.prefix_len());
    (header.table, header.protocol) = (RouteHeader::RT_TABLE_MAIN, PROTOCOL.into());
    (header.kind, header.scope) = (RouteType::Unicast, RouteScope::Universe);
    attributes.push(RouteAttribute::Destination(to.addr().into()));
    match hop {
        None => (header.kind, header.scope) = (RouteType::Unspec, RouteScope::Nowhere),
        Some(Hop::Device(name)) => {
            header.scope = to.family().pick(RouteScope::Link, RouteScope::Universe);
            attributes.push(RouteAttribute::Oif(index(name)?));
        }
        Some(Hop::Gateway(via)) => attributes.push(RouteAttribute::Gateway((*via).into())),
        Some(Hop::OnLink(name, via)) => {
            header.flags = RouteFlags::OnLink;
            attributes.extend([
                RouteAttribute::Gateway((*via).into()),
                RouteAttribute::Oif(index(name)?),
            ]);
        }
        Some(Hop::Unreachable) => {
            header.kind = RouteType::Unreachable;
            attributes.push(RouteAttribute::Priority(unreachable_metric(to)));
        }
    }
    Ok(it)
}

fn neighbour(name: &str, ip: IpAddr, mac: Mac) -> io::Result<NeighbourMessage> {
    let mut it = NeighbourMessage::default();
    (it.header.family, it.header.ifindex) = (number(ip.family()), index(name)?);
    it.header.state = NeighbourState::Permanent;
    it.attributes = vec![
        NeighbourAttribute::Destination(ip.into()),
        NeighbourAttribute::LinkLayerAddress(mac.0.into()),
    ];
    Ok(it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_read_despite_an_attribute_that_the_library_rejects() {
        // `IFLA_TXQLEN` with 64 bits.
        let (odd, name) =
            (netlink::bytes_attribute(13, &[0; 8]), netlink::text_attribute(3, "eth0"));
        let body = [vec![0; 16], odd, name].concat();
        assert!(LinkMessage::parse(body.as_slice()).is_err());
        assert_eq!(device_of(LINK.decode(&body).unwrap()).name, "eth0");
    }
}
