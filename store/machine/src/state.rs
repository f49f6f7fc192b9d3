//! The interface between the state machine and its storage backend: tables, reads and write
//! batches.
//!
//! A batch is applied in order, so the last operation on a key wins.

use std::ops::ControlFlow;

use bytes::Bytes;
use kijabi_store_base::limits;

/// The byte after `/`, which forms a prefix's range end.
const PREFIX_END: &[u8] = b"0";

/// A table of the durable state (a RocksDB column family).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// Revision key (8 bytes BE main, `_`, 8 bytes BE sub, `t` for a tombstone: etcd's own form,
    /// so that HashKV can agree) to the protobuf `mvccpb.KeyValue`.
    Key,
    /// Metadata such as the applied index and term and the compact revision.
    Meta,
    /// Lease id (8 bytes BE) to its record. It is made for writes: a lookup can cost as much as a scan.
    Lease,
    /// Alarms, members and auth, each under its own key prefix.
    Cluster,
}

impl Table {
    /// All tables.
    pub const ALL: [Self; 4] = [Self::Key, Self::Meta, Self::Lease, Self::Cluster];

    /// The column family's name on disk.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Meta => "meta",
            Self::Lease => "lease",
            Self::Cluster => "cluster",
        }
    }
}

/// Whether a record of this size is stored separately, so that startup need not read it.
pub fn is_large(record_bytes: u64) -> bool {
    record_bytes >= limits::STATE_LARGE_RECORD_BYTES as u64
}

/// What a scan of the key table must return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Every row, but a large record may be replaced by its head ([`crate::record_head`]).
    Heads,
    /// Large records, as a best effort: any row may be skipped, and can then be found by a point
    /// lookup.
    Large,
}

/// The durable state could not be read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("state read failed: {0}")]
pub struct StateError(pub String);

/// Read access to the backend, either at its latest state or at a snapshot.
pub trait StateView {
    /// The value of `key`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError>;

    /// Reads a record of the key table. The flag is a hint that the record is large.
    fn get_record(&self, key: &[u8], _large: bool) -> Result<Option<Bytes>, StateError> {
        self.get(Table::Key, key)
    }

    /// A multi-get version of [`StateView::get_record`]. Visits the records in the order of `keys`.
    fn visit_records(
        &self,
        keys: &[(Vec<u8>, bool)],
        visit: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StateError> {
        for (key, large) in keys {
            visit(self.get_record(key, *large)?.as_deref());
        }
        Ok(())
    }

    /// Scans the key table like [`StateView::scan`], but may omit what is not [`Wanted`].
    fn scan_rows(
        &self,
        _wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.scan(Table::Key, from, to, visit)
    }

    /// Scans [`Wanted::Heads`] while that is cheap. It may end anywhere, as at an error or at many
    /// deleted rows, so a row that it misses must be looked up.
    fn scan_nearby(&self, from: &[u8], to: &[u8], visit: &mut VisitPair<'_>) {
        let _ = self.scan_rows(Wanted::Heads, from, Some(to), visit);
    }

    /// Scans the key table like [`StateView::scan`], for a reader of a megabyte or more.
    fn scan_in_bulk(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.scan(Table::Key, from, to, visit)
    }

    /// Visits the pairs with `from <= key` and `key < to` (no end if `None`) in key order, on one
    /// consistent view, until `visit` breaks.
    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError>;
}

/// Callback for each key and value of a scan.
pub type VisitPair<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Reads durable state. Implemented by `kijabi-disk` on RocksDB and by [`MemoryState`] in tests.
pub trait StateReader: StateView + Send + Sync + 'static {
    /// Runs `read` on a snapshot, which concurrent deletions do not affect.
    fn with_view(&self, read: &mut dyn FnMut(&dyn StateView));

