//! Wires up and starts the components between Raft and the gRPC services.
//!
//! They complete in-flight requests, so they stop after the servers.

use std::sync::Arc;

use kijabi_common::panics::Panic;
use kijabi_common::supervisor;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_disk::wal::Wal;
use tokio::sync::{mpsc, watch};

use super::open::OpenedMember;
use super::running::Components;
use crate::base::fatal::Fatal;
use crate::base::raft_status::RaftStatus;
use crate::cluster::{self, Cluster};
use crate::hub::Hub;
use crate::maintenance::background::{self, DatabaseSize};
use crate::maintenance::integrity::{CorruptionCheck, scrub};
use crate::maintenance::lessor;
use crate::maintenance::{space, watchdog};
use crate::member::repair;
use crate::replication::consensus::{self, Applier, LogStore, StatusListener};
use crate::replication::failure_detector::FailureDetector;
use crate::replication::node::Node;
use crate::replication::peer::{AppendStreams, LeaderContact};
use crate::replication::peer_service::{Claim, PeerService, PeerServiceParts};
use crate::replication::propose::{self, Proposer};
use crate::replication::read_index::{self, ReadBarrier};
use crate::replication::read_quorum::ReadQuorum;
use crate::replication::router::Router;
use crate::replication::transfer;
use crate::store::{Store, StoreParts};
use crate::telemetry::logging::lines;
use crate::telemetry::metrics::Metrics;

/// The services' dependencies.
pub(super) struct Core {
    pub(super) store: Store,
    pub(super) hub: Arc<Hub>,
    pub(super) applier: Applier,
    pub(super) size: DatabaseSize,
    pub(super) peer_service: PeerService,
    pub(super) cluster: Cluster,
    pub(super) metrics: Arc<Metrics>,
}

// === impl Core ===

impl Core {
    /// Starts everything between Raft and the services. A panic in any of it stops the member, which
    /// would otherwise serve without, for example, expiring leases.
    pub(super) fn run(
        opened: OpenedMember,
        claims: mpsc::Sender<Claim>,
        shutdown: &Shutdown,
        fatal: &Fatal,
    ) -> (Components, Self) {
        let (stopping, owner) = (shutdown.clone(), fatal.clone());
        let on_panic = move |panic: &Panic| {
            if !stopping.is_triggered() {
                owner.stop(panic.to_string());
            }
        };
        supervisor::adopt(on_panic, || Self::start(opened, claims, shutdown, fatal))
    }

    fn start(
        opened: OpenedMember,
        claims: mpsc::Sender<Claim>,
        shutdown: &Shutdown,
        fatal: &Fatal,
    ) -> (Components, Self) {
        let (stop_tasks, peer_stop, contact) =
            (Shutdown::new(), Shutdown::new(), LeaderContact::default());
        let (store, size, read_quorum) = run_store(&opened, &contact, shutdown, &stop_tasks, fatal);
        run_monitors(&opened, &store, &stop_tasks, fatal);
        let OpenedMember {
            data, wal, raft, task_group, applier, hub, peers, metrics, network, ..
        } = opened;
        let cluster =
            Cluster::new(store.clone(), raft.clone(), opened.remote, peers, opened.is_new);
        let saved_peer_urls =
            repair::repair_peers(store.config()).map(|it| it.urls).unwrap_or_default();
        cluster::run(&cluster, saved_peer_urls, opened.changes, &stop_tasks, fatal);
        let streams = AppendStreams::default();
        let failure_detector = FailureDetector::new(
            store.router().clone(),
            network.clone(),
            streams.clone(),
            store.config().election_timeout,
        );
        tasks::spawn_until("demise", stop_tasks.clone(), failure_detector.clone().run());
        let peers = PeerService::new(PeerServiceParts {
            log: LogStore::new(wal.clone()),
            applier: applier.clone(),
            commit_waiters: network.commit_waiters,
            rollbacks: network.rollbacks,
            retention: network.retention,
            vote_guard: network.vote_guard,
            node: store.node().clone(),
            read_quorum,
            claims,
            lessor: Box::new(store.clone()),
            contact,
            streams,
            failure_detector,
            fatal: fatal.clone(),
            stop: peer_stop.clone(),
            metrics: Arc::clone(&metrics),
        });
        let parts = Components {
            raft,
            task_group,
            store: store.clone(),
            wal,
            applier: applier.clone(),
            servers: Vec::new(),
            peer_servers: Vec::new(),
            peer_stop,
            stop_tasks,
            _data: data,
        };
        (parts, Self { store, hub, applier, size, peer_service: peers, cluster, metrics })
    }
}

