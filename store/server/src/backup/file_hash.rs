//! The `HashKV` of a snapshot file, as etcdutl computes it. It is the same on every member, and after
//! a restore.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kijabi_machine::exchange::{Bucket, Taking};
use kijabi_machine::state::{
    MemoryState, StateBatch, StateError, StateReader, StateView, Table, VisitPair,
};
use kijabi_machine::{Machine, Settings};
use kijabi_snapshot::{SnapshotError, SnapshotFile};

use super::BackupError;
use crate::base::machine_lock::MachineLock;
use crate::store::hash::{KvHash, hash_kv};

/// The hash of the key space at `revision`; 0 is the last one.
pub fn hash_file(file: SnapshotFile, revision: i64) -> Result<KvHash, BackupError> {
    let path = file.path().to_owned();
    let mut importer = Taking::default();
    let mut batch = StateBatch::default();
    for bucket in [Bucket::Key, Bucket::Meta] {
        file.try_scan(bucket, &mut |key, value| {
            let result = importer.row(bucket, key, value, &mut batch);
            batch.ops.clear();
            result.map_err(SnapshotError::rows(&path))
        })?;
    }
    importer.finish(&mut batch);
    let meta = MemoryState::default();
    meta.write(&batch);
    let state = Arc::new(FileState { file, meta });
    let machine = Machine::open(Arc::clone(&state) as _, Settings::default())?;
    hash_kv(&MachineLock::new(machine), &*state, revision)
        .map_err(|error| BackupError::Settings(format!("{}: {error}", path.display())))
}

/// Adapts a file's key space to a read-only state.
struct FileState {
    file: SnapshotFile,
    meta: MemoryState,
}

impl StateView for FileState {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.meta.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        if table != Table::Key {
            return self.meta.scan(table, from, to, visit);
        }
        let scanned = self.file.scan(Bucket::Key, &mut |key, value| {
            if to.is_some_and(|to| key >= to) {
                return ControlFlow::Break(());
            }
            // An empty row only marks a revision.
            if key < from || value.is_empty() {
                ControlFlow::Continue(())
            } else {
                visit(key, value)
            }
        });
        scanned.map_err(|error| StateError(error.to_string()))
    }
}

/// The file is immutable, so it is its own view.
impl StateReader for FileState {
    fn with_view(&self, read: &mut dyn FnMut(&dyn StateView)) {
        read(self);
    }
}
