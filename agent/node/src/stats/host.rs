//! Reads the machine's usage and network counters from /proc. Those of a pod's network namespace
//! are read through any of its processes.

use std::collections::HashMap;

use procfs::{CpuTime, CurrentSI as _, KernelStats};

use super::cgroup::Usage;
use super::pressure::Pressure;
use crate::meminfo::Meminfo;

/// Nanoseconds of one tick in /proc/stat.
const TICK_NANOS: u64 = 10_000_000;

/// The counters of one network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) name: String,
    /// Received: bytes, packets, errors, dropped packets.
    pub(crate) received: [u64; 4],
    /// Sent: the same.
    pub(crate) sent: [u64; 4],
}

/// CPU time and memory of the whole machine.
pub(super) fn usage() -> Usage {
    let cpu = KernelStats::current().ok().map(|it| it.total);
    let usage = of_counters(cpu, &Meminfo::read(), &procfs::vmstat().unwrap_or_default());
    Usage { pressure: Pressure::read(|name| format!("/proc/pressure/{name}").into()), ..usage }
}

fn of_counters(cpu: Option<CpuTime>, meminfo: &Meminfo, events: &HashMap<String, i64>) -> Usage {
    let user = cpu.as_ref().map_or(0, |it| it.user + it.nice) * TICK_NANOS;
    let system = cpu.into_iter().flat_map(|it| [Some(it.system), it.irq, it.softirq, it.steal]);
    let system = system.flatten().sum::<u64>() * TICK_NANOS;
    let count = |key: &str| events.get(key).map_or(0, |it| *it as u64);
    let bytes = |key: &str| meminfo.bytes(key).unwrap_or(0);
    let total = bytes("MemTotal");
    let used = total.saturating_sub(bytes("MemFree"));
    Usage {
        cpu_nanos: user + system,
        cpu_user_nanos: user,
        cpu_system_nanos: system,
        memory_bytes: used,
        working_set_bytes: used.saturating_sub(bytes("Inactive(file)")),
        rss_bytes: bytes("AnonPages"),
        cache_bytes: bytes("Cached"),
        mapped_bytes: bytes("Mapped"),
        swap_bytes: bytes("SwapTotal").saturating_sub(bytes("SwapFree")),
        memory_limit: Some(total),
        page_faults: count("pgfault"),
        major_page_faults: count("pgmajfault"),
        ..Usage::default()
    }
}

/// The interfaces of this machine.
pub(super) fn interfaces() -> Vec<Interface> {
    parse(&std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default())
}

/// The interfaces that a process sees; none if they are the machine's.
pub(super) fn interfaces_of_pod(process: u32) -> Vec<Interface> {
    let network = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    if network(&process.to_string()) == network("self") {
        return Vec::new();
    }
    parse(&std::fs::read_to_string(format!("/proc/{process}/net/dev")).unwrap_or_default())
}

/// All but `lo`, in the kernel's order, which procfs loses: the summary shows the first.
fn parse(table: &str) -> Vec<Interface> {
    let lines = table.lines().filter_map(|line| line.split_once(':'));
    let interfaces = lines.map(|(name, figures)| {
        let figures: Vec<u64> =
            figures.split_whitespace().map(|it| it.parse().unwrap_or(0)).collect();
        let four = |from: usize| {
            std::array::from_fn(|at| figures.get(from + at).copied().unwrap_or_default())
        };
        Interface { name: name.trim().to_owned(), received: four(0), sent: four(8) }
    });
    interfaces.filter(|it| it.name != "lo").collect()
}

#[cfg(test)]
mod tests {
    use procfs::FromReadSI as _;

    use super::*;

    #[test]
    fn the_machine_is_busy_when_it_is_neither_idle_nor_waiting() {
        let stat = b"cpu  10 1 5 1000 500 1 1 2 0 0\ncpu0 1 1 1 1\nctxt 1\nbtime 1\nprocesses 1";
        let cpu = KernelStats::from_read(&stat[..], procfs::current_system_info()).unwrap().total;
        let meminfo = "MemTotal: 1000 kB\nMemFree: 300 kB\nInactive(file): 200 kB\n";
        let usage =
            of_counters(Some(cpu), &Meminfo(meminfo.into()), &[("pgfault".into(), 7)].into());
        assert_eq!(usage.cpu_nanos, 200_000_000);
        assert_eq!((usage.memory_bytes, usage.working_set_bytes), (700 << 10, 500 << 10));
        assert_eq!(usage.page_faults, 7);
    }

    #[test]
    fn interfaces_are_read_but_for_the_loopback() {
        let table = "Inter-| Receive | Transmit\n face |bytes packets\n    lo: 5 1 0 0 0 0 0 0 5 1 0 0 0 0 0 0\n  eth0: 70 2 1 3 0 0 0 0 90 4 5 6 0 0 0 0\n";
        let interfaces = parse(table);
        assert_eq!(interfaces.len(), 1);
        assert_eq!((interfaces[0].received, interfaces[0].sent), ([70, 2, 1, 3], [90, 4, 5, 6]));
    }
}
