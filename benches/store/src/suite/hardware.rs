//! Describes the machine and the disk of a run.

use std::io::Write as _;
use std::path::Path;

use kijabi_common::clock;
use procfs::{CpuInfo, Current as _, Meminfo};

use crate::stats::median;

pub(super) fn machine() -> String {
    let processors = CpuInfo::current().ok();
    format!(
        "{}, {} cores, {:.0} GiB, Linux {}",
        processors.as_ref().and_then(|it| it.model_name(0)).unwrap_or(std::env::consts::ARCH),
        std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        Meminfo::current().map_or(0, |it| it.mem_total) as f64 / f64::from(1 << 30),
        rustix::system::uname().release().to_string_lossy(),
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
    let mounts = procfs::mounts().unwrap_or_default();
    // procfs leaves blanks escaped.
    let above = mounts.iter().filter(|it| directory.starts_with(it.fs_file.replace("\\040", " ")));
    let mount = above.max_by_key(|it| it.fs_file.len());
    let [device, kind] = mount.map_or(["?"; 2], |it| [&it.fs_spec, &it.fs_vfstype]);
    Ok(format!("{device} ({kind}), {:.2} ms a sync", median(millis).unwrap_or_default()))
}
