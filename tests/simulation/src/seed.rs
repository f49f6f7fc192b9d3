//! The run of one seed, in a process of its own.

use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Duration;

use kijabi_faults::schedule::Step;
use kijabi_faults::{Load, Members as _, Outcome};
use kijabi_simulation::{boot, trap_space_calls};
use rand::RngExt as _;
use tokio::sync::RwLock;
use tracing_subscriber::filter::Targets;

use crate::cluster::Cluster;
use crate::kernel::{SECOND, with};
use crate::scenario::plan::{Op, Plan};
use crate::scenario::{Action, Scenario};
use crate::{log, operations, standby, verdict};

/// Runs in the current directory, prints the verdict and exits.
pub fn run(seed: u64, mut schedule: Scenario, shown: Option<Targets>) -> ! {
    log::init(shown);
    kijabi_store_base::invariant::enable_audits();
    trap_space_calls();
    boot(seed, schedule.members);
    schedule.steps.insert(0, Action::Step(Step::Settle));
    // A new thread, because this one has drawn real randomness for its hash tables.
    let work = std::thread::spawn(move || simulate(seed, &schedule)).join();
    let work = work.expect("a panic ends the process");
    let (seconds, trace) = with(|kernel| (kernel.now / SECOND, kernel.trace.finish()));
    verdict::finish(true, &format!("{seconds} s, {work}, trace {trace:016x}"))
}

/// Says how much was done. A violation ends the process.
fn judge(Outcome { report, leases, .. }: Outcome) -> String {
    if let Some(violation) = report.violations.first() {
        let more: String =
            report.violations[1..].iter().take(4).map(|it| format!("\n  {it}")).collect();
        verdict::fail(violation.rule, &format!("{}{more}", violation.what));
    }
    let (faults, requests, events) = (report.faults.len(), report.requests.0, report.watched.1);
    format!("{faults} faults, {requests} requests, {events} events, {leases} leases")
}

fn simulate(seed: u64, schedule: &Scenario) -> String {
    // The members share RocksDB's thread pools, which hung disks must not use up. A member flushes
    // its state on one thread, and a snapshot that it receives on one for each of five families.
    let threads = 6 * schedule.members as i32;
    let mut pools = rocksdb::Env::new().expect("the default environment");
    pools.set_high_priority_background_threads(threads);
    pools.set_low_priority_background_threads(threads);
    let mut random = kijabi_faults::generator(seed, 11);
    let workers = if random.random_ratio(1, 8) { 2 } else { 1 };
    let load = Load {
        clients: 3,
        pace: Duration::from_millis(if random.random_ratio(1, 32) { 150 } else { 2500 }),
        watchers: random.random_range(2..=3),
        holders: 2,
        probe_period: Duration::from_secs(1),
        ..Load::light(seed)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (runtime, mut cluster) = (runtime.expect("a runtime"), Cluster::new(schedule, workers));
    if let Some(rounds) = schedule.standby_rounds {
        return runtime.block_on(standby::run(seed, rounds, &mut cluster));
    }
    if let Some(plan) = &schedule.operations {
        return runtime.block_on(operations::run(seed, plan, &mut cluster));
    }
    (0..schedule.members).for_each(|member| cluster.launch(member));
    let cluster = Arc::new(RwLock::new(cluster));
    let work =
        judge(runtime.block_on(kijabi_faults::run(cluster.clone(), load, &schedule.lower().0)));
    let work = format!("{work}, {}", log::summary());
    let steps = (0..schedule.members).map(Op::Start).collect();
    let end = Plan { value_bytes: 20, steps, ..Plan::default() };
    runtime.block_on(operations::run(seed, &end, &mut cluster.blocking_write()));
    work
}
