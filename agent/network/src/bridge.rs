//! The pod network of one node: its CNI configuration, the bridge, and the rules that masquerade pods
//! and protect the node's loopback addresses.
//!
//! CNI plugins, called by containerd, create the bridge and attach pods. containerd reports
//! NetworkReady once the configuration exists.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde_json::json;

use crate::attachments::{self, Attachment};
use crate::links::{Links, address_commands, batch};
use crate::netlink::{IPV4, IPV6};
use crate::nft::{KeptTable, delete_table, nft};
use crate::proxy::kernel;
use crate::{Error, Monitor, Names, Options, cidr};

pub(crate) const CNI_VERSION: &str = "0.4.0";
/// How often kernel settings are checked, which send no events, and a failure is retried.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The pod network of one node.
#[derive(Clone, Debug)]
pub struct Bridge {
    /// The names of its device, table and files.
    pub names: Names,
    /// The node's address.
    pub address: IpAddr,
    /// The range of this node's pods.
    pub pods: Ipv4Net,
    /// The range of all pods. Connections to elsewhere are masqueraded.
    pub cluster: Option<Ipv4Net>,
    /// The MTU of pods, if it is not derived from the node's interface.
    pub mtu: Option<u16>,
}

/// Sets the pod network up once, for a node without peers.
pub async fn configure(
    names: &Names,
    pods: Ipv4Net,
    cluster: Option<Ipv4Net>,
) -> Result<(), Error> {
    let address = Ipv4Addr::LOCALHOST.into();
    let bridge = Bridge { names: names.clone(), address, pods, cluster, mtu: None };
    bridge.write_tables(&mut bridge.tables()).await?;
    bridge.set_up().await
}

/// The pod range of the CNI configuration that is on disk.
pub fn configured_range(names: &Names) -> Option<Ipv4Net> {
    let file = configuration(names)?;
    cidr::parse(file["plugins"][0]["ipam"]["ranges"][0][0]["subnet"].as_str()?).ok()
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

impl Bridge {
    /// Sets the network up and repairs it, until dropped.
    pub async fn run(self, monitor: Arc<Monitor>) {
        let (mut rules, mut links) = (monitor.rules(), monitor.links());
        let mut tables = self.tables();
        let mut check = kijabi_common::clock::every(CHECK_EVERY);
        let (mut has_rules, mut has_links) = (false, false);
        loop {
            tokio::select! {
                _ = check.tick() => kernel::keep_settings(),
                _ = rules.changed() => has_rules = false,
                _ = links.changed() => has_links = false,
            }
            if !has_rules {
                let outcome = self.write_tables(&mut tables).await;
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
        if pods.prefix_len() > 30 {
            return Err(Error::Config(format!("the pod range {pods} has no room for a pod")));
        }
        let links = Links::read().await?;
        if let Some(conflict) = conflict(&links, *pods) {
            return Err(Error::Config(conflict));
        }
        let mtu = self.mtu.unwrap_or_else(|| links.pod_mtu(self.address));
        if mtu < Options::MTU_MIN {
            return Err(Error::Config(format!("an MTU of {mtu} is too small for pods")));
        }
        let is_gone = links.device(&names.bridge()).is_none();
        let attached = if is_gone { attachments::read(names) } else { Vec::new() };
        batch("ip", &self.repairs(&links, &attached)).await?;
        let present = configuration(names).unwrap_or_default();
        let (file, wanted) = (file(names), with_chained(self.conflist(mtu), &present));
        if present == wanted {
            return Ok(());
        }
        // Renamed into place: containerd watches the directory and must not read half a file.
        let part = names.cni_conf().join(".10-kijabi.part");
        std::fs::write(&part, format!("{wanted:#}")).map_err(Error::file(&part))?;
        std::fs::rename(&part, &file).map_err(Error::file(&file))
    }

    /// The commands that bring the bridge back: its address, and if it was deleted, its pods.
    fn repairs(&self, links: &Links, attached: &[Attachment]) -> Vec<String> {
        let (name, mut commands) = (self.names.bridge(), Vec::new());
        let bridge = links.device(&name);
        let loose = attached.iter().filter_map(|it| Some((it, links.device(it.veth()?)?)));
        for (pod, veth) in loose.filter(|(_, veth)| veth.master.is_none()) {
            if bridge.is_none() && commands.is_empty() {
                // Pods remember their gateway's hardware address.
                let address = pod.interfaces("mac").next().map(|it| format!(" address {it}"));
                commands
                    .push(format!("link add {name}{} type bridge", address.unwrap_or_default()));
            }
            commands.push(format!("link set {} master {name}", veth.name));
            commands.push(format!("link set {} type bridge_slave hairpin on", veth.name));
        }
        if bridge.is_some() || !commands.is_empty() {
            let gateway = Ipv4Addr::from(u32::from(self.pods.network()) + 1);
            let gateway = Ipv4Net::new_assert(gateway, self.pods.prefix_len());
            commands.extend(address_commands(&name, bridge, gateway));
        }
        commands
    }

    fn conflist(&self, mtu: u16) -> serde_json::Value {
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
                        "ranges": [[{"subnet": self.pods.to_string()}]],
                        "routes": [{"dst": "0.0.0.0/0"}],
                    },
                },
                {"type": "portmap", "capabilities": {"portMappings": true}},
            ],
        })
    }

    fn tables(&self) -> [KeptTable; 2] {
        let table = self.names.nft_table();
        [KeptTable::new(IPV4, &table, "loopback"), KeptTable::new(IPV6, &table, "link-local")]
    }

    /// One rule for the whole node, instead of one iptables chain a pod as the plugin's `ipMasq` makes.
    async fn write_tables(&self, [ipv4, ipv6]: &mut [KeptTable; 2]) -> Result<(), Error> {
        let (pods, inside, bridge) =
            (self.pods, self.cluster.unwrap_or(self.pods), self.names.bridge());
        // The port mapping plugin lets the bridge route loopback addresses, so that a host port also
        // answers on 127.0.0.1. Without the second chain a pod could then reach every service of the
        // node that listens on loopback only (CVE-2020-8558).
        let chains = format!(
            "chain postrouting {{\n\
               type nat hook postrouting priority 100; policy accept;\n\
               ip saddr {pods} ip daddr != {inside} ip daddr != 224.0.0.0/4 masquerade\n\
             }}\n\
             chain loopback {{\n\
               type filter hook prerouting priority -300; policy accept;\n\
               iifname \"{bridge}\" ip daddr 127.0.0.0/8 drop\n\
             }}\n"
        );
        ipv4.ensure(chains).await?;
        if has_ipv6() { ipv6.ensure(link_local_chain(&bridge)).await } else { Ok(()) }
    }
}

