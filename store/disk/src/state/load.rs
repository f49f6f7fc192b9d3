//! Fills a new state with sorted records, which go straight into SST files.
//!
//! Each file is compressed, synced and added to the state by a thread of its own. Files thus become
//! durable in any order, and before the other tables. A state whose load failed must be discarded.

use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, Scope, ScopedJoinHandle};

use bytes::Bytes;
use kijabi_machine::state::{StateBatch, StateError, StateOp, Table};
use kijabi_store_base::limits::IMPORT_BATCH_BYTES;
use rocksdb::{IngestExternalFileOptions, SstFileWriter};

use super::State;
use super::large::LARGE;
use super::options::{FILE_BYTES, family_options};
use super::sizing::SIZES;
use crate::fault::Fault;

/// Rows are passed to a file's thread in chunks of this size.
const CHUNK_BYTES: usize = if cfg!(test) { 8 << 10 } else { 256 << 10 };
/// The size of a file's rows before compression.
const FILE_ROWS_BYTES: usize = if cfg!(test) { 64 << 10 } else { FILE_BYTES as usize };
/// The files of one column family that are written at once.
const FILES_MAX: usize = 2;

type Chunk = Vec<(Vec<u8>, Bytes)>;

/// Receives the content of a new state.
pub struct Loader<'scope, 'env> {
    keys: Files<'scope, 'env>,
    large: Files<'scope, 'env>,
    /// Unwritten rows of the other tables.
    others: StateBatch,
    others_bytes: usize,
}

/// The files of one column family.
struct Files<'scope, 'env> {
    state: &'env State,
    scope: &'scope Scope<'scope, 'env>,
    family: &'static str,
    chunk: Chunk,
    chunk_bytes: usize,
    /// The queue of the file that takes the next chunk.
    queue: Option<SyncSender<Chunk>>,
    file_bytes: usize,
    /// The number of files that were begun.
    count: usize,
    /// The threads of the unfinished files, oldest first.
    threads: Vec<ScopedJoinHandle<'scope, Result<(), Fault>>>,
}

impl State {
    /// Writes what `fill` adds to a state that has no records yet. It is durable after a flush.
    pub fn load<E: From<StateError>>(
        &self,
        fill: impl FnOnce(&mut Loader<'_, '_>) -> Result<(), E>,
    ) -> Result<(), E> {
        thread::scope(|scope| {
            let mut loader = Loader {
                keys: Files::new(self, scope, Table::Key.name()),
                large: Files::new(self, scope, LARGE),
                others: StateBatch::default(),
                others_bytes: 0,
            };
            fill(&mut loader)?;
            Ok(loader.finish()?)
        })
    }

    /// Writes the rows from `queue` to a file in `path`, and moves it into a column family.
    fn add_file(&self, family: &str, path: &Path, queue: Receiver<Chunk>) -> Result<(), Fault> {
        let options = family_options(family, &self.cache, self.compactions());
        let mut writer = SstFileWriter::create(&options);
        writer.open(path).map_err(Fault::from_rocksdb)?;
        for (key, value) in queue.into_iter().flatten() {
            writer.put(key, value).map_err(Fault::from_rocksdb)?;
        }
        writer.finish().map_err(Fault::from_rocksdb)?;
        // The writer evicts its file from the page cache, so the first lists would read from the disk
        // record by record.
        let failed = |error| Fault::from_io(&error).at(path);
        let mut file = std::fs::File::open(path).map_err(failed)?;
        std::io::copy(&mut file, &mut std::io::sink()).map_err(failed)?;
        let ingest = |links: bool| {
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(links);
            self.db.ingest_external_file_cf_opts(self.family_by_name(family), &options, vec![path])
        };
        // Some file systems have no hard links.
        if ingest(true).is_err() {
            ingest(false).map_err(Fault::from_rocksdb)?;
            std::fs::remove_file(path).map_err(failed)?;
        }
        Ok(())
    }
}

// === impl Loader ===

