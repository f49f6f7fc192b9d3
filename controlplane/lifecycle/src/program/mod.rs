//! The machine side of `kijabi upgrade`: receives a new binary, tries it and installs it.
//!
//! The running process execs the new binary from a staging directory. A guard, running the old
//! binary, installs it once it works; until then any restart reverts to the old one. Afterwards the
//! old one is kept, for a rollback or the watchdog, until the upgrade is finished.

pub mod file;
pub mod guard;
pub mod install;
mod package;
pub mod previous;
pub mod receiver;
pub mod watchdog;

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::{clock, release};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;

pub use crate::cluster::level::Versions;

/// On the kubelet port. GET returns the [`State`], PUT stages a file and returns its [`Versions`],
/// POST takes a [`Switch`], and DELETE discards the staged file.
pub const PATH: &str = "/kijabi/program";
/// POST takes a [`Canary`].
pub const CANARY_PATH: &str = "/kijabi/program/canary";
/// POST returns to the previous program, and DELETE discards it.
pub const PREVIOUS_PATH: &str = "/kijabi/program/previous";
/// The header of a PUT with the file's SHA-256, in hexadecimal.
pub const DIGEST_HEADER: &str = "kijabi-sha256";
/// Held while a file is staged or tried.
const LOCK: &str = "upgrade.lock";
/// Why the last trial has failed.
pub const FAILURE: &str = "upgrade.failed";
const OWN: &str = "/proc/self/exe";
const LOCK_POLL: Duration = Duration::from_millis(100);

/// The program that a machine runs. The defaults let one that is too old be told so.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    pub versions: Versions,
    pub program: file::Program,
    /// The package manager that owns it.
    pub manager: Option<String>,
    pub has_opted_out: bool,
    pub is_busy: bool,
    pub failure: Option<String>,
    /// The time since the upgrade, while the previous program is kept.
    pub kept_for: Option<Duration>,
    /// Whether this control plane machine was upgraded to it without a canary run.
    #[serde(default)]
    pub is_unproven: bool,
    /// Whether it has passed a canary run here.
    #[serde(default)]
    pub has_passed: bool,
    /// The roles that are down, with the causes.
    #[serde(default)]
    pub failed_roles: std::collections::BTreeMap<String, String>,
}

impl State {
    pub fn has_previous(&self) -> bool {
        self.kept_for.is_some()
    }

    pub fn is_same_release(&self, other: &Self) -> bool {
        self.versions == other.versions
            && (self.program.architecture != other.program.architecture
                || self.program == other.program)
    }
}

/// A request to run the staged binary.
#[derive(Debug, Serialize, Deserialize)]
pub struct Switch {
    pub digest: String,
    pub timeout: Duration,
}

/// A request to act as the canary.
#[derive(Debug, Serialize, Deserialize)]
pub struct Canary {
    /// How long to lead. With zero, the roles only have to run.
    pub duration: Duration,
    /// The total time for which it may fail to lead.
    pub timeout: Duration,
    pub ignores_roles: bool,
}

/// What a machine does in a process that outlives `kijabi run`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Task {
    /// Its standard input is a pipe; that of the others is the lock.
    Watchdog,
    Canary(Canary),
    Rollback,
}

impl Task {
    async fn start(&self, data: &Path, input: Stdio) -> anyhow::Result<()> {
        detach(data, &["upgrade-task", &serde_json::to_string(self)?], input).await
    }
}

/// Runs `kijabi program-versions`, by which a machine examines a staged program. That one also
/// examines the machine, because an old release cannot know that it would skip another.
pub fn print_versions() -> anyhow::Result<()> {
    if install::is_staged(&std::env::current_exe()?) {
        check_release(format!("/proc/{}/exe", std::os::unix::process::parent_id()).as_ref())?;
    }
    Ok(serde_json::to_writer(std::io::stdout(), &Versions::own())?)
}

/// Fails if that program's release may not run beside this one.
fn check_release(program: &Path) -> anyhow::Result<()> {
    let output = std::process::Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    let said = String::from_utf8_lossy(&output.stdout);
    release::check(said.trim_start_matches("kijabi "), release::OWN).map_err(anyhow::Error::msg)
}

/// Runs this process' program in a session of its own, and waits for its first output.
async fn detach(data: &Path, arguments: &[&str], input: Stdio) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new("setsid");
    command.args(["--fork", &format!("/proc/{}/exe", std::process::id())]);
    command.args(arguments).arg("--data-dir").arg(data).stdin(input).stdout(Stdio::piped());
    let mut child = command.spawn().context("cannot run setsid")?;
    child.wait().await?;
    let first = child.stdout.context("a pipe")?.read_u8().await;
    first.map(drop).with_context(|| format!("{} did not start", arguments[0]))
}

/// Takes the lock, which each request for the [`State`] also has for a moment.
pub async fn lock(data: &Path, timeout: Duration) -> anyhow::Result<File> {
    let start = clock::now();
    loop {
        match crate::machine::lock::hold_file(&data.join(LOCK), "another upgrade is in progress") {
            Err(_) if start.elapsed() < timeout => tokio::time::sleep(LOCK_POLL).await,
            held => return held.and_then(|file| Ok(file.set_len(0).map(|()| file)?)),
        }
    }
}

/// Takes the lock for a rollback. A canary yields when it sees that the lock file is not empty.
pub async fn lock_for_rollback(data: &Path, timeout: Duration) -> anyhow::Result<File> {
    // If this fails, the wait is only longer.
    let _ = std::fs::write(data.join(LOCK), "rollback");
    lock(data, timeout).await
}

pub async fn rollback_is_waiting(data: &Path) {
    while !data.join(LOCK).metadata().is_ok_and(|it| it.len() > 0) {
        tokio::time::sleep(LOCK_POLL).await;
    }
}

/// Removes what an interrupted upgrade staged, unless one is in progress. A staged binary that is
/// not on trial at startup never will be.
pub async fn discard_staged(data: &Path) -> anyhow::Result<()> {
    let installed = install::Installation::find(data)?;
    if installed.staging.exists()
        && let Ok(_held) = lock(data, Duration::ZERO).await
    {
        installed.discard()?;
    }
    Ok(())
}

/// Why this machine last rejected or rolled back a new binary.
pub fn failure(data: &Path) -> Option<String> {
    std::fs::read_to_string(data.join(FAILURE)).ok()
}

pub fn note_failure(data: &Path, why: &str) {
    // The log has it, too.
    let _ = std::fs::write(data.join(FAILURE), why);
}
