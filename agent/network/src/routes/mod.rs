//! Routes to the pods of other nodes: VXLAN (RFC 7348), direct routes within a subnet, or
//! WireGuard.
//!
//! The tunnel device always exists, because a peer may choose it. The agent's routes are recognized
//! by their protocol number.

mod plan;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_common::ip::{Dual, Family, IpNet, OfFamily as _};
use tokio::sync::{Notify, watch};

use self::plan::{Local, Remote, Transport};
use crate::links::{Change, Links, apply};
use crate::managed_table::ManagedTable;
use crate::nft::{self, TableId, nft};
use crate::services::Directory;
use crate::{Backend, Error, Monitor, Names, PodNetwork, wireguard};

/// The tunnel's network identifier.
const VXLAN_ID: u32 = 75;
/// Batches node events, which arrive in bursts.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How often all neighbour and forwarding entries are written; their loss alone is not noticed.
const REWRITE_EVERY: Duration = Duration::from_secs(60);

impl PodNetwork {
    /// Maintains the routes of `node` until dropped, and leaves them in place. `dns_standbys`
    /// receives the nodes that can answer DNS queries for this one.
    pub async fn keep_routes(
        self,
        node: String,
        directory: Directory,
        dns_standbys: watch::Sender<Vec<IpAddr>>,
        monitor: Arc<Monitor>,
    ) {
        Router { network: self, node, directory, dns_standbys }.run(monitor).await;
    }
}

struct Router {
    network: PodNetwork,
    node: String,
    directory: Directory,
    dns_standbys: watch::Sender<Vec<IpAddr>>,
}

// === impl Router ===

impl Router {
    async fn run(self, monitor: Arc<Monitor>) {
        let (mut rules, mut links) = (monitor.rules(), monitor.links());
        let nodes = Arc::new(Notify::new());
        let waking = nodes.clone();
        self.directory.on_node_change(move || waking.notify_one());
        if self.network.backend == Backend::Wireguard {
            // Pods may run before the Nodes are known. A failure is retried below.
            let closed = plan::unreachable_routes(
                Backend::Wireguard,
                &self.cluster(),
                &[],
                &Links::default(),
            );
            let _ = apply(closed).await;
        }
        self.directory.nodes.wait_synced().await;
        let mut guards = self.guards().await;
        let (mut remotes, mut written) = (self.remotes(), Vec::new());
        let (mut are_set, mut rewrite_at) = (false, clock::now() + REWRITE_EVERY);
        let (mut known, mut tending) =
            (wireguard::Peers::default(), clock::every(wireguard::PROBE_PERIOD));
        loop {
            // The table comes first: the tunnel would accept packets from anybody.
            let mut outcome = self.guard(&mut guards, &remotes).await;
            if outcome.is_ok() && !are_set {
                outcome =
                    self.set(&remotes, &mut written, &mut known).await.map(|all| are_set = all);
            }
            monitor.report("route to the pods of other nodes", &outcome);
            tokio::select! {
                () = tokio::time::sleep(RETRY_AFTER), if outcome.is_err() || !are_set => {}
                () = tokio::time::sleep_until(rewrite_at) => {
                    (are_set, written, rewrite_at) = (false, Vec::new(), clock::now() + REWRITE_EVERY);
                }
                _ = tending.tick(), if are_set && self.network.backend == Backend::Wireguard => {
                    let peers = plan::peers(Backend::Wireguard, &remotes, &Links::default());
                    let (names, peers) = (&self.network.names, plan::encrypted(&peers));
                    are_set = wireguard::probe_peers(names, &peers, &mut known).await.is_ok();
                }
                _ = rules.changed() => {}
                _ = links.changed() => are_set = false,
                () = nodes.notified() => {
                    tokio::time::sleep(BATCH_PERIOD).await;
                    let before = std::mem::replace(&mut remotes, self.remotes());
                    are_set &= before == remotes;
                }
            }
        }
    }

    /// The tables that this backend needs. That of another backend is removed.
    async fn guards(&self) -> Vec<(Family, ManagedTable)> {
        let (network, name) = (&self.network, table_name(&self.network.names));
        let families = match network.backend {
            Backend::Wireguard => network.pods.families(),
            Backend::Vxlan | Backend::HostGw => network.underlay().family().into(),
        };
        for unused in nft::families().filter(|it| !families.has(*it)) {
            let _ = nft(&TableId::new(unused, &name).deletion()).await;
        }
        families.iter().map(|it| (it, ManagedTable::new(it, &name, "input"))).collect()
    }

