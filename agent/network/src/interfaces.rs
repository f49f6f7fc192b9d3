//! The machine's network interfaces, for other crates.

use std::net::IpAddr;

use kijabi_common::ip::IpNet;
use rtnetlink::packet_route::address::AddressHeaderFlags as Flags;

use crate::Error;
use crate::links::{Change, Links, Setting, apply};

/// An address of global scope.
#[derive(Clone, Debug)]
pub struct Global {
    /// Its interface.
    pub device: String,
    /// The address with its prefix length.
    pub net: IpNet,
    /// False for an IPv6 address that is temporary, deprecated or a duplicate.
    pub is_lasting: bool,
}

/// All global addresses; empty if they cannot be read.
pub fn global_addresses() -> Vec<Global> {
    // In IPv6 the first flag means temporary.
    let passing = Flags::Secondary | Flags::Deprecated | Flags::DadFailed;
    let mut all = Vec::new();
    for device in Links::read_blocking(None).devices {
        all.extend(device.assigned.iter().filter(|it| it.is_global).map(|it| Global {
            device: device.name.clone(),
            net: it.net,
            is_lasting: it.net.addr().is_ipv4() || !it.flags.intersects(passing),
        }));
    }
    all
}

/// The MTU of an interface, if it exists.
pub async fn mtu(name: &str) -> Option<u32> {
    Some(Links::read_devices().await.ok()?.device(name)?.mtu)
}

/// Creates an interface without a link that has this address.
pub async fn add_unlinked(name: &str, mtu: u32, address: IpAddr) -> Result<(), Error> {
    apply([Change::AddBridge(name.into(), None)]).await?;
    let set = |setting| Change::Set(name.into(), setting);
    apply([set(Setting::Mtu(mtu)), set(Setting::Up), Change::Address(name.into(), address.into())])
        .await
}

/// Brings an interface up.
pub async fn set_up(name: &str) -> Result<(), Error> {
    apply([Change::Set(name.into(), Setting::Up)]).await
}

/// Deletes an interface.
pub async fn remove(name: &str) -> Result<(), Error> {
    apply([Change::Delete(name.into())]).await
}
