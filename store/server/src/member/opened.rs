//! What a member finds in its data folder, opened, with Raft running on it.
//!
//! Owns: the order in which files are opened. Must not know: ports and services. A newcomer's trap:
//! Raft speaks to the other members from here on, before anybody can speak to this one.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use kijabi_base::clock::{self, Instant};
use kijabi_disk::lock::{DataDir, check_private};
use kijabi_disk::reach::Reach;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::State;
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Wal, WalError, WalOptions};
use kijabi_machine::{Machine, Settings};
use parking_lot::RwLock;

use super::cause::Cause;
use super::folder;
use crate::access::Access;
use crate::apply_hooks::ApplyHooks;
use crate::backup::PLACE;
use crate::cluster::remote::Remote;
use crate::cluster::{force, join};
use crate::config::{Config, ETCD_VERSION};
use crate::consensus::{self, Applier, LogStore, Network, Raft, RaftParts};
use crate::crew::RunningCrew;
use crate::identity::{self, Identity};
use crate::logging::lines;
use crate::metrics::Metrics;
use crate::outcomes::Outcomes;
use crate::peer::connect::{self, Patience};
use crate::peer::{Activity, Peers};
use crate::ports::{PortError, hosts};
use crate::serve::{self, ClientTls};
use crate::watch::Hub;

/// What is on disk, opened, and Raft running on it.
pub(super) struct Opened {
    pub(super) config: Arc<Config>,
    pub(super) identity: Identity,
    pub(super) data: DataDir,
    pub(super) wal: Wal,
    pub(super) raft: Raft,
    /// Of the vote, the role and the membership.
    pub(super) changes: tokio::sync::watch::Receiver<()>,
    /// What runs in one task with Raft.
    pub(super) crew: RunningCrew,
    pub(super) machine: Arc<RwLock<Machine>>,
    pub(super) applier: Applier,
    pub(super) hub: Arc<Hub>,
    pub(super) hooks: ApplyHooks,
    pub(super) peers: Peers,
    pub(super) remote: Remote,
    pub(super) metrics: Arc<Metrics>,
    /// What Raft's connections share with the rest of the member.
    pub(super) network: Network,
    pub(super) started: Instant,
    /// The cluster begins with this start.
    pub(super) is_new: bool,
}

/// Opens what is in the data folder and starts Raft on it.
pub(super) async fn open(config: Arc<Config>, data: DataDir) -> Result<Opened, Cause> {
    let dir = data.path().join(PLACE);
    let local = connect::local_address(&config);
    lines::starting(&config, dir.exists(), local);
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| dir.join("wal"));
    check_private(&wal_dir)?;
    folder::prepare(&config)?;
    let (home, state) = StateHome::open(&dir.join("snap"))?;
    folder::check_known(data.path(), consensus::has_applied(&state)?)?;
    let dial = connect::dial(peer_tls(&config)?, local, config.election_timeout);
    let patience = Patience::of(&config);
    let remote = Remote::new(0, Arc::clone(&dial), patience);
    let identity = join::establish(&dir, &config, &remote).await?;
    let members = if identity.joined { BTreeMap::new() } else { identity::first_members(&config) };
    let metrics =
        Arc::new(Metrics::of(identity.member_id, ETCD_VERSION, &config, &serve::offered::rpcs()));
    let activity = Activity::new(Arc::clone(&metrics));
    let crew = RunningCrew::start("raft");
    let peers = Peers::new(identity, Arc::clone(&dial), patience, activity, crew.spawner().clone());
    let (state, settings, started) = (Arc::new(state), Settings::default(), clock::now());
    let (wal, machine) = read(&wal_dir, config.wal_file_bytes, &metrics, &state, settings)?;
    if machine.is_member_removed(identity.member_id) {
        return Err(Cause::Removed);
    }
    let hub = Hub::new(machine.revision());
    let machine = Arc::new(RwLock::new(machine));
    let (applied, term) = (machine.read().applied_index(), machine.read().applied_term());
    let outcomes = Outcomes::new(identity.member_id, term);
    let (feed, counters) = (Arc::clone(&hub), Arc::clone(&metrics));
    let access = Arc::new(Access::new(&config)?);
    access.set_enabled(machine.read().auth().enabled());
    let hooks = ApplyHooks::new(started, feed, applied, outcomes, counters);
    let hooks = hooks.of_member(identity, access);
    let applier = Applier::new(Arc::clone(&machine), state, home, settings, hooks.clone());
    let log = LogStore::new(wal.clone());
    let is_new = !identity.joined && applied == 0 && log.last_index().is_none();
    check_or_force(&config, (&wal, &wal_dir), &applier, identity).await?;
    let network =
        Network::new(peers.clone(), Arc::clone(&metrics), log.clone(), config.election_timeout);
    let parts = RaftParts {
        member_id: identity.member_id,
        network: network.clone(),
        log,
        applier: applier.clone(),
    };
    let raft = consensus::start(crew.spawner(), &config, parts, members).await?;
    Ok(Opened {
        changes: consensus::changes(&raft, crew.spawner()),
        config,
        identity,
        data,
        wal,
        raft,
        crew,
        machine,
        applier,
        hub,
        hooks,
        peers,
        remote: Remote::new(identity.cluster_id, dial, patience),
        metrics,
        network,
        started,
        is_new,
    })
}

/// Refuses a log that has lost its end, unless the member is to go on alone with what it has.
async fn check_or_force(
    config: &Config,
    (wal, wal_dir): (&Wal, &Path),
    applier: &Applier,
    identity: Identity,
) -> std::io::Result<()> {
    let reach = Reach::in_directory(&config.data_dir.join(PLACE));
    if config.force_new_cluster {
        reach.forget()?;
        return force::begin_anew(wal, applier, config, identity.member_id).await;
    }
    consensus::reach::check(&reach, (&LogStore::new(wal.clone()), wal_dir), applier)
}

/// TLS of connections to other members, if there are certificates for it.
fn peer_tls(config: &Config) -> Result<Option<Arc<ClientTls>>, Cause> {
    if config.peer_tls.is_empty() {
        return Ok(None);
    }
    let hosts = hosts(&config.listen_peer_urls.iter().collect::<Vec<_>>());
    let tls = ClientTls::new(&config.peer_tls, &config.tls, &config.data_dir, &hosts);
    Ok(Some(Arc::new(tls.map_err(PortError::Tls)?)))
}

/// Opens the log and the machine, both at once: each reads all it has.
fn read(
    wal_dir: &Path,
    segment_bytes: u64,
    metrics: &Arc<Metrics>,
    state: &Arc<State>,
    settings: Settings,
) -> Result<(Wal, Machine), Cause> {
    thread::scope(|scope| {
        let open = || open_wal(wal_dir, segment_bytes, metrics);
        let log = thread::Builder::new().name("read-log".into()).spawn_scoped(scope, open)?;
        let machine = Machine::open(Arc::clone(state) as _, settings);
        let wal = log.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((wal?, machine?))
    })
}

fn open_wal(dir: &Path, segment_bytes: u64, metrics: &Arc<Metrics>) -> Result<Wal, WalError> {
    let metrics = Arc::clone(metrics);
    let on_sync = Arc::new(move |bytes, took| metrics.synced(bytes, took));
    Wal::open(
        Arc::new(RealVfs),
        dir,
        WalOptions { segment_bytes, on_sync, ..WalOptions::default() },
    )
}