impl Loader<'_, '_> {
    /// Takes the operations out of `batch`. Those of the key table must be puts in ascending order.
    pub fn take(&mut self, batch: &mut StateBatch) -> Result<(), StateError> {
        batch.ops.drain(..).try_for_each(|op| self.add(op))
    }

    fn add(&mut self, op: StateOp) -> Result<(), StateError> {
        let state = self.keys.state;
        let bytes = match op {
            StateOp::Put { table: Table::Key, key, value } => {
                let Some(head) = state.separate(&value) else { return self.keys.put(key, value) };
                self.keys.put(key.clone(), head.into())?;
                return self.large.put(key, value);
            }
            StateOp::Put { ref key, ref value, .. } => key.len() + value.len(),
            StateOp::Delete { ref key, .. } => key.len(),
        };
        self.others_bytes += bytes + size_of::<StateOp>();
        self.others.ops.push(op);
        if self.others_bytes >= IMPORT_BATCH_BYTES {
            self.others_bytes = 0;
            state.write(&std::mem::take(&mut self.others))?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), StateError> {
        self.keys.end_file()?;
        self.large.end_file()?;
        self.keys.wait_until(0)?;
        self.large.wait_until(0)?;
        self.keys.state.write(&self.others)
    }
}

// === impl Files ===

impl<'scope, 'env> Files<'scope, 'env> {
    fn new(state: &'env State, scope: &'scope Scope<'scope, 'env>, family: &'static str) -> Self {
        Self {
            state,
            scope,
            family,
            chunk: Chunk::new(),
            chunk_bytes: 0,
            queue: None,
            file_bytes: 0,
            count: 0,
            threads: Vec::new(),
        }
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) -> Result<(), StateError> {
        self.chunk_bytes += key.len() + value.len() + size_of::<(Vec<u8>, Bytes)>();
        self.chunk.push((key, value));
        if self.file_bytes + self.chunk_bytes >= FILE_ROWS_BYTES {
            self.end_file()
        } else if self.chunk_bytes >= CHUNK_BYTES {
            self.send_chunk()
        } else {
            Ok(())
        }
    }

    fn end_file(&mut self) -> Result<(), StateError> {
        if !self.chunk.is_empty() {
            self.send_chunk()?;
        }
        (self.queue, self.file_bytes) = (None, 0);
        Ok(())
    }

    fn send_chunk(&mut self) -> Result<(), StateError> {
        let queue = self.queue.take().map_or_else(|| self.begin_file(), Ok)?;
        self.file_bytes += std::mem::take(&mut self.chunk_bytes);
        if queue.send(std::mem::take(&mut self.chunk)).is_err() {
            // Only a thread that failed or panicked drops its queue.
            self.wait_until(0)?;
            return Err(StateError("a file of the state was not written".into()));
        }
        self.queue = Some(queue);
        Ok(())
    }

    fn begin_file(&mut self) -> Result<SyncSender<Chunk>, StateError> {
        self.wait_until(FILES_MAX - 1)?;
        self.count += 1;
        let (state, family) = (self.state, self.family);
        let path = state.path.join(format!("loading-{family}-{}", self.count));
        // The queues take the memory that memtables would. Large records make larger chunks, which
        // the size of a file bounds.
        let (queue, rows) = mpsc::sync_channel(SIZES.write_buffer_bytes / FILES_MAX / CHUNK_BYTES);
        let write = move || state.add_file(family, &path, rows);
        let started = thread::Builder::new().name("load".into()).spawn_scoped(self.scope, write);
        let no_thread = |error| StateError(format!("no thread to write the state: {error}"));
        self.threads.push(started.map_err(no_thread)?);
        Ok(queue)
    }

