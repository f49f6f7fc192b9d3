//! The state machine's RocksDB backend: one column family per table, and one for large records.
//!
//! A write batch is visible at once but durable only after a flush. Flushes are atomic across
//! tables, so a crash leaves a consistent state at some earlier applied index (APPLY-1).

pub(crate) mod checkpoint;
mod compactions;
mod corruption;
mod large;
mod load;
mod memory;
mod options;
mod salvage;
mod sizing;
mod work_space;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
pub use checkpoint::Checkpoint;
pub use compactions::Compactions;
use kijabi_machine::state::{
    StateBatch, StateError, StateOp, StateReader, StateView as _, Table, VisitPair, Wanted,
};
use large::{Reuse, ScanOptions};
pub use load::Loader;
use options::{database_options, family_options};
use rocksdb::{
    Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB, ReadOptions, WriteBatch,
    WriteOptions,
};
use sizing::SIZES;
pub use work_space::WorkSpace;

use crate::fault::{Fault, Recorder};

const STALL_POLL_INTERVAL: Duration = Duration::from_micros(250);

/// A member's backend, shared by the readers and the single writer.
pub struct State {
    db: DB,
    path: PathBuf,
    cache: Cache,
    /// Whether the column family of large records may be non-empty.
    has_large: AtomicBool,
    /// Bytes that were written since the last [`State::flush`].
    unflushed: AtomicU64,
    compactions: parking_lot::Mutex<Compactions>,
    faults: Recorder<StateError>,
    /// Deletes the files of a replaced state. Declared after `db` so that it is dropped later.
    pub(crate) obsolete: OnceLock<Checkpoint>,
    /// Waiters in [`State::close`]. Declared after `db` so that they are woken once it is closed.
    close_waiters: parking_lot::Mutex<Vec<mpsc::Sender<()>>>,
}

/// Callback of [`State::scan_all`] for each table, key and value.
pub type VisitRow<'a> = dyn FnMut(Table, &[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A consistent view of the state.
pub struct StateView<'a> {
    state: &'a State,
    snapshot: rocksdb::Snapshot<'a>,
}

// === impl StateView ===

impl StateView<'_> {
    /// Views serve large one-time reads, so they do not fill the block cache.
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options.fill_cache(false);
        options
    }

    fn scan_options(&self) -> ScanOptions<'_> {
        ScanOptions { snapshot: Some(&self.snapshot), reuse: Reuse::Unlikely }
    }
}

/// Runs a view's `scan` from one key after another. An iterator keeps all files that it began with,
/// also those that have been replaced, whereas the view keeps only its own rows.
fn scan_in_steps(
    from: &[u8],
    visit: &mut VisitPair<'_>,
    scan: impl Fn(&[u8], &mut VisitPair<'_>) -> Result<(), StateError>,
) -> Result<(), StateError> {
    const STEP_BYTES: usize = if cfg!(test) { 8 << 10 } else { 8 << 20 };
    let mut next = Some(from.to_vec());
    while let Some(from) = next.take() {
        let mut bytes = 0;
        scan(&from, &mut |key, value| {
            visit(key, value)?;
            bytes += key.len() + value.len();
            if bytes < STEP_BYTES {
                return ControlFlow::Continue(());
            }
            next = Some([key, &[0]].concat());
            ControlFlow::Break(())
        })?;
    }
    Ok(())
}

impl std::fmt::Debug for StateView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateView").field("path", &self.state.path).finish_non_exhaustive()
    }
}

// === impl State ===

impl State {
    /// Opens the state in `path`, or creates an empty one.
    pub fn open(path: &Path) -> Result<Self, StateError> {
        Ok(Self::open_writable(path)?)
    }

    pub(crate) fn open_writable(path: &Path) -> Result<Self, Fault> {
        Self::open_as(path, &database_options(), false)
    }

    /// Opens a state that has no writer. Takes no lock, so concurrent readers are allowed.
    pub(crate) fn open_read_only(path: &Path) -> Result<Self, Fault> {
        Self::open_as(path, &database_options(), true)
    }

    /// Creates a state in `path` with its SST files in `sst_dir`. Atomic flush is off, so it is
    /// consistent on disk only after [`State::flush_in_parallel`].
    pub(crate) fn create_with_sst_dir(path: &Path, sst_dir: &Path) -> Result<Self, Fault> {
        let mut options = database_options();
        options
            .set_db_paths(&[rocksdb::DBPath::new(sst_dir, u64::MAX).map_err(Fault::from_rocksdb)?]);
        options.set_atomic_flush(false);
        #[expect(deprecated, reason = "its successor would add three compactions for each flush")]
        options.set_max_background_flushes(FAMILIES.len() as i32);
        Self::open_as(path, &options, false)
    }

