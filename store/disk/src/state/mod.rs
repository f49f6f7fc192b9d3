//! The durable state in RocksDB: one column family for each table, and one for large records.
//!
//! Owns: how tables are kept, read and written. Must not know: what the values mean. A newcomer's
//! trap: a written batch is visible at once but durable only after a flush, all tables together,
//! so what a crash leaves is the state at some earlier applied index, whole (APPLY-1).

mod damage;
mod large;
mod options;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
pub use damage::is_damage;
use kijabi_base::limits;
use kijabi_machine::state::{
    StateBatch, StateError, StateOp, StateReader, StateView as _, Table, VisitPair, Wanted,
};
use large::{Again, Scan};
use options::{database_options, family_options};
use rocksdb::{
    Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB, ReadOptions, WriteBatch,
    WriteOptions,
};

use crate::fault::{Fault, Recorder};

/// The state of one member. Readers and the one writer share it.
pub struct State {
    db: DB,
    path: PathBuf,
    cache: Cache,
    /// Whether there are, or may be, large records apart from their heads.
    has_large: AtomicBool,
    faults: Recorder<StateError>,
    /// Removes the files of a state that another has replaced. After `db`, too.
    pub(crate) obsolete: OnceLock<crate::snapshot::Checkpoint>,
    /// Those who wait in [`State::close`]. After `db`, so that it is dropped after it.
    closers: parking_lot::Mutex<Vec<mpsc::Sender<()>>>,
}

/// What [`State::scan_all`] calls with each table, key and value.
pub type VisitRow<'a> = dyn FnMut(Table, &[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A consistent view of the state.
pub struct StateView<'a> {
    state: &'a State,
    snapshot: rocksdb::Snapshot<'a>,
}

// === impl StateView ===

impl StateView<'_> {
    /// Whoever needs a view reads much, and once.
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options.fill_cache(false);
        options
    }

    fn scanning(&self) -> Scan<'_> {
        Scan { snapshot: Some(&self.snapshot), again: Again::Rarely }
    }
}

impl std::fmt::Debug for StateView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateView").field("path", &self.state.path).finish_non_exhaustive()
    }
}

// === impl State ===

impl State {
    /// Opens the state in `path`, or begins an empty one.
    pub fn open(path: &Path) -> Result<Self, StateError> {
        Ok(Self::open_writable(path)?)
    }

    pub(crate) fn open_writable(path: &Path) -> Result<Self, Fault> {
        Self::open_as(path, &database_options(), false)
    }

    /// Opens a state that nobody writes to, without its lock: there may be many readers.
    pub(crate) fn open_read_only(path: &Path) -> Result<Self, Fault> {
        Self::open_as(path, &database_options(), true)
    }

    /// Begins a state in `path` that has its tables in another directory. Its families reach the disk
    /// one by one, so it is whole only after [`State::flush_in_parallel`].
    pub(crate) fn create_apart(path: &Path, tables: &Path) -> Result<Self, Fault> {
        let mut options = database_options();
        options.set_db_paths(&[rocksdb::DBPath::new(tables, u64::MAX).map_err(Fault::of_rocksdb)?]);
        options.set_atomic_flush(false);
        #[expect(deprecated, reason = "its successor would add three compactions for each flush")]
        options.set_max_background_flushes(FAMILIES.len() as i32);
        Self::open_as(path, &options, false)
    }

    fn open_as(path: &Path, options: &rocksdb::Options, read_only: bool) -> Result<Self, Fault> {
        damage::check_logs(path)?;
        let cache = Cache::new_lru_cache(limits::STATE_BLOCK_CACHE_BYTES);
        let families = FAMILIES
            .into_iter()
            .map(|name| ColumnFamilyDescriptor::new(name, family_options(&cache)));
        let db = if read_only {
            DB::open_cf_descriptors_read_only(options, path, families, false)
        } else {
            DB::open_cf_descriptors(options, path, families)
        };
        let db = db.map_err(Fault::of_rocksdb)?;
        let has_large = AtomicBool::new(false);
        let closers = parking_lot::Mutex::default();
        let (faults, obsolete) = Default::default();
        let mut state =
            Self { db, path: path.to_owned(), cache, has_large, faults, obsolete, closers };
        state.has_large = state.has_any(large::LARGE)?.into();
        Ok(state)
    }

