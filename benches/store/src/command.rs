//! The store's commands of `kijabi bench`: the suite, and the single loads.

use clap::{Args, Subcommand};
use futures::future::LocalBoxFuture;

use crate::compare::Compare;
use crate::load::args::Shared;
use crate::load::{self, Bench, Workload, unused_flags};
use crate::suite::Kubernetes;
use crate::{interrupt, suite};

/// `bench` of a program without Kubernetes.
#[derive(Args, Clone, Debug)]
#[command(mut_subcommand("suite", suite::without_kubernetes))]
pub struct Line {
    #[command(flatten, next_help_heading = "Options of single loads")]
    shared: Shared,
    #[command(subcommand)]
    command: Command,
}

/// The commands that need no Kubernetes.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Measure puts, gets and watches beside an etcd, or of two running stores; takes a few minutes.
    Store(suite::StoreAlone),
    /// Measure store, cluster, ingress and DNS beside their peers, and write a report.
    Suite(suite::Options),
    /// Compare two results of the suite. Fails if a figure is worse by more than the noise.
    Diff(suite::Diff),
    #[command(flatten)]
    #[expect(missing_docs, reason = "clap takes no comment on a flattened variant")]
    Load(Workload),
    /// Run the loads on an etcd and on our store in turns, and write a report.
    Compare(Box<Compare>),
}

impl Line {
    /// Runs the command and prints its report.
    pub async fn run(self) -> anyhow::Result<()> {
        self.command.run(self.shared, None).await
    }
}

impl Command {
    /// Boxed, so that the work is compiled in this crate and with its optimisation, not in each caller's.
    pub fn run(
        self,
        shared: Shared,
        kubernetes: Option<&'static dyn Kubernetes>,
    ) -> LocalBoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            let Shared { common, store } = shared;
            match self {
                Self::Store(options) => options.run(&common, &store).await,
                Self::Suite(options) => suite::run(&options, &common, &store, kubernetes).await,
                Self::Diff(files) => files.run(&common),
                Self::Load(workload) => {
                    let bench = Bench { common, workload };
                    load::run_single(&bench, &store).await
                }
                Self::Compare(compare) => {
                    unused_flags::warn("compare", |_| false);
                    if unused_flags::is_given("endpoints") {
                        eprintln!(
                            "to compare running stores: bench store --endpoints A --beside B"
                        );
                    }
                    interrupt::or_signal(suite::sweeps::compare(&compare)).await
                }
            }
        })
    }
}
