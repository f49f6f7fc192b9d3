//! Describes the machine and the disk of a run.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use kijabi_common::clock;

use crate::load::usage;
use crate::stats::median;

pub(super) fn machine() -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let processors = read("/proc/cpuinfo");
    let model = processors.lines().find_map(|it| it.strip_prefix("model name")?.split_once(':'));
    format!(
        "{}, {} cores, {:.0} GiB, Linux {}",
        model.map_or(std::env::consts::ARCH, |it| it.1.trim()),
        std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        usage::field("/proc/meminfo", "MemTotal:").unwrap_or(0) as f64 / f64::from(1 << 20),
        read("/proc/sys/kernel/osrelease").trim(),
    )
}

/// The device and file system of `directory`, and the median time of a small, synced append.
pub(super) fn disk(directory: &Path) -> std::io::Result<String> {
    let (mut file, mut millis) = (tempfile::tempfile_in(directory)?, Vec::new());
    while millis.len() < 100 && millis.iter().sum::<f64>() < 500.0 {
        let began = clock::now();
        file.write_all(&[1; 2_048])?;
        file.sync_data()?;
        millis.push(began.elapsed().as_secs_f64() * 1e3);
    }
    let table = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mounts = table.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let above =
        mounts.filter(|it| it.len() > 2 && directory.starts_with(it[1].replace("\\040", " ")));
    let [device, kind] = above.max_by_key(|it| it[1].len()).map_or(["?"; 2], |it| [it[0], it[2]]);
    Ok(format!("{device} ({kind}), {:.2} ms a sync", median(millis).unwrap_or_default()))
}
