//! Imports an etcd snapshot file, or a stopped etcd member's data directory, into an empty state.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kijabi_disk::etcd_wal::{EtcdWal, Membership, Summary};
use kijabi_disk::state::State;
use kijabi_machine::exchange::{Bucket, ExchangeError, Taking, row_crc};
use kijabi_machine::state::StateBatch;
use kijabi_snapshot::bbolt::VisitPair;
use kijabi_snapshot::{HashCheck, SnapshotError, SnapshotFile};
use rustix::fs::{FlockOperation, flock};

use super::etcd_data::DatabaseSummary;
use super::{BackupError, replay};
use crate::base::ids::LogIndex;

/// Opened etcd data.
#[derive(Debug)]
pub struct Source {
    file: SnapshotFile,
    /// The WAL, if the source is a data directory.
    wal: Option<(PathBuf, Summary)>,
    /// Keeps etcd from starting on the directory.
    lock: Option<std::fs::File>,
}

/// The location of etcd data.
#[derive(Clone, Debug)]
pub struct Import {
    /// A snapshot file or a data directory.
    pub path: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// How to check a snapshot file's hash.
    pub check: HashCheck,
}

/// The result of an import.
#[derive(Debug)]
pub(super) struct ImportStats {
    pub(super) importer: Taking,
    /// The size of the imported rows of keys.
    pub(super) key_bytes: u64,
    pub(super) replayed: u64,
    pub(super) torn: Option<String>,
}

// === impl Import ===

impl Import {
    /// Opens and checks it. A directory stays locked until the source is dropped.
    pub fn open(&self) -> Result<Source, BackupError> {
        if !self.path.is_dir() {
            let file = SnapshotFile::open(&self.path, self.check)?;
            return Ok(Source { file, wal: None, lock: None });
        }
        self.open_member(false)
    }

    pub(super) fn open_member(&self, allow_running: bool) -> Result<Source, BackupError> {
        let member = self.path.join("member");
        if member.join("identity").exists() {
            let message = format!("{} is a Kijabi member's directory already", self.path.display());
            return Err(BackupError::Settings(message));
        }
        let database = member.join("snap").join("db");
        if !database.is_file() {
            return Err(BackupError::NoMember(self.path.clone()));
        }
        let lock = lock(&database)?;
        if lock.is_none() && !allow_running {
            return Err(BackupError::Settings(format!(
                "{} is in use: stop the member first, as etcd still runs on it",
                database.display()
            )));
        }
        let wal = self.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
        let summary = Summary::read(&member.join("snap"), &wal)?;
        let database = summary.received_database(&member.join("snap")).unwrap_or(database);
        let file = SnapshotFile::open(&database, HashCheck::Skipped)?;
        Ok(Source { file, wal: Some((wal, summary)), lock })
    }
}

/// Takes the lock that a running etcd holds on its database; `None` if etcd holds it.
fn lock(database: &Path) -> Result<Option<std::fs::File>, BackupError> {
    let file = std::fs::File::open(database).map_err(BackupError::io(database))?;
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(BackupError::io(database)(error.into())),
    }
}

// === impl Source ===

impl Source {
    /// The path of the database.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// The database's revision, without what a WAL adds.
    pub fn revision(&self) -> Result<u64, BackupError> {
        Ok(self.file.revision()?.unsigned_abs())
    }

    /// The WAL's summary; a snapshot file has none.
    pub(super) fn log(&self) -> Option<&Summary> {
        self.wal.as_ref().map(|(_, summary)| summary)
    }

    /// Whether etcd runs on it.
    pub(crate) fn is_running(&self) -> bool {
        self.wal.is_some() && self.lock.is_none()
    }

    /// Checks that all rows can be imported, and that the WAL continues where they end. Returns
    /// their summary and checksum.
    pub(super) fn verify(&self) -> Result<(DatabaseSummary, u32), BackupError> {
        let (mut importer, mut batch, mut crc) = (Taking::default(), StateBatch::default(), 0);
        // A running etcd reuses pages faster than its keys can be read.
        for bucket in self.file.buckets().filter(|it| !self.is_running() || *it != Bucket::Key) {
            self.file.try_scan(bucket, &mut |key, value| -> Result<(), BackupError> {
                importer
                    .row(bucket, key, value, &mut batch)
                    .map_err(SnapshotError::rows(self.path()))?;
                if !batch.ops.is_empty() {
                    crc = row_crc(crc, key, value);
                    batch.ops.clear();
                }
                Ok(())
            })?;
        }
        Ok((self.summary(&importer)?, row_crc(crc, &[], &importer.revision().to_le_bytes())))
    }

    pub(super) fn entries_after(&self, index: LogIndex) -> Result<EtcdWal, BackupError> {
        let (wal, _) =
            self.wal.as_ref().ok_or_else(|| BackupError::NoMember(self.path().into()))?;
        Ok(EtcdWal::open(wal, index)?)
    }

    /// The ids and the membership in the data directory.
    pub(super) fn membership(&self) -> Result<Membership, BackupError> {
        let (Some(snap_dir), Some((wal_dir, _))) = (self.path().parent(), &self.wal) else {
            return Err(BackupError::NoMember(self.path().to_owned()));
        };
        Ok(Membership::read(snap_dir, wal_dir)?)
    }

    /// Visits the rows of a bucket of the database until `visit` breaks.
    pub(super) fn scan(
        &self,
        bucket: Bucket,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), BackupError> {
        Ok(self.file.scan(bucket, visit)?)
    }
}

/// Imports `source` into an empty state.
pub(super) fn import_into(state: &Arc<State>, source: &Source) -> Result<ImportStats, BackupError> {
    let mut importer = Taking::default();
    let mut batch = StateBatch::default();
    let mut key_bytes = 0;
    state.load(|loader| -> Result<(), BackupError> {
        for bucket in source.file.buckets() {
            source.file.try_scan(bucket, &mut |key, value| -> Result<(), BackupError> {
                importer
                    .row(bucket, key, value, &mut batch)
                    .map_err(SnapshotError::rows(source.path()))?;
                if bucket == Bucket::Key && !value.is_empty() {
                    key_bytes += (key.len() + value.len()) as u64;
                }
                Ok(loader.take(&mut batch)?)
            })?;
        }
        importer.finish(&mut batch);
        Ok(loader.take(&mut batch)?)
    })?;
    let Some((wal, summary)) = &source.wal else {
        return Ok(ImportStats { importer, key_bytes, replayed: 0, torn: None });
    };
    if summary.has_v2_keys {
        tracing::warn!(
            "keys written through etcd's v2 API are left behind in etcd's files: only v3 is served"
        );
    }
    if importer.consistent_index == 0 && importer.rows > 0 {
        let message = "it does not say which entry of the log it is at".to_owned();
        return Err(SnapshotError::rows(source.path())(ExchangeError::Unknown(message)).into());
    }
    let wal = EtcdWal::open(wal, importer.consistent_index)?;
    let torn = wal.torn().map(|(path, offset)| format!("{} at {offset}", path.display()));
    let replayed =
        replay::replay(&wal, importer.consistent_index + 1, state, source.minor_version()?)?;
    Ok(ImportStats { importer, key_bytes, replayed, torn })
}
