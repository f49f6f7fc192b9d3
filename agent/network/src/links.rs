//! The machine's network devices and its main routing table, as `ip` lists them.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use serde::Deserialize;

use crate::Error;
use crate::command::{output, with_input};

/// What VXLAN adds to a packet: an Ethernet, IPv4, UDP and VXLAN header.
const TUNNEL_BYTES: u16 = 50;
const ETHERNET_MTU: u16 = 1_500;

pub(crate) const LIST_DEVICES: [&str; 2] = ["-json", "address"];
pub(crate) const LIST_ROUTES: [&str; 3] = ["-json", "-4", "route"];

/// The devices and routes at one time.
#[derive(Debug, Default)]
pub(crate) struct Links {
    pub(crate) devices: Vec<Device>,
    pub(crate) routes: Vec<Route>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Device {
    #[serde(rename = "ifname")]
    pub(crate) name: String,
    pub(crate) mtu: u32,
    #[serde(rename = "address")]
    pub(crate) hardware_address: String,
    /// The bridge that it is a port of.
    pub(crate) master: Option<String>,
    flags: Vec<String>,
    addr_info: Vec<Address>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Address {
    local: String,
    prefixlen: u8,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Route {
    dst: String,
    pub(crate) gateway: Option<Ipv4Addr>,
    pub(crate) dev: Option<String>,
    pub(crate) protocol: String,
    /// Such as `blackhole`; none for an ordinary route.
    #[serde(rename = "type")]
    kind: Option<String>,
    /// A gateway with an IPv6 address.
    via: Option<serde_json::Value>,
}

impl Links {
    pub(crate) async fn read() -> Result<Self, Error> {
        Self::parse(&output("ip", &LIST_DEVICES).await?, &output("ip", &LIST_ROUTES).await?)
    }

    pub(crate) fn parse(devices: &str, routes: &str) -> Result<Self, Error> {
        fn list<T: serde::de::DeserializeOwned>(text: &str) -> Result<Vec<T>, Error> {
            let text = if text.trim().is_empty() { "[]" } else { text };
            serde_json::from_str(text).map_err(|error| Error::Command {
                command: "ip -json".to_owned(),
                reason: error.to_string(),
            })
        }
        Ok(Self { devices: list(devices)?, routes: list(routes)? })
    }

    pub(crate) fn device(&self, name: &str) -> Option<&Device> {
        self.devices.iter().find(|it| it.name == name)
    }

    /// The MTU for pods of the node at `address`. A node at loopback has no tunnel to leave room for.
    pub(crate) fn pod_mtu(&self, address: IpAddr) -> u16 {
        let has_it =
            |it: &&Device| it.name != "lo" && it.addresses().any(|it| it.addr() == address);
        let default = self.routes.iter().find(|it| it.dst == "default");
        let device =
            self.devices.iter().find(has_it).or_else(|| self.device(default?.dev.as_ref()?));
        let mtu = device.map_or(ETHERNET_MTU, |it| u16::try_from(it.mtu).unwrap_or(u16::MAX));
        if address.is_loopback() { mtu } else { mtu.saturating_sub(TUNNEL_BYTES) }
    }
}

impl Device {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = Ipv4Net> {
        self.addr_info
            .iter()
            .filter_map(|it| Ipv4Net::new(it.local.parse().ok()?, it.prefixlen).ok())
    }

    pub(crate) fn is_up(&self) -> bool {
        self.flags.iter().any(|it| it == "UP")
    }
}

impl Route {
    /// `ip` prints a single address without a prefix length.
    pub(crate) fn destination(&self) -> Option<Ipv4Net> {
        match self.dst.as_str() {
            "default" => Some(Ipv4Net::default()),
            text => text.parse().or_else(|_| text.parse::<Ipv4Addr>().map(Ipv4Net::from)).ok(),
        }
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        self.kind.as_deref() == Some("unreachable")
    }

    /// Whether its destinations are reached without a router.
    pub(crate) fn is_on_link(&self) -> bool {
        self.dev.is_some() && self.gateway.is_none() && self.via.is_none() && self.kind.is_none()
    }
}

/// The commands for `ip -batch` that leave a device up and with this address alone.
pub(crate) fn address_commands(
    name: &str,
    device: Option<&Device>,
    wanted: Ipv4Net,
) -> Vec<String> {
    let present: Vec<Ipv4Net> = device.into_iter().flat_map(Device::addresses).collect();
    let stale = present.iter().filter(|it| **it != wanted);
    let mut commands: Vec<_> = stale.map(|it| format!("address del {it} dev {name}")).collect();
    if !present.contains(&wanted) {
        commands.push(format!("address replace {wanted} dev {name}"));
    }
    if !device.is_some_and(Device::is_up) {
        commands.push(format!("link set {name} up"));
    }
    commands
}

/// Runs many commands of `ip` or `bridge` at once. One that fails does not stop the others.
pub(crate) async fn batch(program: &'static str, commands: &[String]) -> Result<(), Error> {
    if commands.is_empty() {
        return Ok(());
    }
    with_input(program, &["-force", "-batch", "-"], &(commands.join("\n") + "\n")).await
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A device that is up.
    pub(crate) fn device(name: &str, mtu: u32, address: &str) -> Value {
        let address: Ipv4Net = address.parse().unwrap();
        json!({"ifname": name, "mtu": mtu, "flags": ["UP"], "addr_info": [
            {"local": address.addr(), "prefixlen": address.prefix_len()},
            {"local": "fe80::1", "prefixlen": 64}]})
    }

    pub(crate) fn links(devices: &[Value], routes: Value) -> Links {
        Links::parse(&json!(devices).to_string(), &routes.to_string()).unwrap()
    }

    #[test]
    fn pods_get_the_mtu_of_the_nodes_interface_less_the_tunnels_headers() {
        let devices = [
            device("lo", 65_536, "127.0.0.1/8"),
            device("eth0", 1_450, "192.0.2.1/24"),
            device("eth1", 9_001, "10.0.0.1/24"),
        ];
        let links = links(&devices, json!([{"dst": "default", "dev": "eth0"}]));
        let of = |address: &str| links.pod_mtu(address.parse().unwrap());
        assert_eq!(["192.0.2.1", "10.0.0.1", "127.0.0.1"].map(of), [1_400, 8_951, 1_450]);
        assert_eq!(Links::default().pod_mtu(Ipv4Addr::LOCALHOST.into()), 1_500);
    }
}
