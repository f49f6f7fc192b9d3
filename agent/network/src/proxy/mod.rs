//! The service proxy, with one nftables table per IP family. Neither the cost of a packet nor that
//! of an update grows with the number of Services.
//!
//! `plan` computes a Service's rules, and `table` merges all of them into transactions. The table
//! outlives the agent, and a starting agent writes nothing until it has listed all Services, so a
//! restart does not interrupt traffic.
// Differs from Kubernetes: the proxy is a part of the node agent.

use kijabi_common::backoff::Backoff;

mod base;
mod budget;
mod conntrack;
mod dns;
mod endpoints;
mod flood;
mod health;
pub(crate) mod kernel;
mod plan;
mod pools;
mod reserved;
mod sets;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kijabi_client::Key;
use kijabi_client::events::{EventType, Recorder};
use kijabi_common::clock;
use kijabi_common::ip::{Dual, Family, IpNet, OfFamily as _};
use kijabi_common::tasks::{self, Shutdown};
use tokio::sync::{Notify, oneshot, watch};

use self::base::BaseChains;
use self::budget::Budget;
pub use self::dns::LocalDns;
use self::endpoints::Topology;
use self::health::Servers;
use self::plan::NodeContext;
use self::table::{Table, TableDiff};
use crate::nft::{self, TableId, nft};
use crate::node_view::NodeView;
use crate::ruleset::TableStamp;
use crate::services::{Changes, Directory};
use crate::{Error, Monitor, Names, ReservedPorts, metrics};

/// The minimum time between transactions, which batches changes.
const PAUSE: Duration = Duration::from_millis(50);
/// The backoff after a failed transaction.
const RETRY: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(4) };

/// What the proxy of one node needs.
pub struct ServiceProxy {
    /// The name of the Node.
    pub node: String,
    /// The names of the table and of this node's devices.
    pub names: Names,
    /// The Services and their endpoints.
    pub directory: Directory,
    /// The ranges of all pods.
    pub cluster: Option<Dual<IpNet>>,
    /// The ranges of this node's pods on the built-in network.
    pub own: Option<Dual<IpNet>>,
    /// This node's DNS server.
    pub dns: Option<LocalDns>,
    /// Other nodes that answer DNS queries while this agent does not.
    pub dns_standbys: watch::Receiver<Vec<IpAddr>>,
    /// The port of `/healthz` and `/livez`.
    pub health_port: Option<u16>,
    /// Where `/metrics` is served.
    pub metrics_address: Option<SocketAddr>,
    /// The ports that no Service gets on node addresses.
    pub reserved: ReservedPorts,
    /// Signals ruleset changes and collects failures.
    pub monitor: Arc<Monitor>,
    /// For events on Services that exceed their budget.
    pub events: Recorder,
    /// How the agent follows and restarts the proxy.
    pub control: Arc<Control>,
}

/// How the node's `kube-proxy` pod follows and restarts the proxy.
#[derive(Default)]
pub struct Control {
    /// Whether the kernel accepted the last transaction.
    pub is_synced: watch::Sender<bool>,
    /// Requests a full rewrite of the table.
    pub resync: Notify,
}

/// The programmed state of one IP family.
struct State {
    table: Table,
    budget: Budget,
    context: NodeContext,
    base: BaseChains,
    dns_aliases: std::collections::BTreeMap<Key, IpAddr>,
    /// Without it, the next transaction writes the whole table.
    written: Option<TableStamp>,
}

// === impl ServiceProxy ===

