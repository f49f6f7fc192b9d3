//! The pod network of one node: its CNI configuration, the bridge, and the rules that masquerade pods
//! and protect the node's loopback addresses.
//!
//! CNI plugins, called by containerd, create the bridge and attach pods. containerd reports
//! NetworkReady once the configuration exists.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::ip::{self, Dual, Family, IpNet, OfFamily as _};
use serde_json::json;

use crate::attachments::{self, Attachment};
use crate::links::{Change, Links, Mac, Setting, address_changes, apply};
use crate::managed_table::ManagedTable;
use crate::nft::{self, Syntax as _};
use crate::proxy::kernel;
use crate::{Error, Monitor, Names, Options, PodNetwork};

pub(crate) const CNI_VERSION: &str = "0.4.0";
/// Matches what IPv6 has in place of ARP.
pub(crate) const NEIGHBOUR_DISCOVERY: &str =
    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255";
/// How often kernel settings are checked, which send no events, and a failure is retried.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The smallest MTU of IPv6. Below it the kernel takes a device's IPv6 addresses away.
const IPV6_MTU_MIN: u16 = 1_280;

/// The pod ranges of the CNI configuration that is on disk.
pub fn configured_ranges(names: &Names) -> Option<Dual<IpNet>> {
    let file = configuration(names)?;
    let ranges = file["plugins"][0]["ipam"]["ranges"].as_array()?.iter();
    Dual::among(ranges.filter_map(|it| ip::range(it[0]["subnet"].as_str()?)))
}

fn configuration(names: &Names) -> Option<serde_json::Value> {
    serde_json::from_slice(&std::fs::read(file(names)).ok()?).ok()
}

/// Keeps the plugins that others have added to the `present` file, as Istio and Linkerd do.
fn with_chained(mut own: serde_json::Value, present: &serde_json::Value) -> serde_json::Value {
    if let Some(plugins) = own["plugins"].as_array_mut() {
        let mut chained = present["plugins"].as_array().cloned().unwrap_or_default();
        chained.retain(|it| {
            it["type"].is_string() && plugins.iter().all(|ours| ours["type"] != it["type"])
        });
        plugins.append(&mut chained);
    }
    own
}

fn file(names: &Names) -> PathBuf {
    names.cni_conf().join("10-kijabi.conflist")
}

impl PodNetwork {
    /// Sets the bridge up and repairs it, until dropped.
    /// `masquerades_ipv6` includes pods with global IPv6 addresses.
    pub async fn keep_bridge(self, masquerades_ipv6: bool, monitor: Arc<Monitor>) {
        let (mut rules, mut links) = (monitor.rules(), monitor.links());
        let mut tables = self.tables();
        let mut check = kijabi_common::clock::every(CHECK_EVERY);
        let (mut has_rules, mut has_links) = (false, false);
        loop {
            tokio::select! {
                _ = check.tick() => kernel::keep_settings(self.pods.families()),
                _ = rules.changed() => has_rules = false,
                _ = links.changed() => has_links = false,
            }
            if !has_rules {
                let outcome = self.write_tables(&mut tables, masquerades_ipv6).await;
                monitor.report("load the pod network's rules", &outcome);
                has_rules = outcome.is_ok();
            }
            // No pod may start before the loopback addresses are protected.
            if has_rules && !has_links {
                let outcome = self.set_up().await;
                monitor.report("set up the pod network", &outcome);
                has_links = outcome.is_ok();
            }
        }
    }

    /// Repairs the bridge and writes the CNI configuration.
    async fn set_up(&self) -> Result<(), Error> {
        let Self { names, pods, .. } = self;
        if let Some(small) = pods.iter().find(|it| ip::nth(*it, 3).is_none()) {
            return Err(Error::Config(format!("the pod range {small} has no room for a pod")));
        }
        let links = Links::read(pods.families().iter()).await?;
        if let Some(conflict) = pods.iter().find_map(|it| conflict(&links, it)) {
            return Err(Error::Config(conflict));
        }
        let mtu = self.mtu.unwrap_or_else(|| links.pod_mtu(self.underlay()));
        let mtu_min = if pods.has(Family::V6) { IPV6_MTU_MIN } else { Options::MTU_MIN };
        if mtu < mtu_min {
            let why = format!("an MTU of {mtu} is too small for pods, which need {mtu_min}");
            return Err(Error::Config(why));
        }
        if pods.has(Family::V6) {
            // Before the bridge plugin does so, which would cost the machine its default route.
            kernel::enable_forwarding(Family::V6);
        }
        let is_gone = links.device(&names.bridge()).is_none();
        let attached = if is_gone { attachments::read(names) } else { Vec::new() };
        apply(self.repairs(&links, &attached)).await?;
        let present = configuration(names).unwrap_or_default();
        let (file, wanted) = (file(names), with_chained(self.conflist(mtu), &present));
        if present == wanted {
            return Ok(());
        }
        // containerd watches the directory and must not read half a file.
        kijabi_files::replace(&file, format!("{wanted:#}").as_bytes(), 0o644)
            .map_err(Error::file(&file))
    }

