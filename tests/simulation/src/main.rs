//! Runs store members under seeded faults on a simulated operating system.
//!
//! The members are the code that ships, with tokio, tonic and RocksDB: nothing in them knows of the
//! simulation. `tests/README.md` says what is simulated and checked.

mod bounds;
mod cluster;
mod log;
mod operations;
mod scenario;
mod seed;
mod standby;

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kijabi_simulation::runner::{Runner, seeds};
use kijabi_simulation::{kernel, process, verdict};
use tracing_subscriber::filter::Targets;

use crate::scenario::Scenario;

/// Runs store members under seeded faults on a simulated operating system.
#[derive(Parser)]
struct Arguments {
    /// One seed, or FIRST..END
    #[arg(value_parser = seeds)]
    seeds: Range<u64>,
    /// Simulated seconds of faults for each seed
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Takes the faults from this file; the seed decides all else
    #[arg(long, conflicts_with = "seconds")]
    schedule: Option<PathBuf>,
    /// Prints each seed's faults in the form that --schedule reads, and runs nothing
    #[arg(long)]
    print_schedule: bool,
    /// Prints the steps and the members' logs; more with a filter such as openraft=debug
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "off")]
    log: Option<Targets>,
    /// Seeds that run at once [default: the number of cores]
    #[arg(long)]
    jobs: Option<std::num::NonZeroUsize>,
    /// Starts no more seeds after a failure
    #[arg(long)]
    fail_fast: bool,
    /// Runs the first seed in this process and directory.
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,
}

impl Arguments {
    fn schedule(&self, seed: u64) -> Result<Scenario, String> {
        let Some(path) = &self.schedule else {
            return Ok(Scenario::draw(seed, Duration::from_secs(self.seconds)));
        };
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
        text.and_then(|text| Scenario::parse(&text))
            .map_err(|why| format!("{}: {why}", path.display()))
    }

    fn run_all(self) -> ExitCode {
        let faults = match &self.schedule {
            Some(path) => format!("--schedule={}", path.display()),
            None => format!("--seconds={}", self.seconds),
        };
        let Self { seeds, seconds, log, jobs, fail_fast, .. } = self;
        Runner { script: "scripts/simulate.sh", faults, seeds, seconds, log, jobs, fail_fast }
            .run_all()
    }
}

fn main() -> Result<ExitCode, String> {
    let arguments = Arguments::parse();
    let schedule = arguments.schedule(arguments.seeds.start)?;
    if let Some(directory) = &arguments.inside {
        std::env::set_current_dir(directory).map_err(|error| error.to_string())?;
        seed::run(arguments.seeds.start, schedule, arguments.log);
    }
    if !arguments.print_schedule {
        return Ok(arguments.run_all());
    }
    for seed in arguments.seeds.clone() {
        println!("{}", serde_json::to_string(&arguments.schedule(seed)?).expect("plain data"));
    }
    Ok(ExitCode::SUCCESS)
}