impl ServiceProxy {
    /// Maintains the table until `shutdown`, and leaves it in place for the running containers.
    /// `ready` fires after the first sync.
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
        if let Some(dns) = self.dns
            && let Err(error) = nft(&dns::handover(&table(&self.names, dns.service.family()))).await
        {
            tracing::debug!(%error, "cannot hand DNS queries over to other nodes");
        }
    }

    /// A node's pod range, unless it is another node and has another CNI plugin. A `coredns` pod of this
    /// node keeps its address of the built-in network after a change of plugin.
    fn built_in_range(&self, name: &str, family: Family) -> Option<IpNet> {
        let node = self.directory.nodes.get(&Key::new("", name))?;
        node.pod_range(family).filter(|_| node.backend().is_some() || name == self.node)
    }

    async fn keep_table(
        &mut self,
        is_only_for_dns: bool,
        ready: oneshot::Sender<()>,
        shutdown: &Shutdown,
    ) {
        let (changes, mut rules) = (self.directory.changes(), self.monitor.rules());
        let sink = changes.clone();
        self.directory.on_node_change(move || sink.add([api_key()]));
        self.directory.wait_synced().await;
        self.directory.nodes.wait_synced().await;
        changes.add(self.all_services().into_iter().chain([reserved_key()]));
        let families = self.own.or(self.cluster).map(Dual::families).unwrap_or_default();
        let mut states = Vec::new();
        for family in families.iter() {
            let state = self.initial_state(family, is_only_for_dns).await;
            if let Some(pods) = state.base.cluster {
                let limiting = flood::run(state.base.table.clone(), pods);
                tasks::spawn_until("conntrack-limit", shutdown.clone(), limiting);
            }
            states.push(state);
        }
        let any = families.led_by(Family::V6).first().unspecified();
        let mut servers = Servers::new(any, shutdown.clone());
        if let Some(port) = self.health_port {
            servers.serve_health(port).await;
        }
        if let Some(address) = self.metrics_address {
            servers.serve_metrics(address).await;
        }
        let (mut ready, mut retries) = (Some(ready), RETRY.retries());
        loop {
            let began = clock::now();
            if self.sync(&changes, &mut states, &mut servers).await {
                if let Some(ready) = ready.take() {
                    families.iter().for_each(kernel::enable_forwarding);
                    kernel::size_conntrack();
                    if families.has(Family::V4) {
                        kernel::route_loopback(&self.names);
                    }
                    // The receiver may be gone.
                    let _ = ready.send(());
                }
                retries.reset();
            } else {
                tokio::time::sleep(retries.failed()).await;
                continue;
            }
            tokio::select! {
                _ = rules.changed() => {
                    for state in &mut states {
                        state.detect_loss().await;
                    }
                }
                () = changes.wait() => tokio::time::sleep_until(began + PAUSE).await,
                Ok(()) = self.dns_standbys.changed() => {}
                () = self.control.resync.notified() => {
                    for state in &mut states {
                        state.written = None;
                    }
                }
            }
        }
    }

    /// Writes what has changed, and returns whether the kernel took it.
    async fn sync(&self, changes: &Changes, states: &mut [State], servers: &mut Servers) -> bool {
        let own = self.directory.nodes.get(&Key::new("", self.node.clone()));
        let (zone, is_draining) = zone_and_draining(own.as_deref());
        for state in states.iter_mut().filter(|it| it.context.topology.zone != zone) {
            state.context.topology.zone.clone_from(&zone);
            changes.add(self.all_services());
        }
        servers.health.lock().is_draining = is_draining;
        servers.health.lock().sync_started();
        let (triggers, changed) = (changes.take_triggers(), changes.take());
        let (mut written, mut ports) = (Ok(()), BTreeSet::new());
        for state in &mut *states {
            let (began, family) = (clock::now(), state.base.table.family);
            let mut change = self.plan(&changed, state);
            for (service, why) in state.budget.unreported.drain(..) {
                self.events.note(&*service, EventType::Warning, "TooManyRules", "Forward", why);
            }
            for key in state.budget.retries() {
                changes.add([key]);
            }
            ports.append(&mut change.health_ports);
            let outcome = state.write(change).await;
            metrics::synced(family, began.elapsed(), outcome.is_ok());
            for (_, time) in triggers.values().filter(|it| it.0 == family && outcome.is_ok()) {
                metrics::programmed(family, *time);
            }
            written = written.and(outcome);
        }
        // A pod with two addresses counts once.
        let health = |port| states.iter().filter_map(|it| it.table.health(port)).max();
        let health = ports.into_iter().map(|port| (port, health(port))).collect();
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
    fn plan(&self, changed: &BTreeSet<Key>, state: &mut State) -> TableDiff {
        let mut change = TableDiff::default();
        let (api, family) = (api_key(), state.base.table.family);
        let BaseChains { dns, own, .. } = state.base;
        let aliases = state.dns_aliases.keys().filter(|_| changed.contains(&kube_dns())).cloned();
        for key in changed.union(&aliases.collect()) {
            if *key == api || *key == reserved_key() {
                let (nodes, slices) = (self.directory.nodes.all(), self.directory.slices_of(&api));
                let addresses = nodes.iter().flat_map(|it| it.addresses());
                let rules = reserved::rules(
                    family,
                    &self.reserved,
                    addresses,
                    slices.iter().map(AsRef::as_ref),
                );
                state.table.set(&reserved_key(), rules, &mut change);
            }
            let service = self.directory.services.get(key);
            let alias = service
                .as_ref()
                .filter(|it| dns.is_some() && dns::is_alias(it) && *key != kube_dns());
            let alias = alias.and_then(|it| crate::services::cluster_ips(it)?.of(family));
            let was_alias = state.dns_aliases.remove(key).is_some();
            state.dns_aliases.extend(alias.map(|it| (key.clone(), it)));
            let is_dns = alias.is_some() || (dns.is_some() && *key == kube_dns());
            let is_ours = !state.base.is_only_for_dns || is_dns;
            if *key == reserved_key() || !(is_ours || was_alias) {
                continue;
            }
            let mut slices = self.directory.slices_of(key);
            slices.retain(|it| endpoints::is_proxied(it, family));
            if is_dns {
                let range_of = |node: &str| own.or_else(|| self.built_in_range(node, family));
                let main = alias.map(|_| self.directory.slices_of(&kube_dns())).unwrap_or_default();
                let rest = slices.iter().map(|it| dns::without_agents(it, range_of));
                slices = rest.map(|it| Arc::new(dns::without_agents_of(it, &main))).collect();
            }
            if *key == api {
                self.use_external_servers(&mut slices);
            }
            let service = service.filter(|it| is_ours && plan::is_ours(it));
            let service = state.budget.admit(key, service, &slices);
            let slices = slices.iter().map(AsRef::as_ref);
            let rules = service.map(|it| plan::rules(&it, slices, &state.context));
            state.table.set(key, rules.unwrap_or_default(), &mut change);
        }
        if let Some(dns) = dns {
            let mut standbys = self.dns_standbys.borrow().clone();
            standbys.retain(|it| it.family() == family);
            let mut rules = plan::dns_standbys(dns.service, &standbys);
            for alias in state.dns_aliases.values() {
                plan::add_dns_alias(&mut rules, *alias);
            }
            // The empty namespace cannot collide with a Service.
            state.table.set(&Key::new("", "dns-standbys"), rules, &mut change);
        }
        change
    }

    /// Sends pods to API servers behind NAT by the addresses that their node uses.
    fn use_external_servers(
        &self,
        slices: &mut [Arc<k8s_openapi::api::discovery::v1::EndpointSlice>],
    ) {
        let Some(own) = self.directory.nodes.get(&Key::new("", self.node.clone())) else { return };
        let nodes = self.directory.nodes.all();
        let endpoints =
            slices.iter_mut().flat_map(|it| Arc::make_mut(it).endpoints.iter_mut().flatten());
        for address in endpoints.flat_map(|it| &mut it.addresses) {
            if let Some(external) =
                address.parse().ok().and_then(|it| own.external_server(it, &nodes))
            {
                *address = external.to_string();
            }
        }
    }

    async fn initial_state(&self, family: Family, is_only_for_dns: bool) -> State {
        let topology = Topology { node: self.node.clone(), family, zone: None };
        let [cluster, own] = [self.cluster, self.own].map(|it| it?.of(family));
        let base = BaseChains {
            table: table(&self.names, family),
            bridge: self.names.bridge(),
            tunnel: self.names.tunnel(),
            cluster: cluster.or(own),
            own,
            bridge_is_filtered: kernel::filter_bridges().await,
            dns: self.dns.filter(|it| it.service.family() == family),
            is_only_for_dns,
        };
        let (table, budget) = Default::default();
        State {
            table,
            budget,
            context: NodeContext { topology, cluster },
            base,
            dns_aliases: [].into(),
            written: None,
        }
    }
}

