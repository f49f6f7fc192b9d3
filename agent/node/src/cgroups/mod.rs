//! Writes the limits of the node, QoS and pod cgroups. Container cgroups belong to the runtime.
//!
//! Each controller is located on its own, which covers cgroup v1, v2 and hybrid machines. A
//! controller that the kernel does not offer is skipped.

pub(crate) mod memory_qos;
pub(crate) mod slices;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::anyhow;

/// The CFS period, in microseconds.
pub(crate) const CPU_PERIOD_MICROS: i64 = 100_000;
const MOVE_ROUNDS_MAX: usize = 10;

/// The limits of one cgroup; `None` means unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Relative CPU weight on the v1 scale, 2 to 262,144.
    pub(crate) cpu_shares: i64,
    /// Microseconds of CPU time per period.
    pub(crate) cpu_quota: Option<i64>,
    pub(crate) memory_bytes: Option<i64>,
    /// The usage from which it is throttled.
    pub(crate) memory_high: Option<i64>,
    pub(crate) protection: memory_qos::Protection,
    pub(crate) pids: Option<i64>,
    /// Bytes by page size, which is spelled as the kernel does (`2MB`).
    pub(crate) huge_pages: BTreeMap<String, i64>,
}

#[derive(Debug)]
struct Hierarchy {
    root: PathBuf,
    is_v2: bool,
}

/// The mounted hierarchies by controller. `Default` has none and writes nothing.
#[derive(Debug, Default)]
pub(crate) struct Cgroups(BTreeMap<&'static str, Hierarchy>);

impl Cgroups {
    /// Finds the controllers below `mount`, normally `/sys/fs/cgroup`.
    pub(crate) fn discover(mount: &Path) -> Self {
        let locate = |controller: &'static str| {
            let v2 = [mount.to_owned(), mount.join("unified")].into_iter().find(|root| {
                let offered = std::fs::read_to_string(root.join("cgroup.controllers"));
                offered.is_ok_and(|all| all.split_whitespace().any(|it| it == controller))
            });
            let is_v2 = v2.is_some();
            let root = v2.unwrap_or_else(|| mount.join(controller));
            root.is_dir().then_some((controller, Hierarchy { root, is_v2 }))
        };
        Self(["cpu", "memory", "pids", "hugetlb"].into_iter().filter_map(locate).collect())
    }

    /// What each container gets on cgroup v2 besides its limits: no swap, and an OOM kill that takes all
    /// of its processes. The node's `group` shows which of these files the kernel has.
    pub(crate) fn container_files(
        &self,
        group: &str,
        single_process_oom_kill: bool,
    ) -> Vec<(String, String)> {
        let Some(memory) = self.0.get("memory") else { return Vec::new() };
        let directory = memory.root.join(group.trim_start_matches('/'));
        [("memory.swap.max", 0), ("memory.oom.group", u8::from(!single_process_oom_kill))]
            .into_iter()
            .filter(|(file, _)| directory.join(file).exists())
            .map(|(file, value)| (file.to_owned(), value.to_string()))
            .collect()
    }

    /// Creates `group` if needed and sets its limits. The error names the file that failed.
    pub(crate) fn apply(&self, group: &str, limits: &Limits) -> anyhow::Result<()> {
        let Some(any) = self.0.get("cpu").or(self.0.values().next()) else { return Ok(()) };
        let exists = any.root.join(group.trim_start_matches('/')).is_dir();
        let began = kijabi_common::clock::now();
        let unit = crate::cgroup_names::unit(group);
        let known = unit.map_or(Ok(()), |unit| slices::apply(unit, limits, any.is_v2));
        // Also for a slice: systemd starts it a little later, and knows nothing of huge pages.
        let written = known.and_then(|()| self.write(group, limits));
        crate::metrics::cgroup_written(if exists { "update" } else { "create" }, began.elapsed());
        written
    }

    fn write(&self, group: &str, limits: &Limits) -> anyhow::Result<()> {
        for (controller, hierarchy) in &self.0 {
            let files = files(controller, hierarchy.is_v2, limits);
            if files.is_empty() {
                continue;
            }
            let directory = hierarchy
                .create(controller, group)
                .map_err(|error| anyhow!("creating the {controller} cgroup {group}: {error}"))?;
            for (file, value) in files {
                std::fs::write(directory.join(&file), &value)
                    .map_err(|error| anyhow!("writing {value} to {group}/{file}: {error}"))?;
            }
        }
        let [min, low] = limits.protection.files();
        self.update_memory(group, &[min, low, memory_qos::high_file(limits.memory_high)])
    }

    /// Whether the memory controller is that of cgroup v2.
    pub(crate) fn has_memory_qos(&self) -> bool {
        self.0.get("memory").is_some_and(|it| it.is_v2)
    }

    /// Writes those of the memory controller's files that `group` has.
    pub(crate) fn update_memory(
        &self,
        group: &str,
        files: &[(String, String)],
    ) -> anyhow::Result<()> {
        let Some(memory) = self.0.get("memory").filter(|it| it.is_v2) else { return Ok(()) };
        let directory = memory.root.join(group.trim_start_matches('/'));
        for (file, value) in files.iter().filter(|it| directory.join(&it.0).exists()) {
            std::fs::write(directory.join(file), value)
                .map_err(|error| anyhow!("writing {value} to {group}/{file}: {error}"))?;
        }
        Ok(())
    }
}

