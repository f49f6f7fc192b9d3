//! Reads the machine's capacity, versions, address and resource pressure from the kernel. Simulated
//! nodes use [`Machine::hollow`], so a Node's fields should come from here.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use procfs::{Current as _, LoadAverage};
use rustix::fs::StatVfs;

use super::settings::Settings;
use crate::meminfo::Meminfo;

/// The facts a Node reports about its machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// CPUs.
    pub cpus: u64,
    /// Bytes of memory.
    pub(crate) memory_bytes: u64,
    /// Bytes of the file system under the data directory.
    pub(crate) disk_bytes: u64,
    /// Bytes of preallocated huge pages, by page size in bytes.
    pub(crate) huge_pages: BTreeMap<u64, u64>,
    /// Kernel release.
    pub kernel: String,
    /// `PRETTY_NAME` of os-release.
    pub(crate) os_image: String,
    /// /etc/machine-id.
    #[expect(clippy::struct_field_names, reason = "the name in a Node's status")]
    pub(crate) machine_id: String,
    /// DMI product uuid, or the machine id.
    pub(crate) system_uuid: String,
    /// The kernel's boot id.
    pub(crate) boot_id: String,
}

impl Machine {
    /// Reads this machine.
    pub fn read(data: &Path) -> Self {
        let file = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let machine_id = file("/etc/machine-id");
        let uuid = file("/sys/class/dmi/id/product_uuid");
        let disk = rustix::fs::statvfs(data).map_or(0, |stat| stat.f_blocks * stat.f_frsize);
        Self {
            cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            memory_bytes: Meminfo::read().bytes("MemTotal").unwrap_or(0),
            disk_bytes: disk,
            huge_pages: huge_pages(),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            os_image: os_image(&file("/etc/os-release")),
            system_uuid: if uuid.is_empty() { machine_id.clone() } else { uuid },
            machine_id,
            boot_id: file("/proc/sys/kernel/random/boot_id"),
        }
    }

    /// A simulated machine with 32 CPUs and 256 GiB, so that the pod count is the first limit
    /// reached.
    pub fn hollow(name: &str) -> Self {
        let id = &crate::digest::hex_sha256(name.as_bytes())[..32];
        Self {
            cpus: 32,
            memory_bytes: 256 << 30,
            disk_bytes: 100 << 30,
            huge_pages: BTreeMap::new(),
            kernel: "6.1.0-hollow".to_owned(),
            os_image: "Kijabi hollow node".to_owned(),
            machine_id: id.to_owned(),
            system_uuid: id.to_owned(),
            boot_id: id.to_owned(),
        }
    }
}

fn os_image(os_release: &str) -> String {
    os_release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

fn number(path: impl AsRef<Path>) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn huge_pages() -> BTreeMap<u64, u64> {
    let pool = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let size = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse::<u64>().ok()? * 1024;
        Some((size, size * number(entry.path().join("nr_hugepages"))?))
    };
    std::fs::read_dir("/sys/kernel/mm/hugepages")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(pool)
        .collect()
}

/// How many processes and threads the kernel allows.
pub(super) fn tasks_max() -> Option<u64> {
    ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"]
        .into_iter()
        .filter_map(number)
        .min()
}

/// Bytes of memory that can still be used.
pub(crate) fn memory_left() -> Option<u64> {
    Meminfo::read().bytes("MemAvailable")
}

/// Only the initial user namespace maps all IDs to themselves.
pub(super) fn is_in_user_namespace() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map");
    map.is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]))
}

/// The inputs of the Node's pressure conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// `memory.available` is below its threshold.
    pub memory: bool,
    /// `nodefs.available` or `nodefs.inodesFree` is below its threshold.
    // Differs from Kubernetes: the kubelet's defaults are a tenth of the disk and 15 % for images, which
    // many a developer's machine does not have; k3s has set both to 5 % for that reason.
    pub disk: bool,
    /// `pid.available` is below its threshold.
    pub pid: bool,
}

impl Pressure {
    /// Compares the machine with the `evictionHard` thresholds.
    pub fn read(data: &Path, settings: &Settings) -> Self {
        let disk = rustix::fs::statvfs(data).is_ok_and(|stat| is_short(&stat, settings));
        let pid = tasks_max().zip(LoadAverage::current().ok()).is_some_and(|(max, load)| {
            // The field `max` is the number of tasks that exist.
            max.saturating_sub(load.max.into()) < settings.threshold("pid.available", max)
        });
        let total = Meminfo::read().bytes("MemTotal").unwrap_or(0);
        let threshold = settings.threshold("memory.available", total);
        let memory = memory_left().is_some_and(|bytes| bytes < threshold);
        Self { memory, disk, pid }
    }
}

/// Excludes the blocks reserved for root, as `df` does.
pub(super) fn usable_bytes(disk: &StatVfs) -> u64 {
    (disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail).saturating_mul(disk.f_frsize)
}

/// Whether a file system is nearly full.
pub(super) fn is_short(disk: &StatVfs, settings: &Settings) -> bool {
    let usable = usable_bytes(disk);
    disk.f_bavail.saturating_mul(disk.f_frsize) < settings.threshold("nodefs.available", usable)
        || disk.f_favail < settings.threshold("nodefs.inodesFree", disk.f_files)
}

/// The address other nodes reach this one under: the source address of the default route.
pub fn own_address() -> IpAddr {
    // A UDP socket that is "connected" sends nothing; the kernel only picks the source address.
    let probe = || -> std::io::Result<IpAddr> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 9)))?;
        Ok(socket.local_addr()?.ip())
    };
    probe().ok().filter(|ip| !ip.is_unspecified()).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_release_gives_the_pretty_name() {
        assert_eq!(os_image("ID=x\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n"), "Debian GNU/Linux 12");
        assert_eq!(os_image(""), "Linux");
    }

    #[test]
    fn a_disk_is_short_when_a_twentieth_of_what_df_shows_is_free() {
        let defaults = Settings::parse("{}").unwrap();
        let mut disk = rustix::fs::statvfs("/").unwrap();
        disk.f_blocks = 2_000;
        (disk.f_files, disk.f_favail) = (1_000, 1_000);
        // (free, available): the rest of the free blocks is kept back for root.
        for (free, available, short) in [
            (1_100, 100, false),
            (1_100, 50, false),
            (1_100, 46, true),
            (100, 100, false),
            (99, 99, true),
            (0, 0, true),
        ] {
            (disk.f_bfree, disk.f_bavail) = (free, available);
            assert_eq!(is_short(&disk, &defaults), short, "{free} {available}");
        }
        (disk.f_bfree, disk.f_bavail, disk.f_favail) = (1_000, 1_000, 49);
        assert!(is_short(&disk, &defaults), "no inodes");
        disk.f_files = 0;
        assert!(!is_short(&disk, &defaults), "a file system that does not count inodes");
    }

    #[test]
    fn this_machine_has_cpus_memory_and_a_kernel() {
        let machine = Machine::read(Path::new("/"));
        assert!(machine.cpus > 0 && machine.memory_bytes > 0 && machine.disk_bytes > 0);
        assert!(!machine.kernel.is_empty());
    }
}
