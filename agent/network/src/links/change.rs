//! Changes of devices, addresses and routes as data. Each is shown as the arguments of `ip` or `bridge`
//! that do the same, so that an operator can repeat one that failed.

use std::fmt;
use std::net::IpAddr;

use kijabi_common::ip::{IpNet, OfFamily as _};

/// The routing protocol number that marks the agent's routes; see `man 8 ip-route`.
pub(crate) const PROTOCOL: u8 = 75;

/// An Ethernet address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mac(pub(crate) [u8; 6]);

/// The strings are device names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    AddBridge(String, Option<Mac>),
    AddVxlan(String, Vxlan),
    AddWireguard(String),
    Set(String, Setting),
    Delete(String),
    /// Skips IPv6 duplicate address detection, which takes a second or two.
    Address(String, IpNet),
    /// With a lifetime in seconds. An IPv6 address is deprecated, so that it is not chosen as a
    /// source.
    ExpiringAddress(String, IpAddr, u32),
    DeleteAddress(String, IpNet),
    Route(IpNet, Hop),
    DeleteRoute(IpNet),
    DeleteUnreachable(IpNet),
    Neighbour(String, IpAddr, Mac),
    /// An FDB entry: the VXLAN endpoint for a MAC address.
    Forward(String, IpAddr, Mac),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Vxlan {
    pub(crate) address: Mac,
    pub(crate) mtu: u32,
    pub(crate) id: u32,
    pub(crate) local: IpAddr,
    pub(crate) port: u16,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    Up,
    Mtu(u32),
    Address(Mac),
    Master(String),
    Hairpin,
    /// A bridge's packets pass netfilter's IP hooks.
    Filtered,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Hop {
    Device(String),
    Gateway(IpAddr),
    /// A gateway that no route leads to.
    OnLink(String, IpAddr),
    Unreachable,
}

/// Above the default metric of the family, so that any other route wins.
pub(super) fn unreachable_metric(range: IpNet) -> u32 {
    range.family().pick(9, 2_048)
}

impl Mac {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let bytes: Option<Vec<u8>> =
            text.split(':').map(|it| u8::from_str_radix(it, 16).ok()).collect();
        bytes?.try_into().ok().map(Self)
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Up => write!(f, "up"),
            Self::Mtu(mtu) => write!(f, "mtu {mtu}"),
            Self::Address(address) => write!(f, "address {address}"),
            Self::Master(bridge) => write!(f, "master {bridge}"),
            Self::Hairpin => write!(f, "type bridge_slave hairpin on"),
            Self::Filtered => write!(f, "type bridge nf_call_iptables 1 nf_call_ip6tables 1"),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unreachable = |to: &IpNet| {
            format!("unreachable {to} proto {PROTOCOL} metric {}", unreachable_metric(*to))
        };
        match self {
            Self::AddBridge(name, None) => write!(f, "link add {name} type bridge"),
            Self::AddBridge(name, Some(it)) => {
                write!(f, "link add {name} address {it} type bridge")
            }
            Self::AddVxlan(name, Vxlan { address, mtu, id, local, port }) => write!(
                f,
                "link add {name} address {address} mtu {mtu} type vxlan id {id} local {local} \
                 dstport {port} nolearning"
            ),
            Self::AddWireguard(name) => write!(f, "link add {name} type wireguard"),
            Self::Set(name, setting) => write!(f, "link set {name} {setting}"),
            Self::Delete(name) => write!(f, "link del {name}"),
            Self::Address(name, it) => {
                write!(f, "address replace {it} dev {name}{}", it.family().pick("", " nodad"))
            }
            Self::ExpiringAddress(name, address, seconds) => {
                let rest =
                    address.family().pick(seconds.to_string(), "0 nodad noprefixroute".into());
                let it = IpNet::from(*address);
                write!(
                    f,
                    "address replace {it} dev {name} valid_lft {seconds} preferred_lft {rest}"
                )
            }
            Self::DeleteAddress(name, it) => write!(f, "address del {it} dev {name}"),
            Self::Route(to, Hop::Device(name)) => {
                write!(f, "route replace {to} dev {name} proto {PROTOCOL}")
            }
            Self::Route(to, Hop::Gateway(via)) => {
                write!(f, "route replace {to} via {via} proto {PROTOCOL}")
            }
            Self::Route(to, Hop::OnLink(name, via)) => {
                write!(f, "route replace {to} via {via} dev {name} onlink proto {PROTOCOL}")
            }
            Self::Route(to, Hop::Unreachable) => write!(f, "route replace {}", unreachable(to)),
            Self::DeleteRoute(to) => write!(f, "route del {to} proto {PROTOCOL}"),
            Self::DeleteUnreachable(to) => write!(f, "route del {}", unreachable(to)),
            Self::Neighbour(name, it, mac) => {
                write!(f, "neigh replace {it} lladdr {mac} dev {name} nud permanent")
            }
            Self::Forward(name, to, mac) => write!(f, "fdb replace {mac} dev {name} dst {to}"),
        }
    }
}
