//! Hollow nodes, for scheduling and scale tests on one machine.
//!
//! They run the real agent with a simulated runtime, and without volumes or a server. Pods become
//! ready with unreachable addresses in 198.18.0.0/15.

mod usage;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Taint;
use kijabi_client::Cache;
use kijabi_client::watch::{Collection, discard};
use kijabi_common::ip::{Dual, Family};
use kijabi_common::tasks::{Shutdown, spawn_until};
use kijabi_model::well_known::{CONTROL_PLANE, NODE_LABEL};
use kube::runtime::watcher;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub use self::usage::Summaries;
use crate::Error;
use crate::api::Kube;
use crate::events::Recorder;
use crate::kill_requests::Orders;
use crate::limits::{PODS_MAX, PULLS_MAX};
use crate::node::Heartbeat;
use crate::node::machine::Machine;
use crate::node::status::Facts;
use crate::pod::{Known, NodeContext, Shared};
use crate::runtime::memory::{Addresses, Memory};
use crate::runtime::{Runtime, Version};
use crate::stats::Stats;

/// Most simulated nodes in one process.
pub(crate) const NODES_MAX: u32 = 10_000;

/// Concurrent registrations. Without a limit, each node would open a connection and all heartbeats
/// would coincide.
const REGISTERING_MAX: usize = 8;

/// Simulated nodes to be run.
#[derive(Clone)]
pub struct Config {
    /// A client that may act as all these nodes.
    pub client: kube::Client,
    /// How many.
    pub count: u32,
    /// Every node and pod has an address of each of these families.
    pub families: Dual<Family>,
    /// Names are this and a number from 0: `hollow-0`.
    pub prefix: String,
    /// Labels on every node.
    pub labels: BTreeMap<String, String>,
    /// Taints on every node.
    pub taints: Vec<Taint>,
    /// The pod capacity of each node.
    pub pods_max: u32,
    /// Whether each node has all the watches of a real one, not only that of its pods.
    pub watches_network: bool,
    /// Serves the nodes' simulated usage.
    pub summaries: Summaries,
}

impl Config {
    /// `count` nodes named `hollow-0` and up.
    pub fn new(client: kube::Client, count: u32) -> Self {
        Self {
            client,
            count,
            families: Dual::default(),
            prefix: "hollow-".to_owned(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            pods_max: PODS_MAX,
            watches_network: false,
            summaries: Summaries::default(),
        }
    }
}

/// Runs the simulated nodes until `shutdown`.
pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), Error> {
    if config.count > NODES_MAX {
        return Err(Error::config(format!(
            "{} hollow nodes requested; the maximum is {NODES_MAX}",
            config.count
        )));
    }
    let addresses = Addresses::of(config.families);
    // Simulated containers run nothing that would look for a service.
    let source =
        Arc::new(Kube::for_nodes(config.count as usize, config.client.clone(), Cache::new(&[])));
    let nodes = futures::stream::FuturesUnordered::new();
    let registering = Arc::new(Semaphore::new(REGISTERING_MAX));
    for index in 0..config.count {
        let Ok(turn) = registering.clone().acquire_owned().await else { break };
        let (config, addresses, shutdown) = (config.clone(), addresses.clone(), shutdown.clone());
        let source = source.clone();
        nodes.push(kijabi_common::tasks::spawn("hollow-node", async move {
            node(&config, index, turn, addresses, source, shutdown).await;
        }));
    }
    nodes.for_each(|_| async {}).await;
    Ok(())
}

async fn node(
    config: &Config,
    index: u32,
    turn: OwnedSemaphorePermit,
    addresses: Addresses,
    source: Arc<Kube>,
    shutdown: Shutdown,
) {
    let name = format!("{}{index}", config.prefix);
    let families = addresses.families();
    let second_node_ip = families.second().map(|it| address(it, index));
    let runtime: Arc<dyn Runtime> = Arc::new(Memory::new(addresses));
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let facts = Facts {
        address: address(families.first(), index),
        machine: Machine::hollow(&name),
        name,
        pods_max: config.pods_max,
        runtime: Version { name: "hollow".to_owned(), version },
        port: None,
        labels: config.labels.clone(),
        taints: config.taints.clone(),
        pod_cidr: None,
    };
    let shared = Arc::new(Shared {
        events: Recorder::start(source.clone(), &facts.name, shutdown.clone()),
        source,
        runtime: runtime.clone(),
        node: NodeContext {
            name: facts.name.clone(),
            ip: facts.address,
            runtime_name: facts.runtime.name.clone(),
            pods_max: facts.pods_max,
            allocatable: (facts.machine.cpus as i64 * 1_000, facts.machine.memory_bytes as i64),
            storage_bytes: facts.machine.disk_bytes as i64,
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            cgroup: String::new(),
        },
        volumes: None,
        pulls: Semaphore::new(PULLS_MAX),
        known: Known::default(),
        stats: Stats::default(),
        orders: Orders::default(),
        isolation: None,
        host: Arc::new(crate::node::host::Host {
            second_node_ip,
            simulated_objects: config.watches_network.then(Default::default),
            ..Default::default()
        }),
    });
    config.summaries.add(&shared);
    let heartbeat = Heartbeat {
        client: config.client.clone(),
        facts,
        runtime,
        data: None,
        host: shared.host.clone(),
    };
    tokio::select! {
        () = shutdown.wait() => return,
        _ = heartbeat.register() => drop(turn),
    }
    if config.watches_network {
        watch_like_a_worker(&config.client, &shared.node.name, &shutdown);
    }
    tokio::join!(heartbeat.run(shutdown.clone()), crate::pod::run(shared, async {}, shutdown));
}

/// Opens the watches of `kijabi run` on a worker, besides those of its pods and their objects.
fn watch_like_a_worker(client: &kube::Client, node: &str, shutdown: &Shutdown) {
    spawn_until(
        "hollow-network",
        shutdown.clone(),
        kijabi_network::simulated::watch(client.clone()),
    );
    let named = |name: &str| watcher::Config::default().fields(&format!("metadata.name={name}"));
    let labelled = |labels: &str| watcher::Config::default().labels(labels);
    let all = [
        ("/api/v1/nodes", named(node)),
        ("/api/v1/nodes", labelled(CONTROL_PLANE)),
        ("/api/v1/persistentvolumes", labelled(&format!("{NODE_LABEL}={node}"))),
        ("/api/v1/namespaces/kube-system/configmaps", named("kijabi-ca")),
        ("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", named("kubernetes")),
    ];
    for (path, config) in all {
        let collection = Collection { path: path.to_owned(), config, is_metadata_only: false };
        let watch = discard("hollow-machine", client.clone(), collection);
        spawn_until("hollow-machine", shutdown.clone(), watch);
    }
}

/// Node addresses: 100.64.0.0/10, the range shared by carriers, which no cluster uses for itself.
/// In IPv6 they follow the pods' in the range for benchmarks.
fn address(family: Family, index: u32) -> IpAddr {
    let first =
        family.pick(u32::from_be_bytes([100, 64, 0, 1]).into(), (0x2001_0002_0000_0001 << 64) + 1);
    family.address(first + u128::from(index))
}