/// The node's zone, and whether it is about to be removed.
fn zone_and_draining(node: Option<&NodeView>) -> (Option<String>, bool) {
    let Some(node) = node else { return (None, false) };
    let zone = node.metadata.labels.as_ref().and_then(|it| it.get("topology.kubernetes.io/zone"));
    let is_draining = node.metadata.deletion_timestamp.is_some()
        || node.has_taint("ToBeDeletedByClusterAutoscaler");
    (zone.cloned(), is_draining)
}

fn api_key() -> Key {
    Key::new("default", "kubernetes")
}

fn kube_dns() -> Key {
    Key::new("kube-system", "kube-dns")
}

/// Stands for the reserved ports in the table. No Service is without a namespace.
fn reserved_key() -> Key {
    Key::new("", "reserved-ports")
}

// === impl State ===

impl State {
    async fn detect_loss(&mut self) {
        if let Some(written) = &self.written
            && written.is_lost().await
        {
            tracing::warn!("the table of Services was removed; restoring it");
            self.written = None;
        }
    }

    async fn write(&mut self, change: TableDiff) -> Result<(), Error> {
        let family = self.base.table.family;
        // If the transaction fails, the kernel's state is unknown.
        let mut flows = if let Some(written) = self.written.take() {
            nft(&self.table.commands(&self.base.table, &change)).await?;
            self.written = Some(written);
            change.flows
        } else {
            nft(&self.table.whole(&self.base)).await?;
            self.written = Some(TableStamp::note(&self.base.table, "forward-services").await);
            tracing::info!(table = %self.base.table, "wrote the rules of all Services");
            self.table.flows()
        };
        if let Some(LocalDns { service, port, .. }) = self.base.dns
            && let Some(endpoints) = flows.get_mut(&(Some(service), 53))
            && endpoints.is_empty()
        {
            // The agent itself answers there, at whichever address of the node.
            endpoints.insert(SocketAddr::new(family.unspecified(), port));
        }
        if !flows.is_empty() {
            match tasks::blocking(move || conntrack::forget(family, &flows)).await {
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
    nft::remove_tables(&table(names, Family::V4).name).await
}

/// Whether the kernel still has the rules that lead to the DNS server and keep strangers from it.
pub async fn has_dns_rules(names: &Names, family: Family) -> bool {
    nft(&format!("list chain {} dns-input\n", table(names, family))).await.is_ok()
}

fn table(names: &Names, family: Family) -> TableId {
    TableId::new(family, format!("{}-services", names.nft_table()))
}

/// The transaction for a table without Services, which uses every feature of nftables that the proxy needs.
pub(crate) fn sample_table(family: Family) -> String {
    let pods = family.pick("192.0.2.0/24", "2001:db8::/64").parse::<IpNet>().ok();
    let address = pods.unwrap_or_default().network();
    Table::default().whole(&BaseChains {
        table: TableId::new(family, "kijabi-preflight"),
        bridge: "kj0".to_owned(),
        tunnel: "kjt0".to_owned(),
        cluster: pods,
        own: pods,
        bridge_is_filtered: true,
        is_only_for_dns: false,
        dns: Some(LocalDns { service: address, port: 53, address: None, standby: Some(address) }),
    })
}
