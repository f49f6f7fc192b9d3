//! Data of etcd's: a snapshot file, or a stopped member's data folder with its log.
//!
//! Owns: finding it, and bringing it into an empty state. Must not know: what the new member is. A
//! newcomer's trap: a member's database lags behind its log, so the entries it does not hold yet
//! are applied here, all of them: which of the last ones were committed only a majority could
//! tell, and a write that its client was told of may be among them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kijabi_base::limits::IMPORT_BATCH_BYTES;
use kijabi_disk::bbolt::VisitPair;
use kijabi_disk::etcd_wal::{EtcdWal, Membership, Summary};
use kijabi_disk::state::State;
use kijabi_machine::exchange::{Bucket, ExchangeError, Taking, row_crc};
use kijabi_machine::state::{StateBatch, StateOp};
use rustix::fs::{FlockOperation, flock};

use super::etcd_data::Data;
use super::snapshot_file::ScanError;
use super::{BackupError, HashCheck, SnapshotFile, replay};

/// Where data of etcd's comes from.
#[derive(Debug)]
pub struct Source {
    file: SnapshotFile,
    /// The log of a member's data folder.
    wal: Option<(PathBuf, Summary)>,
    /// Keeps the member whose folder it is from starting.
    lock: Option<std::fs::File>,
}

/// How to find it.
#[derive(Clone, Debug)]
pub struct Import {
    /// A snapshot file or a data folder.
    pub path: PathBuf,
    /// The folder of the log, if it is not in the data folder.
    pub wal_dir: Option<PathBuf>,
    /// What is asked of a snapshot file's hash.
    pub check: HashCheck,
}

/// What came into the state.
#[derive(Debug)]
pub(super) struct Filled {
    pub(super) taking: Taking,
    pub(super) replayed: u64,
    pub(super) torn: Option<String>,
}

// === impl Import ===

impl Import {
    /// Opens and checks it. A folder stays locked until the source is dropped.
    pub fn open(&self) -> Result<Source, BackupError> {
        if !self.path.is_dir() {
            let file = SnapshotFile::open(&self.path, self.check)?;
            return Ok(Source { file, wal: None, lock: None });
        }
        self.open_member(false)
    }

    pub(super) fn open_member(&self, may_run: bool) -> Result<Source, BackupError> {
        let member = self.path.join("member");
        if member.join("identity").exists() {
            let what = format!("{} is a Kijabi member's directory already", self.path.display());
            return Err(BackupError::Settings(what));
        }
        let database = member.join("snap").join("db");
        if !database.is_file() {
            return Err(BackupError::NoMember(self.path.clone()));
        }
        let lock = lock(&database)?;
        if lock.is_none() && !may_run {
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

/// Takes the lock that etcd holds on its database as long as it runs; `None` if it does.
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
    /// The database.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// What the log of a data directory says; a snapshot file has none.
    pub(super) fn log(&self) -> Option<&Summary> {
        self.wal.as_ref().map(|(_, summary)| summary)
    }

    /// Whether etcd runs on it.
    pub(crate) fn runs(&self) -> bool {
        self.wal.is_some() && self.lock.is_none()
    }

    /// Checks that all rows can be imported, and that the log goes on where they end. Returns how
    /// far they reach, and their checksum.
    pub(super) fn verify(&self) -> Result<(Data, u32), BackupError> {
        let (mut taking, mut batch, mut crc) = (Taking::default(), StateBatch::default(), 0);
        // A running etcd reuses pages faster than its keys can be read.
        for bucket in self.file.buckets().filter(|it| !self.runs() || *it != Bucket::Key) {
            self.file.try_scan(bucket, &mut |key, value| -> Result<(), ScanError> {
                taking.row(bucket, key, value, &mut batch)?;
                if !batch.ops.is_empty() {
                    crc = row_crc(crc, key, value);
                    batch.ops.clear();
                }
                Ok(())
            })?;
        }
        Ok((self.data(&taking)?, row_crc(crc, &[], &taking.revision().to_le_bytes())))
    }

    pub(super) fn entries_after(&self, index: u64) -> Result<EtcdWal, BackupError> {
        let (wal, _) =
            self.wal.as_ref().ok_or_else(|| BackupError::NoMember(self.path().into()))?;
        Ok(EtcdWal::open(wal, index)?)
    }

    /// Whose data directory it is.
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
        self.file.scan(bucket, visit)
    }
}

/// Brings it into an empty state.
pub(super) fn fill(state: &Arc<State>, source: &Source) -> Result<Filled, BackupError> {
    let mut taking = Taking::default();
    let mut batch = StateBatch::default();
    let mut bytes = 0;
    let buckets: Vec<Bucket> = source.file.buckets().collect();
    for bucket in buckets {
        source.file.try_scan(bucket, &mut |key, value| -> Result<(), ScanError> {
            taking.row(bucket, key, value, &mut batch)?;
            bytes += key.len() + value.len() + size_of::<StateOp>();
            if bytes >= IMPORT_BATCH_BYTES {
                state.write(&batch).map_err(BackupError::from)?;
                batch.ops.clear();
                bytes = 0;
            }
            Ok(())
        })?;
    }
    taking.finish(&mut batch);
    state.write(&batch)?;
    let Some((wal, summary)) = &source.wal else {
        return Ok(Filled { taking, replayed: 0, torn: None });
    };
    if summary.has_v2_keys {
        tracing::warn!(
            "keys written through etcd's v2 API are left behind in etcd's files: only v3 is served"
        );
    }
    if taking.consistent_index == 0 && taking.rows > 0 {
        let what = "it does not say which entry of the log it is at".to_owned();
        return Err(BackupError::rows(source.path())(ExchangeError::Unknown(what)));
    }
    let wal = EtcdWal::open(wal, taking.consistent_index)?;
    let torn = wal.torn().map(|(path, offset)| format!("{} at {offset}", path.display()));
    let replayed = replay::replay(&wal, state, source.minor_version()?)?;
    Ok(Filled { taking, replayed, torn })
}
