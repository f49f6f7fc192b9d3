//! Removes everything an agent made: pods, containerd, bridge, nft table, mounts, cgroups, files.
//!
//! Idempotent. Persistent volumes stay, and so do disks that an administrator has mounted on the
//! agent's directories.

use std::path::Path;

use futures::StreamExt as _;
use rustix::process::{Pid, PidfdFlags, Signal};

use super::{Paths, running, stop};
use crate::limits::CONTAINERD_START_MAX;
use crate::mounts::unmount_below;
use crate::pod_dirs;
use crate::runtime::{Runtime as _, RuntimeError, cri::Cri};
use crate::{Error, cgroup_names};

/// Sandboxes stopped at the same time.
const STOPS_MAX: usize = 16;
/// The directories that hold nothing but the agent's own files.
const OWN: [&str; 4] = ["containerd", "cni", "pods", "log"];

/// Removes what the agent of `data_dir` made, running pods included. It must not run any more.
pub async fn teardown(data_dir: &Path) -> Result<(), Error> {
    let paths = Paths::new(data_dir);
    let containerd_was_here = paths.containerd.exists();
    if containerd_was_here {
        // Only the runtime can release IPs and port mappings, so it is started if necessary.
        let runs = running(&paths).is_some() && Cri::connect(&paths.socket).version().await.is_ok();
        let start = async { if runs { Ok(()) } else { super::ensure(&paths).await.map(drop) } };
        let started = tokio::time::timeout(CONTAINERD_START_MAX * 3, Box::pin(start)).await;
        let started = started.unwrap_or_else(|_| Err(RuntimeError::Timeout.into()));
        match started {
            Ok(()) => remove_pods(&paths).await,
            Err(error) => {
                tracing::warn!(%error, "containerd is unavailable; removing pods directly");
            }
        }
        if let Some(process) = running(&paths) {
            stop(process).await;
        }
    }
    kill_leftovers(&paths);
    for pod in std::fs::read_dir(&paths.pods).into_iter().flatten().flatten() {
        let pod = pod.path();
        pod_dirs::unmount(&pod)?;
        pod_dirs::remove_linked(&pod).map_err(Error::file(&pod))?;
    }
    for directory in OWN.map(|name| paths.data.join(name)) {
        unmount_below(&directory, |it| it == Path::new("")).map_err(Error::file(&directory))?;
    }
    let state = paths.outside_state();
    unmount_below(&state, |_| false).map_err(Error::file(&state))?;
    let _ = kijabi_files::remove_tree(&state);
    for device in [paths.bridge(), paths.tunnel(), paths.balancers()] {
        remove_device(&device).await;
    }
    for removed in [
        kijabi_network::routes::remove(&paths.network()).await,
        kijabi_network::private_ports::remove(&paths.network()).await,
        kijabi_network::firewall::remove(&paths.network()).await,
        kijabi_network::bridge::remove_masquerade(&paths.network()).await,
        kijabi_network::proxy::remove(&paths.network()).await,
        kijabi_network::policies::remove(&paths.network()).await,
    ] {
        if let Err(error) = removed
            && containerd_was_here
        {
            tracing::warn!(%error, "cannot remove an nft table");
        }
    }
    if containerd_was_here {
        remove_host_port_chains("iptables").await;
        remove_host_port_chains("ip6tables").await;
    }
    remove_cgroups(&paths.cgroup());
    remove_cgroups(&cgroup_names::as_slice(&paths.cgroup()));
    for entry in std::fs::read_dir(&paths.logs).into_iter().flatten().flatten() {
        crate::pod_logs::VAR_LOG.remove(&entry.path());
    }
    for directory in OWN.map(|name| paths.data.join(name)) {
        remove_directory(&directory).map_err(Error::file(&directory))?;
    }
    for file in ["device-plugins", crate::image::access::FILE, crate::image::preload::RECORD] {
        let _ = std::fs::remove_file(paths.data.join(file));
    }
    // Removed only if empty: the files in certs.d are the user's.
    let _ = std::fs::remove_dir(&paths.certs);
    let _ = std::fs::remove_dir(&paths.data);
    Ok(())
}

/// Removes a directory with all in it. A mount point is only emptied, and a link is not followed.
fn remove_directory(directory: &Path) -> std::io::Result<()> {
    if directory.is_symlink() || !directory.try_exists()? {
        return Ok(());
    }
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() != "lost+found" {
            kijabi_files::remove_tree(&entry.path())?;
        }
    }
    let _ = std::fs::remove_dir(directory);
    Ok(())
}

async fn remove_pods(paths: &Paths) {
    let runtime = Cri::connect(&paths.socket);
    let pods = match runtime.list().await {
        Ok(pods) => pods,
        Err(error) => {
            tracing::warn!(%error, "cannot list pod sandboxes");
            return;
        }
    };
    let sandboxes: Vec<_> = pods
        .into_values()
        .flat_map(|pod| pod.observed.sandboxes)
        .map(|sandbox| sandbox.id)
        .collect();
    futures::stream::iter(sandboxes)
        .for_each_concurrent(STOPS_MAX, |id| {
            let runtime = runtime.clone();
            async move {
                if let Err(error) = runtime.stop_sandbox(&id).await {
                    tracing::warn!(%error, %id, "cannot stop a sandbox");
                }
                if let Err(error) = runtime.remove_sandbox(&id).await {
                    tracing::warn!(%error, %id, "cannot remove a sandbox");
                }
            }
        })
        .await;
}

