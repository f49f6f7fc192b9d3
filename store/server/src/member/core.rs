//! What runs between Raft and the services.
//!
//! Owns: starting it, and how its parts know each other. Must not know: files and ports. A newcomer's
//! trap: what runs here serves clients that still wait, so it ends after the servers do.

use std::sync::Arc;

use kijabi_base::panics::Panic;
use kijabi_base::supervisor;
use kijabi_base::tasks::{self, Shutdown};
use kijabi_disk::wal::Wal;
use tokio::sync::watch;

use super::opened::Opened;
use super::running::Parts;
use crate::cluster::{self, Cluster};
use crate::drivers::{self, DatabaseSize};
use crate::fatal::Fatal;
use crate::files::Files;
use crate::hub::Hub;
use crate::integrity::{Comparison, scrub};
use crate::leases;
use crate::logging::lines;
use crate::metrics::Metrics;
use crate::repair;
use crate::replication::barrier::{self, Barrier};
use crate::replication::consensus::{self, Applier, Follow, LogStore};
use crate::replication::demise::Demise;
use crate::replication::node::Node;
use crate::replication::peer::{Contact, Streams};
use crate::replication::port::{PeerPort, PeerPortParts};
use crate::replication::propose::{self, Carrier};
use crate::replication::route::Route;
use crate::replication::transfer;
use crate::standing::Standing;
use crate::store::{Store, StoreParts};
use crate::watchdog;

/// What the services need.
pub(super) struct Core {
    pub(super) store: Store,
    pub(super) hub: Arc<Hub>,
    pub(super) applier: Applier,
    pub(super) size: DatabaseSize,
    pub(super) peers: PeerPort,
    pub(super) cluster: Cluster,
    pub(super) metrics: Arc<Metrics>,
}

// === impl Core ===

impl Core {
    /// Starts everything between Raft and the services. A panic in any of it stops the member, which
    /// would otherwise serve without, for example, expiring leases.
    pub(super) fn run(opened: Opened, shutdown: &Shutdown, fatal: &Fatal) -> (Parts, Self) {
        let (stopping, owner) = (shutdown.clone(), fatal.clone());
        let on_panic = move |panic: &Panic| {
            if !stopping.is_triggered() {
                owner.stop(panic.to_string());
            }
        };
        supervisor::adopt(on_panic, || Self::start(opened, shutdown, fatal))
    }

    fn start(opened: Opened, shutdown: &Shutdown, fatal: &Fatal) -> (Parts, Self) {
        let (halt, peer_stop, contact) = (Shutdown::new(), Shutdown::new(), Contact::default());
        let (store, size) = run_store(&opened, &contact, shutdown, &halt, fatal);
        run_monitors(&opened, &store, &halt, fatal);
        let Opened {
            data,
            wal,
            raft,
            crew,
            applier,
            hub,
            peers,
            legacy,
            remote,
            metrics,
            network,
            is_new,
            changes,
            ..
        } = opened;
        let comparison = Comparison { store: store.clone(), route: store.route().clone() };
        tasks::spawn_until("integrity", halt.clone(), comparison.run());
        let cluster = Cluster::new(store.clone(), raft.clone(), remote, peers, is_new);
        let remembered = repair::contacts(store.config()).map(|it| it.urls).unwrap_or_default();
        cluster::run(&cluster, remembered, changes, &halt, fatal);
        let streams = Streams::default();
        let demise = Demise::new(
            store.route().clone(),
            network.clone(),
            streams.clone(),
            store.config().election_timeout,
        );
        tasks::spawn_until("demise", halt.clone(), demise.clone().watch());
        let peers = PeerPort::new(PeerPortParts {
            log: LogStore::new(wal.clone()),
            applier: applier.clone(),
            awaited: network.awaited,
            rollbacks: network.rollbacks,
            precedence: network.precedence,
            node: store.node().clone(),
            legacy,
            integrity: store.integrity().clone(),
            lessor: Box::new(store.clone()),
            contact,
            streams,
            demise,
            fatal: fatal.clone(),
            stop: peer_stop.clone(),
            metrics: Arc::clone(&metrics),
        });
        let parts = Parts {
            raft,
            crew,
            store: store.clone(),
            wal,
            applier: applier.clone(),
            servers: Vec::new(),
            peer_servers: Vec::new(),
            peer_stop,
            halt,
            _data: data,
        };
        (parts, Self { store, hub, applier, size, peers, cluster, metrics })
    }
}

