//! The service proxy: connections to a service's address reach one of its endpoints.
//!
//! Owns: one nftables table, which the kernel consults for the first packet of each connection; what a
//! packet costs and a change writes does not grow with the number of services. Must not know: pods. A
//! newcomer's trap: the table stays when the agent stops, and an agent that starts writes nothing
//! before it knows all services, so connections are forwarded all the time.
//!
//! ```text
//! services.rs    which services changed
//! endpoints.rs   PURE: which endpoints take part
//! plan.rs        PURE: a service → its pools of endpoints, and the addresses that lead to them
//! sets.rs        PURE: the maps from an address to a pool
//! pools.rs       PURE: the maps from a pool to an endpoint; session affinity
//! dns.rs         PURE: the way to the cluster DNS, and to other nodes while this one does not answer
//! frame.rs       PURE: the chains that the kernel calls
//! table.rs       PURE: all services → one transaction for `nft`
//! conntrack.rs   flows of UDP that lead to endpoints which are gone
//! flood.rs       pods that fill the connection tracking table
//! ```
//!
// Differs from Kubernetes: the proxy is a part of the node agent, and knows IPv4 only.

mod conntrack;
mod dns;
mod endpoints;
mod flood;
mod frame;
mod health;
mod kernel;
mod plan;
mod pools;
mod sets;
mod table;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kijabi_client::Key;
use kijabi_client::cache::{Cache, spawn_watch};
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kube::runtime::watcher;
use tokio::sync::{Notify, oneshot, watch};

pub use self::dns::DnsServer;
use self::endpoints::Place;
use self::frame::Frame;
use self::health::Servers;
use self::plan::Around;
use self::table::{Table, TableDiff};
use crate::nft::nft;
use crate::services::{Changes, Directory};
use crate::{Error, Names};

/// Least time between two transactions: what changes meanwhile goes into the next one.
const PAUSE: Duration = Duration::from_millis(50);
/// How often it is looked whether somebody has removed the table.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Wait after a transaction that was refused; doubled up to [`LOOK_EVERY`].
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What the proxy of one node needs.
pub struct Proxy {
    /// The name of the Node.
    pub node: String,
    /// The names of the table and of this node's devices.
    pub names: Names,
    /// The API.
    pub client: kube::Client,
    /// The Services and their endpoints.
    pub directory: Directory,
    /// The range of all pods.
    pub cluster: Option<Ipv4Net>,
    /// The range of this node's pods on the built-in network.
    pub own: Option<Ipv4Net>,
    /// This node's DNS server.
    pub dns: Option<DnsServer>,
    /// Other nodes that answer DNS queries while this agent does not.
    pub dns_standbys: watch::Receiver<Vec<Ipv4Addr>>,
    /// The port of `/healthz` and `/livez`.
    pub health_port: Option<u16>,
    /// How the agent follows and restarts the proxy.
    pub control: Arc<Control>,
}

/// How the node's `kube-proxy` pod follows and restarts the proxy.
#[derive(Default)]
pub struct Control {
    /// Whether the kernel accepted the last transaction.
    pub is_synced: watch::Sender<bool>,
    /// Has the whole table written anew.
    pub resync: Notify,
}

/// What the kernel has been told.
struct State {
    table: Table,
    around: Around,
    frame: Frame,
    /// The next transaction makes the whole table anew.
    is_unknown: bool,
}

// === impl Proxy ===

impl Proxy {
    /// Keeps the table until the shutdown. It stays then: containers go on. `ready` is told once the
    /// table is there.
    pub async fn run(mut self, ready: oneshot::Sender<()>, shutdown: Shutdown) {
        tokio::select! {
            () = shutdown.wait() => {}
            () = self.keep_table(ready, &shutdown) => {}
        }
        if self.dns.is_some()
            && let Err(error) = nft(&dns::handover(&table_name(&self.names))).await
        {
            tracing::debug!(%error, "cannot hand DNS queries over to other nodes");
        }
    }

    async fn keep_table(&mut self, ready: oneshot::Sender<()>, shutdown: &Shutdown) {
        let changes = self.directory.changes();
        let nodes = self.watch_node(changes.clone(), shutdown);
        self.directory.wait_synced().await;
        changes.add(self.all_services());
        let mut state = self.initial_state().await;
        if let Some(pods) = state.frame.cluster {
            let limiting = flood::run(state.frame.table.clone(), pods);
            tasks::spawn_until("conntrack-limit", shutdown.clone(), limiting);
        }
        let mut servers = Servers::new(shutdown.clone());
        if let Some(port) = self.health_port {
            servers.serve_health(port).await;
        }
        let (mut ready, mut retry) = (Some(ready), RETRY_AFTER);
        let mut next_look = clock::now() + LOOK_EVERY;
        loop {
            let began = clock::now();
            let (zone, is_draining) = zone_and_draining(nodes.all().first().map(AsRef::as_ref));
            if zone != state.around.place.zone {
                state.around.place.zone = zone;
                changes.add(self.all_services());
            }
            servers.health.lock().is_draining = is_draining;
            servers.health.lock().sync_started();
            let change = self.plan(changes.take(), &mut state);
            let health =
                change.health_ports.iter().map(|it| (*it, state.table.health(*it))).collect();
            let written = state.write(change).await;
            self.control.is_synced.send_if_modified(|is_synced| {
                std::mem::replace(is_synced, written.is_ok()) != written.is_ok()
            });
            let due = match written {
                Ok(()) => {
                    servers.health.lock().sync_succeeded();
                    if let Some(ready) = ready.take() {
                        kernel::enable_forwarding();
                        kernel::size_conntrack();
                        kernel::route_loopback(&self.names);
                        // Nobody may wait for it any more.
                        let _ = ready.send(());
                    }
                    retry = RETRY_AFTER;
                    next_look
                }
                Err(error) => {
                    tracing::error!(%error, "services are not forwarded as they should be");
                    retry = (retry * 2).min(LOOK_EVERY);
                    next_look.min(clock::now() + retry / 2)
                }
            };
            servers.update(health).await;
            tokio::select! {
                () = tokio::time::sleep_until(due) => {
                    if clock::now() >= next_look {
                        next_look = clock::now() + LOOK_EVERY;
                        state.is_unknown |= !is_there(&state.frame.table).await;
                    }
                }
                () = changes.wait() => tokio::time::sleep_until(began + PAUSE).await,
                Ok(()) = self.dns_standbys.changed() => {}
                () = self.control.resync.notified() => state.is_unknown = true,
            }
        }
    }

