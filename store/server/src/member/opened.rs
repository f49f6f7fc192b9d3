//! What a member finds in its data folder, opened, with Raft running on it.
//!
//! Owns: the order in which files are opened. Must not know: ports and services. A newcomer's trap:
//! Raft speaks to the other members from here on, before anybody can speak to this one.

use std::collections::BTreeMap;
use std::sync::Arc;

use kijabi_base::clock::{self, Instant};
use kijabi_disk::lock::{DataDir, warn_if_exposed};
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::State;
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::wal::{Wal, WalOptions};
use kijabi_machine::{Machine, Settings};

use super::cause::Cause;
use super::folder;
use crate::access::Access;
use crate::cluster::join;
use crate::cluster::remote::Remote;
use crate::config::{Config, ETCD_VERSION};
use crate::crew::RunningCrew;
use crate::files::{Checked, Files, FilesError, Floor};
use crate::hub::Hub;
use crate::identity::{self, Identity};
use crate::integrity::scrub::take_suspicion;
use crate::logging::lines;
use crate::machine_lock::MachineLock;
use crate::metrics::Metrics;
use crate::ports::{PortError, hosts};
use crate::replication::apply_hooks::ApplyHooks;
use crate::replication::consensus::{self, Applier, LogStore, Network, Raft, RaftParts};
use crate::replication::force;
use crate::replication::outcomes::Outcomes;
use crate::replication::peer::connect::{self, Dial, Patience};
use crate::replication::peer::{Activity, Peers, report};
use crate::replication::port::LegacySenders;
use crate::serve;
use crate::tls::ClientTls;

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
    pub(super) machine: Arc<MachineLock>,
    pub(super) applier: Applier,
    pub(super) hub: Arc<Hub>,
    pub(super) hooks: ApplyHooks,
    pub(super) peers: Peers,
    pub(super) legacy: LegacySenders,
    pub(super) remote: Remote,
    pub(super) metrics: Arc<Metrics>,
    /// What Raft's connections share with the rest of the member.
    pub(super) network: Network,
    pub(super) started: Instant,
    /// The cluster begins with this start.
    pub(super) is_new: bool,
    /// It has set its data aside, and has yet to catch up.
    pub(super) is_repairing: bool,
}

/// Opens what is in the data folder and starts Raft on it.
pub(super) async fn open(config: Arc<Config>, data: DataDir) -> Result<Opened, Cause> {
    let files = Files::of(&config);
    let local = connect::local_address(&config);
    lines::starting(&config, files.member.exists(), local);
    warn_if_exposed(&files.wal)?;
    folder::prepare(&config)?;
    folder::check_known(&files)?;
    RealVfs.create_dir(&files.member)?;
    let (dial, patience) = (dial(&config, local)?, Patience::of(&config));
    let remote = Remote::new(0, Arc::clone(&dial), patience);
    let mut identity = join::establish(&files.member, &config, &remote).await?;
    let configured = join::others(&config.initial_members(), &config.name);
    let legacy = LegacySenders { dial: Arc::clone(&dial), configured };
    let dial = report::fence(dial, identity.history);
    let members = if identity.joined { BTreeMap::new() } else { identity::first_members(&config) };
    let metrics =
        Arc::new(Metrics::of(identity.member_id, ETCD_VERSION, &config, &serve::offered::rpcs()));
    let activity = Activity::new(Arc::clone(&metrics));
    let crew = RunningCrew::start("raft");
    let (floor, checked) = check(&config, &files, &metrics)?;
    let (settings, started) = (Settings::default(), clock::now());
    let (home, state, machine) = open_state(&files, settings)?;
    let wal = files.open_log(checked)?;
    if machine.is_member_removed(identity.member_id) {
        return Err(Cause::Removed);
    }
    let hub = Hub::new(machine.revision());
    let machine = Arc::new(MachineLock::new(machine));
    let (applied, term) = (machine.read().applied_index(), machine.read().applied_term());
    let outcomes = Outcomes::new(identity.member_id, term);
    let (feed, counters) = (Arc::clone(&hub), Arc::clone(&metrics));
    let access = Arc::new(Access::new(&config)?);
    access.set_enabled(machine.read().auth().enabled());
    let hooks = ApplyHooks::new(started, feed, applied, outcomes, counters);
    let hooks = hooks.of_member(identity, access);
    let applier = Applier::new(Arc::clone(&machine), state, home, settings, hooks.clone());
    let log = LogStore::new(wal.clone());
    let is_new = !identity.joined && floor.is_none() && applied == 0 && log.last_index().is_none();
    if config.force_new_cluster {
        force::begin_anew(&wal, &applier, &config, &files.member, &mut identity).await?;
    }
    let peers = Peers::new(identity, Arc::clone(&dial), patience, activity, crew.spawner().clone());
    let network =
        Network::new(peers.clone(), Arc::clone(&metrics), log.clone(), config.election_timeout);
    if let Some(floor) = floor {
        network.respect(floor.term, floor.last()).await?;
    }
    let member_id = identity.member_id;
    let parts = RaftParts { member_id, network: network.clone(), log, applier: applier.clone() };
    let raft =
        consensus::start(crew.spawner(), &config, parts, members).await.map_err(|error| {
            // It applies the log, and so reads what no check has read.
            let fault = take_suspicion(&network.condition, &wal, &applier);
            fault.map_or(Cause::from(error), |fault| FilesError::Damaged(fault).into())
        })?;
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
        legacy,
        remote: Remote::new(identity.cluster_id, dial, patience),
        metrics,
        network,
        started,
        is_new,
        is_repairing: floor.is_some(),
    })
}

/// Goes on with a repair if one is under way, and looks at the files before any is changed.
fn check(
    config: &Config,
    files: &Files,
    metrics: &Arc<Metrics>,
) -> Result<(Option<Floor>, Checked), FilesError> {
    if config.force_new_cluster {
        files.check_complete()?;
    }
    let floor = files.resume_repair()?;
    metrics.condition.repairing.set(floor.is_some().into());
    metrics.condition.damaged_copies.set(files.copies()?.len() as i64);
    let (metrics, segment_bytes) = (Arc::clone(metrics), config.wal_file_bytes);
    let on_sync = Arc::new(move |bytes, took| metrics.synced(bytes, took));
    let options = WalOptions { segment_bytes, on_sync, ..WalOptions::default() };
    let checked = files.check(options.clone())?;
    if !config.force_new_cluster {
        files.check_end(&checked)?;
    }
    Ok((floor, files.make_room(checked, options)?))
}

fn open_state(
    files: &Files,
    settings: Settings,
) -> Result<(StateHome, Arc<State>, Machine), FilesError> {
    let (home, state) = StateHome::load(&files.state())?;
    let state = Arc::new(state);
    let machine = Machine::open(Arc::clone(&state) as _, settings)
        .map_err(|error| state.fault_behind(error))?;
    Ok((home, state, machine))
}

/// How other members are reached, from the address `local`.
pub(super) fn dial(config: &Config, local: Option<std::net::IpAddr>) -> Result<Dial, Cause> {
    Ok(connect::dial(peer_tls(config)?, local, config.election_timeout))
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
