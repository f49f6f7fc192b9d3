//! Announces the load balancer addresses that a Service annotation assigns to this node.
//!
//! They are put on a dedicated device, since the kernel answers ARP on any interface for all its
//! addresses. It answers NDP only on the interface with the address, so an IPv6 address is also
//! added to that of its subnet.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kijabi_client::ANNOUNCED_BY;
use kijabi_common::clock;
use kijabi_common::ip::{Family, IpNet};
use kijabi_common::tasks::Shutdown;

use crate::links::{Change, Device, Links, Setting, apply};
use crate::services::{Directory, has_node_addresses};
use crate::{Error, Monitor, neighbours};

/// The minimum time between syncs.
const PAUSE: Duration = Duration::from_millis(100);
/// The resync period.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);
/// An address's lifetime in seconds, which spans several resyncs.
const LIFETIME: u32 = 150;

/// The addresses of one node.
#[derive(Debug)]
pub struct Balancers {
    /// The name of the Node.
    pub node: String,
    /// The name of the device, which is created on demand.
    pub device: String,
    /// The Services.
    pub directory: Directory,
}

// === impl Balancers ===

impl Balancers {
    /// Maintains the addresses until `shutdown`. They then remain until they expire.
    pub async fn run(self, monitor: Arc<Monitor>, shutdown: Shutdown) {
        let (changes, mut links) = (self.directory.changes(), monitor.links());
        tokio::select! {
            () = shutdown.wait() => return,
            () = self.directory.wait_synced() => {}
        }
        let (mut known, mut look_at) = (None, clock::now());
        loop {
            let _ = changes.take();
            let (wanted, now) = (self.wanted(), clock::now());
            let outcome = if known.as_ref() != Some(&wanted) || now >= look_at {
                look_at = now + RESYNC_PERIOD;
                self.set(&wanted).await
            } else {
                Ok(Vec::new())
            };
            known = outcome.is_ok().then_some(wanted);
            match outcome {
                Ok(new) if !new.is_empty() => {
                    tracing::info!(addresses = ?new, "announcing load balancer addresses");
                    tokio::select! {
                        () = shutdown.wait() => return,
                        () = neighbours::announce(&new) => {}
                    }
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot set load balancer addresses"),
            }
            tokio::select! {
                () = shutdown.wait() => return,
                () = changes.wait() => tokio::time::sleep(PAUSE).await,
                () = tokio::time::sleep_until(look_at) => {}
                _ = links.changed() => {
                    // Renewing an address is a change, too.
                    if let Some(addresses) = known.as_ref().filter(|it| !it.is_empty())
                        && !self.has(addresses).await
                    {
                        known = None;
                    }
                }
            }
        }
    }

    fn wanted(&self) -> BTreeSet<IpAddr> {
        let services = self.directory.announced_by(&self.node);
        services.iter().flat_map(|service| announced(service, &self.node)).collect()
    }

    async fn has(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        let Ok(links) =
            Links::read(addresses.iter().any(IpAddr::is_ipv6).then_some(Family::V6)).await
        else {
            return false;
        };
        let is_announced = |address: &IpAddr| {
            subnet_device(&links, *address).is_none_or(|it| on(Some(it)).contains(address))
        };
        on(links.device(&self.device)) == *addresses && addresses.iter().all(is_announced)
    }

    /// Gives the device exactly these addresses, and returns the new ones.
    async fn set(&self, wanted: &BTreeSet<IpAddr>) -> Result<Vec<IpAddr>, Error> {
        let mut links = Links::read_devices().await?;
        if on(links.device(&self.device)).union(wanted).any(IpAddr::is_ipv6) {
            links = Links::read([Family::V6]).await?;
        }
        apply(commands(&links, &self.device, wanted)).await?;
        Ok(wanted.difference(&on(links.device(&self.device))).copied().collect())
    }
}

/// The changes that leave exactly these addresses. They expire unless renewed, so that another node
/// can take over.
fn commands(links: &Links, name: &str, wanted: &BTreeSet<IpAddr>) -> Vec<Change> {
    let (device, mut commands) = (links.device(name), Vec::new());
    if device.is_none() && !wanted.is_empty() {
        commands
            .extend([Change::AddBridge(name.into(), None), Change::Set(name.into(), Setting::Up)]);
    }
    for address in on(device).difference(wanted) {
        let subnet = subnet_device(links, *address).filter(|it| on(Some(it)).contains(address));
        for name in subnet.map(|it| it.name.as_str()).into_iter().chain([name]) {
            commands.push(Change::DeleteAddress(name.into(), (*address).into()));
        }
    }
    for address in wanted {
        for name in [name].into_iter().chain(subnet_device(links, *address).map(|it| &*it.name)) {
            commands.push(Change::ExpiringAddress(name.into(), *address, LIFETIME));
        }
    }
    commands
}

/// The device in whose subnet an IPv6 address is, unless it has the address from somebody else.
fn subnet_device(links: &Links, address: IpAddr) -> Option<&Device> {
    let is_subnet = |it: IpNet| it.prefix_len() < 128 && it.contains(&address);
    let mut devices = links.devices.iter().filter(|_| address.is_ipv6());
    // DHCPv6 gives a machine a /128, and the subnet is known by its route alone.
    let routed = || links.on_link_device(address).filter(|_| address.is_ipv6());
    devices
        .find(|it| it.addresses().any(is_subnet))
        .or_else(routed)
        .filter(|it| !it.has_foreign(address))
}

fn on(device: Option<&Device>) -> BTreeSet<IpAddr> {
    device.into_iter().flat_map(Device::addresses).map(|it| it.addr()).collect()
}

/// The addresses of a Service that `node` announces.
fn announced(service: &Service, node: &str) -> Vec<IpAddr> {
    let by = service.metadata.annotations.as_ref().and_then(|all| all.get(ANNOUNCED_BY));
    let is_balancer =
        service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    if !is_balancer || has_node_addresses(service) || by.map(String::as_str) != Some(node) {
        return Vec::new();
    }
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|it| it.ingress.iter().flatten());
    ingress.filter_map(|one| one.ip.as_ref()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_annotated_node_announces_a_load_balancer_ip() {
        let service = |type_: &str| {
            serde_json::from_value(json!({"metadata": {"annotations": {ANNOUNCED_BY: "here"}},
                "spec": {"type": type_}, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}}))
            .unwrap()
        };
        assert_eq!(announced(&service("LoadBalancer"), "here"), [IpAddr::from([192, 0, 2, 7])]);
        assert!(announced(&service("LoadBalancer"), "there").is_empty());
        assert!(announced(&service("ClusterIP"), "here").is_empty());
        // The owner of a Service can write the annotation, and must not move a node's address by it.
        let mut on_nodes: Service = service("LoadBalancer");
        let condition = json!([{"type": "kijabi.io/NodeAddresses", "status": "True", "reason": "",
            "message": "", "lastTransitionTime": "2020-01-01T00:00:00Z"}]);
        on_nodes.status.as_mut().unwrap().conditions = serde_json::from_value(condition).unwrap();
        assert!(announced(&on_nodes, "here").is_empty());
    }