    async fn guard(
        &self,
        tables: &mut [(Family, ManagedTable)],
        remotes: &[Remote],
    ) -> Result<(), Error> {
        for (family, table) in tables {
            let encrypted = self
                .network
                .pods
                .of(*family)
                .filter(|_| self.network.backend == Backend::Wireguard);
            table
                .ensure(encrypted.map_or_else(|| plan::guard(remotes), plan::clear_text_guard))
                .await?;
        }
        Ok(())
    }

    /// The ranges of all pods, in the families that this node has.
    fn cluster(&self) -> Vec<IpNet> {
        let all = self.network.cluster.into_iter().flat_map(Dual::iter);
        all.filter(|it| self.network.pods.has(it.family())).collect()
    }

    /// In the order of their pod ranges.
    fn remotes(&self) -> Vec<Remote> {
        let (nodes, address) = (self.directory.nodes.all(), self.network.underlay());
        let (mut remotes, mut standbys) = (Vec::new(), Vec::new());
        for pods in self.network.pods.led_by(Family::V4).iter() {
            let cluster = self.network.cluster.and_then(|it| it.of(pods.family()));
            let local = Local { name: &self.node, address, pods, cluster };
            let found = plan::remotes(local, nodes.iter().map(AsRef::as_ref));
            standbys.extend(plan::dns_standbys(pods, &found));
            remotes.extend(found);
        }
        if *self.dns_standbys.borrow() != standbys {
            self.dns_standbys.send_replace(standbys);
        }
        remotes
    }

    /// Changes what differs, and returns whether all routes are set. `written` are the nodes whose
    /// neighbour and forwarding entries were written before.
    async fn set(
        &self,
        remotes: &[Remote],
        written: &mut Vec<Remote>,
        known: &mut wireguard::Peers,
    ) -> Result<bool, Error> {
        let PodNetwork { names, pods, backend, mtu, .. } = &self.network;
        let (address, read) = (self.network.underlay(), || Links::read(pods.families().iter()));
        let (links, device) = (read().await?, names.tunnel());
        let mtu = mtu.unwrap_or_else(|| links.pod_mtu(address));
        apply(plan::unreachable_routes(*backend, &self.cluster(), remotes, &links)).await?;
        let peers = plan::peers(*backend, remotes, &links);
        let own: Vec<IpNet> = pods.iter().map(|it| it.network().into()).collect();
        if *backend == Backend::Wireguard {
            wireguard::set(names, &own, mtu, &plan::encrypted(&peers), known).await?;
            let commands = plan::commands(&peers, &[], &read().await?, &device);
            return apply(commands).await.map(|()| true);
        }
        let tunnel = plan::tunnel((address, &own), &links, &device, mtu);
        if !tunnel.is_empty() {
            written.clear();
        }
        let tunnel = apply(tunnel).await;
        let commands = plan::commands(&peers, written, &links, &device);
        let routed = apply(commands).await;
        match (tunnel, routed) {
            (Err(error), _)
                if peers.iter().any(|(_, transport)| *transport == Transport::Tunnel) =>
            {
                Err(Error::Config(format!("no VXLAN device (is the module vxlan there?): {error}")))
            }
            // One node with an unusable address must not make the others unready.
            (_, Err(error)) => {
                tracing::warn!(%error, "cannot route to the pods of some nodes");
                Ok(false)
            }
            (_, Ok(())) => {
                *written = remotes.to_vec();
                Ok(true)
            }
        }
    }
}

fn table_name(names: &Names) -> String {
    format!("{}-tunnel", names.nft_table())
}

/// Removes the routes and the tunnel's table, once no agent runs here any more.
pub async fn remove(names: &Names) -> Result<(), Error> {
    let routes = Links::read(Family::ALL).await.unwrap_or_default().routes;
    let own: Vec<_> = routes
        .iter()
        .filter(|it| it.is_own)
        .map(|it| Change::DeleteRoute(it.destination))
        .collect();
    let _ = apply(own).await;
    nft::remove_tables(&table_name(names)).await
}
