//! File locks that allow one process per data directory, and one backup at a time.

use std::fs::File;
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::FlockOperation;

/// The lock of a data directory. It also marks the directory as Kijabi's.
pub(crate) const FILE: &str = "machine.lock";

/// Locks the data directory until the file is dropped. Fails if another process holds the lock.
pub fn hold(data: &Path) -> anyhow::Result<File> {
    let taken = format!("another process runs the machine of {}", data.display());
    hold_file(&data.join(FILE), &taken)
}

/// Locks a file until it is dropped. Fails with the message `taken` if another process holds the lock.
pub(crate) fn hold_file(path: &Path, taken: &str) -> anyhow::Result<File> {
    let file = File::options().create(true).truncate(false).write(true).open(path);
    locked(file, path, taken)
}

/// Like `hold_file`, for a directory.
pub fn hold_directory(path: &Path, taken: &str) -> anyhow::Result<File> {
    locked(File::open(path), path, taken)
}

fn locked(file: std::io::Result<File>, path: &Path, taken: &str) -> anyhow::Result<File> {
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .with_context(|| taken.to_owned())?;
    Ok(file)
}