/// The controllers that pods' limits need and that are not mounted below `mount`.
pub fn missing_controllers(mount: &Path) -> Vec<&'static str> {
    let found = Cgroups::discover(mount).0;
    ["cpu", "memory", "pids"].into_iter().filter(|name| !found.contains_key(name)).collect()
}

impl Hierarchy {
    fn create(&self, controller: &str, group: &str) -> io::Result<PathBuf> {
        let mut directory = self.root.clone();
        if self.is_v2 {
            self.empty_root()?;
        }
        for name in group.split('/').filter(|name| !name.is_empty()) {
            if self.is_v2 {
                std::fs::write(directory.join("cgroup.subtree_control"), format!("+{controller}"))?;
            }
            directory.push(name);
            std::fs::create_dir_all(&directory)?;
        }
        Ok(directory)
    }

    /// Only the machine's root cgroup may have both processes and children with controllers. In a
    /// container the root is an ordinary one, so its processes move to a child.
    fn empty_root(&self) -> io::Result<()> {
        // The machine's root lacks this file.
        if !self.root.join("cgroup.type").exists() {
            return Ok(());
        }
        let (leaf, list) = (self.root.join("init"), "cgroup.procs");
        // A process may have a child before it is moved.
        for _ in 0..MOVE_ROUNDS_MAX {
            let processes = std::fs::read_to_string(self.root.join(list))?;
            if processes.is_empty() {
                break;
            }
            std::fs::create_dir_all(&leaf)?;
            // 0 stands for a process of another PID namespace.
            for process in processes.lines().filter(|it| *it != "0") {
                // It may have ended. If it stays, enabling a controller fails.
                let _ = std::fs::write(leaf.join(list), process);
            }
        }
        Ok(())
    }
}

/// Shares of cgroup v1 on the scale of v2.
fn cpu_weight(shares: i64) -> i64 {
    1 + (shares - 2) * 9_999 / 262_142
}

/// The interface files of one controller and their values.
fn files(controller: &str, is_v2: bool, limits: &Limits) -> Vec<(String, String)> {
    let unlimited = if is_v2 || controller == "pids" { "max" } else { "-1" };
    let text = |limit: Option<i64>| limit.map_or(unlimited.to_owned(), |it| it.to_string());
    let max = if is_v2 { "max" } else { "limit_in_bytes" };
    let shares = limits.cpu_shares.max(2);
    match controller {
        "cpu" if is_v2 => vec![
            ("cpu.weight".into(), cpu_weight(shares).to_string()),
            ("cpu.max".into(), format!("{} {CPU_PERIOD_MICROS}", text(limits.cpu_quota))),
        ],
        "cpu" => vec![
            ("cpu.shares".into(), shares.to_string()),
            ("cpu.cfs_quota_us".into(), text(limits.cpu_quota)),
        ],
        "memory" => vec![(format!("memory.{max}"), text(limits.memory_bytes))],
        "pids" => vec![("pids.max".into(), text(limits.pids))],
        _ => {
            let sizes = limits.huge_pages.iter();
            sizes
                .map(|(size, bytes)| (format!("hugetlb.{size}.{max}"), bytes.to_string()))
                .collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_written_in_the_format_of_each_version() {
        let limits = Limits { cpu_shares: 1_024, memory_bytes: Some(4_096), ..Limits::default() };
        let mount = tempfile::tempdir().unwrap();
        let read = |file: &str| std::fs::read_to_string(mount.path().join(file)).unwrap();

        std::fs::create_dir(mount.path().join("cpu")).unwrap();
        Cgroups::discover(mount.path()).apply("/n/pod", &limits).unwrap();
        assert_eq!(read("cpu/n/pod/cpu.shares"), "1024");
        assert_eq!(read("cpu/n/pod/cpu.cfs_quota_us"), "-1");
        assert!(!mount.path().join("memory").exists());
        assert_eq!(missing_controllers(mount.path()), ["memory", "pids"]);

        std::fs::write(mount.path().join("cgroup.controllers"), "cpuset cpu memory\n").unwrap();
        Cgroups::discover(mount.path()).apply("/n/pod", &limits).unwrap();
        assert_eq!(read("n/pod/cpu.weight"), "39");
        assert_eq!(read("n/pod/cpu.max"), "max 100000");
        assert_eq!(read("n/pod/memory.max"), "4096");
        assert_eq!(read("n/cgroup.subtree_control"), "+memory");
    }
}
