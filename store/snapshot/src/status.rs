//! The status of a snapshot file, as etcdutl computes it. Its hash covers all buckets, so it differs
//! between members.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use kijabi_machine::Row;
use kijabi_machine::exchange::{Bucket, Taking};
use kijabi_machine::state::StateBatch;
use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::{SnapshotError, SnapshotFile};

/// The result of `snapshot status`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct FileStatus {
    /// The hash of all buckets.
    pub hash: u32,
    /// The last revision.
    pub revision: i64,
    /// Keys that exist at the last revision.
    #[serde(rename = "totalKey")]
    pub total_key: usize,
    /// The size in bytes.
    #[serde(rename = "totalSize")]
    pub total_size: u64,
    /// The storage version; empty before etcd 3.6.
    pub version: String,
}

// === impl SnapshotFile ===

impl SnapshotFile {
    /// [`FileStatus::revision`], at a fraction of the cost.
    pub fn revision(&self) -> Result<i64, SnapshotError> {
        let mut revision = 0;
        self.scan(Bucket::Key, &mut |key, _| {
            revision = Row::parse(key).map_or(revision, |row| row.main);
            ControlFlow::Continue(())
        })?;
        Ok(revision)
    }

    /// Scans the whole file.
    pub fn status(&self) -> Result<FileStatus, SnapshotError> {
        let mut status = FileStatus {
            hash: 0,
            revision: 0,
            total_key: 0,
            total_size: self.bytes(),
            version: String::new(),
        };
        let mut keys: BTreeSet<Box<[u8]>> = BTreeSet::new();
        for bucket in self.buckets() {
            status.hash = crc32c::crc32c_append(status.hash, bucket.name().as_bytes());
            self.try_scan(bucket, &mut |key, value| -> Result<(), SnapshotError> {
                status.hash = crc32c::crc32c_append(status.hash, key);
                status.hash = crc32c::crc32c_append(status.hash, value);
                if bucket == Bucket::Meta && key == b"storageVersion" {
                    status.version = String::from_utf8_lossy(value).into_owned();
                }
                if bucket != Bucket::Key {
                    return Ok(());
                }
                // Report rows that cannot be imported now, rather than at the restore.
                Taking::default()
                    .row(bucket, key, value, &mut StateBatch::default())
                    .map_err(SnapshotError::rows(self.path()))?;
                let Some(row) = Row::parse(key) else { return Ok(()) };
                status.revision = row.main;
                let name = KeyValue::decode(value).map(|record| record.key).unwrap_or_default();
                if row.tombstone {
                    keys.remove(&name[..]);
                } else if !name.is_empty() {
                    keys.insert(name[..].into());
                }
                Ok(())
            })?;
        }
        status.total_key = keys.len();
        Ok(status)
    }
}
