//! Telling damaged files from other failures, such as a full disk or missing rights.

use std::path::Path;

use bytes::Bytes;
use kijabi_machine::state::{StateError, Table};
use rocksdb::{DB, DEFAULT_COLUMN_FAMILY_NAME};

use super::options::database_options;
use super::{State, failed};

/// Whether the state's files are damaged, cut short or missing. RocksDB's C interface has nothing
/// but the text to tell by.
pub fn is_damage(error: &StateError) -> bool {
    const SIGNS: [&str; 5] = [
        "Corruption:",
        "No such file or directory",
        "Column family not found",
        " is corrupt",
        " is missing",
    ];
    let text = &error.0;
    SIGNS.iter().any(|sign| text.contains(sign))
        || (text.contains("pread") && text.contains("Input/output error"))
}

pub(super) fn check_logs(state: &Path) -> Result<(), StateError> {
    kijabi_rocksdb_log::find_damage(state)
        .map_or(Ok(()), |file| Err(StateError(format!("{} is corrupt", file.display()))))
}

impl State {
    /// The first sign of damage that a read or a write has met.
    pub fn damage(&self) -> Option<&StateError> {
        self.damage.get()
    }

    pub(super) fn failed(&self, error: rocksdb::Error) -> StateError {
        let error = failed(error);
        if is_damage(&error) {
            let _ = self.damage.set(error.clone());
        }
        error
    }

    /// Reads one row of the state in `path`, and changes no file.
    pub(crate) fn peek(path: &Path, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        check_logs(path)?;
        let families = [DEFAULT_COLUMN_FAMILY_NAME, table.name()];
        let db = DB::open_cf_for_read_only(&database_options(), path, families, false);
        let db = db.map_err(failed)?;
        let family = db.cf_handle(table.name()).expect("it was opened with the database");
        Ok(db.get_cf(family, key).map_err(failed)?.map(Bytes::from))
    }
}
