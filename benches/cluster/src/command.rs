//! The whole command line of `kijabi bench`: the store's commands, and `cluster`.

use clap::{Args, Subcommand};
use kijabi_store_bench::command as store;
use kijabi_store_bench::load::args::Shared;

use crate::cluster;
use crate::sections::Sections;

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
    #[command(flatten)]
    Shared(Box<store::Command>),
    /// Roll out a Deployment on hollow nodes and report throughput and the cost of each role.
    Cluster(Box<cluster::Options>),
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
        match self.command {
            Command::Shared(command) => command.run(self.shared, Some(&Sections)),
            Command::Cluster(options) => Box::pin(async move {
                options.warn_of_unused_flags();
                cluster::run(&options, &self.shared.common).await
            }),
        }
    }
}