    /// The commands that bring the bridge back: its address, and if it was deleted, its pods.
    fn repairs(&self, links: &Links, attached: &[Attachment]) -> Vec<Change> {
        let (name, mut commands) = (self.names.bridge(), Vec::new());
        let bridge = links.device(&name);
        let loose = attached.iter().filter_map(|it| Some((it, links.device(it.veth()?)?)));
        for (pod, veth) in loose.filter(|(_, veth)| !veth.has_master) {
            if bridge.is_none() && commands.is_empty() {
                // Pods remember their gateway's hardware address.
                let address = pod.interfaces("mac").next().and_then(Mac::parse);
                commands.push(Change::AddBridge(name.clone(), address));
            }
            commands.push(Change::Set(veth.name.clone(), Setting::Master(name.clone())));
            commands.push(Change::Set(veth.name.clone(), Setting::Hairpin));
        }
        if bridge.is_some() || !commands.is_empty() {
            let gateway = |pods: IpNet| IpNet::new(ip::nth(pods, 1)?, pods.prefix_len()).ok();
            let gateways: Vec<_> = self.pods.iter().filter_map(gateway).collect();
            let addresses = address_changes(&name, bridge, &gateways);
            // The plugin fixes the hardware address only when it adds a gateway itself. One that is not
            // fixed follows the ports, and each change cuts the pods off until they ask again.
            let fixed = bridge.filter(|_| !addresses.is_empty()).and_then(|it| it.hardware_address);
            let fixed = fixed.filter(|it| *it != Mac::default());
            commands.extend(fixed.map(|it| Change::Set(name.clone(), Setting::Address(it))));
            commands.extend(addresses);
        }
        commands
    }

    fn conflist(&self, mtu: u16) -> serde_json::Value {
        let ranges: Vec<_> =
            self.pods.iter().map(|it| json!([{"subnet": it.to_string()}])).collect();
        let default = |it: IpNet| json!({"dst": it.family().pick("0.0.0.0/0", "::/0")});
        let routes: Vec<_> = self.pods.iter().map(default).collect();
        json!({
            "cniVersion": CNI_VERSION,
            "name": self.names.cni_network(),
            "plugins": [
                {
                    "type": "bridge",
                    "bridge": self.names.bridge(),
                    "isGateway": true,
                    "hairpinMode": true,
                    "ipMasq": false,
                    "mtu": mtu,
                    "ipam": {
                        "type": "host-local",
                        "dataDir": self.names.cni_ipam(),
                        "ranges": ranges,
                        "routes": routes,
                    },
                },
                {"type": "portmap", "capabilities": {"portMappings": true}},
            ],
        })
    }

    fn tables(&self) -> Vec<(Family, ManagedTable)> {
        let name = self.names.nft_table();
        let table =
            |it: Family| (it, ManagedTable::new(it, &name, it.pick("loopback", "link-local")));
        nft::families().map(table).collect()
    }

    async fn write_tables(
        &self,
        tables: &mut [(Family, ManagedTable)],
        masquerades_ipv6: bool,
    ) -> Result<(), Error> {
        let bridge = self.names.bridge();
        for (family, table) in tables {
            let pods = self.pods.of(*family);
            let guard =
                family.pick(loopback_chain(&bridge), link_local_chain(&bridge, pods.is_some()));
            let leaving = pods
                .and_then(|pods| masquerade_chain(pods, self.cluster_of(pods), masquerades_ipv6));
            table.ensure(leaving.unwrap_or_default() + &guard).await?;
        }
        Ok(())
    }
}

/// One rule per node, rather than the iptables chain per pod of the plugin's `ipMasq`. Global IPv6
/// addresses are not masqueraded unless `is_forced`.
fn masquerade_chain(pods: IpNet, inside: IpNet, is_forced: bool) -> Option<String> {
    if !is_forced && matches!(pods.addr(), IpAddr::V6(it) if !it.is_unique_local()) {
        return None;
    }
    let (ip, multicast) = (pods.family().ip(), pods.family().pick("224.0.0.0/4", "ff00::/8"));
    Some(format!(
        "chain postrouting {{\n\
           type nat hook postrouting priority 100; policy accept;\n\
           {ip} saddr {pods} {ip} daddr != {inside} {ip} daddr != {multicast} masquerade\n\
         }}\n"
    ))
}

