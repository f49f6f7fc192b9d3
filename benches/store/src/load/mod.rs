//! Runs a single load: connect, prepare, warm up, measure, report.
//!
//! The warm-up is the same load, unrecorded.

pub mod args;
mod budget;
mod dial;
mod driver;
pub(crate) mod guest;
pub mod latency;
pub mod limits;
pub(crate) mod maintenance;
mod pacer;
pub(crate) mod probe;
mod progress;
pub mod report;
pub mod scenario;
mod session;
pub mod unused_flags;
pub mod usage;
mod wire;
mod worker;
mod workload;

use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;

use anyhow::Context as _;
use kijabi_store_client::StoreFlags;

use self::budget::Budget;
use self::guest::Guest;
pub use args::{Bench, Common, Workload};
pub use report::Report;

/// Runs a load with the credentials and timeouts of `store`, and prints its report.
pub(crate) async fn run_single(bench: &Bench, store: &StoreFlags) -> anyhow::Result<()> {
    unused_flags::warn(bench.workload.name(), |flag| unused_flags::applies(&bench.workload, flag));
    let common = &bench.common;
    if only_reads(bench) {
        return print(&measure_as(bench, store, None).await?, common.json);
    }
    let guest = crate::interrupt::or_signal(Guest::enter(common, store)).await?;
    if !common.json && !common.quiet {
        eprintln!("measuring {}, with keys under {}", common.endpoints.join(","), guest.prefix);
    }
    let measured = crate::interrupt::or_signal(measure_as(bench, store, Some(&guest))).await;
    let printed = measured.and_then(|report| print(&report, common.json));
    guest.leave(common, store, printed).await
}

fn only_reads(bench: &Bench) -> bool {
    matches!(&bench.workload, Workload::Range(args) if args.filled)
}

fn print(report: &Report, as_json: bool) -> anyhow::Result<()> {
    let text = if as_json {
        serde_json::to_string_pretty(report).context("report as JSON")? + "\n"
    } else {
        report.table()
    };
    std::io::stdout().write_all(text.as_bytes()).context("cannot write to standard output")
}

/// Runs one load and returns what was measured.
///
/// # Errors
/// If the endpoint cannot be reached, or a request that prepares the load fails.
pub async fn measure(bench: &Bench) -> anyhow::Result<Report> {
    let store = StoreFlags::default();
    if only_reads(bench) {
        return measure_as(bench, &store, None).await;
    }
    let guest = Guest::enter(&bench.common, &store).await?;
    let measured = measure_as(bench, &store, Some(&guest)).await;
    guest.leave(&bench.common, &store, measured).await
}

/// Runs one load. One that writes needs `guest`, unless the caller will throw the store away.
pub(crate) async fn measure_as(
    bench: &Bench,
    store: &StoreFlags,
    guest: Option<&Guest>,
) -> anyhow::Result<Report> {
    let common = &bench.common;
    limits::raise(common.conns)?;
    let mut session = session::Session::logged_in(common, store).await?;
    let workload = workload::of(&bench.workload, common, guest);
    let pids = if common.server_pid.is_empty() {
        usage::local_pids(&common.endpoints)
    } else {
        common.server_pid.clone()
    };
    let meters = usage::Meters::new(pids.clone(), &session.dialer);
    if guest.is_some() {
        session.budget = Arc::new(Budget::of(&session, &meters).await);
    }
    let measuring = async {
        let before = meters.read().await;
        workload.prepare(&session).await.context("preparing the load")?;
        usage::settle(&pids).await;
        let shown = !common.json && !common.quiet && std::io::stderr().is_terminal();
        let outcome = driver::run(common, &session, &workload, &meters, shown).await?;
        let extra = workload.extra(&before.usage, &outcome.used.usage);
        Ok(Report::new(bench, outcome, extra))
    };
    tokio::select! {
        measured = measuring => measured,
        never = session.budget.follow(&session), if guest.is_some() => match never {},
    }
}
