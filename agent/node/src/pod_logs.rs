//! Keeps container logs where collectors look for them, in the kubelet's layout:
//! `/var/log/pods/NAMESPACE_POD_UID/CONTAINER/N.log`, and a link to each in `/var/log/containers`.
//!
//! The agent reaches a pod's directory through a link of the same name in its own `log/pods`. That
//! link is also its record of having made the directory: nothing else in `/var/log` is removed.
// Differs from Kubernetes: if a pod's directory in /var/log/pods is somebody else's or cannot be made, its
// logs are kept in the agent's directory.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::runtime::Runtime;

/// Longest name of a link without its `.log`.
const NAME_BYTES_MAX: usize = 251;

/// A directory with `pods` and `containers`. `dir` is always a pod's entry in the agent's `log/pods`.
pub(crate) struct PodLogs<'a>(&'a str);

/// The machine's.
pub(crate) const VAR_LOG: PodLogs<'static> = PodLogs("/var/log");

impl PodLogs<'_> {
    /// Where the logs are.
    pub(crate) fn directory(&self) -> PathBuf {
        Path::new(self.0).join("pods")
    }

    fn public(&self, dir: &Path) -> PathBuf {
        self.directory().join(dir.file_name().unwrap_or_default())
    }

    fn links(&self) -> PathBuf {
        Path::new(self.0).join("containers")
    }

    /// The pod's directory in `pods`, if this agent has made it.
    fn own(&self, dir: &Path) -> Option<PathBuf> {
        std::fs::read_link(dir).ok().filter(|target| *target == self.public(dir))
    }

    /// Makes sure that `dir` leads to a directory.
    pub(crate) fn create(&self, dir: &Path) -> io::Result<()> {
        if let Some(own) = self.own(dir) {
            // /var/log may have been emptied.
            return std::fs::create_dir_all(own);
        }
        if !dir.exists() {
            let public = self.public(dir);
            let made = std::fs::create_dir_all(self.directory())
                .and_then(|()| std::fs::create_dir(&public));
            match made {
                Ok(()) if symlink(&public, dir).is_err() => std::fs::remove_dir(&public)?,
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(%error, "{} is not used for a pod's logs", public.display());
                }
            }
        }
        std::fs::create_dir_all(dir)
    }

    /// Links to the log of a container's run.
    pub(crate) fn link(&self, dir: &Path, container: &str, attempt: u32, id: &str) {
        let Some(own) = self.own(dir) else { return };
        let directory = own.file_name().unwrap_or_default().to_string_lossy();
        let [namespace, pod, _] = directory.splitn(3, '_').collect::<Vec<_>>()[..] else { return };
        let name = format!("{pod}_{namespace}_{container}-{id}");
        let link =
            self.links().join(format!("{}.log", name.get(..NAME_BYTES_MAX).unwrap_or(&name)));
        let log = own.join(container).join(format!("{attempt}.log"));
        let made = std::fs::create_dir_all(self.links()).and_then(|()| symlink(log, &link));
        if let Some(error) = made.err().filter(|it| it.kind() != io::ErrorKind::AlreadyExists) {
            tracing::warn!(link = %link.display(), %error, "cannot link a container's log");
        }
    }

    /// Removes the link to the log of a container's run.
    pub(crate) fn unlink(&self, dir: &Path, container: &str, attempt: u32) {
        if let Some(own) = self.own(dir) {
            self.remove_links_into(&own.join(container).join(format!("{attempt}.log")));
        }
    }

    fn remove_links_into(&self, path: &Path) {
        for entry in std::fs::read_dir(self.links()).into_iter().flatten().flatten() {
            if std::fs::read_link(entry.path()).is_ok_and(|target| target.starts_with(path)) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }

    /// Deletes a pod's logs and the links to them.
    pub(crate) fn remove(&self, dir: &Path) {
        if let Some(own) = self.own(dir) {
            self.remove_links_into(&own);
            let _ = kijabi_files::remove_tree(&own);
        }
        let _ = kijabi_files::remove_tree(dir);
    }

    /// Moves a directory from the agent's own to `pods`, if both are on one file system. The runtime's
    /// open files move with it.
    fn publish(&self, dir: &Path) -> io::Result<()> {
        let public = self.public(dir);
        if !dir.symlink_metadata()?.is_dir() || public.exists() {
            return Ok(());
        }
        std::fs::create_dir_all(self.directory())?;
        std::fs::rename(dir, &public)?;
        symlink(&public, dir).or_else(|_| std::fs::rename(&public, dir))
    }

    /// Gives the pods that are already running the same layout. `logs` is the agent's `log/pods`.
    pub(crate) async fn adopt(&self, logs: &Path, runtime: &dyn Runtime) {
        for (uid, pod) in runtime.list().await.unwrap_or_default() {
            let dir = logs.join(format!("{}_{}_{uid}", pod.namespace, pod.name));
            if let Err(error) = self.publish(&dir) {
                tracing::debug!(folder = %dir.display(), %error, "logs stay where they are");
            }
            for it in &pod.observed.containers {
                self.link(&dir, &it.name, it.attempt, &it.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a test with a `/var/log`, its path, and a pod's entry in an agent's directory.
    fn with_logs(test: impl FnOnce(&PodLogs<'_>, &Path, &Path)) {
        let (root, agent) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        test(&PodLogs(root.path().to_str().unwrap()), root.path(), &agent.path().join("ns_web_1"));
    }

    fn write_log(dir: &Path) {
        std::fs::create_dir_all(dir.join("app")).unwrap();
        std::fs::write(dir.join("app/0.log"), "line").unwrap();
    }

    #[test]
    fn logs_from_before_move_and_are_removed_with_their_links() {
        with_logs(|logs, root, dir| {
            write_log(dir);
            logs.publish(dir).unwrap();
            logs.create(dir).unwrap();
            logs.link(dir, "app", 0, "abc");
            logs.link(dir, "app", 1, "def");
            for log in [root.join("containers/web_ns_app-abc.log"), dir.join("app/0.log")] {
                assert_eq!(log.canonicalize().unwrap(), root.join("pods/ns_web_1/app/0.log"));
            }
            let count = |name: &str| std::fs::read_dir(root.join(name)).unwrap().count();
            logs.unlink(dir, "app", 0);
            assert_eq!(count("containers"), 1);
            logs.remove(dir);
            assert_eq!((count("containers"), count("pods"), dir.is_symlink()), (0, 0, false));
        });
    }

    #[test]
    fn somebody_elses_directory_is_neither_used_nor_removed() {
        with_logs(|logs, root, dir| {
            write_log(&root.join("pods/ns_web_1"));
            logs.create(dir).unwrap();
            logs.publish(dir).unwrap();
            assert!(dir.is_dir() && !dir.is_symlink());
            logs.remove(dir);
            assert!(root.join("pods/ns_web_1/app/0.log").exists() && !dir.exists());
        });
    }
}
