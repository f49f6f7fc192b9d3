//! Ties a WAL on a separate disk to its member, by a random id in both directories.
//!
//! A disk that was missing at one start returns with a WAL that is intact, but lacks the votes and
//! entries since. Earlier versions ignore the id.

use std::io;
use std::path::Path;

use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::{small, wal};

use super::MemberFiles;

const FILE: &str = "log-id";

/// A corrupt id file counts as missing: it says nothing about the WAL.
fn load(directory: &Path) -> io::Result<Option<Vec<u8>>> {
    match small::load(&directory.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        loaded => loaded,
    }
}

impl MemberFiles {
    pub(crate) fn has_log(&self) -> bool {
        RealVfs.list(&self.wal).is_ok_and(|names| names.iter().any(|it| wal::is_file_name(it)))
    }

    /// For a forced start without `--wal-dir`, which would abandon a log on another disk.
    pub(crate) fn check_log_is_not_elsewhere(&self) -> io::Result<()> {
        if self.has_log() || load(&self.member)?.is_none() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "this member kept its raft log apart, and {} has none: check --wal-dir and its mount. \
             If that log is lost, give --wal-dir an empty directory",
            self.wal.display()
        )))
    }

    /// This error triggers no repair, because the WAL may be another member's.
    pub(super) fn check_wal_id(&self) -> io::Result<()> {
        match (load(&self.member), load(&self.wal)) {
            (Ok(Some(expected)), Ok(Some(actual))) if expected != actual && self.has_log() => {
                Err(io::Error::other(format!(
                    "the raft log in {} is not the one that this member last used: check --wal-dir and \
                     its mount. If that log is lost, move these .wal files away and start again",
                    self.wal.display()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Called before a checked WAL is opened. A new WAL gets a new id.
    pub(super) fn save_wal_id(&self) -> io::Result<()> {
        RealVfs.create_dir(&self.wal)?;
        let expected = load(&self.member)?;
        if expected.is_none() && !self.has_separate_wal() {
            return Ok(());
        }
        let existing = expected.clone().filter(|_| self.has_log());
        let id =
            existing.unwrap_or_else(|| kijabi_common::rng::positive_i64().to_string().into_bytes());
        // The WAL's copy first: after a crash in between, either the WAL or the member's id is
        // missing, so there is no false mismatch.
        for (directory, actual) in [(&self.wal, load(&self.wal)?), (&self.member, expected)] {
            if actual.as_ref() != Some(&id) {
                small::save(&directory.join(FILE), &id)?;
            }
        }
        Ok(())
    }
}
