//! Reads keys from a stopped member or from etcd's data.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use kijabi_disk::lock::DataDir;
use kijabi_disk::snapshot::StateHome;
use kijabi_machine::exchange::{Bucket, ExchangeError};
use kijabi_machine::state::{StateView as _, Table};
use kijabi_proto::mvccpb::KeyValue;
use kijabi_snapshot::SnapshotError;
use prost::Message as _;

use super::restore::MEMBER_DIR;
use super::{BackupError, Source};

/// Length of a tombstone's row key; all others are shorter.
const TOMBSTONE_BYTES: usize = 18;

/// The keys of a freshly restored member in `data_dir`, each with `describe` of its value.
pub fn keys<T>(
    data_dir: &Path,
    describe: impl Fn(&[u8]) -> T,
) -> Result<BTreeMap<Vec<u8>, T>, BackupError> {
    let _locked = DataDir::open(data_dir)?;
    let (_home, state) = StateHome::load(&data_dir.join(MEMBER_DIR).join("snap"))?;
    let mut keys = BTreeMap::new();
    let mut failure = None;
    state.view().scan(Table::Key, &[], None, &mut |row, value| {
        let record = match KeyValue::decode(value) {
            Ok(record) => record,
            Err(error) => {
                failure = Some(ExchangeError::Unknown(format!("record {row:02x?}: {error}")));
                return ControlFlow::Break(());
            }
        };
        if row.len() == TOMBSTONE_BYTES {
            keys.remove(&record.key[..]);
        } else {
            keys.insert(record.key.to_vec(), describe(&record.value));
        }
        ControlFlow::Continue(())
    })?;
    failure.map_or(Ok(keys), |failure| Err(SnapshotError::rows(data_dir)(failure).into()))
}

impl Source {
    /// How many members the cluster has.
    pub fn members(&self) -> Result<usize, BackupError> {
        let mut members = 0;
        self.scan(Bucket::Members, &mut |_, _| {
            members += 1;
            ControlFlow::Continue(())
        })?;
        Ok(members)
    }

    /// The current values of the keys that begin with one of `prefixes`.
    pub fn values(&self, prefixes: &[&str]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, BackupError> {
        let mut values = BTreeMap::new();
        self.scan(Bucket::Key, &mut |row, value| {
            let record = KeyValue::decode(value).unwrap_or_default();
            if row.len() == TOMBSTONE_BYTES {
                values.remove(&record.key[..]);
            } else if prefixes.iter().any(|it| record.key.starts_with(it.as_bytes())) {
                values.insert(record.key.to_vec(), record.value.to_vec());
            }
            ControlFlow::Continue(())
        })?;
        Ok(values)
    }
}