/// Starts the proposer, the read barrier, lease renewals and the background tasks.
fn run_store(
    opened: &OpenedMember,
    contact: &LeaderContact,
    shutdown: &Shutdown,
    stop: &Shutdown,
    fatal: &Fatal,
) -> (Store, DatabaseSize, ReadQuorum) {
    let OpenedMember { config, identity, raft, machine, applier, hooks, hub, metrics, .. } = opened;
    let (proposals, proposal_queue) = propose::queue();
    let (barriers, barrier_queue) = read_index::queue();
    let (renewals, renewal_queue) = lessor::queue();
    let raft_status = watch::Sender::new(RaftStatus::default());
    let compacted = watch::Sender::new(machine.read().compaction_finished());
    let (proposer, barrier) = proposer_and_barrier(opened, &raft_status);
    let node = Node {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        router: proposer.router.clone(),
        machine: Arc::clone(machine),
        raft_status: raft_status.subscribe(),
        health: opened.network.health.clone(),
        space: opened.network.space.clone(),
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
        proposer: proposer.clone(),
        metrics: Arc::clone(metrics),
        auth: hooks.auth(),
        shutdown: shutdown.clone(),
    });
    // These run in Raft's task group: each write or read passes through them in sequence.
    let task_group = opened.task_group.spawner();
    let proposing = propose::run(proposal_queue, proposer, task_group.clone());
    task_group.spawn_until(stop.clone(), fatal.clone().guard("proposer", proposing));
    let read_quorum = barrier.quorum.clone();
    let reading = read_index::run(barrier_queue, barrier);
    task_group.spawn_until(stop.clone(), fatal.clone().guard("read barrier", reading));
    let renewing = lessor::renew(renewal_queue, store.clone());
    tasks::spawn_until("lease-renewals", stop.clone(), renewing);
    let liveness = consensus::LeaderLiveness {
        contact: contact.clone(),
        timeout: config.election_timeout,
        interval: config.heartbeat_interval,
        is_suspended: store.watch_suspended(),
    };
    let metrics = Arc::clone(metrics);
    let listener = StatusEffects { store: store.clone(), metrics, wal: opened.wal.clone() };
    let observer = consensus::observe(
        raft.clone(),
        opened.changes.clone(),
        liveness,
        raft_status,
        listener,
        fatal.clone(),
    );
    tasks::spawn_until("standing", stop.clone(), observer);
    tasks::spawn_until("watch-fan-out", stop.clone(), Arc::clone(hub).run_fan_out());
    tasks::spawn_until("watch-crowds", stop.clone(), Arc::clone(hub).run_crowds());
    let size = run_housekeeping(opened, stop);
    background::spawn_all(stop, &store, applier, hooks.compaction(), compacted, fatal.clone());
    (store, size, read_quorum)
}

/// Starts database size measurement, log compaction and cache eviction.
fn run_housekeeping(opened: &OpenedMember, stop_tasks: &Shutdown) -> DatabaseSize {
    let OpenedMember { config, raft, applier, hooks, hub, metrics, .. } = opened;
    let size = DatabaseSize::new(hooks.written_bytes(), Arc::clone(metrics));
    size.measure(applier);
    let measuring = size.clone().measure_periodically(applier.clone());
    tasks::spawn_until("database-size", stop_tasks.clone(), measuring);
    let (wal, retention) = (opened.wal.clone(), opened.network.retention.clone());
    let compactor =
        consensus::purge::Compactor::new(config, wal, opened.network.space.clone(), retention);
    let purging = compactor.run(raft.clone(), applier.watch_snapshots());
    tasks::spawn_until("purge", stop_tasks.clone(), purging);
    let evicting = background::evict_caches(Arc::clone(hub), opened.wal.clone(), applier.clone());
    tasks::spawn_until("memory", stop_tasks.clone(), evicting);
    size
}

