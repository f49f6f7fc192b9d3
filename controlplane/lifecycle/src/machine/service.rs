//! Starts and stops `kijabi run` as a systemd unit or a background process.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

const UNIT: &str = "kijabi.service";
/// Local units, which override packaged ones.
const LOCAL: &str = "/etc/systemd/system";
/// Units of packages.
const PACKAGED: &str = "/usr/lib/systemd/system";
/// The packaged unit, with the default binary and data directory.
const TEMPLATE: &str = include_str!("../../../../packaging/kijabi.service");

/// Starts the machine of `data`, now and, with systemd, after each reboot.
pub fn start(data: &Path, detached: bool) -> anyhow::Result<()> {
    let own = std::env::current_exe().context("this program's own path")?;
    if detached || !has_systemd() {
        return start_detached(data, &own);
    }
    let path = Path::new(LOCAL).join(UNIT);
    install_unit(&unit(&own, data), &path, &Path::new(PACKAGED).join(UNIT))
        .with_context(|| format!("cannot write {}", path.display()))?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", UNIT])
}

/// The log file of a background process.
pub fn log(data: &Path) -> PathBuf {
    data.join("kijabi.log")
}

/// Stops the machine until [`resume`] or a reboot. Its pods keep running.
pub async fn stop(data: &Path) -> anyhow::Result<()> {
    if has_unit(data) {
        systemctl(&["stop", UNIT])?;
    }
    crate::machine::pid::stop_running(data).await
}

/// Starts a stopped machine the way it was set up.
pub fn resume(data: &Path) -> anyhow::Result<()> {
    resume_with(data, &std::env::current_exe().context("this program's own path")?)
}

/// Like `resume`, with this binary unless a unit names one.
pub(crate) fn resume_with(data: &Path, program: &Path) -> anyhow::Result<()> {
    if has_unit(data) { systemctl(&["start", UNIT]) } else { start_detached(data, program) }
}

/// Stops the machine if it runs, and starts it. systemd completes that also if this process ends.
pub async fn restart_with(data: &Path, program: &Path) -> anyhow::Result<()> {
    if has_unit(data) {
        return systemctl(&["restart", UNIT]);
    }
    crate::machine::pid::stop_running(data).await?;
    start_detached(data, program)
}

/// How often systemd has restarted the unit; `None` if it has been stopped.
pub fn restarts() -> Option<u64> {
    let shown =
        Command::new("systemctl").args(["show", "--property=NRestarts,ActiveState", UNIT]).output();
    let shown = String::from_utf8(shown.ok()?.stdout).ok()?;
    let value = |name: &str| shown.lines().find_map(|line| line.strip_prefix(name));
    value("ActiveState=").filter(|state| !["inactive", "failed"].contains(state))?;
    value("NRestarts=")?.parse().ok()
}

/// Whether this process writes to the background log file.
pub(crate) fn is_own_log(data: &Path) -> bool {
    let own = std::fs::read_link("/proc/self/fd/2");
    log(data).canonicalize().is_ok_and(|log| own.is_ok_and(|own| own == log))
}

/// Whether systemd's unit runs the machine of this data directory.
pub fn has_unit(data: &Path) -> bool {
    let units = [LOCAL, PACKAGED].map(|place| std::fs::read_to_string(Path::new(place).join(UNIT)));
    // The first one is the one that systemd knows.
    let known = units.into_iter().find_map(Result::ok);
    let own = format!("--data-dir {}", data.display());
    has_systemd() && known.is_some_and(|unit| command(&unit).ends_with(&own))
}

/// Disables the unit, if it belongs to this data directory.
pub fn remove_unit(data: &Path) -> anyhow::Result<()> {
    if !has_unit(data) {
        return Ok(());
    }
    let local = Path::new(LOCAL).join(UNIT);
    systemctl(&["disable", "--now", UNIT])?;
    remove(&local).with_context(|| format!("cannot remove {}", local.display()))?;
    systemctl(&["daemon-reload"])
}

pub fn has_systemd() -> bool {
    // The same check as sd_booted(3).
    Path::new("/run/systemd/system").is_dir()
}

/// Installs `unit`. If the packaged unit is equivalent it is used instead, and must not be shadowed
/// by an old local one.
fn install_unit(unit: &str, local: &Path, packaged: &Path) -> std::io::Result<()> {
    let installed = std::fs::read_to_string(packaged);
    if installed.is_ok_and(|installed| command(&installed) == command(unit)) {
        remove(local)
    } else {
        std::fs::write(local, unit)
    }
}

fn remove(file: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// A unit's command line.
fn command(unit: &str) -> &str {
    unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap_or_default()
}

fn unit(program: &Path, data: &Path) -> String {
    TEMPLATE
        .replace("/var/lib/kijabi", &data.display().to_string())
        .replace("=/usr/bin/kijabi ", &format!("={} ", program.display()))
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("systemctl").args(arguments).output().context("systemctl")?;
    ensure!(
        output.status.success(),
        "systemctl {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

fn start_detached(data: &Path, program: &Path) -> anyhow::Result<()> {
    let path = log(data);
    let log = File::options().create(true).append(true).open(&path);
    let log = log.with_context(|| format!("cannot open {}", path.display()))?;
    // A session of its own, so that closing the terminal does not end it.
    let mut command = Command::new("setsid");
    command.arg("--fork").arg(program).arg("run").arg("--data-dir").arg(data);
    let errors = log.try_clone().context("the log's handle")?;
    command.stdin(Stdio::null()).stdout(log).stderr(errors).current_dir("/");
    let status = command.status().context("cannot run setsid (package util-linux)")?;
    ensure!(status.success(), "setsid failed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packages_unit_serves_where_it_fits() {
        let folder = tempfile::tempdir().unwrap();
        let (local, packaged) = (folder.path().join("local"), folder.path().join("packaged"));
        let usual = unit("/usr/bin/kijabi".as_ref(), "/var/lib/kijabi".as_ref());
        assert_eq!(usual, TEMPLATE);

        install_unit(&usual, &local, &packaged).unwrap();
        assert_eq!(std::fs::read_to_string(&local).unwrap(), usual, "no package is installed");
        std::fs::write(&packaged, TEMPLATE).unwrap();
        install_unit(&usual, &local, &packaged).unwrap();
        assert!(!local.exists(), "it would hide the package's");

        let other = unit("/var/lib/kijabi/bin/kijabi".as_ref(), "/srv/k8s".as_ref());
        install_unit(&other, &local, &packaged).unwrap();
        let written = std::fs::read_to_string(&local).unwrap();
        assert_eq!(command(&written), "/var/lib/kijabi/bin/kijabi run --data-dir /srv/k8s");
        assert!(written.contains("\nConditionPathExists=/srv/k8s/machine.yaml\n"), "{written}");
    }
}
