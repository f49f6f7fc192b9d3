//! The whole command line of `kijabi bench`: the suite, and the single loads.

use clap::{ArgMatches, Args, FromArgMatches, Subcommand};
use kijabi_store_flags::StoreFlags;

use crate::load::{self, Bench, Common, Workload};
use crate::suite;

/// Measure Kijabi, etcd and Kubernetes.
#[derive(Args, Clone, Debug)]
pub struct Line {
    #[command(flatten, next_help_heading = "Options of single loads")]
    shared: Shared,
    #[command(subcommand)]
    command: Command,
}

/// The options of all loads, with etcdctl's flags replacing their equivalents in [`Common`].
/// `Common` reads no environment variables, so those do not affect the stores that a run starts.
#[derive(Clone, Debug)]
struct Shared {
    common: Common,
    store: StoreFlags,
}

impl Args for Shared {
    fn augment_args(command: clap::Command) -> clap::Command {
        let mut command = Common::augment_args(command);
        for flag in StoreFlags::augment_args(clap::Command::new("bench")).get_arguments() {
            let flag = flag.clone().help_heading("Options of the store to measure");
            let id = flag.get_id().clone();
            let is_known = command.get_arguments().any(|known| *known.get_id() == id);
            command = if is_known { command.mut_arg(id, |_| flag) } else { command.arg(flag) };
        }
        command
            .mut_arg("endpoints", |it| {
                it.default_value("http://127.0.0.1:2379")
                    .help("Endpoints, separated by commas; connections are spread over them")
            })
            .mut_arg("command_timeout", |it| {
                it.help("Time for a request that is not measured, such as the login")
            })
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Shared {
    fn from_arg_matches(given: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            common: Common::from_arg_matches(given)?,
            store: StoreFlags::from_arg_matches(given)?,
        })
    }

    fn update_from_arg_matches(&mut self, given: &ArgMatches) -> Result<(), clap::Error> {
        self.common.update_from_arg_matches(given)?;
        self.store.update_from_arg_matches(given)
    }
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
        let Shared { common, store } = self.shared;
        match self.command {
            Command::Suite(options) => suite::run(&options, &common, &store).await,
            Command::Diff(files) => files.run(&common),
            Command::Load(workload) => load::run_as(Bench { common, workload }, &store).await,
        }
    }
}
