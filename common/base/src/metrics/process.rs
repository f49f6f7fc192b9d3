//! Prometheus' standard `process_*` metrics, read from `/proc` at scrape time.
//!
//! The collector of `prometheus` lacks five of these series, and has other help texts.

use procfs::process::Process;
use procfs::{CurrentSI as _, KernelStats};
use prometheus::{Counter, Gauge, IntCounter, IntGauge, Registry};

use super::register;

/// The collectors.
#[derive(Debug)]
pub struct ProcessMetrics {
    fd_used: IntGauge,
    fd_limit: IntGauge,
    open_fds: IntGauge,
    max_fds: IntGauge,
    cpu_seconds: Counter,
    resident_bytes: IntGauge,
    virtual_bytes: IntGauge,
    virtual_max_bytes: Gauge,
    start_seconds: Gauge,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
}

impl ProcessMetrics {
    /// Registers the collectors.
    pub fn new(registry: &Registry) -> Self {
        let whole = |name: &str, help: &str| register(registry, IntGauge::new(name, help));
        let real = |name: &str, help: &str| register(registry, Gauge::new(name, help));
        let count = |name: &str, help: &str| register(registry, IntCounter::new(name, help));
        Self {
            fd_used: whole("os_fd_used", "File descriptors in use."),
            fd_limit: whole("os_fd_limit", "File descriptors allowed."),
            open_fds: whole("process_open_fds", "File descriptors in use."),
            max_fds: whole("process_max_fds", "File descriptors allowed."),
            cpu_seconds: register(
                registry,
                Counter::new("process_cpu_seconds_total", "Processor time spent."),
            ),
            resident_bytes: whole("process_resident_memory_bytes", "Resident memory."),
            virtual_bytes: whole("process_virtual_memory_bytes", "Virtual memory."),
            virtual_max_bytes: real(
                "process_virtual_memory_max_bytes",
                "Virtual memory allowed; -1 = without limit.",
            ),
            start_seconds: real("process_start_time_seconds", "When the process started."),
            received_bytes: count(
                "process_network_receive_bytes_total",
                "Bytes received in the process's network namespace.",
            ),
            sent_bytes: count(
                "process_network_transmit_bytes_total",
                "Bytes sent in the process's network namespace.",
            ),
        }
    }

    /// Reads the current values.
    pub fn refresh(&self) {
        let (used, limit) = descriptors();
        self.fd_used.set(used);
        self.fd_limit.set(limit);
        self.open_fds.set(used);
        self.max_fds.set(limit);
        let address_space = rustix::process::getrlimit(rustix::process::Resource::As).current;
        self.virtual_max_bytes.set(address_space.map_or(-1.0, |bytes| bytes as f64));
        if let Some((received, sent)) = traffic() {
            self.received_bytes.inc_by(received.saturating_sub(self.received_bytes.get()));
            self.sent_bytes.inc_by(sent.saturating_sub(self.sent_bytes.get()));
        }
        let Ok(stat) = Process::myself().and_then(|it| it.stat()) else { return };
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        let cpu_seconds = seconds(stat.utime + stat.stime);
        self.cpu_seconds.inc_by((cpu_seconds - self.cpu_seconds.get()).max(0.0));
        self.resident_bytes.set((stat.rss * procfs::page_size()) as i64);
        self.virtual_bytes.set(stat.vsize as i64);
        if let Ok(kernel) = KernelStats::current() {
            self.start_seconds.set(kernel.btime as f64 + seconds(stat.starttime));
        }
    }
}

/// The number of open file descriptors, and their limit.
pub fn descriptors() -> (i64, i64) {
    let used = std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as i64);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    (used, limit.map_or(i64::MAX, |limit| limit as i64))
}

/// Bytes received and sent, as the kernel counts them for a network namespace.
fn traffic() -> Option<(u64, u64)> {
    octets(&std::fs::read_to_string("/proc/self/net/netstat").ok()?)
}

/// From `/proc/self/net/netstat`, which procfs does not read: pairs of lines, names and values.
fn octets(netstat: &str) -> Option<(u64, u64)> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let (names, values) = (lines.next()?, lines.next()?);
    let value = |name: &str| {
        let mut pairs = names.split_whitespace().zip(values.split_whitespace());
        pairs.find(|(of, _)| *of == name).and_then(|(_, value)| value.parse().ok())
    };
    Some((value("InOctets")?, value("OutOctets")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_seen() {
        let seen = ProcessMetrics::new(&Registry::new());
        seen.refresh();
        let resident = seen.resident_bytes.get();
        assert!(resident > 1 << 20 && seen.virtual_bytes.get() >= resident);
        assert!(seen.start_seconds.get() > 1e9 && seen.cpu_seconds.get() >= 0.0);
        let (received, sent) = traffic().unwrap();
        assert_eq!(octets("IpExt: A InOctets OutOctets\nIpExt: 1 2 3\n"), Some((2, 3)));
        assert!(octets("IpExt: A\nIpExt: 1\n").is_none() && received.min(sent) < u64::MAX);
    }
}
