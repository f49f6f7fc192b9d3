//! The failure detector, which taints a node within seconds of it losing power or its network.
//!
//! Every control plane machine probes every node, so that each is ready to take over. Only the
//! store leader's machine acts: it is unique, reaches a quorum, and is replaced within two seconds.

pub(crate) mod eviction;
mod probes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Taint};
use kijabi_agent::components::AGENT_LABEL;
use kijabi_client::Cache;
use kijabi_client::election::Pace;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kijabi_controllers::suspects::{TAINT, is_suspected};
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::machine::reachability::{self, Target};
use kijabi_lifecycle::machine::settings::ControlPlane;
use kijabi_lifecycle::machine::{api, store_args};
use kijabi_model::well_known::CONTROL_PLANE;
use kijabi_store_client::Connection;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::Config;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::timeout;

use self::probes::{Alive, Answer, Endpoints};

const ROUND: Duration = Duration::from_secs(1);
/// Consecutive missed rounds after which a node is suspected.
const MISSES_MAX: u32 = 4;
/// Missed rounds after which other control plane machines are consulted, and the nodes per round.
const CONSULT_AFTER: u32 = 2;
const CONSULTED_MAX: usize = 16;
/// A verdict that has waited longer for the API is outdated.
const ACT_MAX: Duration = Duration::from_secs(5);
/// With fewer control plane machines, none could take over from a lost one.
const REDUNDANT_MIN: usize = 3;

/// The timing of this machine's leader elections.
#[derive(Clone, Debug, Default)]
pub(crate) struct Paces(Arc<AtomicBool>);

impl Paces {
    pub(super) fn of_role(&self) -> Pace {
        Pace::new(Duration::from_secs(6), Duration::from_secs(1), self.0.clone())
    }

    pub(super) fn of_address(&self) -> Pace {
        Pace::new(Duration::from_secs(4), Duration::from_millis(500), self.0.clone())
    }
}

/// Whether the store is tuned for a fast network. With longer timeouts, Kubernetes' timing applies.
pub(crate) fn suits(plane: &ControlPlane) -> anyhow::Result<bool> {
    let usual = kijabi_server::Config::default().election_timeout;
    Ok(store_args::config(&plane.store_args)?.election_timeout <= usual)
}

#[derive(Clone)]
pub(super) struct Options {
    pub(super) client: Client,
    pub(super) data: PathBuf,
    pub(super) node_name: String,
    pub(super) paces: Paces,
    /// A detector that is off still removes the taint from nodes that are back.
    pub(super) is_on: bool,
}

/// What is known of one node.
#[derive(Default)]
struct Watched {
    node: Arc<Node>,
    /// The address at which its agent has answered. Silence at another may just be a firewall.
    known_at: Option<SocketAddr>,
    /// Whether its agent answered in the last round.
    answers: bool,
    alive: Alive,
    misses: u32,
    /// A suspected node's last Lease renewal, and since when it has been seen unchanged.
    heartbeat: Option<(Option<jiff::Timestamp>, Instant)>,
    is_evicted: bool,
}

/// Runs the detector until `stop`.
pub(super) async fn run(options: Options, stop: Shutdown) -> anyhow::Result<()> {
    let store = access::own_member(&options.data).await?;
    let (nodes, api) = (Cache::<Node>::new(&[]), Api::all(options.client.clone()));
    kijabi_client::cache::spawn_watch(
        "failure-detector",
        api,
        Config::default(),
        nodes.clone(),
        stop.clone(),
    );
    tokio::select! {
        () = stop.wait() => {}
        () = detect(&options, &store, &nodes) => {}
    }
    Ok(())
}

