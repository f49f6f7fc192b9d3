//! Classifies errors of the operating system and RocksDB as corruption, device errors or neither.
//!
//! Recovery decides by [`Kind`] alone, so rewording a message cannot change it.

use std::io;
use std::path::Path;
use std::sync::OnceLock;

use kijabi_machine::state::StateError;
use parking_lot::Mutex;
use rustix::io::Errno;

/// The errors that devices and checksumming file systems return for a failed read.
const DEVICE_ERRORS: [Errno; 8] = [
    Errno::IO,
    Errno::UCLEAN,
    Errno::BADMSG,
    Errno::ILSEQ,
    Errno::NODATA,
    Errno::REMOTEIO,
    Errno::TIMEDOUT,
    Errno::STALE,
];

/// What an error implies about the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A file is corrupt, truncated or missing.
    Corrupt,
    /// A device error, which may be transient.
    Io,
    /// No sign of corruption: a full disk or a permission error, for example.
    Other,
}

/// A classified failure.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    kind: Kind,
    message: String,
}

impl Fault {
    /// Creates a fault of a known kind.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// The classification.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Whether the data may be damaged.
    pub fn is_damage(&self) -> bool {
        self.kind != Kind::Other
    }

    pub(crate) fn at(self, path: &Path) -> Self {
        Self::new(self.kind, format!("{}: {}", path.display(), self.message))
    }

    /// Classifies an I/O error on a file that must exist.
    pub(crate) fn from_io(error: &io::Error) -> Self {
        Self::new(io_kind(error), error.to_string())
    }

    /// Classifies by text: RocksDB's C API returns only a string, which ends with the OS error.
    pub(crate) fn from_rocksdb(error: rocksdb::Error) -> Self {
        use rocksdb::ErrorKind::{Corruption, InvalidArgument};
        let (status, text) = (error.kind(), error.into_string());
        let is_mentioned = |errno: &Errno| {
            errno
                .to_string()
                .split_once(" (os error")
                .is_some_and(|(description, _)| text.contains(description))
        };
        // Check these first: RocksDB reports a read error while opening an SST as corruption.
        let kind = if DEVICE_ERRORS.iter().any(is_mentioned) {
            Kind::Io
        } else if status == Corruption
            || text.contains("No such file or directory")
            || (status == InvalidArgument && text.contains("Column family not found"))
        {
            Kind::Corrupt
        } else {
            Kind::Other
        };
        Self::new(kind, text)
    }
}

pub(crate) fn io_kind(error: &io::Error) -> Kind {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    match error.kind() {
        InvalidData | NotFound | UnexpectedEof => Kind::Corrupt,
        _ if Errno::from_io_error(error).is_some_and(|it| DEVICE_ERRORS.contains(&it)) => Kind::Io,
        _ => Kind::Other,
    }
}

impl From<Fault> for StateError {
    fn from(fault: Fault) -> Self {
        Self(fault.message)
    }
}

/// Records the corruption and device errors that reads and writes encounter.
pub(crate) struct Recorder<E> {
    pub(crate) first: OnceLock<E>,
    pub(crate) pending: Mutex<Option<Fault>>,
}

impl<E> Default for Recorder<E> {
    fn default() -> Self {
        Self { first: OnceLock::new(), pending: Mutex::default() }
    }
}

impl<E: Clone> Recorder<E> {
    pub(crate) fn record(&self, error: &E, fault: Fault) {
        if fault.is_damage() {
            self.first.get_or_init(|| error.clone());
            *self.pending.lock() = Some(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::WalError;

    #[test]
    fn classifies_by_errno_and_not_by_path_text() {
        for (errno, kind) in [
            (Errno::IO, Kind::Io),
            (Errno::UCLEAN, Kind::Io),
            (Errno::NOENT, Kind::Corrupt),
            (Errno::NOSPC, Kind::Other),
            (Errno::MFILE, Kind::Other),
            (Errno::ACCESS, Kind::Other),
        ] {
            let error = WalError::io("/what is missing/ is corrupt", errno.into());
            assert_eq!(Fault::from(error).kind(), kind, "{errno}");
        }
    }
}