    fn open_as(path: &Path, options: &rocksdb::Options, read_only: bool) -> Result<Self, Fault> {
        corruption::check_logs(path)?;
        let cache = Cache::new_lru_cache(SIZES.cache_bytes);
        let compactions = Compactions::at_start(path);
        let families = FAMILIES.into_iter().map(|name| {
            ColumnFamilyDescriptor::new(name, family_options(name, &cache, compactions))
        });
        let db = if read_only {
            DB::open_cf_descriptors_read_only(options, path, families, false)
        } else {
            DB::open_cf_descriptors(options, path, families)
        };
        let db = db.map_err(Fault::from_rocksdb)?;
        let has_large = AtomicBool::new(false);
        let close_waiters = parking_lot::Mutex::default();
        let (unflushed, faults, obsolete) = Default::default();
        let mut state = Self {
            db,
            path: path.to_owned(),
            cache,
            has_large,
            unflushed,
            compactions: compactions.into(),
            faults,
            obsolete,
            close_waiters,
        };
        state.has_large = state.has_any(large::LARGE)?.into();
        Ok(state)
    }

    /// Writes a batch atomically.
    pub fn write(&self, batch: &StateBatch) -> Result<(), StateError> {
        let mut writes = self.encode(batch);
        self.unflushed.fetch_add(writes.size_in_bytes() as u64, Relaxed);
        while !self.try_write(writes)? {
            while !self.try_write(WriteBatch::default())? {
                std::thread::sleep(STALL_POLL_INTERVAL);
            }
            writes = self.encode(batch);
        }
        Ok(())
    }

