//! Spreads the connections over threads, and takes them through the phases of a run.
//!
//! Each thread has its own runtime and connections, so that no operation crosses threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::anyhow;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::args::Common;
use super::latency::Percentiles;
use super::maintenance::{self, Chore};
use super::progress;
use super::session::Session;
use super::usage::{Meters, Reading};
use super::worker::{Counters, MANY_CONNECTIONS, Phase, Role, Schedule, Slot, Worker};
use super::workload::{Client, Load};

/// How long connections and watches may take to be established.
const SETUP_TIMEOUT: Duration = Duration::from_secs(180);
/// How long operations that are in flight at the end may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// What was measured.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) operations: u64,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
    pub(super) elapsed: Duration,
    pub(super) latency: Percentiles,
    pub(super) used: Reading,
    pub(super) maintenance: Vec<Chore>,
}

/// The workers and their threads.
pub(super) struct WorkerPool {
    phase: watch::Sender<Phase>,
    threads: Vec<JoinHandle<()>>,
    workers: usize,
}

impl WorkerPool {
    /// Connects and opens the watches. Clients are assigned to connections round-robin.
    pub(super) fn start(
        session: &Session,
        clients: Vec<(Role, Box<dyn Client>)>,
        conns: usize,
        threads: usize,
        seed: u64,
        counters: &Arc<Counters>,
    ) -> Self {
        let conns = conns.max(1);
        let mut slots: Vec<Vec<Slot>> = (0..conns).map(|_| Vec::new()).collect();
        let (mut measured, mut watchers) = (0, 0);
        for (number, (role, client)) in clients.into_iter().enumerate() {
            let turn = if role == Role::Measured { &mut measured } else { &mut watchers };
            // Watchers are assigned from the other end, so that a single client has a connection to
            // itself.
            let worker = *turn % conns;
            let worker = if role == Role::Measured { worker } else { conns - 1 - worker };
            *turn += 1;
            let rng = SmallRng::seed_from_u64(seed.wrapping_add((number as u64 + 1) << 20));
            slots[worker].push(Slot::new(client, role, rng));
        }
        let measured = measured.min(conns);
        let (phase, phases) = watch::channel(Phase::Waiting);
        let mut of_thread: Vec<Vec<Worker>> = (0..threads.max(1)).map(|_| Vec::new()).collect();
        let mut workers = 0;
        for (number, slots) in slots.into_iter().enumerate() {
            // A connection without clients is part of the load that was asked for, but takes no
            // turn in the open loop.
            let turns = (number as u64, measured.max(1) as u64);
            let many = conns > MANY_CONNECTIONS;
            let dialer = session.dialer.clone();
            let worker = Worker::new(number, turns, many, dialer, slots, counters.clone());
            of_thread[number % threads.max(1)].push(worker);
            workers += 1;
        }
        let threads =
            of_thread.into_iter().map(|workers| thread(workers, phases.clone())).collect();
        Self { phase, threads, workers }
    }

    /// Moves all workers to this phase.
    pub(super) fn enter(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    /// The number of workers. One without measured clients is drained as soon as the load starts.
    pub(super) fn workers(&self) -> usize {
        self.workers
    }

    /// Stops the workers and joins their threads.
    pub(super) async fn end(self) {
        self.enter(Phase::Ended);
        for thread in self.threads {
            let _ = thread.await;
        }
    }
}

fn thread(workers: Vec<Worker>, phases: watch::Receiver<Phase>) -> JoinHandle<()> {
    tasks::blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime of one thread needs no more than a few files");
        runtime.block_on(async move {
            let running: Vec<_> = workers
                .into_iter()
                .map(|worker| tasks::spawn("connection", worker.run(phases.clone())))
                .collect();
            for worker in running {
                let _ = worker.await;
            }
        });
    })
}

/// Runs a load: warms up, measures, and waits for what is in flight.
pub(super) async fn run(
    common: &Common,
    session: &Session,
    load: &Arc<dyn Load>,
    meters: &Meters,
    show_progress: bool,
) -> anyhow::Result<Outcome> {
    let counters = Arc::new(Counters::new(session.budget.clone()));
    let mut clients = load.watchers();
    for number in 0..common.clients {
        clients.extend(load.client(number).map(|client| (Role::Measured, client)));
    }
    let pool =
        WorkerPool::start(session, clients, common.conns, common.threads(), common.seed, &counters);
    wait_until_ready(&pool, &counters, load).await?;
    let started = clock::now();
    let measure_from = started + common.warm_up;
    let until = measure_from + common.duration;
    let interval = common.rate.map(|rate| 1.0 / rate.max(f64::MIN_POSITIVE));
    let schedule = Schedule { started, measure_from, until: Some(until), interval };
    pool.enter(Phase::Running(schedule));
    let _ = tokio::time::timeout_at(measure_from, session.budget.spent()).await;
    session.budget.check()?;
    let ended = Shutdown::new();
    if show_progress {
        progress::show(common.duration, counters.clone(), ended.clone());
    }
    load.on_measurement_start();
    let before = meters.read().await;
    let maintenance = common.maintenance.then(|| {
        let maintenance = maintenance::all(session.clone(), common.duration);
        tasks::spawn("maintenance", maintenance)
    });
    let _ = tokio::time::timeout_at(until, session.budget.spent()).await;
    let elapsed = measure_from.elapsed().min(common.duration);
    if let Err(reason) = session.budget.check() {
        eprintln!("warning: stopped after {:.1} s, because {reason}", elapsed.as_secs_f64());
        // Without an interval, what is overdue is not sent any more.
        let until = Some(measure_from + elapsed);
        pool.enter(Phase::Running(Schedule { until, interval: None, ..schedule }));
    }
    load.on_deadline();
    let used = meters.read().await.since(&before);
    let operations = counters.done.load(Ordering::Relaxed);
    ended.trigger();
    let drained = async {
        while counters.drained.load(Ordering::Relaxed) < pool.workers() {
            let _ =
                tokio::time::timeout(Duration::from_millis(50), counters.changed.notified()).await;
        }
    };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
    let maintenance = match maintenance {
        Some(maintenance) => maintenance.await??,
        None => Vec::new(),
    };
    load.drain().await;
    pool.end().await;
    let first_error = counters.first_error.lock().clone();
    // In an open loop, an operation that was due in time counts even if its response came later.
    let operations =
        if interval.is_some() { counters.done.load(Ordering::Relaxed) } else { operations };
    Ok(Outcome {
        operations,
        errors: counters.errors.load(Ordering::Relaxed),
        first_error,
        elapsed,
        latency: counters.latencies.percentiles(),
        used,
        maintenance,
    })
}

/// Waits until all connections and watches are established.
async fn wait_until_ready(
    pool: &WorkerPool,
    counters: &Counters,
    load: &Arc<dyn Load>,
) -> anyhow::Result<()> {
    let ready = async {
        while counters.connected.load(Ordering::Relaxed) < pool.workers || !load.ready() {
            if let Some(reason) = counters.first_error.lock().clone() {
                return Err(anyhow!(reason));
            }
            let _ =
                tokio::time::timeout(Duration::from_millis(20), counters.changed.notified()).await;
        }
        Ok(())
    };
    tokio::time::timeout(SETUP_TIMEOUT, ready)
        .await
        .unwrap_or_else(|_| Err(anyhow!("connections and watches do not stand in time")))
}
