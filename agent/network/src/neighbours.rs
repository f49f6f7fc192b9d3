//! How neighbours learn that an address has moved: by gratuitous ARP (RFC 5227, section 2.3), or by
//! an unsolicited neighbour advertisement (RFC 4861, section 7.2.6).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::time::Duration;

use kijabi_common::ip::OfFamily as _;
use kijabi_common::tasks;
use pnet_datalink::{Channel, Config, NetworkInterface};
use socket2::{Domain, Protocol, Socket, Type};

const ROUNDS: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);
/// The EtherType of ARP, and the head of a request for IPv4 over Ethernet.
const REQUEST: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, 1];
/// The head of an advertisement that overrides what is cached. The kernel fills in the checksum.
const ADVERTISEMENT: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
/// The head of its option with the hardware address.
const TARGET_OPTION: [u8; 2] = [2, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The device with the narrowest subnet that contains `address`.
pub(crate) fn device_for(address: IpAddr) -> Option<NetworkInterface> {
    let prefix = |device: &NetworkInterface| {
        let subnets = device.ips.iter().filter(|net| net.prefix() < address.family().bits());
        subnets.filter_map(|net| net.contains(address).then_some(net.prefix())).max()
    };
    let devices = pnet_datalink::interfaces().into_iter();
    devices.filter(|it| it.is_up() && prefix(it).is_some()).max_by_key(prefix)
}

/// Announces the addresses several times, each on its own subnet.
pub(crate) async fn announce(addresses: &[IpAddr]) {
    for _ in 0..ROUNDS {
        for &address in addresses {
            if let Ok(Err(error)) = tasks::blocking(move || send(address)).await {
                tracing::warn!(%address, %error, "cannot announce the address to the neighbours");
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn send(address: IpAddr) -> std::io::Result<()> {
    // A subnet that is known by its route alone: the address has been put on its device.
    let holder = || {
        let mut all = pnet_datalink::interfaces()
            .into_iter()
            .filter(|it| !crate::Names::is_agent_device(&it.name));
        all.find(|it| address.is_ipv6() && it.ips.iter().any(|net| net.ip() == address))
    };
    // Any other address is routed here, and nobody asks for it.
    let Some(device) = device_for(address).or_else(holder).filter(NetworkInterface::is_broadcast)
    else {
        return Ok(());
    };
    match address {
        IpAddr::V4(address) => send_arp(&device, address),
        IpAddr::V6(address) => advertise(&device, address),
    }
}

fn advertise(device: &NetworkInterface, address: Ipv6Addr) -> std::io::Result<()> {
    let mac = device.mac.unwrap_or_default().octets();
    let message = [&ADVERTISEMENT[..], &address.octets(), &TARGET_OPTION, &mac].concat();
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    socket.set_write_timeout(Some(PAUSE))?;
    socket.send_to(&message, &SocketAddrV6::new(ALL_NODES, 0, 0, device.index).into()).map(drop)
}

fn send_arp(device: &NetworkInterface, address: Ipv4Addr) -> std::io::Result<()> {
    let (mac, ip) = (device.mac.unwrap_or_default().octets(), address.octets());
    let frame = [&[0xff; 6][..], &mac, &REQUEST, &mac, &ip, &[0; 6], &ip].concat();
    let config = Config { promiscuous: false, write_timeout: Some(PAUSE), ..Config::default() };
    match pnet_datalink::channel(device, config)? {
        Channel::Ethernet(mut sender, _) => sender.send_to(&frame, None).unwrap_or(Ok(())),
        _ => Err(std::io::ErrorKind::Unsupported.into()),
    }
}
