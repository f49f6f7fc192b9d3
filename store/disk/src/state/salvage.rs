//! Lists the rows in the undamaged tables of a damaged state.
//!
//! A scan merges all tables, and fails with any of them. RocksDB's repair builds a database of only
//! those that it can read; here it runs on symbolic links, so the state's files stay as they are.
//! It passes over the tables that [`State::load`] wrote, because they name no column family.

use std::path::{Path, PathBuf};

use kijabi_machine::state::Table;
use rocksdb::DB;

use super::State;
use super::large::LARGE;
use super::options::database_options;
use crate::fault::Fault;

impl State {
    /// Visits the keys of the MVCC rows in undamaged tables, some twice, and some that a damaged
    /// table has deleted. Works in a temporary directory below `scratch`.
    pub fn visit_intact_rows(
        &self,
        scratch: &Path,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Fault> {
        let failed = |error: std::io::Error| Fault::from_io(&error).at(scratch);
        let has_rows = |family: &str| [Table::Key.name(), LARGE].contains(&family);
        let links = tempfile::tempdir_in(scratch).map_err(failed)?;
        let source = std::path::absolute(&self.path).map_err(failed)?;
        let files = self.db.live_files().map_err(Fault::from_rocksdb)?;
        let mut tables = Vec::new();
        for file in files.iter().filter(|it| has_rows(&it.column_family_name)) {
            let name = file.name.trim_start_matches('/');
            std::os::unix::fs::symlink(source.join(name), links.path().join(name))
                .map_err(failed)?;
            tables.push(source.join(name));
        }
        let options = database_options();
        DB::repair(&options, links.path()).map_err(Fault::from_rocksdb)?;
        let families = DB::list_cf(&options, links.path()).map_err(Fault::from_rocksdb)?;
        let db = DB::open_cf_for_read_only(&options, links.path(), &families, false);
        let db = db.map_err(Fault::from_rocksdb)?;
        for family in families.iter().filter_map(|name| db.cf_handle(name)) {
            let mut rows = db.raw_iterator_cf(family);
            rows.seek_to_first();
            while let Some(key) = rows.key() {
                visit(key);
                rows.next();
            }
            rows.status().map_err(Fault::from_rocksdb)?;
        }
        let copies = tempfile::tempdir_in(scratch).map_err(failed)?;
        visit_loaded(&tables, copies.path(), visit)
    }
}

/// Copies each loaded table in turn into an empty database in `scratch`, and visits its keys up to
/// any damage.
fn visit_loaded(
    tables: &[PathBuf],
    scratch: &Path,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<(), Fault> {
    let db = DB::open(&database_options(), scratch).map_err(Fault::from_rocksdb)?;
    for table in tables {
        match db.ingest_external_file(vec![table]).map_err(Fault::from_rocksdb) {
            // RocksDB calls the tables of its own flushes and compactions corrupt here.
            Err(fault) if fault.is_damage() => continue,
            other => other?,
        }
        let mut rows = db.raw_iterator();
        rows.seek_to_first();
        while let Some(key) = rows.key() {
            visit(key);
            rows.next();
        }
        drop(rows);
        db.delete_file_in_range(&[][..], &[u8::MAX][..]).map_err(Fault::from_rocksdb)?;
    }
    Ok(())
}
