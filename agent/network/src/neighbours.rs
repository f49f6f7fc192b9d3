//! Gratuitous ARP (RFC 5227, section 2.3), by which neighbours learn that an address has moved.

use std::net::Ipv4Addr;
use std::time::Duration;

use kijabi_common::tasks;
use pnet_datalink::{Channel, Config, NetworkInterface};

const ROUNDS: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);
/// The EtherType of ARP, and the head of a request for IPv4 over Ethernet.
const REQUEST: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, 1];

/// The device with the narrowest subnet that contains `address`.
pub(crate) fn device_for(address: Ipv4Addr) -> Option<NetworkInterface> {
    let prefix = |device: &NetworkInterface| {
        let subnets = device.ips.iter().filter(|net| net.prefix() < 32);
        subnets.filter_map(|net| net.contains(address.into()).then_some(net.prefix())).max()
    };
    let devices = pnet_datalink::interfaces().into_iter();
    devices.filter(|it| it.is_up() && prefix(it).is_some()).max_by_key(prefix)
}

/// Announces the addresses several times, each on its own subnet.
pub(crate) async fn announce(addresses: &[Ipv4Addr]) {
    for _ in 0..ROUNDS {
        for &address in addresses {
            if let Ok(Err(error)) = tasks::blocking(move || send(address)).await {
                tracing::warn!(%address, %error, "cannot announce the address by ARP");
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn send(address: Ipv4Addr) -> std::io::Result<()> {
    // Any other address is routed here, and nobody asks for it.
    let Some(device) = device_for(address).filter(NetworkInterface::is_broadcast) else {
        return Ok(());
    };
    let (mac, ip) = (device.mac.unwrap_or_default().octets(), address.octets());
    let frame = [&[0xff; 6][..], &mac, &REQUEST, &mac, &ip, &[0; 6], &ip].concat();
    let config = Config { promiscuous: false, write_timeout: Some(PAUSE), ..Config::default() };
    match pnet_datalink::channel(&device, config)? {
        Channel::Ethernet(mut sender, _) => sender.send_to(&frame, None).unwrap_or(Ok(())),
        _ => Err(std::io::ErrorKind::Unsupported.into()),
    }
}
