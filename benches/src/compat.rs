//! Entry points that are kept for callers of earlier releases. Kijabi itself uses `Line::run`.

use kijabi_store_flags::StoreFlags;

use crate::compare::Compare;
use crate::load::Bench;

/// Runs one load and prints its report.
#[doc(hidden)]
pub async fn run_load(bench: Bench) -> anyhow::Result<()> {
    crate::command::run_workload(bench, &StoreFlags::default()).await
}

/// Runs the whole comparison and writes `report.md` and its charts.
#[doc(hidden)]
pub async fn run_compare(args: Compare) -> anyhow::Result<()> {
    // Callers may spawn this future, but the suite's is not `Send`. Dropping `_alive` cancels it.
    let (_alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let thread = kijabi_common::tasks::blocking(move || {
        tokio::runtime::Handle::current().block_on(async {
            tokio::select! {
                result = crate::suite::sweeps::compare(&args) => result,
                _ = dropped => Ok(()),
            }
        })
    });
    thread.await?
}
