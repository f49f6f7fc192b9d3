//! Ties a log on a disk of its own to its member, by a random id in both directories.
//!
//! A disk that was missing at one start returns with a log that is intact, but lacks the votes and
//! entries since. Earlier versions ignore the id.

use std::io;
use std::path::Path;

use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::{small, wal};

use super::Files;

const FILE: &str = "log-id";

/// A damaged id is no evidence against the log.
fn load(directory: &Path) -> io::Result<Option<Vec<u8>>> {
    match small::load(&directory.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        loaded => loaded,
    }
}

impl Files {
    pub(crate) fn has_log(&self) -> bool {
        RealVfs.list(&self.wal).is_ok_and(|names| names.iter().any(|it| wal::is_file_name(it)))
    }

    /// No repair follows from this error: the log may be another member's.
    pub(super) fn check_log_id(&self) -> io::Result<()> {
        match (load(&self.member), load(&self.wal)) {
            (Ok(Some(own)), Ok(Some(found))) if own != found && self.has_log() => {
                Err(io::Error::other(format!(
                    "the raft log in {} is not the one that this member last used: check --wal-dir and \
                     its mount. If that log is lost, move these .wal files away and start again",
                    self.wal.display()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Before a checked log is opened. One that begins anew gets a new id.
    pub(super) fn save_log_id(&self) -> io::Result<()> {
        RealVfs.create_dir(&self.wal)?;
        let own = load(&self.member)?;
        if own.is_none() && !self.is_log_apart() {
            return Ok(());
        }
        let kept = own.clone().filter(|_| self.has_log());
        let id = kept.unwrap_or_else(|| kijabi_base::rng::positive_i64().to_string().into_bytes());
        // The log's first: after a crash in between, there is no log or no id of the member's.
        for (directory, found) in [(&self.wal, load(&self.wal)?), (&self.member, own)] {
            if found.as_ref() != Some(&id) {
                small::save(&directory.join(FILE), &id)?;
            }
        }
        Ok(())
    }
}
