//! Keeps the binary that an upgrade replaced, and rolls back to it.
//!
//! Its directory is named after its successor's digest, so a failed trial or a manual installation
//! cannot pair it with the wrong binary.

use std::fs::{self, File};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use kijabi_pki::write_private;

use super::install::{self, DPKG, Installation};
use super::{FAILURE, OWN, file, guard, package};
use crate::machine::layout::remove_tree;
use crate::machine::{api, service};

/// In the data directory: the installed program's path, while a previous one is kept.
const POINTER: &str = "upgrade.program";
const SINCE: &str = "since";
const PASSED: &str = "passed-as-canary";
const CRASHES: &str = "crashes";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
pub const NONE_KEPT: &str = "no previous program is kept: the installed one did not come from `kijabi upgrade`, or that upgrade was finished or rolled back";

pub struct Previous {
    data: PathBuf,
    pub(super) installed: Installation,
    directory: PathBuf,
}

fn installation(data: &Path) -> Option<Installation> {
    let path = std::ffi::OsString::from_vec(fs::read(data.join(POINTER)).ok()?);
    Installation::at(path.into(), data).ok()
}

fn now_seconds() -> u64 {
    clock::wall_ms() / 1_000
}

pub(super) fn is_any_kept(data: &Path) -> bool {
    data.join(POINTER).exists()
}

/// Unlike `is_any_kept`, this is false after a trial that has failed.
pub fn exists(data: &Path) -> bool {
    installation(data).and_then(|it| fs::read_dir(it.kept).ok()?.next()).is_some()
}

/// Saves the guard's binary. The binary on trial does this, so it alone defines what is kept.
pub(super) fn keep(data: &Path) -> anyhow::Result<()> {
    let Some(old) = guards_program() else { return Ok(()) };
    let installed = Installation::at(fs::read_link(&old)?, data)?;
    let (part, own) = (installed.kept.join("new"), file::digest(OWN.as_ref())?);
    prune(&installed)?;
    fs::create_dir_all(&part)?;
    install::link_or_copy(&old, &part.join("kijabi"))?;
    if installed.manager() == Some(DPKG) {
        package::save(&installed.program, &part.join("package"))?;
    }
    write_private(&part.join(SINCE), now_seconds().to_string().as_bytes())?;
    remove_tree(&installed.kept.join(&own))?;
    fs::rename(&part, installed.kept.join(own))?;
    File::open(&installed.kept)?.sync_all()?;
    Ok(write_private(&data.join(POINTER), installed.program.as_os_str().as_encoded_bytes())?)
}

/// `/proc/PID/exe` of this process' guard. A user or a container could imitate its arguments, but
/// not its owner and mount namespace.
fn guards_program() -> Option<PathBuf> {
    let own = std::process::id().to_string();
    let identity =
        |at: &Path| Some((at.metadata().ok()?.uid(), fs::read_link(at.join("ns/mnt")).ok()?));
    let directory = fs::read_link(OWN).ok()?.parent()?.parent()?.to_owned();
    let is_guard = |process: &PathBuf| {
        let line = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        line.split('\0').skip(1).take(2).eq([guard::COMMAND, own.as_str()])
            && identity(process) == identity("/proc/self".as_ref())
            && fs::read_link(process.join("exe")).is_ok_and(|it| it.parent() == Some(&directory))
    };
    Some(fs::read_dir("/proc").ok()?.flatten().map(|it| it.path()).find(is_guard)?.join("exe"))
}

/// Removes what is kept for other programs than the installed one.
pub(super) fn prune(installed: &Installation) -> anyhow::Result<()> {
    let Ok(entries) = fs::read_dir(&installed.kept) else { return Ok(()) };
    let current = installed.kept.join(file::digest(&installed.program)?);
    let mut others = entries.flatten().map(|it| it.path()).filter(|it| *it != current);
    others.try_for_each(|it| remove_tree(&it))
}

/// Deletes the previous binary, which rules out a rollback.
pub fn discard(data: &Path) -> anyhow::Result<()> {
    let Some(installed) = installation(data) else { return Ok(()) };
    remove_tree(&installed.kept)?;
    fs::remove_file(data.join(POINTER)).with_context(|| format!("cannot remove {POINTER}"))?;
    Ok(File::open(data)?.sync_all()?)
}

