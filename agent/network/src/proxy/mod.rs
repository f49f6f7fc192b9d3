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
//! reserved.rs    PURE: the cluster's own ports, which no Service gets
//! frame.rs       PURE: the chains that the kernel calls
//! table.rs       PURE: all services → one transaction for `nft`
//! conntrack.rs   flows of UDP that lead to endpoints which are gone
//! flood.rs       pods that fill the connection tracking table
//! ```
//!
// Differs from Kubernetes: the proxy is a part of the node agent, and knows IPv4 only.

use kijabi_common::backoff::Backoff;

mod budget;
mod conntrack;
mod dns;
mod endpoints;
mod flood;
mod frame;
mod health;
pub(crate) mod kernel;
mod plan;
mod pools;
mod reserved;
mod sets;
mod table;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use kijabi_client::Key;
use kijabi_client::events::{EventType, Recorder};
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use tokio::sync::{Notify, oneshot, watch};

use self::budget::Budget;
pub use self::dns::DnsServer;
use self::endpoints::Place;
use self::frame::Frame;
use self::health::Servers;
use self::plan::Around;
use self::table::{Table, TableDiff};
use crate::netlink::IPV4;
use crate::nft::nft;
use crate::nodes::SeenNode;
use crate::ruleset::Written;
use crate::services::{Changes, Directory};
use crate::{Error, Monitor, Names, ReservedPorts, metrics};

/// Least time between two transactions: what changes meanwhile goes into the next one.
const PAUSE: Duration = Duration::from_millis(50);
/// Waits after a transaction that was refused.
const RETRY: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(4) };

/// What the proxy of one node needs.
pub struct Proxy {
    /// The name of the Node.
    pub node: String,
    /// The names of the table and of this node's devices.
    pub names: Names,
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
    /// Where `/metrics` is served.
    pub metrics_address: Option<SocketAddr>,
    /// The ports that no Service gets on node addresses.
    pub reserved: ReservedPorts,
    /// Tells when rules change, and is told when they cannot be written.
    pub monitor: Arc<Monitor>,
    /// Tells the owners of Services that are too large.
    pub events: Recorder,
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
    budget: Budget,
    around: Around,
    frame: Frame,
    /// Without it, the next transaction writes the whole table.
    written: Option<Written>,
}

// === impl Proxy ===

impl Proxy {
    /// Keeps the table until the shutdown. It stays then: containers go on. `ready` is told once the
    /// table is there.
    pub async fn run(self, ready: oneshot::Sender<()>, shutdown: Shutdown) {
        self.serve(false, ready, shutdown).await;
    }

    /// The same beside another service proxy: only queries to the built-in DNS server are forwarded.
    pub async fn run_for_dns(self, ready: oneshot::Sender<()>, shutdown: Shutdown) {
        Self { health_port: None, metrics_address: None, ..self }
            .serve(true, ready, shutdown)
            .await;
    }

    async fn serve(
        mut self,
        is_only_for_dns: bool,
        ready: oneshot::Sender<()>,
        shutdown: Shutdown,
    ) {
        tokio::select! {
            () = shutdown.wait() => {}
            () = self.keep_table(is_only_for_dns, ready, &shutdown) => {}
        }
        if self.dns.is_some()
            && let Err(error) = nft(&dns::handover(&table_name(&self.names))).await
        {
            tracing::debug!(%error, "cannot hand DNS queries over to other nodes");
        }
    }

    /// A node's pod range, unless it is another node and has another CNI plugin. A `coredns` pod of this
    /// node keeps its address of the built-in network after a change of plugin.
    fn built_in_range(&self, name: &str) -> Option<Ipv4Net> {
        let node = self.directory.nodes.get(&Key::new("", name))?;
        node.pod_range().filter(|_| node.backend().is_some() || name == self.node)
    }

    async fn keep_table(
        &mut self,
        is_only_for_dns: bool,
        ready: oneshot::Sender<()>,
        shutdown: &Shutdown,
    ) {
        let (changes, mut rules) = (self.directory.changes(), self.monitor.rules());
        let told = changes.clone();
        self.directory.on_node_change(move || told.add([reserved_key()]));
        self.directory.wait_synced().await;
        self.directory.nodes.wait_synced().await;
        changes.add(self.all_services().into_iter().chain([reserved_key()]));
        let mut state = self.initial_state().await;
        state.frame.is_only_for_dns = is_only_for_dns;
        if let Some(pods) = state.frame.cluster {
            let limiting = flood::run(state.frame.table.clone(), pods);
            tasks::spawn_until("conntrack-limit", shutdown.clone(), limiting);
        }
        let mut servers = Servers::new(shutdown.clone());
        if let Some(port) = self.health_port {
            servers.serve_health(port).await;
        }
        if let Some(address) = self.metrics_address {
            servers.serve_metrics(address).await;
        }
        let (mut ready, mut retries) = (Some(ready), RETRY.retries());
        loop {
            let began = clock::now();
            if self.sync(&changes, &mut state, &mut servers).await {
                if let Some(ready) = ready.take() {
                    kernel::enable_forwarding();
                    kernel::size_conntrack();
                    kernel::route_loopback(&self.names);
                    // Nobody may wait for it any more.
                    let _ = ready.send(());
                }
                retries.reset();
            } else {
                tokio::time::sleep(retries.failed()).await;
                continue;
            }
            tokio::select! {
                _ = rules.changed() => {
                    if let Some(written) = &state.written && written.is_lost().await {
                        tracing::warn!("the table of Services was removed; restoring it");
                        state.written = None;
                    }
                }
                () = changes.wait() => tokio::time::sleep_until(began + PAUSE).await,
                Ok(()) = self.dns_standbys.changed() => {}
                () = self.control.resync.notified() => state.written = None,
            }
        }
    }

