//! Converts an old machine's settings to `init` and `join` flags, before anything changes.
//!
//! Each step consumes the settings it migrates. `settings.txt` classifies the rest, so that none is
//! dropped silently. The user's own flags take precedence.

mod backups;
mod control_plane;
mod kubelet;
mod ledger;
mod node;
mod stored;
#[cfg(test)]
mod tests;

use std::path::Path;

use anyhow::ensure;
use kijabi_common::terminal::say;
use kijabi_lifecycle::machine::address;
use kijabi_network::Backend;

use self::ledger::{Ledger, Outcome};
use super::arguments::Arguments;
use super::{Cluster, k3s_config, kubeadm};
use crate::cli::machine::{Init, Join, Machine, grace_period};

/// Settings that come with the cluster's keys and description.
const OF_CLUSTER: [&str; 7] = [
    "cluster-cidr",
    "cluster-domain",
    "kube-apiserver-arg:encryption-provider-config",
    "kube-apiserver-arg:service-account-issuer",
    "secrets-encryption",
    "secrets-encryption-provider",
    "service-cidr",
];
const DNS: [&str; 3] =
    ["cluster-dns", "kubelet-arg:cluster-dns", "KubeletConfiguration:clusterDNS"];
const GRACE_PERIOD: &str = "kube-controller-manager-arg:node-monitor-grace-period";

/// Adds the settings of the old cluster that the flags name, if any, and reports on them.
pub(crate) fn carry_into_init(args: &mut Init) -> anyhow::Result<()> {
    let Some(old) = super::find(args)? else { return without_migration(&args.machine) };
    let mut ledger = Ledger::new(old.arguments, &args.machine);
    if let Some(server) = args.from_k3s.clone() {
        say_if_empty(&ledger);
        first_server(&mut ledger, args, &server);
        node::carry(&mut ledger, &mut args.machine, Path::new("/"));
        node::spare_manifests(&mut ledger, &mut args.machine, &server);
    } else {
        // Kubeconfigs have the API server's address, which need not be the kubelet's.
        let own = old.address.filter(|it| !it.is_unspecified() && !address::is_gone(*it));
        let given = &mut args.machine.apiserver_advertise_address;
        *given = given.or(own.map(Into::into));
        node::carry_kubelet(&mut ledger, &mut args.machine, Path::new("/"))?;
    }
    whole_cluster(&mut ledger, args, &old.cluster)?;
    let objects = stored::read(&mut ledger, &old.objects);
    stored::carry(&mut ledger, args, &objects);
    control_plane::carry(&mut ledger, &mut args.machine);
    ledger.close().report(&args.machine.accept_loss)?;
    if let Some(place) = &args.machine.backup_dir {
        say(format_args!("[takeover] backups go to {place} every {}", args.machine.backup_every));
    }
    Ok(())
}

/// Like `carry_into_init`, for a joining machine.
pub(crate) fn carry_into_join(args: &mut Join) -> anyhow::Result<()> {
    let (root, mut ledger) = (Path::new("/"), Ledger::new(Arguments::default(), &args.machine));
    if args.from_k3s {
        ledger.left = k3s_config::read(root)?;
        say_if_empty(&ledger);
        let server = node::carry(&mut ledger, &mut args.machine, root).join("server");
        if !kijabi_addons::takeover::users_manifests(&server).is_empty() {
            ledger.lose("server/manifests", "their objects stay; copy the files that the first server lacked to manifests in the data directory");
        }
    } else if args.from_kubeadm {
        ledger.left = kubeadm::control_plane_flags(Path::new(kubeadm::FOLDER))?;
        node::carry_kubelet(&mut ledger, &mut args.machine, root)?;
    } else {
        return without_migration(&args.machine);
    }
    // The first machine has decided on these.
    let more = [GRACE_PERIOD, "datastore-endpoint", "flannel-ipv6-masq"];
    for name in OF_CLUSTER.into_iter().chain(backups::SETTINGS).chain(DNS).chain(more) {
        ledger.settle(name, Outcome::NotNeeded);
    }
    if args.control_plane {
        control_plane::carry(&mut ledger, &mut args.machine);
    }
    ledger.close().report(&args.machine.accept_loss)
}

/// What to append to `kijabi join`. k3s' agents get these choices from their server.
pub(crate) fn join_flags(args: &Init) -> String {
    if args.from_k3s.is_none() {
        return if args.from_kubeadm.is_some() { " --from-kubeadm" } else { "" }.to_owned();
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
fn first_server(ledger: &mut Ledger, args: &mut Init, server: &Path) {
    if args.pod_network_cidr.is_some() {
        ledger.settle("cluster-cidr", Outcome::Overridden);
    }
    for name in OF_CLUSTER {
        ledger.settle(name, Outcome::Kept);
    }
    if args.etcd_snapshot.is_some() {
        ledger.settle("datastore-endpoint", Outcome::Overridden);
    }
    let used =
        ledger.left.get("data-dir").and_then(|it| Path::new(it).join("server").canonicalize().ok());
    if let Some(used) = used.filter(|it| server.canonicalize().ok().as_ref() != Some(it)) {
        let why = format!("k3s' data is elsewhere; give --from-k3s={}", used.display());
        ledger.settle("data-dir", Outcome::Refused(why));
    }
    args.machine.components.settings.ipv6_masquerade = ledger.take_switch("flannel-ipv6-masq");
    backups::carry(ledger, &mut args.machine, server);
}

/// The cluster-wide settings that k3s and kubeadm both have.
fn whole_cluster(ledger: &mut Ledger, args: &mut Init, cluster: &Cluster) -> anyhow::Result<()> {
    let dns = cluster.service_ranges()?.dns_address();
    for name in DNS {
        if ledger.take_all(name).iter().any(|it| it.parse().ok() != dns) {
            ledger.lose(name, "pods ask the tenth address of the Service range");
        }
    }
    if let Some(period) = ledger.take::<String>(GRACE_PERIOD, "node-monitor-grace-period") {
        let period = grace_period(&period).inspect_err(|why| ledger.lose(GRACE_PERIOD, why));
        args.node_monitor_grace_period = period.ok();
    }
    Ok(())
}
