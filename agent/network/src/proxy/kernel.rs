//! The sysctls that Services depend on: forwarding, `route_localnet`, bridge netfilter and the
//! conntrack size.
//!
//! [`restore`] reverts only `route_localnet`, since other programs may have come to rely on the
//! rest. It must be enabled after the table is written, which drops loopback addresses from
//! outside.

use std::path::{Path, PathBuf};

use kijabi_common::ip::{Dual, Family};

use crate::Names;
use crate::command::command;

const ROUTE_LOOPBACK: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";
const IPV6_DEVICES: &str = "/proc/sys/net/ipv6/conf";
const FILTER_BRIDGES: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
const FILTER_BRIDGES_V6: &str = "/proc/sys/net/bridge/bridge-nf-call-ip6tables";
const CONNTRACK_COUNT: &str = "/proc/sys/net/netfilter/nf_conntrack_count";
const CONNTRACK_MAX: &str = "/proc/sys/net/netfilter/nf_conntrack_max";

/// A marker file that records that this agent enabled `route_localnet`.
fn mark(names: &Names) -> PathBuf {
    names.dir.join("route_localnet")
}

fn is_on(setting: impl AsRef<Path>) -> bool {
    std::fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
}

/// Lets connections from loopback addresses be forwarded to pods.
// Differs from Kubernetes: kube-proxy does this with iptables only. The node of a cluster on one
// machine is known by 127.0.0.1.
pub(super) fn route_loopback(names: &Names) {
    if is_on(ROUTE_LOOPBACK) {
        return;
    }
    let mark = mark(names);
    let folder = mark.parent().map_or(Ok(()), std::fs::create_dir_all);
    let set = folder
        .and_then(|()| std::fs::write(&mark, ""))
        .and_then(|()| std::fs::write(ROUTE_LOOPBACK, "1"));
    if let Err(error) = set {
        tracing::warn!(%error, "node ports do not answer at 127.0.0.1");
    }
}

/// Enables bridge netfilter, and returns whether it is on.
pub(crate) async fn filter_bridges() -> bool {
    if !Path::new(FILTER_BRIDGES).exists() {
        // Without the module, the proxy masquerades instead, which hides the pods' addresses.
        let _ = command("modprobe").args(["--quiet", "br_netfilter"]).status().await;
    }
    let enable = |setting| is_on(setting) || std::fs::write(setting, "1").is_ok();
    enable(FILTER_BRIDGES_V6);
    enable(FILTER_BRIDGES)
}

/// Turns the settings on again that `sysctl --system` or a firewall may have turned off.
pub(crate) fn keep_settings(families: Dual<Family>) {
    for setting in [FILTER_BRIDGES, FILTER_BRIDGES_V6] {
        if !is_on(setting) {
            let _ = std::fs::write(setting, "1");
        }
    }
    for family in families.iter() {
        // The first attempt has reported why it fails.
        let _ = forward(family);
    }
}

/// Turns IP forwarding on. The bridge plugin does so only with the node's first pod, and node ports
/// must lead to other nodes before that.
pub(crate) fn enable_forwarding(family: Family) {
    if let Err(error) = forward(family) {
        tracing::warn!(%error, "cannot enable {family} forwarding");
    }
}

fn forward(family: Family) -> std::io::Result<()> {
    let setting =
        family.pick("/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding");
    if is_on(setting) {
        return Ok(());
    }
    if family == Family::V6 {
        keep_accepting_ra()?;
    }
    std::fs::write(setting, "1")
}

/// With forwarding on, a device drops the default route that a router has advertised, and hears no
/// more of it, unless its `accept_ra` is 2. Devices that lead to containers must not get that.
fn keep_accepting_ra() -> std::io::Result<()> {
    for device in std::fs::read_dir(IPV6_DEVICES)?.flatten() {
        let (name, setting) = (device.file_name(), device.path().join("accept_ra"));
        let name = name.to_string_lossy();
        let is_inner = ["all", "default", "lo"].contains(&&*name)
            || ["veth", "docker", "cni", "cali"].iter().any(|it| name.starts_with(it))
            || Names::is_agent_device(&name);
        if !is_inner && is_on(&setting) && !is_on(device.path().join("forwarding")) {
            // If this fails, the device is gone.
            let _ = std::fs::write(setting, "2");
        }
    }
    Ok(())
}

fn number(setting: &str) -> Option<usize> {
    std::fs::read_to_string(setting).ok()?.trim().parse().ok()
}

/// The number of tracked connections and its limit, if there is one.
pub(super) fn conntrack_usage() -> Option<(usize, usize)> {
    Some((number(CONNTRACK_COUNT)?, number(CONNTRACK_MAX).filter(|max| *max > 0)?))
}

/// Raises the size of the connection tracking table: per core as kube-proxy does, and at least so far
/// that one pod's share (see `flood.rs`) exceeds kube-proxy's smallest table.
pub(super) fn size_conntrack() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let wanted = (cores * 32_768).clamp(262_144, 1_048_576);
    if number(CONNTRACK_MAX).is_some_and(|current| (1..wanted).contains(&current))
        && let Err(error) = std::fs::write(CONNTRACK_MAX, wanted.to_string())
    {
        tracing::warn!(%error, wanted, "cannot raise nf_conntrack_max");
    }
}

/// Reverts `route_localnet` if this agent enabled it.
pub(super) fn restore(names: &Names) {
    let mark = mark(names);
    if mark.exists() && std::fs::write(ROUTE_LOOPBACK, "0").is_ok() {
        let _ = std::fs::remove_file(mark);
    }
}
