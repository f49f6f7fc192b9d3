//! Opens a snapshot file and verifies its hash and buckets.
//!
//! The file's length tells whether it has a hash: a database is a multiple of 512 bytes, and a
//! SHA-256 adds 32.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use kijabi_disk::bbolt::{self, Reader};
use kijabi_machine::exchange::{Bucket, ExchangeError};

use super::BackupError;
use crate::base::sha256::Sha256;

/// How to check a snapshot's trailing hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashCheck {
    /// It must be present and match.
    Required,
    /// It must match if present.
    IfThere,
    /// It is ignored.
    Skipped,
}

/// An etcd database, with or without a trailing hash.
#[derive(Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    reader: Reader,
    buckets: Vec<(Bucket, bbolt::Bucket)>,
}

/// A fallible visitor of keys and values.
type TryVisit<'a, E> = dyn FnMut(&[u8], &[u8]) -> Result<(), E> + 'a;

pub(super) const HASH_BYTES: u64 = 32;
pub(super) const SECTOR_BYTES: u64 = 512;
/// More than etcd ever had.
const BUCKETS_MAX: usize = 64;
/// A bucket that only etcd's own tests use.
const TEST_BUCKET: &[u8] = b"test";

// === impl SnapshotFile ===

impl SnapshotFile {
    /// Opens and checks a file.
    pub fn open(path: &Path, check: HashCheck) -> Result<Self, BackupError> {
        let mut file = File::open(path).map_err(BackupError::io(path))?;
        let metadata = file.metadata().map_err(BackupError::io(path))?;
        if !metadata.is_file() {
            let source = std::io::Error::other("not a file");
            return Err(BackupError::Io { path: path.to_owned(), source });
        }
        let has_hash = metadata.len() % SECTOR_BYTES == HASH_BYTES;
        let bytes = if has_hash { metadata.len() - HASH_BYTES } else { metadata.len() };
        match check {
            HashCheck::Required if !has_hash => return Err(BackupError::NoHash),
            HashCheck::Required | HashCheck::IfThere if has_hash => {
                check_hash(path, &mut file, bytes)?;
            }
            _ => {}
        }
        let reader = Reader::open(file, bytes).map_err(BackupError::database(path))?;
        let mut buckets = Vec::new();
        for (name, bucket) in reader.buckets(BUCKETS_MAX).map_err(BackupError::database(path))? {
            match Bucket::of_name(&name) {
                Some(known) => buckets.push((known, bucket)),
                None if name == TEST_BUCKET => {}
                None => {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    let message = format!("bucket {name:?} is not one of etcd's");
                    return Err(BackupError::rows(path)(ExchangeError::Unknown(message)));
                }
            }
        }
        for required in [Bucket::Key, Bucket::Meta] {
            if !buckets.iter().any(|(bucket, _)| *bucket == required) {
                let message = format!("not a database of etcd: no bucket {:?}", required.name());
                return Err(BackupError::rows(path)(ExchangeError::Unknown(message)));
            }
        }
        Ok(Self { path: path.to_owned(), reader, buckets })
    }

    /// The file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Length of the database.
    pub(super) fn bytes(&self) -> u64 {
        self.reader.bytes()
    }

    /// The buckets in the order of their names.
    pub(super) fn buckets(&self) -> impl Iterator<Item = Bucket> + '_ {
        self.buckets.iter().map(|(bucket, _)| *bucket)
    }

    /// Visits a bucket's rows in order until `visit` breaks. A missing bucket counts as empty.
    pub fn scan(
        &self,
        bucket: Bucket,
        visit: &mut bbolt::VisitPair<'_>,
    ) -> Result<(), BackupError> {
        let Some((_, bucket)) = self.buckets.iter().find(|(known, _)| *known == bucket) else {
            return Ok(());
        };
        self.reader.scan(bucket, visit).map_err(BackupError::database(&self.path))
    }

    /// Like [`SnapshotFile::scan`], with a visit that may fail.
    pub(super) fn try_scan<E: Into<ScanError>>(
        &self,
        bucket: Bucket,
        visit: &mut TryVisit<'_, E>,
    ) -> Result<(), BackupError> {
        let mut failure = None;
        self.scan(bucket, &mut |key, value| match visit(key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failure = Some(error.into());
                ControlFlow::Break(())
            }
        })?;
        match failure {
            None => Ok(()),
            Some(ScanError::Rows(error)) => Err(BackupError::rows(&self.path)(error)),
            Some(ScanError::Other(error)) => Err(*error),
        }
    }
}

/// Why a visit failed.
pub(super) enum ScanError {
    Rows(ExchangeError),
    Other(Box<BackupError>),
}

impl From<ExchangeError> for ScanError {
    fn from(error: ExchangeError) -> Self {
        Self::Rows(error)
    }
}

impl From<BackupError> for ScanError {
    fn from(error: BackupError) -> Self {
        Self::Other(Box::new(error))
    }
}

fn check_hash(path: &Path, file: &mut File, bytes: u64) -> Result<(), BackupError> {
    let found = sha256_prefix(file, bytes).map_err(BackupError::io(path))?;
    let mut expected = [0; HASH_BYTES as usize];
    file.read_exact(&mut expected).map_err(BackupError::io(path))?;
    if found == expected {
        return Ok(());
    }
    Err(BackupError::WrongHash {
        expected: base16ct::lower::encode_string(&expected),
        found: base16ct::lower::encode_string(&found),
    })
}

/// SHA-256 of the first `bytes` of a file. Leaves the cursor there.
pub(super) fn sha256_prefix(file: &mut File, bytes: u64) -> std::io::Result<[u8; 32]> {
    file.seek(SeekFrom::Start(0))?;
    let mut hash = Sha256::new();
    let mut reader = file.take(bytes);
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = reader.read(&mut buffer)?;
        if read == 0 {
            return Ok(hash.finalize());
        }
        hash.update(&buffer[..read]);
    }
}
