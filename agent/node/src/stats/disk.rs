//! Measures pods' ephemeral storage: writable layers, volumes and logs. Like `du -x`, it counts
//! allocated blocks, counts hard links once and stays on one file system.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{Disks, StatsSources};
use crate::limits::DISK_ENTRIES_MAX;
pub use crate::runtime::DiskUse;
use crate::runtime::RunState;

/// Bytes of a block in a file's `st_blocks`.
const BLOCK: u64 = 512;

/// What one pod has written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodDisk {
    /// To its emptyDir volumes on the disk, by name.
    pub(crate) volumes: BTreeMap<String, DiskUse>,
    /// To its logs, by container.
    pub(crate) logs: BTreeMap<String, DiskUse>,
    /// To the containers' own file systems, by container.
    pub(crate) written: BTreeMap<String, DiskUse>,
}

impl PodDisk {
    /// All of it.
    pub(crate) fn total(&self) -> DiskUse {
        let all = self.volumes.values().chain(self.logs.values()).chain(self.written.values());
        all.copied().sum()
    }

    /// What one container has written outside of volumes.
    pub(crate) fn of_container(&self, name: &str) -> DiskUse {
        [&self.logs, &self.written].into_iter().filter_map(|them| them.get(name)).copied().sum()
    }
}

/// The directories of a pod that are counted.
struct PodDirs {
    uid: String,
    volumes: PathBuf,
    logs: PathBuf,
}

/// Counts for all pods of the node.
pub(super) async fn measure(node: StatsSources<'_>) -> Disks {
    let Some(volumes) = node.volumes else { return Disks::new() };
    let written = node.runtime.written().await.unwrap_or_default();
    let records = node.runtime.list().await.unwrap_or_default();
    let folders: Vec<PodDirs> = records
        .iter()
        .map(|(uid, pod)| PodDirs {
            uid: uid.clone(),
            volumes: volumes.pod_folder(uid).join("volumes/kubernetes.io~empty-dir"),
            logs: volumes.log_folder(&pod.namespace, &pod.name, uid),
        })
        .collect();
    let counted = kijabi_common::tasks::blocking(move || {
        let count = |it: PodDirs| {
            let (volumes, logs) = (each(&it.volumes), each(&it.logs));
            (it.uid, PodDisk { volumes, logs, written: BTreeMap::new() })
        };
        folders.into_iter().map(count).collect::<Disks>()
    });
    let mut disks = counted.await.unwrap_or_default();
    for (uid, pod) in records {
        let Some(disk) = disks.get_mut(&uid) else { continue };
        let running = pod.observed.containers.iter().filter(|it| it.state == RunState::Running);
        disk.written =
            running.filter_map(|it| Some((it.name.clone(), *written.get(&it.id)?))).collect();
    }
    disks
}

/// The usage of each subdirectory, except those in memory.
fn each(dir: &Path) -> BTreeMap<String, DiskUse> {
    let Ok(device) = std::fs::metadata(dir).map(|it| it.dev()) else {
        return BTreeMap::new();
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.metadata().is_ok_and(|it| it.dev() == device))
        .filter_map(|entry| Some((entry.file_name().into_string().ok()?, usage(&entry.path()))))
        .collect()
}

/// The disk usage of a file or directory tree.
pub fn usage(path: &Path) -> DiskUse {
    let Ok(top) = std::fs::symlink_metadata(path) else { return DiskUse::default() };
    let mut sum = DiskUse { bytes: top.blocks() * BLOCK, inodes: 1 };
    let mut linked = BTreeSet::new();
    let mut folders = if top.is_dir() { vec![path.to_owned()] } else { Vec::new() };
    while let Some(dir) = folders.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            // Of the entry itself: links are not followed.
            let Ok(found) = entry.metadata() else { continue };
            let is_known = !found.is_dir() && found.nlink() > 1 && !linked.insert(found.ino());
            if found.dev() != top.dev() || is_known {
                continue;
            }
            sum = sum + DiskUse { bytes: found.blocks() * BLOCK, inodes: 1 };
            if sum.inodes >= DISK_ENTRIES_MAX {
                return sum;
            }
            if found.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_links_are_counted_once_and_links_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(path("a/b")).unwrap();
        std::fs::write(path("a/b/f"), vec![1; 100_000]).unwrap();
        std::fs::hard_link(path("a/b/f"), path("a/g")).unwrap();
        std::os::unix::fs::symlink("/usr", path("a/usr")).unwrap();
        let found = each(dir.path());
        assert_eq!(found["a"].inodes, 4);
        assert!((100_000..200_000).contains(&found["a"].bytes), "{found:?}");
        assert_eq!(usage(&path("none")), DiskUse::default());
    }
}
