//! Rotates `kijabi.log`, the standard error of a machine without systemd.
//!
//! The file is copied and then emptied, because the watchdog has it open, too.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kijabi_common::{clock, tasks};

use super::service;

const BYTES_MAX: u64 = 32 << 20;
const INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the log and one predecessor, until dropped.
pub async fn keep_small(data: PathBuf) {
    let mut ticks = clock::every(INTERVAL);
    loop {
        ticks.tick().await;
        let data = data.clone();
        if let Ok(Err(error)) = tasks::blocking(move || rotate(&data)).await {
            tracing::warn!(%error, "cannot rotate kijabi.log");
        }
    }
}

fn rotate(data: &Path) -> io::Result<()> {
    let path = service::log(data);
    // The target of a link is the operator's to rotate.
    let bytes = path.symlink_metadata().map_or(0, |it| it.len());
    if bytes <= BYTES_MAX || !service::is_own_log(data) {
        return Ok(());
    }
    let (mut log, mut older) = (File::open(&path)?, File::create(path.with_extension("log.1"))?);
    // An earlier release may have left gigabytes.
    log.seek(SeekFrom::Start(bytes.saturating_sub(2 * BYTES_MAX)))?;
    io::copy(&mut log, &mut older)?;
    // Logging waits only for the lines that have come meanwhile.
    let errors = io::stderr().lock();
    io::copy(&mut log, &mut older)?;
    let mut own = File::from(errors.as_fd().try_clone_to_owned()?);
    own.set_len(0)?;
    own.rewind()
}
