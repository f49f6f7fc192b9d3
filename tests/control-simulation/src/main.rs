//! Runs the control plane under seeded actions and faults on a simulated operating system.
//!
//! Store, API servers, controllers, scheduler and node agents are the code that ships.
//! `tests/README.md` says what is simulated and checked.

mod api;
mod audit;
mod cluster;
mod content;
mod driver;
mod faults;
mod link;
mod log;
mod machine;
mod object;
mod rules;
mod seed;
mod state;
mod users;
mod webhooks;
mod world;

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use kijabi_simulation::runner::{Runner, seeds};
use tracing_subscriber::filter::Targets;

/// Runs the control plane under seeded actions and faults on a simulated operating system.
#[derive(Parser)]
struct Arguments {
    /// One seed, or FIRST..END
    #[arg(value_parser = seeds)]
    seeds: Range<u64>,
    /// Simulated seconds of actions and faults for each seed
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(..=86_400))]
    seconds: u64,
    /// Prints faults, writes and the roles' logs; --log=objects=debug adds the stored objects
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "off")]
    log: Option<Targets>,
    /// Seeds that run at once [default: the number of cores]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Starts no more seeds after a failure
    #[arg(long)]
    fail_fast: bool,
    /// Runs the first seed in this process and directory.
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,
}

fn main() -> std::io::Result<ExitCode> {
    let Arguments { seeds, seconds, log, jobs, fail_fast, inside } = Arguments::parse();
    if let Some(directory) = inside {
        std::env::set_current_dir(directory)?;
        log::init(log);
        seed::run(seeds.start, seconds);
    }
    let (script, faults) = ("scripts/simulate.sh control", format!("--seconds={seconds}"));
    Ok(Runner { script, faults, seeds, seconds, log, jobs, fail_fast }.run_all())
}