    /// Writes a batch, whole.
    pub fn write(&self, batch: &StateBatch) -> Result<(), StateError> {
        const AROUND_BYTES: usize = 32;
        let room = |op: &StateOp| match op {
            StateOp::Put { key, value, .. } => key.len() + value.len() + AROUND_BYTES,
            StateOp::Delete { key, .. } => key.len() + AROUND_BYTES,
        };
        let mut writes = WriteBatch::with_capacity_bytes(batch.ops.iter().map(room).sum());
        for op in &batch.ops {
            match op {
                StateOp::Put { table: Table::Key, key, value } => {
                    self.put_record(&mut writes, key, value);
                }
                StateOp::Put { table, key, value } => {
                    writes.put_cf(self.family(*table), key, value);
                }
                StateOp::Delete { table: Table::Key, key } => self.delete_record(&mut writes, key),
                StateOp::Delete { table, key } => writes.delete_cf(self.family(*table), key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(writes, &options).map_err(|error| self.failed(error))
    }

    /// Makes everything written so far durable.
    pub fn flush(&self) -> Result<(), StateError> {
        self.start_flush(true)
    }

    /// The same for a state of [`State::create_apart`], in the time of one family's flush.
    pub(crate) fn flush_in_parallel(&self) -> Result<(), StateError> {
        self.start_flush(false).and_then(|()| self.flush())
    }

    fn start_flush(&self, waits: bool) -> Result<(), StateError> {
        let families: Vec<&ColumnFamily> = self.families().collect();
        let mut options = rocksdb::FlushOptions::default();
        options.set_wait(waits);
        self.db.flush_cfs_opt(&families, &options).map_err(|error| self.failed(error))
    }

    /// Waits until all other owners have dropped the state and its files are closed, so that this
    /// process can open them again. False if that takes longer than `limit`.
    pub fn close(self: Arc<Self>, limit: Duration) -> bool {
        let (closer, closed) = mpsc::channel();
        self.closers.lock().push(closer);
        drop(self);
        closed.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Disconnected)
    }

    /// Bytes that the files take. What is not yet in files is not counted: the memory for it is set
    /// aside in large blocks, whatever is in them.
    pub fn size(&self) -> Result<u64, StateError> {
        let mut size = 0;
        for family in self.families() {
            let files = self.db.property_int_value_cf(family, "rocksdb.total-sst-files-size");
            size += files.map_err(|error| self.failed(error))?.unwrap_or_default();
        }
        Ok(size)
    }

    /// Drops that half of the cached blocks which nobody has read for longest: else what a burst has
    /// read would stay for good.
    pub fn forget_cold_blocks(&self) {
        // Another handle of the same cache.
        let mut cache = self.cache.clone();
        cache.set_capacity(cache.get_usage() / 2);
        cache.set_capacity(limits::STATE_BLOCK_CACHE_BYTES);
    }

    /// Bytes of blocks in the cache.
    pub fn cached_bytes(&self) -> usize {
        self.cache.get_usage()
    }

    /// Rewrites the files without what was deleted. Reads and writes go on meanwhile.
    pub fn compact_files(&self) {
        let mut options = CompactOptions::default();
        // Else the usual compactions would wait for this one, files would pile up meanwhile, and
        // writes would have to wait for both.
        options.set_exclusive_manual_compaction(false);
        let everything = None::<&[u8]>;
        for family in self.families() {
            self.db.compact_range_cf_opt(family, everything, everything, &options);
        }
    }

    /// Links the state as it is now into the new folder `to`, durable.
    pub fn checkpoint(&self, to: &Path) -> Result<(), StateError> {
        let checkpoint =
            rocksdb::checkpoint::Checkpoint::new(&self.db).map_err(|error| self.failed(error))?;
        checkpoint.create_checkpoint(to).map_err(|error| self.failed(error))
    }

    /// Visits all pairs of all tables on one consistent view, until `visit` breaks.
    pub fn scan_all(&self, visit: &mut VisitRow<'_>) -> Result<(), StateError> {
        let view = self.view();
        for table in Table::ALL {
            let mut end = ControlFlow::Continue(());
            view.scan(table, &[], None, &mut |key, value| {
                end = visit(table, key, value);
                end
            })?;
            if end.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The state as it is now, for as long as it is read; writes go on meanwhile.
    pub fn view(&self) -> StateView<'_> {
        StateView { state: self, snapshot: self.db.snapshot() }
    }

    /// The folder.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn families(&self) -> impl Iterator<Item = &ColumnFamily> {
        FAMILIES.into_iter().map(|name| self.named(name))
    }

    fn family(&self, table: Table) -> &ColumnFamily {
        self.named(table.name())
    }

    fn named(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("all families are opened with the database")
    }

    fn has_any(&self, name: &str) -> Result<bool, Fault> {
        let mut pairs = self.db.raw_iterator_cf(self.named(name));
        pairs.seek_to_first();
        pairs.status().map_err(Fault::of_rocksdb)?;
        Ok(pairs.valid())
    }

    fn get_with(
        &self,
        table: Table,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StateError> {
        if table == Table::Key {
            return self.get_record_with(key, false, options);
        }
        self.get_from(self.family(table), key, options)
    }

    fn get_from(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StateError> {
        let found =
            self.db.get_pinned_cf_opt(family, key, options).map_err(|error| self.failed(error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan_with(
        &self,
        table: Table,
        (from, to): (&[u8], Option<&[u8]>),
        scan: Scan<'_>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        if table == Table::Key {
            return self.scan_records((from, to), scan, visit);
        }
        self.scan_family(self.family(table), (from, to), scan, visit)
    }

    /// Visits what a family has.
    fn scan_family(
        &self,
        family: &ColumnFamily,
        (from, to): (&[u8], Option<&[u8]>),
        scan: Scan<'_>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let mut pairs = self.db.raw_iterator_cf_opt(family, scan.options(to));
        pairs.seek(from);
        while let Some((key, value)) = pairs.item() {
            if visit(key, value).is_break() {
                return Ok(());
            }
            pairs.next();
        }
        // It is not valid at the end, and not after a failure.
        pairs.status().map_err(|error| self.failed(error))
    }
}

/// The column families: the tables, and what is kept apart from one.
const FAMILIES: [&str; 5] = [
    Table::Key.name(),
    large::LARGE,
    Table::Meta.name(),
    Table::Lease.name(),
    Table::Cluster.name(),
];

// === impl StateReader ===

impl kijabi_machine::state::StateView for StateView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.state.get_with(table, key, &self.options())
    }

    fn get_record(&self, key: &[u8], large: bool) -> Result<Option<Bytes>, StateError> {
        self.state.get_record_with(key, large, &self.options())
    }

    fn visit_records(
        &self,
        keys: &[(Vec<u8>, bool)],
        visit: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StateError> {
        // Small records share their blocks with those of later keys of the same list.
        let mut options = self.options();
        options.fill_cache(keys.iter().any(|(_, is_large)| !is_large));
        self.state.visit_records_with(keys, &options, visit)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.state.scan_with(table, (from, to), self.scanning(), visit)
    }

    fn scan_rows(
        &self,
        wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.state.scan_family(self.state.with(wanted), (from, to), self.scanning(), visit)
    }
}

impl kijabi_machine::state::StateView for State {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.get_with(table, key, &ReadOptions::default())
    }

    fn get_record(&self, key: &[u8], large: bool) -> Result<Option<Bytes>, StateError> {
        self.get_record_with(key, large, &ReadOptions::default())
    }

    fn visit_records(
        &self,
        keys: &[(Vec<u8>, bool)],
        visit: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StateError> {
        self.visit_records_with(keys, &ReadOptions::default(), visit)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        // Two families are read then.
        let snapshot = (table == Table::Key && self.has_large()).then(|| self.db.snapshot());
        let scan = Scan { snapshot: snapshot.as_ref(), again: Again::Often };
        self.scan_with(table, (from, to), scan, visit)
    }

    fn scan_rows(
        &self,
        wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let scan = Scan { snapshot: None, again: Again::Often };
        self.scan_family(self.with(wanted), (from, to), scan, visit)
    }
}

impl StateReader for State {
    fn with_view(&self, read: &mut dyn FnMut(&dyn kijabi_machine::state::StateView)) {
        read(&self.view());
    }

    fn snapshot(&self) -> Option<Box<dyn kijabi_machine::state::StateView + Send + Sync + '_>> {
        Some(Box::new(self.view()))
    }

    fn scan_through(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let scan = Scan { snapshot: None, again: Again::Never };
        self.scan_family(self.family(Table::Key), (from, to), scan, visit)
    }

    fn estimated_bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        let (family, range) = (self.family(Table::Key), rocksdb::Range::new(from, to));
        self.db.get_approximate_sizes_cf(family, &[range]).first().copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
