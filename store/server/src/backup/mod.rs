//! Backup and restore: `kijabi backup`, `import` and `export`, and the file that the `Snapshot` RPC
//! sends.
//!
//! A snapshot file is an etcd database followed by its SHA-256, so etcd's tools and ours can
//! restore each other's. It never contains Raft state.

pub mod bump;
pub(crate) mod etcd_data;
pub(crate) mod etcd_members;
mod export;
mod import;
mod in_place;
mod inspect;
mod offline;
pub(crate) mod origin;
mod replay;
mod replay_auth;
mod restore;
mod salvage;
mod save;
mod snapshot_file;
mod status;
mod stopped;
pub(crate) mod takeover;
mod uncertain;

use std::io;
use std::path::{Path, PathBuf};

use kijabi_disk::bbolt::BboltError;
use kijabi_disk::etcd_wal::EtcdWalError;
use kijabi_disk::fault::Fault;
use kijabi_disk::lock::DataDirError;
use kijabi_disk::wal::WalError;
use kijabi_machine::exchange::ExchangeError;
use kijabi_machine::state::StateError;

pub(crate) use export::{Export, WriteError, write_database};
pub use import::{Import, Source};
pub use inspect::keys;
pub use offline::export;
pub(crate) use restore::{MEMBER_DIR, STAGING};
pub use restore::{NewMember, Restored};
pub use salvage::{Salvaged, salvage};
pub use save::{Saved, download, save};
pub use snapshot_file::{HashCheck, SnapshotFile};
pub use status::{FileHash, FileStatus};

/// Why saving, reading or restoring a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file is not a valid bbolt database.
    #[error("{}: {source}", path.display())]
    Database {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: BboltError,
    },
    /// A database does not have etcd's schema.
    #[error("{}: {source}", path.display())]
    Rows {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: ExchangeError,
    },
    /// The snapshot has no hash; the message is etcd's.
    #[error("snapshot missing hash but --skip-hash-check=false")]
    NoHash,
    /// The snapshot's hash does not match; the message is etcd's.
    #[error("expected sha256 {expected}, got {found}")]
    WrongHash {
        /// The hash at the end of the file.
        expected: String,
        /// The computed hash.
        found: String,
    },
    /// The data directory is not empty; the message is etcd's.
    #[error("data-dir {0:?} not empty or could not be read")]
    DataDirTaken(PathBuf),
    /// The WAL directory exists; the message is etcd's.
    #[error("wal-dir {0:?} exists")]
    WalDirTaken(PathBuf),
    /// There is no member in the directory.
    #[error("{} is not the data directory of a member", .0.display())]
    NoMember(PathBuf),
    /// Invalid or conflicting settings.
    #[error("{0}")]
    Settings(String),
    /// A data directory cannot be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The state cannot be read or written.
    #[error(transparent)]
    State(#[from] StateError),
    /// The Raft log cannot be read or written.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// An etcd member's WAL cannot be read.
    #[error("etcd's log: {0}")]
    EtcdWal(#[from] EtcdWalError),
    /// A member was unreachable, or returned an error.
    #[error(transparent)]
    Member(#[from] kijabi_store_client::Error),
}

impl From<Fault> for BackupError {
    fn from(fault: Fault) -> Self {
        Self::State(fault.into())
    }
}

impl BackupError {
    fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    fn database(path: &Path) -> impl FnOnce(BboltError) -> Self + '_ {
        move |source| Self::Database { path: path.to_owned(), source }
    }

    fn rows(path: &Path) -> impl FnOnce(ExchangeError) -> Self + '_ {
        move |source| Self::Rows { path: path.to_owned(), source }
    }
}