async fn detect(options: &Options, store: &Connection, nodes: &Cache<Node>) {
    let (mut all, mut endpoints) = (Vec::<Watched>::new(), Endpoints::default());
    let (client, mut rounds) = (&options.client, clock::every(ROUND));
    loop {
        rounds.tick().await;
        let mut nodes = nodes.all();
        let masters = nodes.iter().filter(|node| node.labels().contains_key(CONTROL_PLANE));
        options.paces.0.store(options.is_on && masters.count() >= REDUNDANT_MIN, Ordering::Relaxed);
        // A kubelet would log each probe.
        nodes.retain(|it| {
            (options.is_on && it.labels().contains_key(AGENT_LABEL)) || is_suspected(it)
        });
        let mut before: BTreeMap<_, _> = all.drain(..).map(|it| (it.node.uid(), it)).collect();
        for node in nodes {
            let known = before.remove(&node.uid()).unwrap_or_default();
            all.push(Watched { node, ..known });
        }
        let doubtful = all.iter().filter(|it| it.is_doubtful()).map(|it| it.node.name_any());
        endpoints.refresh(client, doubtful.collect()).await;
        join_all(all.iter_mut().map(|it| it.probe(&endpoints, &options.node_name))).await;
        consult(options, &all);

        // If most nodes are silent, this machine's network is the likelier cause. Those that were
        // lost earlier say nothing about that.
        let trusted = || all.iter().filter(|it| !is_suspected(&it.node));
        let is_cut_off = trusted().filter(|it| it.misses > 0).count() * 2 > trusted().count();
        let has_work = all.iter().any(|it| it.misses >= MISSES_MAX || is_suspected(&it.node));
        let acts = has_work && leads(store).await;
        for one in all.iter_mut().filter(|_| is_cut_off || !acts) {
            one.misses = if is_cut_off { 0 } else { one.misses };
            one.heartbeat = None;
        }
        let acted = all
            .iter_mut()
            .filter(|_| acts)
            .map(|it| timeout(ACT_MAX, it.act(client, options.is_on)));
        for error in join_all(acted).await.into_iter().flatten().filter_map(Result::err) {
            tracing::warn!("cannot act on a suspected node: {error:#}");
        }
    }
}

/// A node that another control plane machine reaches is not down. No verdict waits for the answers.
fn consult(options: &Options, all: &[Watched]) {
    let is_witness = |it: &&Watched| {
        it.answers && reachability::is_master(&it.node) && it.node.name_any() != options.node_name
    };
    for silent in all.iter().filter(|it| it.misses == CONSULT_AFTER).take(CONSULTED_MAX) {
        for witness in all.iter().filter(is_witness) {
            silent.alive.consult(options.data.clone(), witness.node.clone(), &silent.node);
        }
    }
}

async fn leads(store: &Connection) -> bool {
    let Ok(Ok(status)) = timeout(ROUND, store.status()).await else { return false };
    status.header.is_some_and(|header| header.member_id == status.leader)
}

impl Watched {
    fn is_doubtful(&self) -> bool {
        self.known_at.is_some()
            && !self.answers
            && !is_suspected(&self.node)
            && api::ready(&self.node).is_ok()
    }

    async fn probe(&mut self, endpoints: &Endpoints, own: &str) {
        let (name, at) = (self.node.name_any(), api::agent_of(&self.node));
        let tunnel = Target::agent(&self.node).and_then(|it| it.addresses.get(1).copied());
        let (agent, pods) = match at {
            _ if name == own => (Answer::Accepted, Vec::new()),
            Some(at) => tokio::join!(self.alive.probe(at, tunnel), endpoints.probe(&name)),
            None => (Answer::Silent, Vec::new()),
        };
        self.answers = agent == Answer::Accepted;
        self.known_at = at.filter(|_| self.answers || self.known_at == at);
        let is_down =
            !self.alive.take() && self.known_at.is_some() && probes::is_down(agent, &pods);
        self.misses = if is_down { self.misses.saturating_add(1) } else { 0 };
    }

    async fn act(&mut self, client: &Client, may_evict: bool) -> anyhow::Result<()> {
        let (name, before) = (self.node.name_any(), self.heartbeat.take());
        if !is_suspected(&self.node) {
            if self.misses >= MISSES_MAX {
                set_taint(client, &self.node, true).await?;
                tracing::warn!(node = name, "the node does not answer: Services avoid its pods");
            }
            return Ok(());
        }
        let renewed = api::last_heartbeat(client, &name).await?;
        let (first, since) = *self.heartbeat.insert(before.unwrap_or((renewed, clock::now())));
        self.is_evicted &= before.is_some();
        if self.answers || renewed != first {
            (self.known_at, self.misses) = (None, 0);
            set_taint(client, &self.node, false).await?;
            tracing::info!(node = name, "the node is no longer suspected");
        } else if may_evict && !self.is_evicted {
            let silence = since.elapsed() + ROUND * MISSES_MAX;
            self.is_evicted = eviction::evict_if_due(client, &name, silence).await?;
        }
        Ok(())
    }
}

async fn set_taint(client: &Client, node: &Node, is_set: bool) -> kube::Result<()> {
    let mut taints = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    taints.retain(|taint| taint.key != TAINT);
    taints.extend(is_set.then(|| Taint {
        key: TAINT.into(),
        effect: "NoSchedule".into(),
        time_added: Some(kijabi_client::time::now_time()),
        value: None,
    }));
    let metadata = json!({"resourceVersion": node.resource_version()});
    let patch = Patch::Merge(json!({"metadata": metadata, "spec": {"taints": taints}}));
    let nodes = Api::<Node>::all(client.clone());
    nodes.patch_metadata(&node.name_any(), &PatchParams::default(), &patch).await.map(drop)
}
