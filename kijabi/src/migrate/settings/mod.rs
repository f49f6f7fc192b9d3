//! Turns an old machine's settings into flags of `init` and `join`, before anything changes.
//!
//! Each step consumes the settings that it keeps. `k3s_flags.txt` decides on the rest, so that none
//! is dropped unnamed. The user's own flags come first.

mod backups;
mod control_plane;
mod ledger;
mod node;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::Path;

use anyhow::ensure;
use kijabi_network::Backend;

use self::ledger::{Fate, Ledger};
use super::{Cluster, k3s_config};
use crate::cli::machine::{Init, Join, Machine};
use crate::process::say;

/// Settings that come with the cluster's keys and description.
const OF_CLUSTER: [&str; 6] = [
    "cluster-cidr",
    "cluster-domain",
    "kube-apiserver-arg:encryption-provider-config",
    "secrets-encryption",
    "secrets-encryption-provider",
    "service-cidr",
];

/// Adds the settings of the old cluster that the flags name, if any, and reports on them.
pub(crate) fn carry_into_init(args: &mut Init) -> anyhow::Result<()> {
    let Some(old) = super::find(args)? else { return without_migration(&args.machine) };
    let mut ledger = Ledger::new(old.arguments, &args.machine);
    if let Some(server) = args.from_k3s.clone() {
        say_if_empty(&ledger);
        first_server(&mut ledger, args, &server, &old.cluster)?;
        node::carry(&mut ledger, &mut args.machine, Path::new("/"));
    }
    control_plane::carry(&mut ledger, &mut args.machine);
    ledger.close().report(&args.machine.accept_loss)?;
    if let Some(place) = &args.machine.backup_dir {
        say(format_args!("[takeover] backups go to {place} every {}", args.machine.backup_every));
    }
    Ok(())
}

/// The same for a machine that joins.
pub(crate) fn carry_into_join(args: &mut Join) -> anyhow::Result<()> {
    if !args.from_k3s {
        return without_migration(&args.machine);
    }
    let mut ledger = Ledger::new(k3s_config::read(Path::new("/"))?, &args.machine);
    say_if_empty(&ledger);
    // The first machine has decided on these.
    let more = ["cluster-dns", "datastore-endpoint", "flannel-ipv6-masq"];
    for name in OF_CLUSTER.into_iter().chain(backups::SETTINGS).chain(more) {
        ledger.settle(name, Fate::NotNeeded);
    }
    node::carry(&mut ledger, &mut args.machine, Path::new("/"));
    if args.control_plane {
        control_plane::carry(&mut ledger, &mut args.machine);
    }
    ledger.close().report(&args.machine.accept_loss)
}

/// What to append to `kijabi join`. k3s' agents get these choices from their server.
pub(crate) fn join_flags(args: &Init) -> String {
    if args.from_k3s.is_none() {
        return String::new();
    }
    let (machine, mut words) = (&args.machine, vec!["--from-k3s"]);
    words.extend(machine.disabled.disable.iter().flat_map(|name| ["--disable", name.as_str()]));
    if machine.network.pod_network_backend == Backend::HostGw {
        words.extend(["--pod-network-backend", Backend::HostGw.name()]);
    }
    let cni = machine.plugins.cni_conf.as_deref().and_then(Path::to_str);
    words.extend(cni.into_iter().flat_map(|directory| ["--cni-conf-dir", directory]));
    format!(" {}", shlex::try_join(words).unwrap_or_default())
}

fn without_migration(machine: &Machine) -> anyhow::Result<()> {
    ensure!(machine.accept_loss.is_empty(), "--accept-loss is for a migration, as with --from-k3s");
    Ok(())
}

fn say_if_empty(ledger: &Ledger) {
    if ledger.left.is_empty() {
        say(format_args!("[takeover] found no settings in /etc/rancher/k3s or in k3s' service"));
    }
}

/// The settings of the whole cluster, whose files are in `server`.
fn first_server(
    ledger: &mut Ledger,
    args: &mut Init,
    server: &Path,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    if args.pod_network_cidr.is_some() {
        ledger.settle("cluster-cidr", Fate::Overridden);
    }
    for name in OF_CLUSTER {
        ledger.settle(name, Fate::Kept);
    }
    if args.etcd_snapshot.is_some() {
        ledger.settle("datastore-endpoint", Fate::Overridden);
    }
    let used =
        ledger.left.get("data-dir").and_then(|it| Path::new(it).join("server").canonicalize().ok());
    if let Some(used) = used.filter(|it| server.canonicalize().ok().as_ref() != Some(it)) {
        let why = format!("k3s' data is elsewhere; give --from-k3s={}", used.display());
        ledger.settle("data-dir", Fate::Refused(why));
    }
    let dns = cluster.service_ranges()?.dns_address();
    if ledger.take_all("cluster-dns").iter().any(|it| it.parse().ok() != dns) {
        ledger.lose("cluster-dns", "pods ask the tenth address of the Service range");
    }
    let is_global = |address| matches!(address, IpAddr::V6(it) if !it.is_unique_local());
    if !cluster.pod_ranges()?.iter().any(|range| is_global(range.addr())) {
        ledger.settle("flannel-ipv6-masq", Fate::Kept);
    }
    backups::carry(ledger, &mut args.machine, server);
    Ok(())
}
