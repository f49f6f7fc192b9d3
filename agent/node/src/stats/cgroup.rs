//! Reads usage counters from cgroup v1 and v2. A counter that an older kernel lacks reads as zero.

use std::path::{Path, PathBuf};

use super::block_io;
use super::pressure::Pressure;

/// Where the kernel shows its cgroups.
const ROOT: &str = "/sys/fs/cgroup";
/// Nanoseconds of one tick in `cpuacct.stat`.
const TICK_NANOS: u64 = 10_000_000;
/// In v1, a limit of at least this means unlimited.
const NO_LIMIT_V1: u64 = 1 << 62;

/// What a cgroup and all below it have used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Nanoseconds of CPU since the group was made.
    pub(crate) cpu_nanos: u64,
    /// User time.
    pub(crate) cpu_user_nanos: u64,
    /// System time.
    pub(crate) cpu_system_nanos: u64,
    /// Periods of the CPU quota in which the group ran.
    pub(crate) periods: u64,
    /// Periods in which it was throttled.
    pub(crate) throttled_periods: u64,
    /// The total time throttled.
    pub(crate) throttled_nanos: u64,
    /// Bytes of memory, including the page cache.
    pub(crate) memory_bytes: u64,
    /// The working set: memory that is not easily reclaimed.
    pub(crate) working_set_bytes: u64,
    /// Anonymous memory.
    pub(crate) rss_bytes: u64,
    /// The page cache.
    pub(crate) cache_bytes: u64,
    /// Mapped files.
    pub(crate) mapped_bytes: u64,
    /// Bytes that were swapped out.
    pub(crate) swap_bytes: u64,
    /// The most memory that the group may have, if there is a limit.
    pub(crate) memory_limit: Option<u64>,
    /// Page faults.
    pub(crate) page_faults: u64,
    /// Page faults for which a disk was read.
    pub(crate) major_page_faults: u64,
    /// Processes and threads.
    pub(crate) tasks: u64,
    /// OOM kills.
    pub(crate) oom_kills: u64,
    /// Pressure stall information.
    pub(super) pressure: Pressure,
}

/// The cgroups of this machine.
#[derive(Clone, Debug)]
pub(crate) struct Groups {
    root: PathBuf,
    unified: bool,
}

impl Default for Groups {
    fn default() -> Self {
        Self::at(Path::new(ROOT))
    }
}

impl Groups {
    /// The cgroups that are mounted at `root`.
    pub(crate) fn at(root: &Path) -> Self {
        Self { root: root.to_owned(), unified: root.join("cgroup.controllers").exists() }
    }

    /// What a group has used. None if there is no such group.
    pub(crate) fn usage(&self, group: &str) -> Option<Usage> {
        let group = group.trim_start_matches('/');
        if self.unified { self.usage_v2(group) } else { self.usage_v1(group) }
    }

    /// What a group has read and written, by device.
    pub(super) fn block_io(&self, group: &str) -> block_io::ByDevice {
        let root = if self.unified { self.root.clone() } else { self.root.join("blkio") };
        let directory = root.join(group.trim_start_matches('/'));
        let read = |file: &str| std::fs::read_to_string(directory.join(file)).unwrap_or_default();
        if self.unified {
            return block_io::from_v2(&read("io.stat"));
        }
        let read = |name: &str| read(&format!("blkio.throttle.{name}_recursive"));
        block_io::from_v1(&read("io_serviced"), &read("io_service_bytes"))
    }

    /// A process of a group.
    pub(crate) fn process(&self, group: &str) -> Option<u32> {
        let dir = if self.unified { self.root.clone() } else { self.root.join("memory") };
        let file = dir.join(group.trim_start_matches('/')).join("cgroup.procs");
        std::fs::read_to_string(file).ok()?.lines().next()?.parse().ok()
    }

    fn usage_v2(&self, group: &str) -> Option<Usage> {
        let dir = self.root.join(group);
        let cpu = table(&dir.join("cpu.stat"))?;
        let memory = table(&dir.join("memory.stat")).unwrap_or_default();
        let events = table(&dir.join("memory.events")).unwrap_or_default();
        let number = |file: &str| number(&dir.join(file));
        let current = number("memory.current").unwrap_or_default();
        Some(Usage {
            cpu_nanos: cpu.get("usage_usec") * 1_000,
            cpu_user_nanos: cpu.get("user_usec") * 1_000,
            cpu_system_nanos: cpu.get("system_usec") * 1_000,
            periods: cpu.get("nr_periods"),
            throttled_periods: cpu.get("nr_throttled"),
            throttled_nanos: cpu.get("throttled_usec") * 1_000,
            memory_bytes: current,
            working_set_bytes: current.saturating_sub(memory.get("inactive_file")),
            rss_bytes: memory.get("anon"),
            cache_bytes: memory.get("file"),
            mapped_bytes: memory.get("file_mapped"),
            swap_bytes: number("memory.swap.current").unwrap_or_default(),
            memory_limit: number("memory.max"),
            page_faults: memory.get("pgfault"),
            major_page_faults: memory.get("pgmajfault"),
            tasks: number("pids.current").unwrap_or_default(),
            oom_kills: events.get("oom_kill"),
            pressure: Pressure::read(|name| dir.join(format!("{name}.pressure"))),
        })
    }