/// Kills shims of our containerd and whatever still is in our cgroups.
fn kill_leftovers(paths: &Paths) {
    let ours = [paths.cgroup(), cgroup_names::as_slice(&paths.cgroup())].map(|it| it + "/");
    for found in procfs::process::all_processes().into_iter().flatten().flatten() {
        let Some(pid) = Pid::from_raw(found.pid) else { continue };
        // The pidfd comes first: what is read afterwards is about this very process.
        let Ok(process) = rustix::process::pidfd_open(pid, PidfdFlags::empty()) else { continue };
        let arguments = kijabi_files::arguments_of(found.pid);
        let program = arguments.first().and_then(|it| Path::new(it).file_name());
        let is_shim = program.is_some_and(|it| it.to_string_lossy().starts_with("containerd-shim"))
            && arguments.iter().any(|it| it == paths.socket.as_os_str())
            && kijabi_files::is_same_for(found.pid, &paths.data);
        let mut groups = found.cgroups().into_iter().flatten();
        if is_shim || groups.any(|group| ours.iter().any(|it| group.pathname.starts_with(it))) {
            let _ = rustix::process::pidfd_send_signal(&process, Signal::KILL);
        }
    }
}

async fn remove_device(device: &str) {
    if !Path::new("/sys/class/net").join(device).exists() {
        return;
    }
    if let Err(error) = kijabi_network::interfaces::remove(device).await {
        tracing::warn!(device, %error, "cannot remove the network device");
    }
}

/// Removes the chains the portmap plugin makes once for all, if no port of anybody uses them.
async fn remove_host_port_chains(iptables: &str) {
    let run = async |args: &[&str]| {
        let mut command = crate::command::command(iptables);
        let output = command.args(["-w", "5", "-t", "nat"]).args(args).output().await.ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let rules = run(&["-S"]).await.unwrap_or_default();
    let used = rules.lines().any(|line| line.starts_with("-A CNI-HOSTPORT-DNAT"));
    if used || !rules.contains("CNI-HOSTPORT") || others_use_cni() {
        return;
    }
    // The plugin's own rules, in the words `iptables -S` shows them.
    for rule in rules.lines().filter(|it| it.contains("-j CNI-HOSTPORT-")) {
        let words = split_quoted(rule);
        let words: Vec<&str> = words.iter().skip(1).map(String::as_str).collect();
        run(&[&["-D"], words.as_slice()].concat()).await;
    }
    for chain in ["CNI-HOSTPORT-DNAT", "CNI-HOSTPORT-MASQ", "CNI-HOSTPORT-SETMARK"] {
        run(&["-F", chain]).await;
        run(&["-X", chain]).await;
    }
}

/// Whether somebody else on this machine has CNI networks: another agent's bridge (it is there
/// before any port mapping is made), or a recorded attachment.
fn others_use_cni() -> bool {
    let names = |dir: &str| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect::<Vec<_>>()
    };
    let is_bridge = |name: &String| {
        name.len() == 10
            && name.strip_prefix("kj").is_some_and(|id| id.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    names("/sys/class/net").iter().any(is_bridge)
        || names("/var/lib/cni/results").iter().any(|name| name.ends_with("-eth0"))
}

/// Splits at blanks, but not inside double quotes.
fn split_quoted(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quoted = false;
    for character in line.chars() {
        match character {
            '"' => quoted = !quoted,
            ' ' if !quoted => words.push(String::new()),
            other => words.last_mut().expect("there is always a word").push(other),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

/// Removes the cgroup `group` with all below it, in every hierarchy that is mounted.
pub(crate) fn remove_cgroups(group: &str) {
    let root = Path::new("/sys/fs/cgroup");
    let group = group.trim_start_matches('/');
    let exists =
        || [root.join(group), root.join("memory").join(group)].iter().any(|it| it.exists());
    if let Some(unit) = cgroup_names::unit(group).filter(|_| exists()) {
        crate::cgroups::slices::stop(unit);
    }
    remove_cgroup(&root.join(group));
    for hierarchy in std::fs::read_dir(root).into_iter().flatten().flatten() {
        remove_cgroup(&hierarchy.path().join(group));
    }
}

fn remove_cgroup(dir: &Path) {
    // A killed process leaves its cgroup a moment later; a few tries are enough.
    for _ in 0..50 {
        for child in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            if child.file_type().is_ok_and(|kind| kind.is_dir()) {
                remove_cgroup(&child.path());
            }
        }
        match std::fs::remove_dir(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_shim_of_a_container_with_the_same_data_path_is_left_alone() {
        use std::io::Read as _;
        use std::os::unix::process::ExitStatusExt as _;
        use std::process::{Command, Stdio};

        let data = tempfile::tempdir().unwrap();
        let paths = Paths::new(data.path());
        for (mount, signal) in [("true", Some(9)), (r#"mount -t tmpfs none "$0""#, None)] {
            let script = format!(r#"{mount}; exec -a containerd-shim bash -c 'echo; read' "$1""#);
            let mut command = Command::new("unshare");
            command.args(["--mount", "bash", "-ec", &script]).args([&paths.data, &paths.socket]);
            let mut shim = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            shim.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            kill_leftovers(&paths);
            // Closes its input, which ends it if it still runs.
            assert_eq!(shim.wait().unwrap().signal(), signal, "{mount}");
        }
    }

    #[test]
    fn quoted_words_stay_together() {
        assert_eq!(
            split_quoted("-A X -m comment --comment \"a b\" -j Y").join("|"),
            "-A|X|-m|comment|--comment|a b|-j|Y"
        );
    }
}
