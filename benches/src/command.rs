//! The whole command line of `kijabi bench`: the suite, and the single loads.

use clap::{Args, Subcommand};
use kijabi_store_flags::StoreFlags;

use crate::load::args::Shared;
use crate::load::{self, Bench, Workload, unused_flags};
use crate::{cluster, interrupt, suite};

/// Measure Kijabi, etcd and Kubernetes.
#[derive(Args, Clone, Debug)]
pub struct Line {
    #[command(flatten, next_help_heading = "Options of single loads")]
    shared: Shared,
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Measure store, cluster, ingress and DNS beside their peers, and write a report.
    Suite(suite::Options),
    /// Compare two results of the suite. Fails if a figure is worse by more than the noise.
    Diff(suite::Diff),
    #[command(flatten)]
    Load(Workload),
}

impl Line {
    /// Runs the command and prints its report.
    ///
    /// # Errors
    /// If Kijabi cannot be measured, the run is interrupted, or `diff` finds a figure worse.
    pub async fn run(self) -> anyhow::Result<()> {
        self.run_boxed().await
    }

    /// Boxed, so that the work is compiled in this crate and with its optimisation, not in each caller's.
    fn run_boxed(self) -> futures::future::LocalBoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.run_here())
    }

    async fn run_here(self) -> anyhow::Result<()> {
        let Shared { common, store } = self.shared;
        match self.command {
            Command::Suite(options) => suite::run(&options, &common, &store).await,
            Command::Diff(files) => files.run(&common),
            Command::Load(workload) => run_workload(Bench { common, workload }, &store).await,
        }
    }
}

pub(crate) async fn run_workload(bench: Bench, store: &StoreFlags) -> anyhow::Result<()> {
    unused_flags::warn(bench.workload.name(), |flag| unused_flags::applies(&bench.workload, flag));
    match &bench.workload {
        Workload::Compare(compare) => interrupt::or_signal(suite::sweeps::compare(compare)).await,
        Workload::Cluster(options) => cluster::run(options, &bench.common).await,
        _ => load::run_single(&bench, store).await,
    }
}
