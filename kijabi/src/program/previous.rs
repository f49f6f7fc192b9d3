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
use kijabi_common::{clock, config_text};
use kijabi_model::version::Level;
use kijabi_pki::write_private;
use serde_json::Value;

use super::install::{self, DPKG, Installation};
use super::{FAILURE, OWN, Versions, file, guard, package};
use crate::cli::SecurityFlags;
use crate::cli::kube::apiserver_args;
use crate::machine::applied::Applied;
use crate::machine::configuration::Configuration;
use crate::machine::layout::remove_tree;
use crate::machine::settings::Settings;
use crate::machine::values;
use crate::machine::{api, public, service};

/// In the data directory: the installed program's path, while a previous one is kept.
const POINTER: &str = "upgrade.program";
const SINCE: &str = "since";
const PASSED: &str = "passed-as-canary";
const CRASHES: &str = "crashes";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const NONE_KEPT: &str = "no previous program is kept: the installed one did not come from `kijabi upgrade`, or that upgrade was finished or rolled back";

pub(crate) struct Previous {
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

/// Unlike [`is_any_kept`], this is false after a trial that has failed.
pub(crate) fn exists(data: &Path) -> bool {
    installation(data).and_then(|it| fs::read_dir(it.kept).ok()?.next()).is_some()
}

/// A binary on trial saves its guard's binary, because the 0.2.0 guard does not.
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
pub(crate) fn discard(data: &Path) -> anyhow::Result<()> {
    let Some(installed) = installation(data) else { return Ok(()) };
    remove_tree(&installed.kept)?;
    fs::remove_file(data.join(POINTER)).with_context(|| format!("cannot remove {POINTER}"))?;
    Ok(File::open(data)?.sync_all()?)
}

/// Whether a plugin of this `AdmissionConfiguration` has `staticManifestsDir`, there or at its `path`.
fn has_static_manifests(file: &Path) -> anyhow::Result<bool> {
    let read = |file: &Path| -> anyhow::Result<Value> {
        let unreadable = || format!("cannot read {}", file.display());
        let text = config_text::read(file).with_context(unreadable)?;
        serde_saphyr::from_str::<Value>(&text).ok().with_context(unreadable)
    };
    let whole = read(file)?;
    for plugin in whole["plugins"].as_array().into_iter().flatten() {
        let own = match (&plugin["configuration"], plugin["path"].as_str()) {
            (Value::Null, Some(path)) if !path.is_empty() => read(&file.with_file_name(path))?,
            (embedded, _) => embedded.clone(),
        };
        if own["staticManifestsDir"].as_str().is_some_and(|it| !it.is_empty()) {
            return Ok(true);
        }
    }
    Ok(false)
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
    pub(crate) fn of_installed(data: &Path) -> anyhow::Result<Self> {
        let program = installation(data).context(NONE_KEPT)?.program;
        let digest =
            file::digest(&program).with_context(|| format!("cannot read {}", program.display()))?;
        Self::of(data, &digest).context(NONE_KEPT)
    }

    pub(crate) fn program(&self) -> PathBuf {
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

    pub(crate) fn note_successor_passed(&self) -> anyhow::Result<()> {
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

    /// Checks that the previous binary runs here and accepts `machine.yaml`. In every release the
    /// guard command reads that file, and then exits because nothing is staged.
    pub(crate) async fn check(&self) -> anyhow::Result<()> {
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
        if !public::load(&self.data)?.is_empty() {
            ensure!(
                self.has_flag("--public-interface").await?,
                "the previous program would open the cluster's ports on the public interfaces, so \
                 nothing was changed: close them with a firewall, and remove {}",
                self.data.join(public::FILE).display()
            );
        }
        self.check_files()?;
        let plane = Settings::load(&self.data).ok().flatten().and_then(|it| it.control_plane);
        let arguments = plane.map(|it| it.apiserver_args).unwrap_or_default();
        self.check_apiserver_args(&arguments).await?;
        self.check_admission(&arguments).await
    }

    /// Whether its `init` has this flag.
    pub(crate) async fn has_flag(&self, flag: &str) -> anyhow::Result<bool> {
        let help =
            tokio::process::Command::new(self.program()).args(["init", "--help"]).output().await?;
        Ok(String::from_utf8_lossy(&help.stdout).contains(flag))
    }

    /// Releases up to 0.4.0 do not start from cached copies.
    fn check_files(&self) -> anyhow::Result<()> {
        let saved = Configuration::load(&self.data).map(|it| it.values()).unwrap_or_default();
        for name in Applied::load(&self.data).cached(&saved).keys() {
            ensure!(
                values::has_files(values::get(&saved, name)),
                "the previous program needs the file of {name}, so nothing was changed: put it back, \
                 or unset that setting"
            );
        }
        Ok(())
    }

    /// Releases up to 0.3.0 take only the [`SecurityFlags`], and exit at any other.
    pub(crate) async fn check_apiserver_args(&self, arguments: &[String]) -> anyhow::Result<()> {
        if SecurityFlags::of(arguments).is_ok() {
            return Ok(());
        }
        let mut command = tokio::process::Command::new(self.program());
        // On a machine that is set up, it would ask its own previous program in turn.
        command
            .args(["init", "--dry-run", "--data-dir"])
            .arg(self.data.join("unused"))
            .kill_on_drop(true);
        command.args(arguments.iter().map(|it| format!("--apiserver-arg={it}")));
        let output = tokio::time::timeout(RESPONSE_TIMEOUT, command.output()).await??;
        let said = String::from_utf8_lossy(&output.stderr);
        match said.lines().find_map(|line| line.strip_prefix("kijabi: --apiserver-arg: ")) {
            Some(why) => anyhow::bail!(
                "the previous program refuses apiserver-args in machine.yaml, so nothing was changed: {why}"
            ),
            None => Ok(()),
        }
    }

    /// 0.2.0 ignores policies from files, and does not start with webhooks from files.
    async fn check_admission(&self, arguments: &[String]) -> anyhow::Result<()> {
        let file = apiserver_args::parse(arguments).ok().and_then(|it| it.0.admission.config_file);
        let Some(file) = file else { return Ok(()) };
        let output =
            tokio::process::Command::new(self.program()).arg("program-versions").output().await?;
        let versions: Versions = serde_json::from_slice(&output.stdout)?;
        ensure!(
            Level::parse(&versions.kubernetes) >= Some(Level::new(37))
                || !has_static_manifests(&file).context("nothing was changed")?,
            "the previous program does not enforce staticManifestsDir, so nothing was changed: \
             create those objects through the API, and remove that setting from {}",
            file.display()
        );
        Ok(())
    }

    /// Reinstalls the previous binary and restarts the machine. The caller holds the lock.
    /// `failure` is the reason for an automatic rollback.
    pub(crate) async fn restore(self, failure: Option<&str>) -> anyhow::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_manifests_are_found_in_a_plugins_own_file_but_not_in_a_comment() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("admission.yaml");
        fs::write(file.with_file_name("more.yaml"), "staticManifestsDir: /a").unwrap();
        for (text, has) in [
            ("plugins: [{name: a}, {configuration: {staticManifestsDir: /a}}]", true),
            ("plugins: [{path: more.yaml}]", true),
            ("plugins: [{configuration: {}}] # staticManifestsDir: /a", false),
        ] {
            fs::write(&file, text).unwrap();
            assert_eq!(has_static_manifests(&file).unwrap(), has, "{text}");
        }
    }

    #[test]
    fn an_unreadable_configuration_does_not_count_as_one_without_static_manifests() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("admission.yaml");
        assert!(has_static_manifests(&file).is_err());
        for text in ["plugins: [{path: missing.yaml}]", "plugins: [{"] {
            fs::write(&file, text).unwrap();
            assert!(has_static_manifests(&file).is_err(), "{text}");
        }
    }
}
