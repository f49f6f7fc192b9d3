//! One run of a member on its files: the order in which the parts start and stop.
//!
//! Nothing is opened before the directory is locked and the ports are bound, so that a start that
//! fails leaves everything as it was.

use std::net::SocketAddr;
use std::sync::Arc;

use kijabi_base::tasks::{self, Shutdown};
use kijabi_disk::fault::Fault;
use kijabi_disk::lock::DataDir;
use kijabi_disk::wal::Wal;
use kijabi_machine::Caller;
use kijabi_proto::command::MemberAttributes;
use kijabi_proto::command::command::Request;
use tokio::task::JoinHandle;

use super::cause::Cause;
use super::core::Core;
use super::{folder, history, opened};
use crate::cluster::remote::MembershipPort;
use crate::condition::Finding;
use crate::config::Config;
use crate::crew::RunningCrew;
use crate::error::Error;
use crate::fatal::Fatal;
use crate::files::{Files, Floor};
use crate::integrity::scrub;
use crate::limits::STATE_CLOSE_WAIT_MAX;
use crate::logging::lines;
use crate::ports::Ports;
use crate::repair::{Contacts, Evidence, Incident};
use crate::replication::consensus::{Applier, LogStore, Raft};
use crate::replication::transfer;
use crate::serve::{Bound, Clients, Endpoints, Grpc};
use crate::store::Store;

/// A member that serves.
pub(super) struct Running {
    /// Its settings, with the ports that the system chose.
    pub(super) config: Config,
    pub(super) addresses: Addresses,
    pub(super) fatal: Fatal,
    parts: Parts,
}

/// Where it listens.
#[derive(Clone)]
pub(super) struct Addresses {
    pub(super) clients: Vec<SocketAddr>,
    pub(super) monitoring: Vec<SocketAddr>,
    pub(super) peers: Vec<SocketAddr>,
    pub(super) client_urls: Vec<String>,
}

impl Addresses {
    fn of(ports: &Ports) -> Self {
        Self {
            clients: ports.clients().filter_map(Bound::address).collect(),
            monitoring: ports.monitoring().filter_map(Bound::address).collect(),
            peers: ports.members().filter_map(Bound::address).collect(),
            client_urls: ports.clients().flat_map(Bound::urls).collect(),
        }
    }
}

/// What is taken apart when the member stops.
pub(super) struct Parts {
    pub(super) raft: Raft,
    pub(super) crew: RunningCrew,
    pub(super) store: Store,
    pub(super) wal: Wal,
    pub(super) applier: Applier,
    pub(super) servers: Vec<JoinHandle<()>>,
    /// They serve the other members, and end after the ones for clients: what clients still wait
    /// for may come from a leader.
    pub(super) peer_servers: Vec<JoinHandle<()>>,
    pub(super) peer_stop: Shutdown,
    /// Ends what runs behind the servers, after them.
    pub(super) halt: Shutdown,
    pub(super) _data: DataDir,
}

impl Running {
    /// Returns once the member serves, or when `cancel` ends its wait for a leader.
    pub(super) async fn start(config: Config, cancel: &Shutdown) -> Result<Self, Cause> {
        folder::restore_identity(&config)?;
        crate::takeover::run(&config, folder::look(&config)? == folder::Found::Etcds).await?;
        history::settle(&config).await?;
        let data = DataDir::open(&config.data_dir)?;
        raise_descriptor_limit();
        if config.memory_lock {
            lock_memory()?;
        }
        let mut ports = Ports::bind(&config).await?;
        let (pinned, files) = (ports.pin(config.clone()), Files::of(&config));
        let opening = Box::pin(opened::open(Arc::new(config), data));
        let opened = ports.answering_probes(&pinned, None, opening).await?;
        let config = Arc::clone(&opened.config);
        let (shutdown, fatal, identity) = (Shutdown::new(), Fatal::new(), opened.identity);
        let (changes, is_repairing) = (opened.changes.clone(), opened.is_repairing);
        let (mut parts, core) = Core::run(opened, &shutdown, &fatal);
        let addresses = Addresses::of(&ports);
        // The other members first: without them there may be no leader.
        let endpoints = Arc::new(Endpoints::new(
            core.store.clone(),
            Arc::clone(&core.metrics),
            Arc::clone(core.hub.tally()),
        ));
        let membership = MembershipPort::new(core.cluster.clone());
        let peers = (core.peers.clone(), membership, parts.crew.spawner().clone());
        let stop_peers = parts.peer_stop.clone();
        parts.peer_servers = ports.serve_members(&config, peers, &endpoints, &stop_peers);
        parts.servers = ports.serve_monitoring(&config, &endpoints, &shutdown);
        let getting_ready = async {
            announce(&core.store, &config, &addresses.client_urls)
                .await
                .map_err(Cause::NotReady)?;
            if is_repairing {
                end_repair(&parts, &files).await?;
            }
            // Not before: until it has caught up, the membership that it knows may be history.
            Contacts::update(&files, identity, &parts.raft).await;
            Ok(())
        };
        let waiting = Box::pin(async {
            tokio::select! {
                ready = getting_ready => ready,
                // It may be told meanwhile that it is no member any more.
                why = fatal.wait() => Err(Cause::Stopped(why)),
                () = cancel.wait() => Err(Cause::NotReady(Error::Stopped)),
            }
        });
        let ready = ports.answering_probes(&config, Some(Arc::clone(&core.metrics)), waiting).await;
        if let Err(cause) = ready {
            drop((core, endpoints, ports));
            return Err(stop(parts).await.map_or(cause, Cause::Incident));
        }
        let noting = Contacts::keep(files, identity, parts.raft.clone(), changes);
        tasks::spawn_until("contacts", parts.halt.clone(), noting);
        let Core { store, hub, applier, size, metrics, cluster, .. } = core;
        let grpc = Grpc::new(&store, hub, applier, size, metrics, cluster);
        let clients = Box::new(Clients::new(grpc, &store));
        parts.servers.extend(ports.serve_clients(&config, clients, &endpoints, &shutdown));
        lines::now_serving(&config, identity.member_id);
        lines::ready();
        Ok(Self { config: pinned, addresses, fatal, parts })
    }

