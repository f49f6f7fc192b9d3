//! A note of how far the Raft log is known to reach.
//!
//! The log cannot tell a file that was removed or cut short from one that was never written. This
//! note can. It is a lower bound and is never synced: an old, damaged or missing one only proves less.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The note of one member.
#[derive(Clone, Debug)]
pub struct Reach(PathBuf);

impl Reach {
    /// The note in the member's directory `dir`.
    pub fn in_directory(dir: &Path) -> Self {
        Self(dir.join("reach"))
    }

    /// The index that was noted last.
    pub fn read(&self) -> Option<u64> {
        let bytes = std::fs::read(&self.0).ok()?;
        let index = u64::from_le_bytes(*bytes.first_chunk()?);
        (bytes == encode(index)).then_some(index)
    }

    /// Notes that the entry `index` is on the disk.
    pub fn write(&self, index: u64) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&self.0)?;
        file.write_all_at(&encode(index), 0)
    }

    /// Removes the note.
    pub fn forget(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

fn encode(index: u64) -> Vec<u8> {
    let index = index.to_le_bytes();
    [&index[..], &crc32c::crc32c(&index).to_le_bytes()].concat()
}