impl Previous {
    /// The predecessor of the binary with this digest.
    pub(super) fn of(data: &Path, successor: &str) -> Option<Self> {
        let installed = installation(data)?;
        let kept =
            Self { data: data.to_owned(), directory: installed.kept.join(successor), installed };
        kept.program().exists().then_some(kept)
    }

    /// The predecessor of the installed binary, which need not be the running one.
    pub fn of_installed(data: &Path) -> anyhow::Result<Self> {
        let program = installation(data).context(NONE_KEPT)?.program;
        let digest =
            file::digest(&program).with_context(|| format!("cannot read {}", program.display()))?;
        Self::of(data, &digest).context(NONE_KEPT)
    }

    pub fn program(&self) -> PathBuf {
        self.directory.join("kijabi")
    }

    /// The time since the upgrade.
    pub(super) fn age(&self) -> Duration {
        let since = fs::read_to_string(self.directory.join(SINCE)).unwrap_or_default();
        Duration::from_secs(now_seconds().saturating_sub(since.parse().unwrap_or(0)))
    }

    pub(super) fn has_successor_passed(&self) -> bool {
        self.directory.join(PASSED).exists()
    }

    pub fn note_successor_passed(&self) -> anyhow::Result<()> {
        Ok(write_private(&self.directory.join(PASSED), b"")?)
    }

    /// The Unix times of the successor's crashes within `window`.
    pub(super) fn crashes(&self, window: Duration) -> Vec<u64> {
        let text = fs::read(self.directory.join(CRASHES)).unwrap_or_default();
        let mut all: Vec<u64> = serde_json::from_slice(&text).unwrap_or_default();
        all.retain(|time| now_seconds().abs_diff(*time) <= window.as_secs());
        all
    }

    /// Records a crash, and returns those within `window`.
    pub(super) fn note_crash(&self, window: Duration) -> anyhow::Result<Vec<u64>> {
        let mut all = self.crashes(window);
        all.push(now_seconds());
        write_private(&self.directory.join(CRASHES), &serde_json::to_vec(&all)?)?;
        Ok(all)
    }

    /// Checks that the previous binary runs here, accepts `machine.yaml` and is not too old. Its
    /// guard command reads that file, and then exits because nothing is staged.
    pub async fn check(&self) -> anyhow::Result<()> {
        let mut command = tokio::process::Command::new(self.program());
        command.args([guard::COMMAND, "1", "0", "--data-dir"]).arg(&self.data).kill_on_drop(true);
        let output = tokio::time::timeout(RESPONSE_TIMEOUT, command.output()).await;
        let output = output
            .context("the previous program hangs")?
            .context("the previous program does not run")?;
        let said = String::from_utf8_lossy(&output.stderr);
        // Later lines quote the file, which may have a bucket's keys.
        let why = said.lines().next().unwrap_or_default();
        ensure!(
            said.contains(guard::NOT_STAGED),
            "the previous program would not start, so nothing was changed: {why}"
        );
        super::check_release(&self.program()).context("nothing was changed")
    }

    /// Reinstalls the previous binary and restarts the machine. The caller holds the lock.
    /// `failure` is the reason for an automatic rollback.
    pub async fn restore(self, failure: Option<&str>) -> anyhow::Result<()> {
        self.check().await?;
        let (data, program) = (&self.data, &self.installed.program);
        // From here on any start runs it, whatever becomes of this process.
        self.installed.replace_by(&self.program())?;
        match failure {
            Some(why) => super::note_failure(data, why),
            None => drop(fs::remove_file(data.join(FAILURE))),
        }
        let (tree, mut repackaged) = (self.directory.join("package"), Ok(()));
        if tree.exists() {
            repackaged = async {
                let built = package::build(&tree)?;
                // dpkg does not wait for its lock.
                api::until_done(async || package::install(&built)).await
            }
            .await;
        }
        if tree.exists() && repackaged.is_ok() && service::has_unit(data) {
            // The package's script has restarted a service that was running.
            service::resume_with(data, program)?;
        } else {
            service::restart_with(data, program).await?;
        }
        discard(data)?;
        repackaged.context(
            "the previous program runs, but dpkg lists the new one: install the old package",
        )
    }
}
