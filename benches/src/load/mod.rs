//! Runs a single load: connect, prepare, warm up, measure, report.
//!
//! The warm-up is the same load, unrecorded. Operations that began in it are not recorded either.

pub mod args;
mod dial;
mod driver;
pub(crate) mod latency;
pub(crate) mod limits;
pub(crate) mod maintenance;
mod pacer;
pub(crate) mod probe;
mod progress;
pub mod report;
pub(crate) mod scenario;
mod session;
pub(crate) mod unused_flags;
pub(crate) mod usage;
mod wire;
mod worker;
mod workload;

use std::io::{IsTerminal as _, Write as _};

use anyhow::Context as _;
use kijabi_store_flags::StoreFlags;

pub use args::{Bench, Common, Workload};
pub use report::Report;

/// Runs one load and prints its report.
///
/// # Errors
/// If the endpoint cannot be reached, or a request that prepares the load fails.
pub async fn run(bench: Bench) -> anyhow::Result<()> {
    run_as(bench, &StoreFlags::default()).await
}

/// The same with the login and the timeouts of `store`.
pub(crate) async fn run_as(bench: Bench, store: &StoreFlags) -> anyhow::Result<()> {
    unused_flags::warn(bench.workload.name(), |flag| unused_flags::applies(&bench.workload, flag));
    if let Workload::Compare(compare) = bench.workload {
        return crate::interrupt::or_signal(crate::suite::compare::run(&compare)).await;
    }
    if let Workload::Cluster(options) = &bench.workload {
        return crate::cluster::run(options, &bench.common).await;
    }
    let report = crate::interrupt::or_signal(measure_under(&bench, store, "")).await?;
    let text = if bench.common.json {
        serde_json::to_string_pretty(&report).context("report as JSON")? + "\n"
    } else {
        report.table()
    };
    std::io::stdout().write_all(text.as_bytes()).context("cannot write to standard output")
}

/// Runs one load and returns what was measured.
///
/// # Errors
/// As [`run`].
pub async fn measure(bench: &Bench) -> anyhow::Result<Report> {
    measure_under(bench, &StoreFlags::default(), "").await
}

/// The same with `prefix` in front of the keys of puts, reads, transactions and their watches.
pub(crate) async fn measure_under(
    bench: &Bench,
    store: &StoreFlags,
    prefix: &str,
) -> anyhow::Result<Report> {
    let common = &bench.common;
    limits::raise(common.conns)?;
    let session = session::Session::logged_in(common, store).await?;
    let workload = workload::of(&bench.workload, common, prefix);
    let workload = workload.context("this is no single load")?;
    let pids = if common.server_pid.is_empty() {
        usage::local_pids(&common.endpoints)
    } else {
        common.server_pid.clone()
    };
    let meters = usage::Meters::new(pids, common.endpoints.clone());
    let before = meters.read().await;
    workload.prepare(&session).await.context("preparing the load")?;
    meters.settle().await;
    let shown = !common.json && !common.quiet && std::io::stderr().is_terminal();
    let outcome = driver::run(common, &session, &workload, &meters, shown).await?;
    let extra = workload.extra(&before, &outcome.usage);
    Ok(Report::new(bench, outcome, extra))
}