/// Starts the store: the way of proposals, renewals and reads, and what the member does by itself.
fn run_store(
    opened: &Opened,
    contact: &Contact,
    shutdown: &Shutdown,
    halt: &Shutdown,
    fatal: &Fatal,
) -> (Store, DatabaseSize) {
    let Opened { config, identity, raft, machine, applier, hooks, hub, metrics, .. } = opened;
    let (proposals, proposal_queue) = propose::queue();
    let (barriers, barrier_queue) = barrier::queue();
    let (renewals, renewal_queue) = leases::queue();
    let standing = watch::Sender::new(Standing::default());
    let compacted = watch::Sender::new(machine.read().compaction_finished());
    let (carrier, barrier) = ways(opened, &standing);
    let node = Node {
        identity: *identity,
        route: carrier.route.clone(),
        machine: Arc::clone(machine),
        standing: standing.subscribe(),
        condition: opened.network.condition.clone(),
        election_timeout: config.election_timeout,
    };
    let store = Store::new(StoreParts {
        config: Arc::clone(config),
        node,
        proposals,
        barriers,
        renewals,
        applied: hooks.watch_applied(),
        compacted: compacted.subscribe(),
        started: opened.started,
        carrier: carrier.clone(),
        metrics: Arc::clone(metrics),
        access: hooks.access(),
        shutdown: shutdown.clone(),
    });
    // They run with Raft: there is one of them for each write or read, and nothing beside.
    let crew = opened.crew.spawner();
    let proposing = propose::run(proposal_queue, carrier, crew.clone());
    crew.spawn_until(halt.clone(), fatal.clone().guard("proposer", proposing));
    let reading = barrier::run(barrier_queue, barrier);
    crew.spawn_until(halt.clone(), fatal.clone().guard("read barrier", reading));
    let renewing = leases::renew(renewal_queue, store.clone());
    tasks::spawn_until("lease-renewals", halt.clone(), renewing);
    let liveness = consensus::Liveness {
        contact: contact.clone(),
        limit: config.election_timeout,
        interval: config.heartbeat_interval,
    };
    let follow = Consequences {
        store: store.clone(),
        metrics: Arc::clone(metrics),
        wal: opened.wal.clone(),
    };
    let observing = consensus::observe(
        raft.clone(),
        opened.changes.clone(),
        liveness,
        standing,
        follow,
        fatal.clone(),
    );
    tasks::spawn_until("standing", halt.clone(), observing);
    tasks::spawn_until("watch-fan-out", halt.clone(), Arc::clone(hub).keep_telling());
    let size = run_housekeeping(opened, halt);
    drivers::spawn_all(halt, &store, applier, hooks.compaction(), compacted, fatal.clone());
    (store, size)
}

/// Starts what measures the database and bounds the log and the memory.
fn run_housekeeping(opened: &Opened, halt: &Shutdown) -> DatabaseSize {
    let Opened { config, raft, applier, hooks, hub, metrics, .. } = opened;
    let size = DatabaseSize::new(hooks.written_bytes(), Arc::clone(metrics));
    size.measure(applier);
    let measuring = size.clone().keep_measuring(applier.clone());
    tasks::spawn_until("database-size", halt.clone(), measuring);
    let (wal, retention) = (opened.wal.clone(), opened.network.retention.clone());
    let compactor = consensus::purge::Compactor::new(config, wal, Files::of(config).wal, retention);
    let purging = compactor.run(raft.clone(), applier.watch_snapshots());
    tasks::spawn_until("purge", halt.clone(), purging);
    let forgetting = drivers::forget_unused(Arc::clone(hub), opened.wal.clone(), applier.clone());
    tasks::spawn_until("memory", halt.clone(), forgetting);
    size
}

/// Starts what notices a failure of the leader, of the quorum or of the disk.
fn run_monitors(opened: &Opened, store: &Store, halt: &Shutdown, fatal: &Fatal) {
    let Opened { config, raft, network, wal, applier, .. } = opened;
    let (shared, precedence) = (network.clone(), network.precedence.clone());
    let is_fit = move || shared.may_lead();
    let timer = consensus::election::run(raft.clone(), precedence, config.pre_vote, is_fit);
    tasks::spawn_until("election-timer", halt.clone(), timer);
    let outvoted =
        super::history::watch(store.clone(), Arc::clone(&opened.legacy.dial), fatal.clone());
    tasks::spawn_until("history", halt.clone(), outvoted);
    tasks::spawn_until("check-quorum", halt.clone(), transfer::check_quorum(store.node().clone()));
    let watching = watchdog::run(store.clone(), wal.clone(), applier.clone());
    tasks::spawn_until("watchdog", halt.clone(), watching);
    let scrubbing =
        scrub::run(store.clone(), wal.clone(), applier.clone(), network.retention.clone());
    tasks::spawn_until("scrub", halt.clone(), scrubbing);
    tasks::spawn_until("repair", halt.clone(), repair::schedule(store.clone(), fatal.clone()));
}

/// The ways of writes and reads to the leader, wherever it is.
fn ways(opened: &Opened, standing: &watch::Sender<Standing>) -> (Carrier, Barrier) {
    let route = Route::new(opened.raft.clone(), opened.peers.clone());
    let patience = opened.config.request_timeout();
    let carrier = Carrier {
        member_id: opened.identity.member_id,
        route: route.clone(),
        outcomes: opened.hooks.outcomes().clone(),
        standing: standing.subscribe(),
        patience,
        metrics: Arc::clone(&opened.metrics),
    };
    let barrier = Barrier {
        member_id: opened.identity.member_id,
        route,
        standing: standing.subscribe(),
        applied: opened.hooks.watch_applied(),
        patience,
        metrics: Arc::clone(&opened.metrics),
    };
    (carrier, barrier)
}

/// What follows from how this member stands.
struct Consequences {
    store: Store,
    metrics: Arc<Metrics>,
    wal: Wal,
}

impl Follow for Consequences {
    fn changed(&self, before: Standing, now: Standing) {
        let member_id = self.store.member_id();
        self.metrics.standing(before, now, member_id);
        if before.leader != now.leader {
            lines::leader(member_id, (before.leader, now.leader), now.term);
        }
    }

    /// The leases' time is kept by the leader.
    fn led(&self, leads: bool) {
        let extend_ms = self.store.config().election_timeout.as_millis() as u64;
        let now_ms = self.store.now_ms();
        let mut machine = self.store.machine().write();
        if leads {
            machine.leases_promote(now_ms, extend_ms);
        } else {
            machine.leases_demote();
        }
    }

    fn replicates(&self, replicates: bool) {
        self.wal.set_replicates(replicates);
    }
}