/// Starts the tasks that detect a failure of the leader, the quorum or the disk.
fn run_monitors(opened: &OpenedMember, store: &Store, stop_tasks: &Shutdown, fatal: &Fatal) {
    let OpenedMember { config, raft, network, wal, applier, .. } = opened;
    let (shared, vote_guard) = (network.clone(), network.vote_guard.clone());
    let is_eligible = move || shared.may_campaign();
    let timer = consensus::election::run(raft.clone(), vote_guard, config.pre_vote, is_eligible);
    tasks::spawn_until("election-timer", stop_tasks.clone(), timer);
    let history_check = super::history_check::watch(
        store.clone(),
        Arc::clone(&opened.unfenced_dial),
        fatal.clone(),
    );
    tasks::spawn_until("history", stop_tasks.clone(), history_check);
    tasks::spawn_until(
        "check-quorum",
        stop_tasks.clone(),
        transfer::check_quorum(store.node().clone()),
    );
    let corruption_check = CorruptionCheck { store: store.clone(), router: store.router().clone() };
    tasks::spawn_until("integrity", stop_tasks.clone(), corruption_check.run());
    let watching = watchdog::run(store.clone(), wal.clone(), applier.clone());
    tasks::spawn_until("watchdog", stop_tasks.clone(), watching);
    let owning = space::run(store.clone(), wal.clone(), applier.clone());
    tasks::spawn_until("disk-space", stop_tasks.clone(), owning);
    let scrubbing =
        scrub::run(store.clone(), wal.clone(), applier.clone(), network.retention.clone());
    tasks::spawn_until("scrub", stop_tasks.clone(), scrubbing);
    tasks::spawn_until(
        "repair",
        stop_tasks.clone(),
        repair::schedule(store.clone(), fatal.clone()),
    );
}

/// Builds the paths of writes and linearizable reads to the leader.
fn proposer_and_barrier(
    opened: &OpenedMember,
    raft_status: &watch::Sender<RaftStatus>,
) -> (Proposer, ReadBarrier) {
    let router = Router::new(opened.raft.clone(), opened.peers.clone());
    let request_timeout = opened.config.request_timeout();
    let proposer = Proposer {
        member_id: opened.identity.member_id,
        router: router.clone(),
        pending: opened.hooks.pending_proposals().clone(),
        raft_status: raft_status.subscribe(),
        request_timeout,
        space: opened.network.space.clone(),
        applier: opened.applier.clone(),
        metrics: Arc::clone(&opened.metrics),
    };
    let barrier = ReadBarrier {
        member_id: opened.identity.member_id,
        quorum: ReadQuorum::new(opened.identity.member_id, router.clone(), opened.network.clone()),
        router,
        raft_status: raft_status.subscribe(),
        applied: opened.hooks.watch_applied(),
        timeout: request_timeout,
        metrics: Arc::clone(&opened.metrics),
    };
    (proposer, barrier)
}

/// Updates metrics, leases and the WAL when the Raft status changes.
struct StatusEffects {
    store: Store,
    metrics: Arc<Metrics>,
    wal: Wal,
}

impl StatusListener for StatusEffects {
    fn changed(&self, before: RaftStatus, now: RaftStatus) {
        let member_id = self.store.member_id();
        self.metrics.update_raft_status(before, now, member_id);
        if before.leader != now.leader {
            lines::leader_changed(member_id, (before.leader, now.leader), now.term);
        }
    }

    /// The leader is the primary lessor.
    fn leadership_changed(&self, is_leader: bool) {
        let extend_ms = self.store.config().election_timeout.as_millis() as u64;
        let now_ms = self.store.now_ms();
        let mut machine = self.store.node().machine.write();
        if is_leader {
            machine.leases_promote(now_ms, extend_ms);
        } else {
            machine.leases_demote();
        }
    }

    fn replication_changed(&self, is_replicating: bool) {
        self.wal.set_replicates(is_replicating);
    }
}
