//! The run of one seed, in a process of its own.

use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Duration;

use kijabi_faults::schedule::Step;
use kijabi_faults::{Load, Outcome};
use kijabi_simulation::{boot, disable_fair_unlocking};
use rand::Rng as _;
use tokio::sync::RwLock;
use tracing_subscriber::filter::Targets;

use crate::cluster::Cluster;
use crate::kernel::{SECOND, with};
use crate::scenario::{Action, Scenario};
use crate::{log, verdict};

/// Runs in the current directory, prints the verdict and exits.
pub fn run(seed: u64, mut schedule: Scenario, shown: Option<Targets>) -> ! {
    log::init(shown);
    boot(seed, schedule.members);
    schedule.steps.insert(0, Action::Step(Step::Settle));
    // A new thread, because this one has drawn real randomness for its hash tables.
    let outcome = std::thread::spawn(move || simulate(seed, &schedule)).join();
    let Outcome { report, leases, .. } = outcome.expect("a panic ends the process");
    if let Some(violation) = report.violations.first() {
        let more: String =
            report.violations[1..].iter().take(4).map(|it| format!("\n  {it}")).collect();
        verdict::fail(violation.rule, &format!("{}{more}", violation.what));
    }
    let (seconds, trace) = with(|kernel| (kernel.now / SECOND, kernel.trace.finish()));
    let text = format!(
        "{seconds} s, {} faults, {} requests, {} events, {leases} leases, {}, trace {trace:016x}",
        report.faults.len(),
        report.requests.0,
        report.watched.1,
        log::summary()
    );
    verdict::finish(true, &text)
}

fn simulate(seed: u64, schedule: &Scenario) -> Outcome {
    disable_fair_unlocking();
    // The members share RocksDB's thread pools, which one hung disk must not use up.
    let mut pools = rocksdb::Env::new().expect("the default environment");
    pools.set_high_priority_background_threads(schedule.members as i32 + 1);
    pools.set_low_priority_background_threads(schedule.members as i32 + 1);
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
    let cluster = Arc::new(RwLock::new(Cluster::start(schedule, workers)));
    runtime.expect("a runtime").block_on(kijabi_faults::run(cluster, load, &schedule.lower().0))
}