    /// Writes what has changed, and returns whether the kernel took it.
    async fn sync(&self, changes: &Changes, state: &mut State, servers: &mut Servers) -> bool {
        let own = self.directory.nodes.get(&Key::new("", self.node.clone()));
        let (zone, is_draining) = zone_and_draining(own.as_deref());
        if zone != state.around.place.zone {
            state.around.place.zone = zone;
            changes.add(self.all_services());
        }
        servers.health.lock().is_draining = is_draining;
        servers.health.lock().sync_started();
        let began = clock::now();
        let triggers = changes.take_triggers();
        let change = self.plan(changes.take(), state);
        for (service, why) in state.budget.untold.drain(..) {
            self.events.note(&*service, EventType::Warning, "TooManyRules", "Forward", why);
        }
        for key in state.budget.retries() {
            changes.add([key]);
        }
        let health = change.health_ports.iter().map(|it| (*it, state.table.health(*it))).collect();
        let written = state.write(change).await;
        metrics::synced(began.elapsed(), written.is_ok());
        if written.is_ok() {
            triggers.into_values().for_each(metrics::programmed);
        }
        self.monitor.report("load the rules of Services", &written);
        self.control.is_synced.send_if_modified(|is_synced| {
            std::mem::replace(is_synced, written.is_ok()) != written.is_ok()
        });
        match &written {
            Ok(()) => servers.health.lock().sync_succeeded(),
            Err(error) => tracing::error!(%error, "services are not forwarded as they should be"),
        }
        servers.update(health).await;
        written.is_ok()
    }

    fn all_services(&self) -> Vec<Key> {
        self.directory.services.all().iter().map(|service| Key::of(&**service)).collect()
    }

    /// Brings the table up to date with these services and the DNS standbys.
    fn plan(&self, changed: impl IntoIterator<Item = Key>, state: &mut State) -> TableDiff {
        let mut change = TableDiff::default();
        let api = Key::new("default", "kubernetes");
        for key in changed {
            if key == api || key == reserved_key() {
                let (nodes, slices) = (self.directory.nodes.all(), self.directory.slices_of(&api));
                let addresses = nodes.iter().flat_map(|it| it.addresses());
                let rules =
                    reserved::rules(&self.reserved, addresses, slices.iter().map(AsRef::as_ref));
                state.table.set(&reserved_key(), rules, &mut change);
            }
            let is_ours = !state.frame.is_only_for_dns || (self.dns.is_some() && is_kube_dns(&key));
            if key == reserved_key() || !is_ours {
                continue;
            }
            let service = self.directory.services.get(&key);
            let mut slices = self.directory.slices_of(&key);
            if self.dns.is_some() && is_kube_dns(&key) {
                let range_of = |node: &str| self.own.or_else(|| self.built_in_range(node));
                slices =
                    slices.iter().map(|it| Arc::new(dns::without_agents(it, range_of))).collect();
            }
            let service = state.budget.admit(&key, service, &slices);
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
            budget: Budget::default(),
            around: Around { place, cluster: self.cluster },
            frame: self.frame().await,
            written: None,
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
            is_only_for_dns: false,
        }
    }
}

/// The node's zone, and whether it is about to be removed.
fn zone_and_draining(node: Option<&SeenNode>) -> (Option<String>, bool) {
    let Some(node) = node else { return (None, false) };
    let zone = node.metadata.labels.as_ref().and_then(|it| it.get("topology.kubernetes.io/zone"));
    let is_draining = node.metadata.deletion_timestamp.is_some()
        || node.has_taint("ToBeDeletedByClusterAutoscaler");
    (zone.cloned(), is_draining)
}

fn is_kube_dns(key: &Key) -> bool {
    *key == Key::new("kube-system", "kube-dns")
}

/// Stands for the reserved ports in the table. No Service is without a namespace.
fn reserved_key() -> Key {
    Key::new("", "reserved-ports")
}

// === impl State ===

impl State {
    async fn write(&mut self, change: TableDiff) -> Result<(), Error> {
        // Until the transaction is through, nobody knows what the kernel has.
        let mut flows = if let Some(written) = self.written.take() {
            nft(&self.table.commands(&self.frame.table, &change)).await?;
            self.written = Some(written);
            change.flows
        } else {
            nft(&self.table.whole(&self.frame)).await?;
            self.written = Some(Written::note(IPV4, &self.frame.table, "forward-services").await);
            tracing::info!(table = self.frame.table, "wrote the rules of all Services");
            self.table.flows()
        };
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
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot delete conntrack entries of removed UDP endpoints");
                }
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

/// The transaction for a table without Services, which uses every feature of nftables that the proxy needs.
pub(crate) fn sample_table() -> String {
    let (address, pods) = (Ipv4Addr::new(192, 0, 2, 1), "192.0.2.0/24".parse().ok());
    Table::default().whole(&Frame {
        table: "kijabi-preflight".to_owned(),
        bridge: "kj0".to_owned(),
        tunnel: "kjt0".to_owned(),
        cluster: pods,
        own: pods,
        bridge_is_filtered: true,
        is_only_for_dns: false,
        dns: Some(DnsServer { service: address, port: 53, address: None, standby: Some(address) }),
    })
}