    fn usage_v1(&self, group: &str) -> Option<Usage> {
        let dir = |controller: &str| self.root.join(controller).join(group);
        let (accounting, memory) = (dir("cpuacct"), dir("memory"));
        let cpu_nanos = number(&accounting.join("cpuacct.usage"))?;
        let ticks = table(&accounting.join("cpuacct.stat")).unwrap_or_default();
        let quota = table(&dir("cpu").join("cpu.stat")).unwrap_or_default();
        let pages = table(&memory.join("memory.stat")).unwrap_or_default();
        let killed = table(&memory.join("memory.oom_control")).unwrap_or_default();
        let current = number(&memory.join("memory.usage_in_bytes")).unwrap_or_default();
        let limit = number(&memory.join("memory.limit_in_bytes"));
        Some(Usage {
            cpu_nanos,
            cpu_user_nanos: ticks.get("user") * TICK_NANOS,
            cpu_system_nanos: ticks.get("system") * TICK_NANOS,
            periods: quota.get("nr_periods"),
            throttled_periods: quota.get("nr_throttled"),
            throttled_nanos: quota.get("throttled_time"),
            memory_bytes: current,
            working_set_bytes: current.saturating_sub(pages.get("total_inactive_file")),
            rss_bytes: pages.get("total_rss"),
            cache_bytes: pages.get("total_cache"),
            mapped_bytes: pages.get("total_mapped_file"),
            swap_bytes: pages.get("total_swap"),
            memory_limit: limit.filter(|bytes| *bytes < NO_LIMIT_V1),
            page_faults: pages.get("total_pgfault"),
            major_page_faults: pages.get("total_pgmajfault"),
            tasks: number(&dir("pids").join("pids.current")).unwrap_or_default(),
            oom_kills: killed.get("oom_kill"),
            pressure: Pressure::default(),
        })
    }
}

/// The only number of a file; `max` is none.
fn number(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// A file of lines like `name 123`.
#[derive(Default)]
struct Table(String);

fn table(file: &Path) -> Option<Table> {
    std::fs::read_to_string(file).ok().map(Table)
}

impl Table {
    fn get(&self, name: &str) -> u64 {
        let mut lines = self.0.lines().filter_map(|line| line.split_once(' '));
        lines.find(|(key, _)| *key == name).and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, files: &[(&str, &str)]) {
        for (path, text) in files {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
    }

    #[test]
    fn cgroup_v1_and_v2_give_the_same_stats() {
        let (v1, v2) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write(
            v1.path(),
            &[
                ("cpuacct/a/b/cpuacct.usage", "5000000000\n"),
                ("cpuacct/a/b/cpuacct.stat", "user 300\nsystem 200\n"),
                ("cpu/a/b/cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 7000\n"),
                ("memory/a/b/memory.usage_in_bytes", "1000\n"),
                ("memory/a/b/memory.limit_in_bytes", "4096\n"),
                (
                    "memory/a/b/memory.stat",
                    "cache 1\ntotal_cache 700\ntotal_rss 300\ntotal_inactive_file 400\ntotal_pgfault 8\n",
                ),
                ("pids/a/b/pids.current", "3\n"),
            ],
        );
        write(
            v2.path(),
            &[
                ("cgroup.controllers", "cpu memory"),
                (
                    "a/b/cpu.stat",
                    "usage_usec 5000000\nuser_usec 3000000\nsystem_usec 2000000\nnr_periods 9\nnr_throttled 4\nthrottled_usec 7\n",
                ),
                ("a/b/memory.current", "1000\n"),
                ("a/b/memory.max", "4096\n"),
                ("a/b/memory.stat", "anon 300\nfile 700\ninactive_file 400\npgfault 8\n"),
                ("a/b/pids.current", "3\n"),
            ],
        );
        let (v1, v2) = (Groups::at(v1.path()), Groups::at(v2.path()));
        let usage = v1.usage("/a/b").unwrap();
        assert_eq!(Some(usage), v2.usage("/a/b"));
        assert_eq!((usage.working_set_bytes, usage.memory_limit), (600, Some(4096)));
        assert_eq!((v1.usage("/a/c"), v2.usage("/a/c")), (None, None));
    }

    #[test]
    fn a_limit_beyond_all_memory_is_none() {
        let root = tempfile::tempdir().unwrap();
        write(
            root.path(),
            &[
                ("cpuacct/a/cpuacct.usage", "1"),
                ("memory/a/memory.limit_in_bytes", "9223372036854771712"),
            ],
        );
        assert_eq!(Groups::at(root.path()).usage("a").unwrap().memory_limit, None);
    }
}
