//! Pressure stall information (KEP-4205): how long tasks waited for CPU, memory and disks.
//!
//! A group has it under cgroup version 2 only, and the machine wherever its kernel counts it.

use serde_json::{Value, json};

/// One line of a pressure file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Waiting {
    /// Hundredths of a percent of the last 10, 60 and 300 seconds.
    averages: [u64; 3],
    /// Microseconds in all.
    pub(super) total: u64,
}

/// The waits for one resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stalls {
    /// While at least one task waited.
    pub(super) some: Waiting,
    /// While all tasks waited.
    pub(super) full: Waiting,
}

/// The waits of a group or of the machine, where they are known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pressure {
    pub(super) cpu: Option<Stalls>,
    pub(super) memory: Option<Stalls>,
    pub(super) io: Option<Stalls>,
}

impl Pressure {
    /// Reads the file that `path` gives for each of `cpu`, `memory` and `io`.
    pub(super) fn read(path: impl Fn(&str) -> std::path::PathBuf) -> Self {
        let read = |name: &str| Stalls::parse(&std::fs::read_to_string(path(name)).ok()?);
        Self { cpu: read("cpu"), memory: read("memory"), io: read("io") }
    }
}

impl Stalls {
    fn parse(text: &str) -> Option<Self> {
        let line = |word: &str| {
            let line = text.lines().find(|line| line.starts_with(word))?;
            let record = procfs::parse_pressure_record(line).ok()?;
            // The kernel writes each average with two decimals.
            let averages = [record.avg10, record.avg60, record.avg300];
            let averages = averages.map(|percent| (percent * 100.0).round() as u64);
            Some(Waiting { averages, total: record.total })
        };
        // Before Linux 5.13 the CPU has no line `full`.
        Some(Self { some: line("some")?, full: line("full").unwrap_or_default() })
    }

    /// The field `psi` of the summary.
    pub(super) fn summary(self) -> Value {
        let one = |it: Waiting| {
            let [short, middle, long] = it.averages.map(|hundredths| hundredths as f64 / 100.0);
            json!({"total": it.total, "avg10": short, "avg60": middle, "avg300": long})
        };
        json!({"some": one(self.some), "full": one(self.full)})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn psi_is_read_from_the_available_cgroup_files() {
        let group = tempfile::tempdir().unwrap();
        let text = "some avg10=98.25 avg60=0.50 avg300=0.00 total=10068583305\n";
        std::fs::write(group.path().join("cpu"), text).unwrap();
        std::fs::write(group.path().join("io"), "").unwrap();
        let read = Pressure::read(|name| group.path().join(name));
        assert_eq!((read.memory, read.io), (None, None));
        let psi = read.cpu.unwrap().summary();
        let some =
            json!({"total": 10_068_583_305_u64, "avg10": 98.25, "avg60": 0.5, "avg300": 0.0});
        assert_eq!(psi["some"], some);
        assert_eq!(psi["full"]["total"], 0);
    }
}
