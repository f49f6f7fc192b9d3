//! Reads the entries of a stopped member's log that its state lacks, for an export, a salvage, an
//! import and `--force-new-cluster`.
//!
//! All of them count. A stored commit index lags, so only a quorum could tell which of the last
//! ones were acknowledged.

use std::io;

use kijabi_disk::etcd_wal::EtcdWalError;
use kijabi_disk::wal::{LogEntry, Wal};
use kijabi_proto::etcdstorage;

use crate::base::ids::LogIndex;

/// Bytes of entries read at once.
const READ_BYTES: usize = 4 << 20;

/// An entry in Kijabi's format or in etcd's.
pub(crate) trait TailEntry {
    type Error;

    fn index(&self) -> LogIndex;

    /// The error for finding this entry in place of `wanted`.
    fn gap(&self, wanted: LogIndex) -> Self::Error;
}

/// Yields `entries`, which must count up from `first` without a gap.
pub(crate) fn read<T: TailEntry>(
    first: LogIndex,
    entries: impl Iterator<Item = Result<T, T::Error>>,
) -> impl Iterator<Item = Result<T, T::Error>> {
    entries.zip(first..).map(|(entry, wanted)| {
        entry.and_then(|it| if it.index() == wanted { Ok(it) } else { Err(it.gap(wanted)) })
    })
}

/// [`read`] for an open log.
pub(crate) fn read_wal(wal: &Wal, first: LogIndex) -> impl Iterator<Item = io::Result<LogEntry>> {
    let end = wal.last().map_or(0, |id| id.index + 1);
    let mut buffered = Vec::new().into_iter();
    let entries = (first..end).map(move |index| {
        if buffered.as_slice().is_empty() {
            buffered = wal.read(index..end, READ_BYTES).map_err(io::Error::other)?.into_iter();
        }
        buffered.next().ok_or_else(|| missing(index))
    });
    read(first, entries)
}

fn missing(index: LogIndex) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("entry {index} of the raft log is missing"))
}

impl TailEntry for LogEntry {
    type Error = io::Error;

    fn index(&self) -> LogIndex {
        self.id.index
    }

    fn gap(&self, wanted: LogIndex) -> io::Error {
        missing(wanted)
    }
}

impl TailEntry for etcdstorage::Entry {
    type Error = EtcdWalError;

    fn index(&self) -> LogIndex {
        self.index
    }

    fn gap(&self, wanted: LogIndex) -> EtcdWalError {
        EtcdWalError::Gap { wanted, found: self.index }
    }
}
