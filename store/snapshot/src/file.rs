//! Opens a snapshot file and verifies its hash and buckets.
//!
//! The file's length tells whether it has a hash: a database is a multiple of 512 bytes, and a
//! SHA-256 adds 32.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use kijabi_machine::exchange::{Bucket, ExchangeError};
use ring::digest::{Context, Digest, SHA256};

use super::SnapshotError;
use super::bbolt::{self, Reader};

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
    pub fn open(path: &Path, check: HashCheck) -> Result<Self, SnapshotError> {
        let file = File::open(path).map_err(SnapshotError::io(path))?;
        let metadata = file.metadata().map_err(SnapshotError::io(path))?;
        if !metadata.is_file() {
            let source = std::io::Error::other("not a file");
            return Err(SnapshotError::Io { path: path.to_owned(), source });
        }
        let has_hash = metadata.len() % SECTOR_BYTES == HASH_BYTES;
        let bytes = if has_hash { metadata.len() - HASH_BYTES } else { metadata.len() };
        match check {
            HashCheck::Required if !has_hash => return Err(SnapshotError::NoHash),
            HashCheck::Required | HashCheck::IfThere if has_hash => {
                check_hash(path, &file, bytes)?;
            }
            _ => {}
        }
        let reader = Reader::open(file, bytes).map_err(SnapshotError::database(path))?;
        let mut buckets = Vec::new();
        for (name, bucket) in reader.buckets(BUCKETS_MAX).map_err(SnapshotError::database(path))? {
            match Bucket::of_name(&name) {
                Some(known) => buckets.push((known, bucket)),
                None if name == TEST_BUCKET => {}
                None => {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    let message = format!("bucket {name:?} is not one of etcd's");
                    return Err(SnapshotError::rows(path)(ExchangeError::Unknown(message)));
                }
            }
        }
        for required in [Bucket::Key, Bucket::Meta] {
            if !buckets.iter().any(|(bucket, _)| *bucket == required) {
                let message = format!("not a database of etcd: no bucket {:?}", required.name());
                return Err(SnapshotError::rows(path)(ExchangeError::Unknown(message)));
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
    pub fn buckets(&self) -> impl Iterator<Item = Bucket> + '_ {
        self.buckets.iter().map(|(bucket, _)| *bucket)
    }

    /// Visits a bucket's rows in order until `visit` breaks. A missing bucket counts as empty.
    pub fn scan(
        &self,
        bucket: Bucket,
        visit: &mut bbolt::VisitPair<'_>,
    ) -> Result<(), SnapshotError> {
        let Some((_, bucket)) = self.buckets.iter().find(|(known, _)| *known == bucket) else {
            return Ok(());
        };
        self.reader.scan(bucket, visit).map_err(SnapshotError::database(&self.path))
    }

    /// Like [`SnapshotFile::scan`], with a visit that may fail.
    pub fn try_scan<E: From<SnapshotError>>(
        &self,
        bucket: Bucket,
        visit: &mut TryVisit<'_, E>,
    ) -> Result<(), E> {
        let mut failure = None;
        self.scan(bucket, &mut |key, value| match visit(key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failure = Some(error);
                ControlFlow::Break(())
            }
        })?;
        failure.map_or(Ok(()), Err)
    }
}

fn check_hash(path: &Path, mut file: &File, bytes: u64) -> Result<(), SnapshotError> {
    let found = sha256_prefix(file, bytes).map_err(SnapshotError::io(path))?;
    let mut expected = [0; HASH_BYTES as usize];
    file.read_exact(&mut expected).map_err(SnapshotError::io(path))?;
    if found.as_ref() == expected {
        return Ok(());
    }
    Err(SnapshotError::WrongHash {
        expected: base16ct::lower::encode_string(&expected),
        found: base16ct::lower::encode_string(found.as_ref()),
    })
}

/// Makes a snapshot of a database of `bytes`.
pub fn append_hash(mut file: &File, bytes: u64) -> std::io::Result<()> {
    let hash = sha256_prefix(file, bytes)?;
    file.write_all(hash.as_ref())
}

/// SHA-256 of the first `bytes` of a file. Leaves the cursor there.
fn sha256_prefix(mut file: &File, bytes: u64) -> std::io::Result<Digest> {
    file.seek(SeekFrom::Start(0))?;
    let mut hash = Context::new(&SHA256);
    let mut reader = file.take(bytes);
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = reader.read(&mut buffer)?;
        if read == 0 {
            return Ok(hash.finish());
        }
        hash.update(&buffer[..read]);
    }
}
