//! The way to the pods of other nodes: VXLAN (RFC 7348), plain routes within a subnet, or WireGuard.
//!
//! The tunnel device always exists, because the other side may choose it. Routes are recognized by
//! their protocol number.

mod plan;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use kijabi_common::clock;
use tokio::sync::{Notify, watch};

use self::plan::{Local, Remote, Way};
use crate::links::{Links, batch};
use crate::netlink::IPV4;
use crate::nft::{KeptTable, delete_table, nft};
use crate::services::Directory;
use crate::{Backend, Error, Monitor, Names, wireguard};

/// The routes of this agent are told from others by it; see `man 8 ip-route`, "proto".
pub(crate) const PROTOCOL: &str = "75";
/// The tunnel's network identifier and UDP port, IANA's.
const VXLAN_ID: u32 = 75;
pub(crate) const VXLAN_PORT: u16 = 4789;
/// Nodes come and go in crowds; what comes within this time is done at once.
const SETTLE: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How often all neighbour and forwarding entries are written; their loss alone is not noticed.
const REWRITE_EVERY: Duration = Duration::from_secs(60);

/// One node's place among the others.
#[derive(Clone, Debug)]
pub struct Routes {
    /// The name of the Node.
    pub node: String,
    /// The names of the tunnel and its table.
    pub names: Names,
    /// The node's address.
    pub address: Ipv4Addr,
    /// The pods of this node.
    pub pods: Ipv4Net,
    /// The range of all pods. Nothing outside it is routed.
    pub cluster: Option<Ipv4Net>,
    /// How this node wants to reach the others.
    pub backend: Backend,
    /// The MTU of the tunnel, if it is not derived from the node's interface.
    pub mtu: Option<u16>,
    /// Has the Nodes.
    pub directory: Directory,
    /// Is told which other nodes can answer DNS queries in place of this one.
    pub dns_standbys: watch::Sender<Vec<Ipv4Addr>>,
}

// === impl Routes ===

impl Routes {
    /// Keeps the routes until dropped. They stay then: containers go on.
    pub async fn run(self, monitor: Arc<Monitor>) {
        let (mut rules, mut links) = (monitor.rules(), monitor.links());
        let nodes = Arc::new(Notify::new());
        let waking = nodes.clone();
        self.directory.on_node_change(move || waking.notify_one());
        if self.backend == Backend::Wireguard {
            // Pods may run before the Nodes are known. A failure is retried below.
            let closed = plan::dead_ends(self.backend, self.cluster, &[], &Links::default());
            let _ = batch("ip", &closed).await;
        }
        self.directory.nodes.wait_synced().await;
        let mut guard = KeptTable::new(IPV4, &table_name(&self.names), "input");
        let (mut remotes, mut written) = (self.remotes(), Vec::new());
        let (mut are_set, mut rewrite_at) = (false, clock::now() + REWRITE_EVERY);
        loop {
            // The table comes first: the tunnel would accept packets from anybody.
            let chain = match self.backend {
                Backend::Wireguard => plan::clear_text_guard(self.pods),
                Backend::Vxlan | Backend::HostGw => plan::guard(&remotes),
            };
            let mut outcome = guard.ensure(chain).await;
            if outcome.is_ok() && !are_set {
                outcome = self.set(&remotes, &mut written).await.map(|all| are_set = all);
            }
            monitor.report("route to the pods of other nodes", &outcome);
            tokio::select! {
                () = tokio::time::sleep(RETRY_AFTER), if outcome.is_err() || !are_set => {}
                () = tokio::time::sleep_until(rewrite_at) => {
                    (are_set, written, rewrite_at) = (false, Vec::new(), clock::now() + REWRITE_EVERY);
                }
                _ = rules.changed() => {}
                _ = links.changed() => are_set = false,
                () = nodes.notified() => {
                    tokio::time::sleep(SETTLE).await;
                    let before = std::mem::replace(&mut remotes, self.remotes());
                    are_set &= before == remotes;
                }
            }
        }
    }

    fn local(&self) -> Local<'_> {
        let Self { address, pods, cluster, .. } = *self;
        Local { name: &self.node, address, pods, cluster }
    }

    fn remotes(&self) -> Vec<Remote> {
        let nodes = self.directory.nodes.all();
        let remotes = plan::remotes(self.local(), nodes.iter().map(AsRef::as_ref));
        let standbys = plan::dns_standbys(self.pods, &remotes);
        if *self.dns_standbys.borrow() != standbys {
            self.dns_standbys.send_replace(standbys);
        }
        remotes
    }

    /// Changes what differs, and returns whether all routes are set. `written` are the nodes whose
    /// neighbour and forwarding entries were written before.
    async fn set(&self, remotes: &[Remote], written: &mut Vec<Remote>) -> Result<bool, Error> {
        let (links, device) = (Links::read().await?, self.names.tunnel());
        let mtu = self.mtu.unwrap_or_else(|| links.pod_mtu(self.address.into()));
        batch("ip", &plan::dead_ends(self.backend, self.cluster, remotes, &links)).await?;
        let peers = plan::peers(self.backend, remotes, &links);
        if self.backend == Backend::Wireguard {
            wireguard::set(&self.names, self.pods.network(), mtu, &plan::encrypted(&peers)).await?;
            let commands = plan::commands(&peers, &[], &Links::read().await?, &device);
            return batch("ip", &commands.ip).await.map(|()| true);
        }
        let tunnel = plan::tunnel(self.local(), &links, &device, mtu);
        if !tunnel.is_empty() {
            written.clear();
        }
        let tunnel = batch("ip", &tunnel).await;
        let commands = plan::commands(&peers, written, &links, &device);
        let routed = batch("bridge", &commands.bridge).await.and(batch("ip", &commands.ip).await);
        match (tunnel, routed) {
            (Err(error), _) if peers.iter().any(|(_, way)| *way == Way::Tunnel) => {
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
    let _ = batch("ip", &[format!("route flush proto {PROTOCOL}")]).await;
    nft(&delete_table(IPV4, &table_name(names))).await
}
