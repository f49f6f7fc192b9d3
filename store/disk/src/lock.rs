//! Creates the data directory with mode 0700 and locks it against other processes.
//!
//! The lock is a `flock`, which ends with the process, so a stale lock file is harmless.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::vfs::{RealVfs, Vfs as _};

/// A locked data directory. Dropping it unlocks.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error("data directory {} is locked by another process", .0.display())]
    Locked(PathBuf),
    /// It cannot be created, read or written.
    #[error("data directory {} cannot be used: {source}", path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// It is group- or world-writable.
    #[error("data directory {} may be written by others (mode {mode:o}): use mode 700", path.display())]
    Exposed {
        /// The directory.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
}

impl DataDir {
    /// Creates the directory if it is missing, checks it, and locks it.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let failed = |source| DataDirError::Io { path: path.to_owned(), source };
        RealVfs.create_dir(path).map_err(failed)?;
        warn_if_exposed(path)?;
        // Read first, to distinguish an unreadable directory from a locked one.
        std::fs::read_dir(path).map_err(failed)?;
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            // Another user may be able to plant a symlink here.
            .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed())
            .open(path.join("LOCK"))
            .map_err(failed)?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { path: path.to_owned(), lock }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::Locked(path.to_owned())),
            Err(error) => Err(failed(error.into())),
        }
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for DataDir {
    /// Unlocks explicitly: a child forked by another thread holds the descriptor until its exec.
    fn drop(&mut self) {
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

/// Only warns about a group- or world-writable directory, as etcd does: a volume's root often is
/// one.
pub fn warn_if_exposed(path: &Path) -> Result<(), DataDirError> {
    match check_private(path) {
        Err(error @ DataDirError::Exposed { .. }) => {
            tracing::warn!(%error, "check file permission");
            Ok(())
        }
        other => other,
    }
}

/// Rejects a group- or world-writable directory. A missing directory passes.
pub(crate) fn check_private(path: &Path) -> Result<(), DataDirError> {
    let mode = match std::fs::metadata(path) {
        Ok(metadata) => metadata.permissions().mode() & 0o777,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(DataDirError::Io { path: path.to_owned(), source }),
    };
    if mode & 0o022 != 0 {
        return Err(DataDirError::Exposed { path: path.to_owned(), mode });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let first = DataDir::open(&path).unwrap();
        let _inherited = first.lock.try_clone().unwrap();
        drop(first);
        DataDir::open(&path).unwrap();
    }

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("a/b");
        let first = DataDir::open(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert_eq!(
            error,
            format!("data directory {} is locked by another process", path.display())
        );
        drop(first);
        DataDir::open(&path).unwrap();
    }

    #[test]
    fn regular_file_as_data_directory_is_a_clear_error() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("file");
        std::fs::write(&path, "").unwrap();
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert!(error.contains("cannot be used: File exists"), "{error}");
        assert!(matches!(check_private(&path.join("below")), Err(DataDirError::Io { .. })));
    }

    #[test]
    fn world_writable_directory_is_accepted_but_a_symlinked_lock_is_not() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("open");
        std::fs::create_dir(&path).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o777)).unwrap();
        assert!(matches!(check_private(&path), Err(DataDirError::Exposed { mode: 0o777, .. })));
        DataDir::open(&path).unwrap();
        let elsewhere = parent.path().join("elsewhere");
        std::fs::remove_file(path.join("LOCK")).unwrap();
        std::os::unix::fs::symlink(&elsewhere, path.join("LOCK")).unwrap();
        assert!(DataDir::open(&path).is_err() && !elsewhere.exists());
    }
}
