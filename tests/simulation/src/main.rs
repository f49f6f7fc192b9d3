//! Runs store members under seeded faults on a simulated operating system.
//!
//! The members are the code that ships, with tokio, tonic and RocksDB: nothing in them knows of the
//! simulation. `docs/reliability.md` says what is simulated and checked.

mod bounds;
mod cluster;
mod intercept;
mod kernel;
mod log;
mod process;
mod scenario;
mod seed;
mod verdict;

use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use clap::Parser;
use tracing_subscriber::filter::Targets;

use crate::scenario::Scenario;

/// Real seconds for each simulated one, after which a seed is taken to hang.
const SLOWDOWN_MAX: u64 = 10;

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

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first)?..number(end)?,
        None => number(text)?..number(text)?.saturating_add(1),
    };
    if seeds.is_empty() { Err("no seed is in this range".to_owned()) } else { Ok(seeds) }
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

    /// Runs a seed in a new process and prints its verdict.
    fn passes(&self, seed: u64) -> std::io::Result<bool> {
        let directory =
            tempfile::Builder::new().prefix("kijabi-simulation-").tempdir_in("/dev/shm")?;
        let faults = match &self.schedule {
            Some(path) => format!("--schedule={}", path.display()),
            None => format!("--seconds={}", self.seconds),
        };
        let mut command = Command::new("timeout");
        command.args(["--foreground", &(SLOWDOWN_MAX * self.seconds.max(60)).to_string()]);
        command.arg(std::env::current_exe()?).args([&seed.to_string(), &faults]);
        command.args(self.log.as_ref().map(|filter| format!("--log={filter}")));
        let output =
            command.arg("--inside").arg(directory.path()).stderr(Stdio::inherit()).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        if output.status.success() {
            print!("seed {seed}: {text}");
        } else {
            let again = format!("scripts/simulate.sh {seed} {faults} --log");
            println!("seed {seed} FAILED: {text}  {}; to replay it: {again}", output.status);
        }
        Ok(output.status.success())
    }

    fn run_all(&self) -> ExitCode {
        let (seeds, passed, failed) =
            (Mutex::new(self.seeds.clone()), AtomicUsize::new(0), AtomicUsize::new(0));
        let next =
            || seeds.lock().ok()?.next().filter(|_| !self.fail_fast || failed.load(Relaxed) == 0);
        let jobs = self.jobs.or(std::thread::available_parallelism().ok()).map_or(1, usize::from);
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| {
                    while let Some(seed) = next() {
                        let passes =
                            self.passes(seed).expect("a process and a directory in /dev/shm");
                        if passes { &passed } else { &failed }.fetch_add(1, Relaxed);
                    }
                });
            }
        });
        println!("{passed:?} passed, {failed:?} failed");
        ExitCode::from(u8::from(failed.into_inner() > 0))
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
