//! Runs each seed in a process of its own: this program again, with `--inside DIRECTORY`.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tracing_subscriber::filter::Targets;

/// Real seconds for each simulated one, after which a seed is taken to hang.
const SLOWDOWN_MAX: u64 = 10;
/// Room for the files of one seed.
const SEED_BYTES: u64 = 32 << 20;

pub struct Runner {
    /// The command that a user types to replay a seed.
    pub script: &'static str,
    /// The argument that selects the faults.
    pub faults: String,
    pub seeds: Range<u64>,
    pub seconds: u64,
    pub log: Option<Targets>,
    pub jobs: Option<NonZeroUsize>,
    pub fail_fast: bool,
}

/// Parses one seed, or `FIRST..END`.
pub fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first)?..number(end)?,
        None => number(text)?..number(text)?.saturating_add(1),
    };
    if seeds.is_empty() { Err("no seed is in this range".to_owned()) } else { Ok(seeds) }
}

/// One for each core, as far as /dev/shm has room: containers get only 64 MiB.
fn default_jobs() -> usize {
    let free = rustix::fs::statvfs("/dev/shm").map_or(0, |it| it.f_bavail * it.f_frsize);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.min((free / SEED_BYTES) as usize).max(1)
}

impl Runner {
    /// Runs a seed in a new process and prints its verdict.
    fn passes(&self, seed: u64) -> std::io::Result<bool> {
        let directory =
            tempfile::Builder::new().prefix("kijabi-simulation-").tempdir_in("/dev/shm")?;
        let mut command = Command::new("timeout");
        command.args(["--foreground", &(SLOWDOWN_MAX * self.seconds.max(60)).to_string()]);
        command.arg(std::env::current_exe()?).args([&seed.to_string(), &self.faults]);
        command.args(self.log.as_ref().map(|filter| format!("--log={filter}")));
        let output =
            command.arg("--inside").arg(directory.path()).stderr(Stdio::inherit()).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        if output.status.success() {
            print!("seed {seed}: {text}");
        } else {
            let again = format!("{} {seed} {} --log", self.script, self.faults);
            println!("seed {seed} FAILED: {text}  {}; to replay it: {again}", output.status);
        }
        Ok(output.status.success())
    }

    pub fn run_all(&self) -> ExitCode {
        let (seeds, passed, failed) =
            (Mutex::new(self.seeds.clone()), AtomicUsize::new(0), AtomicUsize::new(0));
        let next =
            || seeds.lock().ok()?.next().filter(|_| !self.fail_fast || failed.load(Relaxed) == 0);
        let jobs = self.jobs.map_or_else(default_jobs, usize::from);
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
