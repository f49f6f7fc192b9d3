//! Starts, adopts and stops the managed containerd.
//!
//! It runs in its own session and outlives the agent. Restarting it is harmless, because each
//! container is held by its shim.

mod additions;
pub mod config;
mod databases;
pub mod external_cni;
pub mod extra;
mod handlers;
pub(crate) mod installed;
pub(crate) mod log;
pub mod registries;
pub(crate) mod supervise;
pub mod teardown;

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal};
use toml::Table;

use crate::Error;
use crate::command::version::Version;
use crate::limits::CONTAINERD_START_MAX;
use crate::packages::Package;
pub use crate::paths::Paths;

/// What a node needs beside this program.
const PROGRAMS: [(&str, Package); 7] = [
    ("containerd", Package::Containerd),
    ("containerd-shim-runc-v2", Package::Containerd),
    ("ctr", Package::Containerd),
    ("runc", Package::Runc),
    ("nft", Package::Nftables),
    ("ip", Package::Iproute),
    ("setsid", Package::UtilLinux),
];

/// Time for a new containerd to load its containers and images, on a slow disk.
const RECOVERY_MAX: Duration = Duration::from_secs(600);
/// Where settings are that outlive the agent's directory.
const SETTINGS: &str = "/etc/kijabi";

/// The programs without which a node cannot run its own containerd, and that are not installed.
pub fn missing_programs() -> impl Iterator<Item = (&'static str, Package)> {
    PROGRAMS.into_iter().filter(|(program, _)| crate::command::find(program).is_none())
}

impl Paths {
    /// containerd's state directory if it is not in the agent's own; see `place_state`.
    fn outside_state(&self) -> PathBuf {
        PathBuf::from(format!("/run/kijabi-{}", self.id))
    }

    fn state(&self) -> PathBuf {
        Some(self.outside_state())
            .filter(|it| it.exists())
            .unwrap_or_else(|| self.containerd.join("state"))
    }

    /// The administrator's file of this name, in the agent's directory or else in `/etc/kijabi`.
    pub fn setting(&self, name: &str) -> Option<PathBuf> {
        [self.data.join(name), Path::new(SETTINGS).join(name)].into_iter().find(|it| it.exists())
    }

    /// The `hosts.toml` files that are made from `registries.yaml`.
    fn generated_hosts(&self) -> PathBuf {
        self.containerd.join("hosts.d")
    }

    fn config_file(&self) -> PathBuf {
        self.containerd.join("config.toml")
    }

    fn pid_file(&self) -> PathBuf {
        self.containerd.join("pid")
    }

    /// containerd's log.
    pub fn log_file(&self) -> PathBuf {
        self.containerd.join("containerd.log")
    }
}

/// How containerd came to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// It ran already, with the same configuration.
    Adopted,
    /// It was started now.
    Started,
}

/// Makes sure that the agent's own containerd runs with the wanted configuration and answers.
pub async fn ensure(paths: &Paths) -> Result<Start, Error> {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::config("a node agent that runs containers must run as root".to_owned()));
    }
    if let Some((program, package)) = missing_programs().next() {
        return Err(Error::missing(program, package.hint()));
    }
    for folder in [&paths.containerd, &paths.cni_conf, &paths.certs, &paths.pods, &paths.logs] {
        std::fs::create_dir_all(folder).map_err(Error::file(folder))?;
    }
    // Add-ons mount this directory to reach the network namespaces of later pods.
    if let Err(error) = crate::mounts::make_shared(Path::new("/var/run/netns")) {
        tracing::warn!(%error, "cannot make /var/run/netns a shared mount");
    }
    // The snapshotter is chosen by the file systems that the kernel lists, and this is often a module.
    let _ = crate::command::command("modprobe").args(["--quiet", "overlay"]).status().await;
    let version = Version::of("containerd").await?;
    place_state(paths, &version)?;
    let registries = registries::apply(paths)?;
    let written = additions::written(paths);
    // The driver cannot change under running pods.
    let is_systemd = if written.is_some() || paths.log_file().exists() {
        written.as_ref().and_then(handlers::has_systemd_driver).unwrap_or_default()
    } else {
        crate::systemd::offers_cgroups().await
    };
    let skipped = |error: &Error| tracing::error!(%error, "containerd runs without that file");
    let (edited, before) =
        additions::collect(paths, written.as_ref()).inspect_err(skipped).unwrap_or_default();
    let own = paths.setting(extra::FILE).and_then(|it| extra::read(&it).inspect_err(skipped).ok());
    let (own, none, mut choices) = (own.unwrap_or_default(), Table::new(), Vec::new());
    for own in [&own, &none] {
        for added in [&edited, &before, &none] {
            if !choices.contains(&(added, own)) {
                choices.push((added, own));
            }
        }
    }
    loop {
        let (added, own) = choices.remove(0);
        let more = (additions::resolved(paths, added.clone()), own.clone());
        let wanted = config::containerd_toml(paths, &version, &registries, more, is_systemd)?;
        match (run_with(paths, wanted).await, choices.first()) {
            // Only a containerd that has ended has refused its configuration.
            (Err(error @ Error::Containerd { .. }), Some((added, own)))
                if running(paths).is_none() =>
            {
                let (with_additions, with_containerd_toml) = (!added.is_empty(), !own.is_empty());
                tracing::error!(%error, with_additions, with_containerd_toml, "trying fewer settings");
            }
            (Ok(start), _) if *added == before && before != edited => {
                tracing::error!(
                    "containerd refused the last edit of config.toml, which is dropped"
                );
                return additions::save(paths, &before).map(|()| start);
            }
            (outcome, _) => return outcome,
        }
    }
}

