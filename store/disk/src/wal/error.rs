//! Errors of the Raft WAL.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::fault::{Fault, Kind, io_kind};

/// Why the Raft log cannot be opened, read or written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O error.
    #[error("raft log: {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// A segment is corrupt. Later records were acknowledged, so it is not truncated: restore the
    /// member from its peers or from a backup.
    #[error("raft log: {} is corrupt at offset {offset}: {what}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The byte offset.
        offset: u64,
        /// What is wrong there.
        what: String,
    },
    /// The caller appended out of order: a gap or a duplicate index.
    #[error("raft log: {0}")]
    Order(String),
    /// A record exceeds the maximum frame size. Nothing was written.
    #[error("raft log: entry {index} is too large: {bytes} bytes, at most {bytes_max} fit a frame")]
    TooLarge {
        /// The entry's index; 0 for a vote.
        index: u64,
        /// The payload size.
        bytes: usize,
        /// The maximum payload size.
        bytes_max: usize,
    },
    /// An earlier write failed. It is unknown how much of it reached the disk, so all writes fail
    /// until the member restarts.
    #[error("raft log: stopped after a failed write: {0}")]
    Failed(Arc<str>),
    /// The log was closed.
    #[error("raft log: closed")]
    Closed,
}

impl WalError {
    pub(crate) fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { path: path.into(), source: Arc::new(source) }
    }

    pub(crate) fn corrupt(path: impl Into<PathBuf>, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), offset, what: what.into() }
    }
}

impl From<WalError> for Fault {
    fn from(error: WalError) -> Self {
        let kind = match &error {
            WalError::Corrupt { .. } => Kind::Corrupt,
            WalError::Io { source, .. } => io_kind(source),
            _ => Kind::Other,
        };
        Self::new(kind, error.to_string())
    }
}
