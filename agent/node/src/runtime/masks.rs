//! The paths in /proc and /sys that Kubernetes masks or makes read-only by default.

const MASKED: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// With the throttling counters of each CPU that has them: like power readings, they are a side channel.
pub(super) fn hidden() -> Vec<String> {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let counters = cpus.map(|cpu| cpu.path().join("thermal_throttle")).filter(|path| path.exists());
    let counters = counters.map(|path| path.display().to_string());
    MASKED.into_iter().map(str::to_owned).chain(counters).collect()
}

pub(super) fn read_only() -> Vec<String> {
    READ_ONLY.map(str::to_owned).into()
}
