//! Settings of the kernel that services depend on.
//!
//! Owns: that a port of the node answers at 127.0.0.1, too, and that packets between pods of one node
//! pass the kernel's tables. [`restore`] gives back the first; the second stays, since other programs
//! on the machine may have come to need it. While loopback addresses are routed, those that come from
//! elsewhere have to be dropped, which the table does: it is written first.

use std::path::{Path, PathBuf};

use crate::command::command;
use crate::containerd::Paths;

const ROUTE_LOOPBACK: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";
const FILTER_BRIDGES: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// Says that it was this agent who changed the setting.
fn mark(paths: &Paths) -> PathBuf {
    paths.data.join("cni/route_localnet")
}

fn is_on(setting: &str) -> bool {
    std::fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
}

/// Lets connections from loopback addresses be forwarded to pods.
// Differs from Kubernetes: kube-proxy does this with iptables only. The node of a cluster on one
// machine is known by 127.0.0.1.
pub(super) fn route_loopback(paths: &Paths) {
    if is_on(ROUTE_LOOPBACK) {
        return;
    }
    let mark = mark(paths);
    let folder = mark.parent().map_or(Ok(()), std::fs::create_dir_all);
    let set = folder
        .and_then(|()| std::fs::write(&mark, ""))
        .and_then(|()| std::fs::write(ROUTE_LOOPBACK, "1"));
    if let Err(error) = set {
        tracing::warn!(%error, "node ports do not answer at 127.0.0.1");
    }
}

/// Whether packets between pods of one node pass the kernel's tables, if need be from now on.
pub(super) async fn filter_bridges() -> bool {
    if !Path::new(FILTER_BRIDGES).exists() {
        // Without the module there is another way, which costs the pods' addresses.
        let _ = command("modprobe").args(["--quiet", "br_netfilter"]).status().await;
    }
    is_on(FILTER_BRIDGES) || std::fs::write(FILTER_BRIDGES, "1").is_ok()
}

/// Turns IP forwarding on. The bridge plugin does so only with the node's first pod, and node ports
/// must lead to other nodes before that.
pub(super) fn enable_forwarding() {
    const SETTING: &str = "/proc/sys/net/ipv4/ip_forward";
    if !is_on(SETTING)
        && let Err(error) = std::fs::write(SETTING, "1")
    {
        tracing::warn!(%error, "cannot enable IP forwarding");
    }
}

/// Raises the size of the connection tracking table to kube-proxy's default. The kernel's own is
/// small enough on a small machine for one busy pod to fill it, and then all new connections fail.
pub(super) fn size_conntrack() {
    const SETTING: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let wanted = (cores * 32_768).clamp(131_072, 1_048_576);
    let current =
        std::fs::read_to_string(SETTING).ok().and_then(|it| it.trim().parse::<usize>().ok());
    if current.is_some_and(|current| (1..wanted).contains(&current))
        && let Err(error) = std::fs::write(SETTING, wanted.to_string())
    {
        tracing::warn!(%error, wanted, "cannot raise nf_conntrack_max");
    }
}

/// Gives back what this agent has changed for loopback addresses.
pub(super) fn restore(paths: &Paths) {
    let mark = mark(paths);
    if mark.exists() && std::fs::write(ROUTE_LOOPBACK, "0").is_ok() {
        let _ = std::fs::remove_file(mark);
    }
}
