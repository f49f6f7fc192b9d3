//! The machine's memory. procfs refuses the whole file if it lacks a line such as `Slab`, as in gVisor.

/// The text of /proc/meminfo.
pub(crate) struct Meminfo(pub(crate) String);

impl Meminfo {
    pub(crate) fn read() -> Self {
        Self(std::fs::read_to_string("/proc/meminfo").unwrap_or_default())
    }

    pub(crate) fn bytes(&self, key: &str) -> Option<u64> {
        let value = self.0.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
        Some(value.split_whitespace().next()?.parse::<u64>().ok()? * 1_024)
    }
}
