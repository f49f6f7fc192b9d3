//! Classifies the failures of data files where the operating system or RocksDB reports them.
//!
//! Recovery decides by [`Kind`] alone, so rewording a message cannot change it.

use std::io;
use std::path::Path;
use std::sync::OnceLock;

use kijabi_machine::state::StateError;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::wal::WalError;

/// What devices, and file systems that check their data, answer to a read that they cannot serve.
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

/// What a failure says about the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A file has other bytes than were written, is cut short, or is missing.
    Corrupt,
    /// The device reported an error. That may pass.
    Io,
    /// Nothing: the disk is full, for example, or rights are missing.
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
    /// A fault that its finder has classified.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// What it says about the data.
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

    /// Of a file that must exist.
    pub(crate) fn of_io(error: &io::Error) -> Self {
        Self::new(io_kind(error), error.to_string())
    }

    /// RocksDB's C interface gives a status as text, which ends with the system's error.
    pub(crate) fn of_rocksdb(error: rocksdb::Error) -> Self {
        use rocksdb::ErrorKind::{Corruption, InvalidArgument};
        let (status, text) = (error.kind(), error.into_string());
        let is_named = |errno: &Errno| {
            errno
                .to_string()
                .split_once(" (os error")
                .is_some_and(|(words, _)| text.contains(words))
        };
        // It calls a table corrupt that it could not read while opening.
        let kind = if DEVICE_ERRORS.iter().any(is_named) {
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

fn io_kind(error: &io::Error) -> Kind {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    match error.kind() {
        InvalidData | NotFound | UnexpectedEof => Kind::Corrupt,
        _ if Errno::from_io_error(error).is_some_and(|it| DEVICE_ERRORS.contains(&it)) => Kind::Io,
        _ => Kind::Other,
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

impl From<Fault> for StateError {
    fn from(fault: Fault) -> Self {
        Self(fault.message)
    }
}

/// The signs of damage that the users of some files have met.
pub(crate) struct Recorder<E> {
    pub(crate) first: OnceLock<E>,
    pub(crate) unexamined: Mutex<Option<Fault>>,
}

impl<E> Default for Recorder<E> {
    fn default() -> Self {
        Self { first: OnceLock::new(), unexamined: Mutex::default() }
    }
}

impl<E: Clone> Recorder<E> {
    pub(crate) fn record(&self, error: &E, fault: Fault) {
        if fault.is_damage() {
            self.first.get_or_init(|| error.clone());
            *self.unexamined.lock() = Some(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_systems_error_decides_and_not_the_words_of_a_path() {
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