    fn all_services(&self) -> Vec<Key> {
        self.directory.services.all().iter().map(|service| Key::of(&**service)).collect()
    }

    /// Brings the table up to date with these services and the DNS standbys.
    fn plan(&self, changed: impl IntoIterator<Item = Key>, state: &mut State) -> TableDiff {
        let mut change = TableDiff::default();
        for key in changed {
            let service = self.directory.services.get(&key);
            let slices = self.directory.slices_of(&key);
            let slices = slices.iter().map(AsRef::as_ref);
            let rules = service.map(|it| plan::rules(&it, slices, &state.around));
            state.table.set(&key, rules.unwrap_or_default(), &mut change);
        }
        if let Some(dns) = self.dns {
            let rules = plan::dns_standbys(dns.service, &self.dns_standbys.borrow());
            // No Service is without a namespace.
            state.table.set(&Key::new("", "dns-standbys"), rules, &mut change);
        }
        change
    }

    async fn initial_state(&self) -> State {
        let place = Place { node: self.node.clone(), zone: None };
        State {
            table: Table::default(),
            around: Around { place, cluster: self.cluster },
            frame: self.frame().await,
            is_unknown: true,
        }
    }

    async fn frame(&self) -> Frame {
        Frame {
            table: table_name(&self.names),
            bridge: self.names.bridge(),
            tunnel: self.names.tunnel(),
            cluster: self.cluster.or(self.own),
            own: self.own,
            bridge_is_filtered: kernel::filter_bridges().await,
            dns: self.dns,
        }
    }

    /// Watches this node's Node, and wakes the proxy when a change matters to it.
    fn watch_node(&self, changes: Arc<Changes>, shutdown: &Shutdown) -> Arc<Cache<Node>> {
        let nodes = Cache::<Node>::new(&[]);
        nodes.subscribe(move |change| {
            if zone_and_draining(change.old.as_deref()) != zone_and_draining(change.new.as_deref())
            {
                changes.add([]);
            }
        });
        let own = watcher::Config::default().fields(&format!("metadata.name={}", self.node));
        spawn_watch(
            "proxy-node",
            kube::Api::all(self.client.clone()),
            own,
            nodes.clone(),
            shutdown.clone(),
        );
        nodes
    }
}

/// The node's zone, and whether it is about to be removed.
fn zone_and_draining(node: Option<&Node>) -> (Option<String>, bool) {
    let Some(node) = node else { return (None, false) };
    let zone = node.metadata.labels.as_ref().and_then(|it| it.get("topology.kubernetes.io/zone"));
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let is_draining = node.metadata.deletion_timestamp.is_some()
        || taints.any(|it| it.key == "ToBeDeletedByClusterAutoscaler");
    (zone.cloned(), is_draining)
}

// === impl State ===

impl State {
    async fn write(&mut self, change: TableDiff) -> Result<(), Error> {
        let mut flows = if self.is_unknown {
            nft(&self.table.whole(&self.frame)).await?;
            tracing::info!(table = self.frame.table, "wrote the rules of all Services");
            self.table.flows()
        } else {
            let commands = self.table.commands(&self.frame.table, &change);
            // Until it is through, nobody knows what the kernel has.
            self.is_unknown = true;
            nft(&commands).await?;
            change.flows
        };
        self.is_unknown = false;
        if let Some(DnsServer { service, port, .. }) = self.frame.dns
            && let Some(endpoints) = flows.get_mut(&(Some(service), 53))
            && endpoints.is_empty()
        {
            // The agent itself answers there, at whichever address of the node.
            endpoints.insert(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port));
        }
        if !flows.is_empty() {
            match tasks::blocking(move || conntrack::forget(&flows)).await {
                Ok(Ok(0)) | Err(_) => {}
                Ok(Ok(count)) => {
                    tracing::debug!(count, "UDP flows to former endpoints are forgotten");
                }
                Ok(Err(error)) => tracing::warn!(%error, "UDP flows may go on to former endpoints"),
            }
        }
        Ok(())
    }
}

/// Removes the table and what was changed for it, once no agent runs here any more.
pub async fn remove(names: &Names) -> Result<(), Error> {
    kernel::restore(names);
    let table = table_name(names);
    // Adding first makes the deletion succeed whether or not the table was there.
    nft(&format!("add table ip {table}\ndelete table ip {table}\n")).await
}

fn table_name(names: &Names) -> String {
    format!("{}-services", names.nft_table())
}

async fn is_there(table: &str) -> bool {
    // Changes nothing, and fails without the table. Any listing would make `nft` load all elements,
    // which takes seconds with thousands of services.
    nft(&format!("add chain ip {table} refuse\n")).await.is_ok()
}