    #[test]
    fn an_ipv6_address_is_also_in_its_subnet_unless_it_is_the_machines_own() {
        use crate::links::tests::{device, links};
        let devices = [device("eth0", 1_500, "fd00::1/64"), device("l", 1_500, "192.0.2.9/32")];
        let wanted = ["192.0.2.7", "fd00::1", "fd00::7", "fd01::7"].map(|it| it.parse().unwrap());
        let commands = commands(&links(&devices, json!([])), "l", &wanted.into());
        let short = commands
            .iter()
            .map(|it| it.to_string().split(" valid").next().unwrap().replace("address ", ""));
        assert_eq!(
            short.collect::<Vec<_>>(),
            [
                "del 192.0.2.9/32 dev l",
                "replace 192.0.2.7/32 dev l",
                "replace fd00::1/128 dev l",
                "replace fd00::7/128 dev l",
                "replace fd00::7/128 dev eth0",
                "replace fd01::7/128 dev l",
            ]
        );
    }

    #[test]
    fn a_subnet_may_be_known_by_its_route_alone() {
        let devices = [crate::links::tests::device("eth0", 1_500, "fd00::1/128")];
        let routes =
            json!([{"dst": "fd00::/64", "dev": "eth0"}, {"dst": "default", "dev": "eth0"}]);
        let links = crate::links::tests::parse(&devices, Family::V6, &routes);
        let found =
            ["fd00::7", "fd01::7"].map(|it| subnet_device(&links, it.parse().unwrap()).is_some());
        assert_eq!(found, [true, false]);
    }
}
