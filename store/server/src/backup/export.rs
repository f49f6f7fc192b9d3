//! Exports the state as an etcd bbolt database.
//!
//! All tables are read from one view, so the file is consistent despite concurrent writes. The
//! file begins with its length, so a first pass measures it, without reading large values.

use std::fs::File;
use std::io::Write as _;
use std::ops::ControlFlow;
use std::path::Path;

use kijabi_disk::space;
use kijabi_disk::state::State;
use kijabi_machine::exchange::{Bucket, ExchangeError, Giving, lease_row};
use kijabi_machine::state::{StateError, StateView, Table, Wanted};
use kijabi_machine::{Row, record_bytes_of_head};
use kijabi_snapshot::bbolt::{BboltError, Encoder};

/// Why a database was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Rows(#[from] ExchangeError),
    #[error(transparent)]
    File(#[from] BboltError),
    #[error("only {0} bytes are left on the disk, which the store itself needs")]
    DiskFull(u64),
    #[error("a record does not have the size that its head states")]
    WrongSize,
}

/// The approximate size of the parts of an export.
const PART_BYTES: usize = 1 << 20;

/// A database that is encoded part by part. All calls must get the same view.
pub(crate) struct Export {
    exporter: Giving,
    encoder: Encoder,
    meta_pages: Vec<u8>,
    /// The length of the database.
    pub(crate) bytes: u64,
    next: Next,
    /// The revision of the last row so far.
    newest: i64,
}

enum Next {
    MetaPages,
    Rows(Vec<u8>),
    Nothing,
}

impl Export {
    pub(crate) fn measure(view: &dyn StateView) -> Result<Self, WriteError> {
        let mut exporter = Giving::default();
        for table in [Table::Meta, Table::Cluster] {
            copy(view, table, &mut |key, value| Ok(exporter.row(table, key, value)?))?;
        }
        let mut export = Self {
            exporter,
            encoder: Encoder::measuring(),
            meta_pages: Vec::new(),
            bytes: 0,
            next: Next::MetaPages,
            newest: 0,
        };
        export.encoder.bucket(Bucket::Key.name())?;
        let (mut result, mut blank) = (Ok(()), Vec::new());
        view.scan_rows(Wanted::Heads, &[], None, &mut |key, head| {
            let bytes = record_bytes_of_head(head).unwrap_or(head.len());
            blank.resize(blank.len().max(bytes), 0);
            result = export.put_row(key, &blank[..bytes]);
            continue_if(result.is_ok())
        })?;
        result?;
        (export.meta_pages, export.bytes) = export.finish(view)?;
        export.encoder = Encoder::default();
        export.encoder.bucket(Bucket::Key.name())?;
        Ok(export)
    }

    pub(crate) fn revision(&self) -> i64 {
        self.exporter.revision()
    }

    /// The next bytes of the database; none at its end.
    pub(crate) fn next_part(&mut self, view: &dyn StateView) -> Result<Vec<u8>, WriteError> {
        let from = match std::mem::replace(&mut self.next, Next::Nothing) {
            Next::MetaPages => {
                self.next = Next::Rows(Vec::new());
                return Ok(self.meta_pages.clone());
            }
            Next::Rows(from) => from,
            Next::Nothing => return Ok(Vec::new()),
        };
        let mut result = Ok(());
        view.scan_in_bulk(&from, None, &mut |key, record| {
            result = self.put_row(key, record);
            let is_full = self.encoder.ready_bytes() >= PART_BYTES;
            if is_full {
                self.next = Next::Rows([key, &[0]].concat());
            }
            continue_if(result.is_ok() && !is_full)
        })?;
        result?;
        if matches!(self.next, Next::Nothing) && self.finish(view)?.0 != self.meta_pages {
            return Err(WriteError::WrongSize);
        }
        Ok(self.encoder.take())
    }

    fn put_row(&mut self, key: &[u8], record: &[u8]) -> Result<(), BboltError> {
        self.newest = Row::parse(key).map_or(self.newest, |row| row.main);
        self.encoder.put(key, record)
    }

    /// Encodes all that follows the rows of keys. Returns the meta pages and the length.
    fn finish(&mut self, view: &dyn StateView) -> Result<(Vec<u8>, u64), WriteError> {
        let Self { exporter, encoder, newest, .. } = self;
        if let Some(key) = exporter.closing_row(*newest) {
            encoder.put(&key, &[])?;
        }
        encoder.bucket(Bucket::Lease.name())?;
        copy(view, Table::Lease, &mut |key, value| Ok(encoder.put(key, &lease_row(value)?)?))?;
        for bucket in
            Bucket::ALL.into_iter().filter(|it| !matches!(it, Bucket::Key | Bucket::Lease))
        {
            encoder.bucket(bucket.name())?;
            for (key, value) in exporter.rows(bucket) {
                encoder.put(&key, &value)?;
            }
        }
        Ok(encoder.finish()?)
    }
}

/// Writes the current state into an empty file, without an fsync. Aborts rather than leave less
/// than `spare_bytes` of the disk.
pub(crate) fn write_database(
    state: &State,
    mut file: &File,
    path: &Path,
    spare_bytes: u64,
) -> Result<u64, WriteError> {
    let view = state.view();
    let mut export = Export::measure(&view)?;
    loop {
        let part = export.next_part(&view)?;
        if part.is_empty() {
            return Ok(export.bytes);
        }
        if let Some(available) = space::available(path).filter(|it| *it < spare_bytes) {
            return Err(WriteError::DiskFull(available));
        }
        file.write_all(&part).map_err(BboltError::from)?;
    }
}

/// Receives each key and value of a table.
type Put<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), WriteError> + 'a;

fn copy(view: &dyn StateView, table: Table, put: &mut Put<'_>) -> Result<(), WriteError> {
    let mut result = Ok(());
    view.scan(table, &[], None, &mut |key, value| {
        result = put(key, value);
        continue_if(result.is_ok())
    })?;
    result
}

fn continue_if(condition: bool) -> ControlFlow<()> {
    if condition { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}