    /// Waits until at most `unfinished` files are being written.
    fn wait_until(&mut self, unfinished: usize) -> Result<(), StateError> {
        while self.threads.len() > unfinished {
            let ended = self.threads.remove(0).join();
            ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::ControlFlow;
    use std::os::unix::fs::FileExt as _;

    use kijabi_machine::Row;
    use kijabi_machine::state::{StateView as _, Wanted};
    use kijabi_proto::mvccpb::KeyValue;
    use prost::Message as _;

    use super::*;

    /// Records of these sizes in turn, and a row of another table.
    fn batch(rows: i64, sizes: &[usize]) -> StateBatch {
        let mut batch = StateBatch::default();
        batch.put(Table::Lease, "lease", "ttl");
        for (main, size) in (1..=rows).zip(sizes.iter().cycle()) {
            let value = vec![main as u8; *size].into();
            let kv = KeyValue { key: "k".into(), mod_revision: main, value, ..KeyValue::default() };
            batch.put(Table::Key, Row::first_key_of(main), kv.encode_to_vec());
        }
        batch
    }

    fn load(state: &State, mut batch: StateBatch) -> Result<(), StateError> {
        state.load(|loader| loader.take(&mut batch))
    }

    /// All rows, and those of both column families of records as they are stored.
    fn content(state: &State) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        let mut keep = |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        state.scan_all(&mut |_, key, value| keep(key, value)).unwrap();
        state.view().scan_in_bulk(&[], None, &mut keep).unwrap();
        for wanted in [Wanted::Heads, Wanted::Large] {
            state.scan_rows(wanted, &[], None, &mut keep).unwrap();
        }
        rows
    }

    #[test]
    fn a_loaded_state_equals_a_written_one_also_after_deletions() {
        let cases: [(i64, &[usize]); 4] =
            [(0, &[0]), (1, &[70_000]), (900, &[100]), (60, &[0, 4_000, 4_100, 20_000])];
        for (rows, sizes) in cases {
            let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let [loaded, written] = dirs.each_ref().map(|dir| State::open(dir.path()).unwrap());
            load(&loaded, batch(rows, sizes)).unwrap();
            written.write(&batch(rows, sizes)).unwrap();
            assert!(content(&loaded) == content(&written), "{rows} of {sizes:?}");
            let files = loaded.db.live_files().unwrap();
            assert!(files.iter().all(|file| file.level > 0) && (rows == 0 || files.len() > 1));
            let mut deletions = StateBatch::default();
            for main in (1..=rows).step_by(3) {
                deletions.delete(Table::Key, Row::first_key_of(main));
            }
            for state in [&loaded, &written] {
                state.write(&deletions).unwrap();
                state.flush().unwrap();
            }
            drop(loaded);
            let loaded = State::open(dirs[0].path()).unwrap();
            assert!(content(&loaded) == content(&written), "{rows} of {sizes:?}");
            let mut names = std::fs::read_dir(dirs[0].path()).unwrap().flatten();
            assert!(!names.any(|it| it.file_name().to_string_lossy().starts_with("loading")));
        }
    }

    #[test]
    fn any_file_that_cannot_be_written_fails_the_load() {
        for name in ["loading-key-1", "loading-large-1", "loading-large-3", "loading-large-5"] {
            let dir = tempfile::tempdir().unwrap();
            let state = State::open(dir.path()).unwrap();
            std::fs::create_dir(dir.path().join(name)).unwrap();
            let error = load(&state, batch(20, &[20_000])).unwrap_err();
            assert!(
                error.0.contains(name) && error.0.contains("Is a directory"),
                "{name}: {error}"
            );
        }
    }

    #[test]
    fn the_rows_of_loaded_tables_are_found_beside_a_damaged_one() {
        let (dir, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let state = State::open(dir.path()).unwrap();
        load(&state, batch(2_000, &[100])).unwrap();
        let mut later = StateBatch::default();
        later.put(Table::Key, Row::first_key_of(2_001), "flushed");
        state.write(&later).unwrap();
        state.flush().unwrap();
        let files = state.db.live_files().unwrap();
        let first = files.iter().find(|it| it.start_key == Some(Row::first_key_of(1))).unwrap();
        let path = dir.path().join(first.name.trim_start_matches('/'));
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0xaa; 64], 0).unwrap();
        let mut found = BTreeSet::new();
        let mut note = |key: &[u8]| found.extend(Row::parse(key).map(|row| row.main));
        state.visit_intact_rows(scratch.path(), &mut note).unwrap();
        assert_eq!(found, (first.num_entries as i64 + 1..=2_001).collect());
    }
}
