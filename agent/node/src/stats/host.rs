//! Reads the machine's usage and network counters from /proc. Those of a pod's network namespace
//! are read through any of its processes.

use super::cgroup::Usage;
use super::pressure::Pressure;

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
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let usage = of_texts(&read("/proc/stat"), &read("/proc/meminfo"), &read("/proc/vmstat"));
    Usage { pressure: Pressure::read(|name| format!("/proc/pressure/{name}").into()), ..usage }
}

fn of_texts(stat: &str, meminfo: &str, vmstat: &str) -> Usage {
    let cpu = stat.lines().next().unwrap_or_default();
    let ticks: Vec<u64> =
        cpu.split_whitespace().skip(1).map(|it| it.parse().unwrap_or(0)).collect();
    let tick = |at: usize| ticks.get(at).copied().unwrap_or(0) * TICK_NANOS;
    // The columns: user, nice, system, idle, iowait, irq, softirq and steal.
    let (user, system) = (tick(0) + tick(1), tick(2) + tick(5) + tick(6) + tick(7));
    let number = |text: &str, key: &str| {
        let mut fields = text.lines().map(str::split_whitespace);
        let mut line = fields.find(|line| line.clone().next() == Some(key))?;
        line.nth(1)?.parse::<u64>().ok()
    };
    let bytes = |key: &str| number(meminfo, key).unwrap_or(0) * 1_024;
    let total = bytes("MemTotal:");
    let used = total.saturating_sub(bytes("MemFree:"));
    Usage {
        cpu_nanos: user + system,
        cpu_user_nanos: user,
        cpu_system_nanos: system,
        memory_bytes: used,
        working_set_bytes: used.saturating_sub(bytes("Inactive(file):")),
        rss_bytes: bytes("AnonPages:"),
        cache_bytes: bytes("Cached:"),
        mapped_bytes: bytes("Mapped:"),
        swap_bytes: bytes("SwapTotal:").saturating_sub(bytes("SwapFree:")),
        memory_limit: Some(total),
        page_faults: number(vmstat, "pgfault").unwrap_or(0),
        major_page_faults: number(vmstat, "pgmajfault").unwrap_or(0),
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

/// All but `lo`.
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
    use super::*;

    #[test]
    fn the_machine_is_busy_when_it_is_neither_idle_nor_waiting() {
        let stat = "cpu  10 1 5 1000 500 1 1 2 0 0\ncpu0 1 1 1 1";
        let meminfo = "MemTotal: 1000 kB\nMemFree: 300 kB\nInactive(file): 200 kB\n";
        let usage = of_texts(stat, meminfo, "pgfault 7\n");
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
