//! The data folder: created for its owner only, and locked by one process at a time.
//!
//! Owns: the folder's permissions and its lock. Must not know: what is in it. A newcomer's trap:
//! the lock is the kernel's and ends with the process, so a leftover lock file locks nothing.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::vfs::{RealVfs, Vfs as _};

/// A locked data folder. Dropping it unlocks.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
}

/// Why a data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error("data directory {} is locked by another process", .0.display())]
    Locked(PathBuf),
    /// It cannot be created, read or written.
    #[error("data directory {} cannot be used: {source}", path.display())]
    Io {
        /// The folder.
        path: PathBuf,
        /// The operating system's answer.
        source: io::Error,
    },
    /// Others than its owner could change the data.
    #[error("data directory {} may be written by others (mode {mode:o}): use mode 700", path.display())]
    Exposed {
        /// The folder.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
}

impl DataDir {
    /// Creates the folder if it is missing, checks it, and locks it.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let failed = |source| DataDirError::Io { path: path.to_owned(), source };
        RealVfs.create_dir(path).map_err(failed)?;
        warn_if_exposed(path)?;
        // Reading is tried first so that an unreadable folder is told from a locked one.
        std::fs::read_dir(path).map_err(failed)?;
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            // Others may be able to put a link here.
            .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed())
            .open(path.join("LOCK"))
            .map_err(failed)?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { path: path.to_owned(), lock }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::Locked(path.to_owned())),
            Err(error) => Err(failed(error.into())),
        }
    }

    /// The folder.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for DataDir {
    /// Closing is not enough: a child that another thread is starting has the file open until its exec.
    fn drop(&mut self) {
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

/// Warns of a directory that others may write, as etcd does: the root of a volume often is one.
pub fn warn_if_exposed(path: &Path) -> Result<(), DataDirError> {
    match check_private(path) {
        Err(error @ DataDirError::Exposed { .. }) => {
            tracing::warn!(%error, "check file permission");
            Ok(())
        }
        other => other,
    }
}

/// Refuses a folder that others than its owner may write. One that is not there is fine.
pub fn check_private(path: &Path) -> Result<(), DataDirError> {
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
    fn a_child_that_has_not_executed_yet_does_not_keep_the_lock() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let first = DataDir::open(&path).unwrap();
        let _inherited = first.lock.try_clone().unwrap();
        drop(first);
        DataDir::open(&path).unwrap();
    }

    #[test]
    fn a_folder_is_locked_once_and_free_again_afterwards() {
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
    fn a_file_in_the_folders_place_is_one_clear_error() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("file");
        std::fs::write(&path, "").unwrap();
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert!(error.contains("cannot be used: File exists"), "{error}");
    }

    #[test]
    fn a_directory_that_others_may_write_is_used_but_a_link_in_it_is_not() {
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
