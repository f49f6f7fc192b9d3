//! Finds and stops the process that runs a data directory.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock;
use procfs::process::{Process, all_processes};
use rustix::process::{Pid, Signal};

use super::{layout, lock};

/// How long a running cluster may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The data directory's lock and PID file, both released on drop.
pub struct Claim {
    pid_file: PathBuf,
    _lock: File,
}

/// Fails if another process runs the directory.
pub fn claim(data: &Path) -> anyhow::Result<Claim> {
    let (lock, pid_file) = (lock::hold(data)?, data.join(layout::PID_FILE));
    std::fs::write(&pid_file, format!("{}\n", std::process::id()))
        .context("cannot write the pid file")?;
    Ok(Claim { pid_file, _lock: lock })
}

impl Drop for Claim {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.pid_file);
    }
}

/// The process that runs this data directory. PIDs are reused, so its command line must be
/// `kijabi up` or `kijabi run`. A copied directory has the original's PID file.
pub fn running(data: &Path) -> Option<Pid> {
    let text = std::fs::read_to_string(data.join(layout::PID_FILE)).unwrap_or_default();
    let named = text.trim().parse().ok().and_then(as_cluster);
    named.filter(|pid| !runs_another(*pid, data)).or_else(|| lock_holder(data))
}

/// Whether the machine runs, and has not failed.
pub fn is_up(data: &Path) -> bool {
    running(data).is_some() && !data.join(layout::LAST_ERROR).exists()
}

/// Compares inodes, because the process may see the directory under another path.
fn runs_another(pid: Pid, data: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let held = open_files(pid).find(|it| it.read_link().is_ok_and(|it| it.ends_with(lock::FILE)));
    held.and_then(|it| inode(&it)).is_some_and(|it| Some(it) != inode(&data.join(lock::FILE)))
}

/// The links in `/proc` to a process's open files. procfs would garble a name that is not UTF-8.
fn open_files(pid: Pid) -> impl Iterator<Item = PathBuf> {
    let files = std::fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()));
    files.into_iter().flatten().flatten().map(|it| it.path())
}

/// The `kijabi run` that has the directory's lock open, for when the pid file is lost. The lock's file
/// may be lost with it.
fn lock_holder(data: &Path) -> Option<Pid> {
    let data = data.canonicalize().ok()?;
    let names = [data.join(lock::FILE), data.join(format!("{} (deleted)", lock::FILE))];
    let pids = all_processes().ok()?.flatten().filter_map(|it| as_cluster(it.pid));
    let mut pids = pids.filter(|pid| kijabi_files::is_same_for(pid.as_raw_nonzero().get(), &data));
    pids.find(|pid| open_files(*pid).any(|it| it.read_link().is_ok_and(|it| names.contains(&it))))
}

fn as_cluster(pid: i32) -> Option<Pid> {
    let arguments = kijabi_files::arguments_of(pid);
    let is_kijabi = arguments.first()?.as_encoded_bytes().ends_with(b"kijabi");
    let is_cluster = arguments.iter().any(|argument| argument == "up" || argument == "run");
    (is_kijabi && is_cluster).then(|| Pid::from_raw(pid)).flatten()
}

/// Stops the process that runs this data directory, if any. Pods keep running.
pub async fn stop_running(data: &Path) -> anyhow::Result<()> {
    let Some(pid) = running(data) else { return Ok(()) };
    stop(pid).await
}

/// Asks a process to stop, and kills it if it does not.
pub async fn stop(pid: Pid) -> anyhow::Result<()> {
    let _ = rustix::process::kill_process(pid, Signal::TERM);
    if !ends_in_time(pid).await {
        tracing::warn!("the cluster did not stop in time and is killed");
        rustix::process::kill_process(pid, Signal::KILL).context("cannot kill the cluster")?;
        anyhow::ensure!(ends_in_time(pid).await, "the cluster's process did not exit");
    }
    Ok(())
}

/// Waits until a process has released its locks and ports. It loses its command line before that.
async fn ends_in_time(pid: Pid) -> bool {
    let Ok(process) = Process::new(pid.as_raw_nonzero().get()) else { return true };
    let start = clock::now();
    while start.elapsed() < STOP_TIMEOUT {
        if process.stat().ok().is_none_or(|it| it.state == 'Z' && it.num_threads == 1) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_process_with_its_own_directory_at_this_path_does_not_run_this_one() {
        use std::io::Read as _;
        use std::process::{Command, Stdio};

        let data = tempfile::tempdir().unwrap();
        let (own, open) = (r#"mount -t tmpfs none "$0""#, r#"exec 3>"$0/$1""#);
        for (steps, is_found) in [
            (open.to_owned(), true),
            (format!("{own}; {open}"), false),
            (format!(r#"{open}; rm "$0/$1""#), true),
            (format!(r#"{own}; {open}; rm "$0/$1""#), false),
        ] {
            let script = format!("{steps}; exec -a kijabi bash -c 'echo; read' run");
            let mut command = Command::new("unshare");
            command.args(["--mount", "bash", "-ec", &script]).arg(data.path()).arg(lock::FILE);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            let found = running(data.path());
            // Closes its input, which ends it.
            child.wait().unwrap();
            assert_eq!(found.is_some(), is_found, "{steps}");
        }
    }
}
