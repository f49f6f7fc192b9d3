//! The whole command line of `kijabi bench`: the suite, and the single loads.

use clap::{Args, Subcommand};

use crate::load::{self, Bench, Common, Workload};
use crate::suite;

/// Measure Kijabi, etcd and Kubernetes.
#[derive(Args, Clone, Debug)]
pub struct Line {
    #[command(flatten, next_help_heading = "Options of single loads")]
    common: Common,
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
        match self.command {
            Command::Suite(options) => suite::run(&options, &self.common).await,
            Command::Diff(files) => files.run(&self.common),
            Command::Load(workload) => load::run(Bench { common: self.common, workload }).await,
        }
    }
}
