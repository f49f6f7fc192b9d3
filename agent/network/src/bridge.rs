//! The pod network of one node: a CNI configuration, one masquerading rule, one that protects
//! the node's loopback.
//!
//! Owns: the bridge's name, the nft table. Must not know: single pods; CNI plugins, called by
//! containerd, give and take their addresses. A newcomer's trap: containerd reports NetworkReady
//! only once a CNI file exists, and it sees a new one by itself.

use ipnet::Ipv4Net;
use serde_json::json;

use crate::nft::nft;
use crate::{Error, Names};

/// Writes the CNI configuration for the pod range and installs the masquerading rule.
pub async fn configure(
    names: &Names,
    pods: Ipv4Net,
    cluster: Option<Ipv4Net>,
) -> Result<(), Error> {
    if pods.prefix_len() > 30 {
        return Err(Error::Config(format!("the pod range {pods} has no room for a pod")));
    }
    let file = names.cni_conf().join("10-kijabi.conflist");
    let wanted = serde_json::to_string_pretty(&conflist(names, pods)).unwrap_or_default();
    if std::fs::read_to_string(&file).is_ok_and(|old| old == wanted) {
        return masquerade(names, pods, cluster).await;
    }
    // Renamed into place: containerd watches the folder and must not read half a file.
    let part = names.cni_conf().join(".10-kijabi.part");
    std::fs::write(&part, wanted).map_err(Error::file(&part))?;
    std::fs::rename(&part, &file).map_err(Error::file(&file))?;
    masquerade(names, pods, cluster).await
}

fn conflist(names: &Names, pods: Ipv4Net) -> serde_json::Value {
    json!({
        "cniVersion": "0.4.0",
        "name": format!("kijabi-{}", names.id),
        "plugins": [
            {
                "type": "bridge",
                "bridge": names.bridge(),
                "isGateway": true,
                "hairpinMode": true,
                "ipMasq": false,
                "ipam": {
                    "type": "host-local",
                    "dataDir": names.cni_ipam(),
                    "ranges": [[{"subnet": pods.to_string()}]],
                    "routes": [{"dst": "0.0.0.0/0"}],
                },
            },
            {"type": "portmap", "capabilities": {"portMappings": true}},
        ],
    })
}

/// One rule for the whole node, instead of one iptables chain a pod as the plugin's `ipMasq` makes.
async fn masquerade(names: &Names, pods: Ipv4Net, cluster: Option<Ipv4Net>) -> Result<(), Error> {
    let table = names.nft_table();
    let inside = cluster.unwrap_or(pods);
    let bridge = names.bridge();
    // The port mapping plugin lets the bridge route loopback addresses, so that a host port also
    // answers on 127.0.0.1. Without the second chain a pod could then reach every service of the
    // node that listens on loopback only (CVE-2020-8558).
    let rules = format!(
        "add table ip {table}\nflush table ip {table}\ntable ip {table} {{\n\
           chain postrouting {{\n\
             type nat hook postrouting priority 100; policy accept;\n\
             ip saddr {pods} ip daddr != {inside} ip daddr != 224.0.0.0/4 masquerade\n\
           }}\n\
           chain loopback {{\n\
             type filter hook prerouting priority -300; policy accept;\n\
             iifname \"{bridge}\" ip daddr 127.0.0.0/8 drop\n\
           }}\n\
         }}\n"
    );
    nft(&rules).await?;
    // The pod network is IPv4, but pods have link-local IPv6 addresses, which no NetworkPolicy covers.
    let rules = format!(
        "add table ip6 {table}\nflush table ip6 {table}\ntable ip6 {table} {{\n\
           chain link-local {{\n\
             type filter hook prerouting priority -300; policy accept;\n\
             iifname \"{bridge}\" drop\n\
           }}\n\
         }}\n"
    );
    if has_ipv6() { nft(&rules).await } else { Ok(()) }
}

fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// Removes the tables; one that is not there is fine.
pub async fn remove_masquerade(names: &Names) -> Result<(), Error> {
    let table = names.nft_table();
    // Adding first makes the deletion succeed whether or not the table was there.
    if has_ipv6() {
        nft(&format!("add table ip6 {table}\ndelete table ip6 {table}\n")).await?;
    }
    nft(&format!("add table ip {table}\ndelete table ip {table}\n")).await
}