/// Adopts the running containerd if it has this configuration, and else replaces it.
async fn run_with(paths: &Paths, wanted: String) -> Result<Start, Error> {
    let file = paths.config_file();
    let unchanged = std::fs::read_to_string(&file).is_ok_and(|old| old == wanted);
    if let Some(process) = running(paths) {
        if unchanged && wait_until_ready(paths, CONTAINERD_START_MAX).await.is_ok() {
            return additions::write_config(paths, &wanted).map(|()| Start::Adopted);
        }
        stop(process).await;
    }
    additions::write_config(paths, &wanted)?;
    start(paths).await?;
    Ok(Start::Started)
}

/// Gives a new containerd 2 its state directory in `/run`. It can run pods in user namespaces, and
/// their root user could not reach its root file system through the private data directory.
fn place_state(paths: &Paths, version: &Version) -> Result<(), Error> {
    use std::os::unix::fs::PermissionsExt as _;
    if version.is_2_or_later() && !paths.state().exists() {
        let state = paths.outside_state();
        std::fs::create_dir(&state)
            .and_then(|()| std::fs::set_permissions(&state, std::fs::Permissions::from_mode(0o711)))
            .map_err(Error::file(&state))?;
    }
    Ok(())
}

async fn start(paths: &Paths) -> Result<(), Error> {
    // A Unix socket's path has 107 bytes at most, and containerd makes "<socket>.ttrpc" too.
    if paths.socket.as_os_str().len() + ".ttrpc".len() > 107 {
        return Err(Error::config(format!(
            "the data directory's path is too long for a socket: {}",
            paths.data.display()
        )));
    }
    databases::check(&paths.containerd.join("root"))?;
    let log_file = paths.log_file();
    let log = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log_file)
        .map_err(Error::file(&log_file))?;
    let errors = log.try_clone().map_err(Error::file(&log_file))?;
    // setsid(1) makes the new session and then becomes containerd: the pid stays the child's.
    let mut command = crate::command::command("setsid");
    command
        .arg("containerd")
        .arg("--config")
        .arg(paths.config_file())
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors);
    let mut child = with_huge_pages(|| command.spawn())
        .map_err(|_| Error::missing("setsid", Package::UtilLinux.hint()))?;
    let pid = child.id().unwrap_or_default();
    let pid_file = paths.pid_file();
    // In place, because a full disk has no room for a second file.
    std::fs::write(&pid_file, format!("{pid}\n")).map_err(Error::file(&pid_file))?;
    let outcome = tokio::select! {
        status = child.wait() => Err(match status {
            Ok(status) => format!("it ended with {status}"),
            Err(error) => error.to_string(),
        }),
        answer = wait_until_ready(paths, RECOVERY_MAX) => answer,
    };
    // From here on a task waits for it, so that it does not stay a zombie if it ends before us.
    kijabi_common::tasks::spawn("containerd-reaper", async move {
        if let Ok(status) = child.wait().await {
            tracing::warn!(%status, "containerd ended");
        }
    });
    outcome.map_err(|reason| Error::Containerd {
        socket: paths.socket.clone(),
        reason,
        log: log_file,
    })
}

/// This process has transparent huge pages turned off, which every container would inherit.
fn with_huge_pages<T>(spawn: impl FnOnce() -> T) -> T {
    use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

    let were_disabled = transparent_huge_pages_are_disabled().unwrap_or(false);
    // These fail only on a kernel that has none.
    let _ = disable_transparent_huge_pages(false);
    let child = spawn();
    let _ = disable_transparent_huge_pages(were_disabled);
    child
}

/// Waits until containerd answers a CRI call.
async fn wait_until_ready(paths: &Paths, time_limit: Duration) -> Result<(), String> {
    use crate::runtime::Runtime as _;

    let deadline = kijabi_common::clock::now() + time_limit;
    loop {
        let runtime = crate::runtime::cri::Cri::connect(&paths.socket);
        let reason = match runtime.version().await {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        };
        if kijabi_common::clock::now() >= deadline {
            return Err(reason);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Our containerd, if it runs: by its pid file, and only if that process really is ours.
pub(crate) fn running(paths: &Paths) -> Option<OwnedFd> {
    let pid: i32 = std::fs::read_to_string(paths.pid_file()).ok()?.trim().parse().ok()?;
    // The pidfd is opened before the command line is read: a reused pid cannot slip in between.
    let process = rustix::process::pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    kijabi_files::arguments_of(pid).contains(&paths.config_file().into()).then_some(process)
}

/// Sends SIGTERM, then SIGKILL after ten seconds.
pub(crate) async fn stop(process: OwnedFd) {
    for (signal, time_limit) in [(Signal::TERM, 10), (Signal::KILL, 5)] {
        let _ = rustix::process::pidfd_send_signal(&process, signal);
        let deadline = kijabi_common::clock::now() + Duration::from_secs(time_limit);
        while kijabi_common::clock::now() < deadline {
            // Signal 0 is not offered by the safe call; a dead process's pidfd is readable instead.
            if is_dead(&process) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

fn is_dead(process: &OwnedFd) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let mut fds = [PollFd::new(process, PollFlags::IN)];
    matches!(poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })), Ok(1..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_above_a_folder_that_does_not_exist_yet_is_resolved() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(root.path(), root.path().join("link")).unwrap();
        let data = root.path().join("link/agent");
        let first = Paths::new(&data);
        std::fs::create_dir(&data).unwrap();
        assert_eq!(first.data, data.canonicalize().unwrap());
        assert_eq!(first.id, Paths::new(&data).id);
    }
}