    /// False during a write stall. RocksDB must not do the waiting: if a flush then meets a full disk,
    /// the writer waits for the recovery, and the recovery for the writer.
    fn try_write(&self, writes: WriteBatch) -> Result<bool, StateError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(true);
        match self.db.write_opt(writes, &options) {
            Ok(()) => Ok(true),
            Err(error) if error.as_ref() == "Result incomplete: Write stall" => Ok(false),
            Err(error) => Err(self.record_rocksdb_error(error)),
        }
    }

    fn encode(&self, batch: &StateBatch) -> WriteBatch {
        const OP_OVERHEAD_BYTES: usize = 32;
        let op_bytes = |op: &StateOp| match op {
            StateOp::Put { key, value, .. } => key.len() + value.len() + OP_OVERHEAD_BYTES,
            StateOp::Delete { key, .. } => key.len() + OP_OVERHEAD_BYTES,
        };
        let mut writes = WriteBatch::with_capacity_bytes(batch.ops.iter().map(op_bytes).sum());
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
        writes
    }

    /// Makes everything written so far durable.
    pub fn flush(&self) -> Result<(), StateError> {
        let before = self.unflushed.load(Relaxed);
        self.start_flush(true)?;
        let _ = self.unflushed.try_update(Relaxed, Relaxed, |now| Some(now.saturating_sub(before)));
        Ok(())
    }

    /// Flushes the column families of a [`State::create_with_sst_dir`] state concurrently.
    pub(crate) fn flush_in_parallel(&self) -> Result<(), StateError> {
        self.start_flush(false).and_then(|()| self.flush())
    }

    fn start_flush(&self, wait: bool) -> Result<(), StateError> {
        let families: Vec<&ColumnFamily> = self.families().collect();
        let mut options = rocksdb::FlushOptions::default();
        options.set_wait(wait);
        self.db.flush_cfs_opt(&families, &options).map_err(|error| self.record_rocksdb_error(error))
    }

    /// Waits until all other owners have dropped the state and its files are closed, so that this
    /// process can open them again. False if that takes longer than `limit`.
    pub fn close(self: Arc<Self>, limit: Duration) -> bool {
        let (waiter, closed) = mpsc::channel();
        self.close_waiters.lock().push(waiter);
        drop(self);
        closed.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Disconnected)
    }

    /// Total size of the SST files. Memtables are excluded, because they allocate in large blocks
    /// regardless of their content.
    pub fn size(&self) -> Result<u64, StateError> {
        self.sum("rocksdb.total-sst-files-size")
    }

    /// Adds up a numeric property of all column families.
    fn sum(&self, property: &str) -> Result<u64, StateError> {
        let mut sum = 0;
        for family in self.families() {
            let value = self.db.property_int_value_cf(family, property);
            sum += value.map_err(|error| self.record_rocksdb_error(error))?.unwrap_or_default();
        }
        Ok(sum)
    }

    /// Evicts the least recently used half of the block cache. Otherwise the blocks read in a burst
    /// would stay in memory indefinitely.
    pub fn forget_cold_blocks(&self) {
        // Another handle of the same cache.
        let mut cache = self.cache.clone();
        cache.set_capacity(cache.get_usage() / 2);
        cache.set_capacity(SIZES.cache_bytes);
    }

    /// The block cache's usage in bytes.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache.get_usage()
    }

    /// Runs a full RocksDB compaction to reclaim deleted data. Reads and writes continue.
    pub fn compact_files(&self) {
        let mut options = CompactOptions::default();
        // An exclusive compaction would block automatic ones, so files would pile up and stall
        // writes until both finish.
        options.set_exclusive_manual_compaction(false);
        // The last level keeps deleted rows if a view was open when it was written.
        options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::ForceOptimized);
        let unbounded = None::<&[u8]>;
        for family in self.families() {
            self.db.compact_range_cf_opt(family, unbounded, unbounded, &options);
        }
    }

    /// Creates a durable RocksDB checkpoint in the new directory `to`.
    pub fn checkpoint(&self, to: &Path) -> Result<(), StateError> {
        let checkpoint = rocksdb::checkpoint::Checkpoint::new(&self.db)
            .map_err(|error| self.record_rocksdb_error(error))?;
        checkpoint.create_checkpoint(to).map_err(|error| self.record_rocksdb_error(error))
    }

    /// Visits all pairs of all tables on one consistent view, until `visit` breaks.
    pub fn scan_all(&self, visit: &mut VisitRow<'_>) -> Result<(), StateError> {
        let view = self.view();
        for table in Table::ALL {
            let mut flow = ControlFlow::Continue(());
            view.scan(table, &[], None, &mut |key, value| {
                flow = visit(table, key, value);
                flow
            })?;
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Takes a point-in-time view, which does not block writes.
    pub fn view(&self) -> StateView<'_> {
        StateView { state: self, snapshot: self.db.snapshot() }
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn families(&self) -> impl Iterator<Item = &ColumnFamily> {
        FAMILIES.into_iter().map(|name| self.family_by_name(name))
    }

    fn family(&self, table: Table) -> &ColumnFamily {
        self.family_by_name(table.name())
    }

    fn family_by_name(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("all families are opened with the database")
    }

    fn has_any(&self, name: &str) -> Result<bool, Fault> {
        let mut pairs = self.db.raw_iterator_cf(self.family_by_name(name));
        pairs.seek_to_first();
        pairs.status().map_err(Fault::from_rocksdb)?;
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
        let found = self
            .db
            .get_pinned_cf_opt(family, key, options)
            .map_err(|error| self.record_rocksdb_error(error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan_with(
        &self,
        table: Table,
        (from, to): (&[u8], Option<&[u8]>),
        scan: ScanOptions<'_>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        if table == Table::Key {
            return self.scan_records((from, to), scan, visit);
        }
        self.scan_family(self.family(table), (from, to), scan, visit)
    }

    /// Scans a key range of one column family.
    fn scan_family(
        &self,
        family: &ColumnFamily,
        (from, to): (&[u8], Option<&[u8]>),
        scan: ScanOptions<'_>,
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
        // The iterator is invalid both at the end and after an error.
        pairs.status().map_err(|error| self.record_rocksdb_error(error))
    }
}

/// The column families: one per table, and one for large records.
const FAMILIES: [&str; 5] = [
    Table::Key.name(),
    large::LARGE,
    Table::Meta.name(),
    Table::Lease.name(),
    Table::Cluster.name(),
];

// === impl StateReader ===

impl kijabi_machine::state::StateView for StateView<'_> {
    fn scan_nearby(&self, from: &[u8], to: &[u8], visit: &mut VisitPair<'_>) {
        self.state.scan_nearby_at(Some(&self.snapshot), (from, to), visit);
    }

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
        scan_in_steps(from, visit, |from, visit| {
            self.state.scan_with(table, (from, to), self.scan_options(), visit)
        })
    }

    fn scan_in_bulk(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let scan = ScanOptions { reuse: Reuse::Never, ..self.scan_options() };
        scan_in_steps(from, visit, |from, visit| self.state.scan_records((from, to), scan, visit))
    }

    fn scan_rows(
        &self,
        wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let family = self.state.family_for(wanted);
        scan_in_steps(from, visit, |from, visit| {
            self.state.scan_family(family, (from, to), self.scan_options(), visit)
        })
    }
}

impl kijabi_machine::state::StateView for State {
    fn scan_nearby(&self, from: &[u8], to: &[u8], visit: &mut VisitPair<'_>) {
        self.scan_nearby_at(None, (from, to), visit);
    }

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
        // Reading two column families consistently needs a snapshot.
        let snapshot = (table == Table::Key && self.has_large()).then(|| self.db.snapshot());
        let scan = ScanOptions { snapshot: snapshot.as_ref(), reuse: Reuse::Likely };
        self.scan_with(table, (from, to), scan, visit)
    }

    fn scan_rows(
        &self,
        wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        let scan = ScanOptions { snapshot: None, reuse: Reuse::Likely };
        self.scan_family(self.family_for(wanted), (from, to), scan, visit)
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
        let scan = ScanOptions { snapshot: None, reuse: Reuse::Never };
        self.scan_family(self.family(Table::Key), (from, to), scan, visit)
    }

    fn get_record_once(&self, key: &[u8], large: bool) -> Result<Option<Bytes>, StateError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.get_record_with(key, large, &options)
    }

    fn cache_bytes_max(&self) -> usize {
        SIZES.cache_bytes
    }

    fn estimated_bytes(&self, wanted: Wanted, from: &[u8], to: &[u8]) -> u64 {
        let (family, range) = (self.family_for(wanted), rocksdb::Range::new(from, to));
        self.db.get_approximate_sizes_cf(family, &[range]).first().copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
