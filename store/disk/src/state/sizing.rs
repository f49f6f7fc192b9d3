//! Sizes the backend's caches and background work by the machine and the process's cgroup.

use std::path::Path;
use std::sync::LazyLock;

use kijabi_store_base::limits::{STATE_BLOCK_CACHE_BYTES, STATE_WRITE_BUFFER_BYTES};
use procfs::ProcessCGroups;
use procfs::process::Process;

const CACHE_BYTES_MAX: usize = 1 << 30;
const BACKGROUND_JOBS_MAX: usize = 8;

pub(super) static SIZES: LazyLock<Sizes> = LazyLock::new(|| {
    let host = rustix::system::sysinfo();
    let memory = (host.totalram as usize).saturating_mul(host.mem_unit as usize);
    let groups = Process::myself().and_then(|it| it.cgroups()).ok();
    let limit = groups.and_then(|it| memory_limit(Path::new("/sys/fs/cgroup"), &it));
    // This counts the cgroup's CPU quota too.
    Sizes::of(
        memory.min(limit.unwrap_or(memory)),
        std::thread::available_parallelism().map_or(1, usize::from),
    )
});

pub(super) struct Sizes {
    /// The limit of the block cache, and that of the record cache.
    pub(super) cache_bytes: usize,
    /// All memtables together.
    pub(super) write_buffer_bytes: usize,
    /// RocksDB's flushes and compactions.
    pub(super) background_jobs: usize,
}

impl Sizes {
    fn of(memory: usize, cores: usize) -> Self {
        let background_jobs = (cores / 2).clamp(2, BACKGROUND_JOBS_MAX);
        let write_buffer_bytes = (STATE_WRITE_BUFFER_BYTES * background_jobs / 2).min(memory / 256);
        Self {
            cache_bytes: (memory / 256)
                .clamp(STATE_BLOCK_CACHE_BYTES, CACHE_BYTES_MAX)
                .min(memory / 32),
            write_buffer_bytes: write_buffer_bytes.max(STATE_WRITE_BUFFER_BYTES),
            background_jobs,
        }
    }
}

/// The lowest limit of these cgroups and of their ancestors.
fn memory_limit(root: &Path, groups: &ProcessCGroups) -> Option<usize> {
    let mut limits = Vec::new();
    for group in groups {
        let mount = group.controllers.join(",");
        let files: &[&str] = match mount.as_str() {
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => continue,
        };
        for group in Path::new(group.pathname.trim_start_matches('/')).ancestors() {
            let read =
                |file| std::fs::read_to_string(root.join(&mount).join(group).join(file)).ok();
            limits.extend(files.iter().filter_map(|file| read(file)?.trim().parse::<usize>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use procfs::FromRead as _;

    use super::*;

    #[test]
    fn sizes_follow_memory_and_cores() {
        let sizes = |(mib, cores): (usize, usize)| {
            let it = Sizes::of(mib << 20, cores);
            (it.cache_bytes >> 20, it.write_buffer_bytes >> 20, it.background_jobs)
        };
        let machines = [(256, 64), (4_096, 2), (65_536, 16), (1 << 20, 64)];
        assert_eq!(machines.map(sizes), [(8, 8, 8), (64, 8, 2), (256, 32, 8), (1_024, 32, 8)]);
    }

    #[test]
    fn the_limit_of_an_ancestor_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/b/memory.max", "max\n"),
            ("a/memory.max", "7\n"),
            ("memory/memory.limit_in_bytes", "9\n"),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let limits = ["0::/a/b\n", "3:cpu:/a\n2:memory:/docker/x\n", "0::/\n"].map(|it| {
            memory_limit(root.path(), &ProcessCGroups::from_read(it.as_bytes()).unwrap())
        });
        assert_eq!(limits, [Some(7), Some(9), None]);
    }
}