/// The pod network is IPv4, but pods have link-local IPv6 addresses, which no NetworkPolicy covers.
pub(crate) fn link_local_chain(bridge: &str) -> String {
    format!(
        "chain link-local {{\n\
           type filter hook prerouting priority -300; policy accept;\n\
           iifname \"{bridge}\" drop\n\
         }}\n"
    )
}

/// Why the bridge must not get this range: it would cut the machine off its own network, or another
/// device would get the packets for the pods.
fn conflict(links: &Links, pods: Ipv4Net) -> Option<String> {
    let is_foreign = |name: &str| !Names::is_device_of_an_agent(name);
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

pub(crate) fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// Removes the tables; one that is not there is fine.
pub async fn remove_masquerade(names: &Names) -> Result<(), Error> {
    let table = names.nft_table();
    if has_ipv6() {
        nft(&delete_table(IPV6, &table)).await?;
    }
    nft(&delete_table(IPV4, &table)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::tests::{device, links};

    fn bridge() -> Bridge {
        let names = Names { id: "0123abcd".to_owned(), dir: PathBuf::new() };
        let (address, pods) = (Ipv4Addr::LOCALHOST.into(), "172.16.3.0/24".parse().unwrap());
        Bridge { names, address, pods, cluster: None, mtu: None }
    }

    #[test]
    fn the_bridge_has_only_the_gateway_of_the_current_range() {
        let with = |address| {
            bridge().repairs(&links(&[device("kj0123abcd", 1_450, address)], json!([])), &[])
        };
        assert!(with("172.16.3.1/24").is_empty());
        assert_eq!(
            with("172.16.1.1/24"),
            [
                "address del 172.16.1.1/24 dev kj0123abcd",
                "address replace 172.16.3.1/24 dev kj0123abcd"
            ]
        );
        assert!(bridge().repairs(&Links::default(), &[]).is_empty());
    }

    #[test]
    fn a_range_with_the_machines_address_or_router_is_refused() {
        let with = |name, address, gateway: &str| {
            let routes = json!([{"dst": "default", "gateway": gateway, "dev": name}]);
            conflict(&links(&[device(name, 1_500, address)], routes), bridge().pods)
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