/// The port mapping plugin lets the bridge route loopback addresses, so that a host port also answers
/// on 127.0.0.1. Without this chain a pod could then reach every service of the node that listens on
/// loopback only (CVE-2020-8558).
fn loopback_chain(bridge: &str) -> String {
    format!(
        "chain loopback {{\n\
           type filter hook prerouting priority -300; policy accept;\n\
           iifname \"{bridge}\" ip daddr 127.0.0.0/8 drop\n\
         }}\n"
    )
}

/// No NetworkPolicy covers the link-local and multicast addresses of pods, so these serve neighbour
/// discovery alone. That also keeps a pod's router advertisements from all others.
pub(crate) fn link_local_chain(bridge: &str, has_ipv6_pods: bool) -> String {
    let from = format!("iifname \"{bridge}\"");
    let rules = if has_ipv6_pods {
        format!(
            "{from} {NEIGHBOUR_DISCOVERY} accept\n\
             {from} ip6 saddr fe80::/10 drop\n\
             {from} ip6 daddr {{ fe80::/10, ff00::/8 }} drop"
        )
    } else {
        format!("{from} drop")
    };
    format!(
        "chain link-local {{\n\
           type filter hook prerouting priority -300; policy accept;\n\
           {rules}\n\
         }}\n"
    )
}

/// Why the bridge must not get this range: it would cut the machine off its own network, or another
/// device would get the packets for the pods.
fn conflict(links: &Links, pods: IpNet) -> Option<String> {
    let is_foreign = |name: &str| !Names::is_agent_device(name);
    let devices = links.devices.iter().filter(|it| is_foreign(&it.name));
    let mut addresses =
        devices.flat_map(|it| it.addresses().map(move |own| (&it.name, own.addr())));
    let mut gateways = links.routes.iter().filter_map(|it| Some((it.dev.as_ref()?, it.gateway?)));
    let (device, address) = addresses
        .find(|(_, address)| pods.contains(address))
        .or_else(|| gateways.find(|(device, it)| is_foreign(device) && pods.contains(it)))?;
    Some(format!(
        "the node's pod range {pods} contains {address}, which {device} uses; if that device is left \
         from another pod network, delete it or reboot, else the cluster needs another pod range"
    ))
}

/// Removes the tables; one that is not there is fine.
pub async fn remove_masquerade(names: &Names) -> Result<(), Error> {
    nft::remove_tables(&names.nft_table()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::tests::{device, links};

    fn bridge() -> PodNetwork {
        let names = Names { id: "0123abcd".to_owned(), dir: PathBuf::new() };
        let (addresses, pods) = (Family::V4.localhost().into(), "172.16.3.0/24".parse().unwrap());
        PodNetwork {
            names,
            addresses,
            pods,
            cluster: None,
            backend: crate::Backend::Vxlan,
            mtu: None,
        }
    }

    #[test]
    fn the_bridge_has_only_the_gateway_of_the_current_range() {
        let with = |address| {
            let mut device = device("kj0123abcd", 1_450, address);
            device["address"] = "02:00:00:00:00:07".into();
            bridge().repairs(&links(&[device], json!([])), &[])
        };
        assert!(with("172.16.3.1/24").is_empty());
        assert_eq!(
            with("172.16.1.1/24"),
            [
                "link set kj0123abcd address 02:00:00:00:00:07",
                "address del 172.16.1.1/24 dev kj0123abcd",
                "address replace 172.16.3.1/24 dev kj0123abcd"
            ]
        );
        assert!(bridge().repairs(&Links::default(), &[]).is_empty());
    }

    #[test]
    fn only_private_ipv6_addresses_are_masqueraded() {
        let is_masqueraded = |text| {
            let range = ip::range(text).unwrap();
            assert!(masquerade_chain(range, range, true).is_some());
            masquerade_chain(range, range, false).is_some()
        };
        let ranges = ["198.51.100.0/24", "fd00:16::/64", "2001:db8::/64"];
        assert_eq!(ranges.map(is_masqueraded), [true, true, false]);
    }

    #[test]
    fn a_range_with_the_machines_address_or_router_is_refused() {
        let with = |name, address, gateway: &str| {
            let routes = json!([{"dst": "default", "gateway": gateway, "dev": name}]);
            conflict(&links(&[device(name, 1_500, address)], routes), bridge().pods.first())
        };
        assert!(
            with("cni0", "172.16.3.1/24", "192.0.2.1").unwrap().contains("172.16.3.1, which cni0")
        );
        assert!(
            with("eth0", "172.16.9.9/16", "172.16.3.7").unwrap().contains("172.16.3.7, which eth0")
        );
        assert_eq!(with("eth0", "192.0.2.9/24", "192.0.2.1"), None);
        assert_eq!(with("kj0123abcd", "172.16.3.1/24", "172.16.3.9"), None);
    }
}
