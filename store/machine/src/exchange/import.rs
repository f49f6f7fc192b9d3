//! Imports etcd's backend buckets into Kijabi's tables.
//!
//! An unknown bucket is rejected, because its data would be lost. Only the old cluster's membership
//! and version are dropped.

use bytes::Bytes;
use kijabi_proto::command::LeaseRecord;
use kijabi_proto::etcdserverpb::AlarmMember;
use kijabi_proto::etcdstorage::Lease;
use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::{
    Bucket, CONSISTENT_INDEX, ExchangeError, FINISHED_COMPACTION, SCHEDULED_COMPACTION,
    STORAGE_VERSION, TERM,
};
use crate::cluster::alarm_key;
use crate::meta;
use crate::mvcc::Row;
use crate::state::{StateBatch, Table};

/// The newest supported minor version of etcd's storage.
const NEWEST_MINOR: u64 = 7;

/// The importer. Its fields summarize the rows imported so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Taking {
    last_revision: i64,
    scheduled: Option<i64>,
    finished: Option<i64>,
    /// etcd's consistent index: the last entry applied to its backend.
    pub consistent_index: u64,
    /// Its term; 0 before etcd 3.5.
    pub term: u64,
    /// Number of MVCC rows.
    pub rows: u64,
    /// The rolling CRC of the MVCC rows.
    pub crc: u32,
}

// === impl Taking ===

impl Taking {
    /// Imports one row. MVCC rows must come in order.
    pub fn row(
        &mut self,
        bucket: Bucket,
        key: &[u8],
        value: &[u8],
        batch: &mut StateBatch,
    ) -> Result<(), ExchangeError> {
        match bucket {
            Bucket::Key => self.key(key, value, batch),
            Bucket::Meta => self.meta(key, value),
            Bucket::Lease => lease(key, value, batch),
            Bucket::Alarm => {
                let alarm = AlarmMember::decode(key)
                    .map_err(|error| ExchangeError::row(bucket, error.to_string()))?;
                batch.put(Table::Cluster, alarm_key(&alarm), Bytes::copy_from_slice(key));
                Ok(())
            }
            // The new cluster gets its own membership and version.
            Bucket::Cluster | Bucket::Members | Bucket::MembersRemoved => Ok(()),
            Bucket::Auth | Bucket::AuthUsers | Bucket::AuthRoles => {
                super::auth::import(bucket, key, value, batch)
            }
        }
    }

    /// The current revision.
    pub fn revision(&self) -> i64 {
        self.last_revision.max(self.compacted().unwrap_or(1)).max(1)
    }

    /// The compacted revision. A finished compaction was also scheduled, in whatever order etcd wrote
    /// the two.
    pub fn compacted(&self) -> Option<i64> {
        self.scheduled.max(self.finished)
    }

    /// Finishes the import by writing the current and compact revisions, which Kijabi stores
    /// explicitly.
    pub fn finish(&self, batch: &mut StateBatch) {
        meta::put_i64(batch, meta::REVISION, self.revision());
        if let Some(scheduled) = self.compacted() {
            meta::put_i64(batch, meta::COMPACT_SCHEDULED, scheduled);
        }
        if let Some(finished) = self.finished {
            meta::put_i64(batch, meta::COMPACT_FINISHED, finished);
        }
    }

    fn key(
        &mut self,
        key: &[u8],
        value: &[u8],
        batch: &mut StateBatch,
    ) -> Result<(), ExchangeError> {
        let row = Row::parse(key).filter(|row| row.main > 0);
        let row = row
            .ok_or_else(|| ExchangeError::row(Bucket::Key, format!("{key:02x?} is no revision")))?;
        self.last_revision = self.last_revision.max(row.main);
        if value.is_empty() && !row.tombstone {
            // The placeholder row of a restore with `--bump-revision`; it has no key.
            return Ok(());
        }
        let value = Bytes::copy_from_slice(value);
        let record = KeyValue::decode(value.clone()).map_err(|error| {
            ExchangeError::row(Bucket::Key, format!("record of revision {}: {error}", row.main))
        })?;
        if record.key.is_empty() || (!row.tombstone && record.mod_revision != row.main) {
            let what = format!("record of revision {} is another one's", row.main);
            return Err(ExchangeError::row(Bucket::Key, what));
        }
        self.rows += 1;
        self.crc = row_crc(self.crc, key, &value);
        batch.put(Table::Key, key, value);
        Ok(())
    }

    fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), ExchangeError> {
        let invalid = || ExchangeError::row(Bucket::Meta, String::from_utf8_lossy(key));
        let number = || <[u8; 8]>::try_from(value).map(u64::from_be_bytes).map_err(|_| invalid());
        let revision = || Row::parse(value).map(|row| row.main).ok_or_else(invalid);
        match key {
            CONSISTENT_INDEX => self.consistent_index = number()?,
            TERM => self.term = number()?,
            SCHEDULED_COMPACTION => self.scheduled = Some(revision()?),
            FINISHED_COMPACTION => self.finished = Some(revision()?),
            STORAGE_VERSION => check_version(&String::from_utf8_lossy(value))?,
            _ => {}
        }
        Ok(())
    }
}

/// Extends a rolling CRC with one MVCC row.
pub fn row_crc(crc: u32, key: &[u8], value: &[u8]) -> u32 {
    let lengths = [(key.len() as u32).to_le_bytes(), (value.len() as u32).to_le_bytes()];
    [lengths.as_flattened(), key, value]
        .iter()
        .fold(crc, |crc, part| crc32c::crc32c_append(crc, part))
}

fn check_version(text: &str) -> Result<(), ExchangeError> {
    match crate::Version::parse(text) {
        Some(version) if version.major == 3 && version.minor <= NEWEST_MINOR => Ok(()),
        _ => Err(ExchangeError::Unknown(format!(
            "the database is of version {text}, which is not known here (newest: 3.{NEWEST_MINOR})"
        ))),
    }
}

fn lease(key: &[u8], value: &[u8], batch: &mut StateBatch) -> Result<(), ExchangeError> {
    let lease = Lease::decode(value)
        .map_err(|error| ExchangeError::row(Bucket::Lease, error.to_string()))?;
    if lease.id.to_be_bytes() != key {
        let what = format!("record of lease {:x} is another one's", lease.id);
        return Err(ExchangeError::row(Bucket::Lease, what));
    }
    // The new lease clock starts at 0. etcd has a remaining TTL only if it checkpointed the lease.
    let elapsed =
        if lease.remaining_ttl > 0 { lease.ttl.saturating_sub(lease.remaining_ttl) } else { 0 };
    let renewed_ms = elapsed.max(0).saturating_mul(-1_000);
    let record = LeaseRecord { id: lease.id, ttl: lease.ttl, renewed_ms };
    batch.put(Table::Lease, key, record.encode_to_vec());
    Ok(())
}