    pub(super) fn store(&self) -> &Store {
        &self.parts.store
    }

    /// Hands the lead over and stops. Returns the damage that was found, if a repair may follow.
    pub(super) async fn stop(self) -> Option<Incident> {
        transfer::before_stop(self.store().node()).await;
        stop(self.parts).await
    }
}

/// An entry that the member has proposed since its start is applied, so it lacks nothing from before.
async fn end_repair(parts: &Parts, files: &Files) -> std::io::Result<()> {
    LogStore::new(parts.wal.clone()).sync().await?;
    let files = files.clone();
    let copies =
        tasks::blocking(move || files.end_repair().and_then(|()| files.copies())).await??;
    let metrics = &parts.store.metrics().condition;
    metrics.repairing.set(0);
    metrics.damaged_copies.set(copies.len() as i64);
    tracing::warn!("the repair is complete: this member has all its data again");
    Ok(())
}

/// Returns the damage that was found, unless the files are still open.
async fn stop(parts: Parts) -> Option<Incident> {
    let Parts { raft, crew, store, wal, applier, servers, peer_servers, peer_stop, halt, _data } =
        parts;
    let hashes = Arc::clone(store.compaction_hashes());
    let config = store.config().clone();
    let mut damage = damage(&store, &wal, &applier);
    store.shutdown().trigger();
    lines::closing(&config, false);
    drop(store);
    for server in servers {
        let _ = server.await;
    }
    peer_stop.trigger();
    for server in peer_servers {
        let _ = server.await;
    }
    halt.trigger();
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "raft did not shut down cleanly");
    }
    drop((raft, crew));
    hashes.end().await;
    let state = applier.state();
    drop((hashes, applier));
    let flushed = Arc::clone(&state);
    match tasks::blocking(move || flushed.flush()).await {
        Ok(Ok(())) => {}
        // Nothing is lost: the log has it all.
        Ok(Err(error)) => tracing::warn!(%error, "cannot flush the state"),
        Err(error) => tracing::warn!(%error, "cannot flush the state"),
    }
    let floor = Floor::of(wal.vote().as_ref(), wal.last());
    let _ = tasks::blocking(move || wal.close()).await;
    // Tasks that were told to end hold the state until they have.
    if !matches!(tasks::blocking(move || state.close(STATE_CLOSE_WAIT_MAX)).await, Ok(true)) {
        tracing::warn!("the state is still in use after the member has stopped");
        damage = None;
    }
    lines::closing(&config, true);
    damage.map(|(fault, evidence)| Incident { fault, evidence, floor })
}

fn damage(store: &Store, wal: &Wal, applier: &Applier) -> Option<(Fault, Evidence)> {
    let condition = store.condition();
    match (condition.damage(), condition.finding()) {
        (Some(fault), _) if store.integrity().is_corrupt() => Some((fault, Evidence::Conclusive)),
        (Some(fault), _) => Some((fault, Evidence::Scrub)),
        (None, Finding::Unconfirmed(fault)) => Some((fault, Evidence::FailedRun)),
        (None, _) => Some((scrub::take_suspicion(condition, wal, applier)?, Evidence::FailedRun)),
    }
}

/// Each connection is a descriptor; like Go's runtime, take all there may be.
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if limit.current < limit.maximum || limit.maximum.is_none() {
        let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::debug!(%error, "the limit of descriptors was not raised");
        }
    }
}

fn lock_memory() -> Result<(), Cause> {
    use rustix::mm::{MlockAllFlags, mlockall};
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE)
        .map_err(|error| Cause::Memory(error.into()))
}

/// Waits for a leader and tells the cluster who this member is, through the log like any change:
/// once that is applied, everything before it is, too.
async fn announce(store: &Store, config: &Config, client_urls: &[String]) -> Result<(), Error> {
    // Other members may come later: like etcd, this one waits for them as long as it takes.
    let mut standing = store.watch_standing();
    let elected = standing.wait_for(|standing| standing.leader != 0).await;
    elected.map(|_| ()).map_err(|_closed| Error::Stopped)?;
    // Port 0 is a port that the system chose, so only the bound address tells it.
    let is_told = |url: &String| !url.ends_with(":0");
    let advertised = &config.advertise_client_urls;
    let advertised = if advertised.iter().all(is_told) { &advertised[..] } else { &[] };
    let attributes = MemberAttributes {
        id: store.member_id(),
        name: config.name.clone(),
        client_urls: if advertised.is_empty() { client_urls } else { advertised }.to_vec(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
        is_learner: false,
    };
    loop {
        // Saying it twice does no harm.
        let said = Request::MemberAttributes(attributes.clone());
        match store.propose(&Caller::Member, said).await {
            Ok(_) => break,
            Err(Error::Stopped) => return Err(Error::Stopped),
            Err(error) => tracing::warn!(%error, "the cluster does not know this member yet"),
        }
    }
    lines::published(&attributes, store.header(0).cluster_id, config.request_timeout());
    let members = store.machine().read().members();
    for peer in members.iter().filter(|it| store.route().activity().since(it.id).is_some()) {
        lines::peer_streaming(store.member_id(), peer.id);
    }
    store.route().await_vote(config.request_timeout()).await;
    Ok(())
}