    /// An owned snapshot, for a reader that suspends and moves between threads. `None` if the
    /// backend has no snapshots and must be read directly.
    fn snapshot(&self) -> Option<Box<dyn StateView + Send + Sync + '_>> {
        None
    }

    /// A one-time bulk scan of [`Wanted::Heads`], whose rows need not be cached.
    fn scan_through(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.scan_rows(Wanted::Heads, from, to, visit)
    }

    /// Like [`StateView::get_record`], for a record that will not be read again and need not be
    /// cached.
    fn get_record_once(&self, key: &[u8], large: bool) -> Result<Option<Bytes>, StateError> {
        self.get_record(key, large)
    }

    /// The memory that a cache of this backend's records may use.
    fn cache_bytes_max(&self) -> usize {
        limits::STATE_BLOCK_CACHE_BYTES
    }

    /// An estimate of the stored bytes of the wanted rows in `from..to`; 0 if unknown.
    fn estimated_bytes(&self, _wanted: Wanted, _from: &[u8], _to: &[u8]) -> u64 {
        0
    }
}

/// One operation of a write batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateOp {
    /// Sets a key.
    Put {
        /// The table.
        table: Table,
        /// The key.
        key: Vec<u8>,
        /// The value.
        value: Bytes,
    },
    /// Removes a key.
    Delete {
        /// The table.
        table: Table,
        /// The key.
        key: Vec<u8>,
    },
}

/// An ordered batch of backend writes.
#[derive(Clone, Debug, Default)]
pub struct StateBatch {
    /// The operations.
    pub ops: Vec<StateOp>,
}

impl StateBatch {
    /// Sets `key` in `table`.
    pub fn put(&mut self, table: Table, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) {
        self.ops.push(StateOp::Put { table, key: key.into(), value: value.into() });
    }

    /// Removes `key` from `table`.
    pub fn delete(&mut self, table: Table, key: impl Into<Vec<u8>>) {
        self.ops.push(StateOp::Delete { table, key: key.into() });
    }

    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// An in-memory backend, for tests and for replaying a batch without a disk.
#[derive(Debug, Default)]
pub struct MemoryState {
    tables: std::sync::RwLock<std::collections::BTreeMap<(Table, Vec<u8>), Bytes>>,
}

impl MemoryState {
    /// Applies a batch.
    pub fn write(&self, batch: &StateBatch) {
        let mut tables = self.tables.write().expect("no writer panics while it holds the lock");
        for op in &batch.ops {
            match op {
                StateOp::Put { table, key, value } => {
                    tables.insert((*table, key.clone()), value.clone());
                }
                StateOp::Delete { table, key } => {
                    tables.remove(&(*table, key.clone()));
                }
            }
        }
    }
}

impl StateView for MemoryState {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let tables = self.tables.read().expect("no writer panics while it holds the lock");
        Ok(tables.get(&(table, key.to_vec())).cloned())
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let tables = self.tables.read().expect("no writer panics while it holds the lock");
        for ((at, key), value) in tables.range((table, from.to_vec())..) {
            if *at != table || to.is_some_and(|to| key.as_slice() >= to) {
                break;
            }
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Provides no snapshot isolation: a view reads the latest state.
impl StateReader for MemoryState {
    fn with_view(&self, read: &mut dyn FnMut(&dyn StateView)) {
        read(self);
    }
}

/// All records whose keys begin with `prefix`.
pub(crate) fn records<M: prost::Message + Default>(
    state: &dyn StateReader,
    prefix: &[u8],
) -> Result<Vec<M>, StateError> {
    let end = [&prefix[..prefix.len() - 1], PREFIX_END].concat();
    let mut records = Vec::new();
    let mut failed = None;
    state.scan(Table::Cluster, prefix, Some(&end), &mut |key, value| match M::decode(value) {
        Ok(record) => {
            records.push(record);
            ControlFlow::Continue(())
        }
        Err(error) => {
            failed = Some(StateError(format!("{}: {error}", String::from_utf8_lossy(key))));
            ControlFlow::Break(())
        }
    })?;
    failed.map_or(Ok(records), Err)
}
