//! Includes the object history in cluster backups. This is best effort: it never fails a backup.

use std::fs::File;
use std::io::BufWriter;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kijabi_common::tasks;
use kijabi_files::Partial;

use super::archive::history_beside;
use crate::machine::layout::HISTORY_DIR;

/// The dump beside a snapshot, which is removed when this is dropped.
#[derive(Debug)]
pub(super) struct Dump(PathBuf);

impl Dump {
    /// Dumps the history of a machine, if it has one.
    pub(super) async fn make(data: &Path, snapshot: &Path) -> Option<Self> {
        let (directory, dump) = (data.join(HISTORY_DIR), Self(history_beside(snapshot)));
        let dumped = tasks::blocking(move || {
            let mut options = File::options();
            let file = options.write(true).create(true).truncate(true).mode(0o600).open(&dump.0)?;
            let exists = kijabi_history::dump_directory(&directory, &mut BufWriter::new(file))?;
            anyhow::Ok(exists.then_some(dump))
        });
        let dumped = dumped.await.map_err(anyhow::Error::from).flatten();
        dumped.inspect_err(|error| tracing::warn!(%error, "the backup has no history")).ok()?
    }
}

impl Drop for Dump {
    fn drop(&mut self) {
        // The next backup overwrites it anyway.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Leaves the dump beside an unpacked snapshot for the API server to import. If the machine already
/// has a history, that is kept instead, because it covers more.
pub(super) fn restore(snapshot: &Path, data: &Path) -> anyhow::Result<()> {
    let (directory, dump) = (data.join(HISTORY_DIR), Dump(history_beside(snapshot)));
    if !dump.0.exists() || kijabi_history::exists(&directory) {
        return Ok(());
    }
    // The store may be on a disk of its own.
    let copy = || {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let partial = Partial::private(&directory.join(kijabi_history::IMPORT_FILE))?;
        std::io::copy(&mut File::open(&dump.0)?, &mut partial.file())?;
        partial.persist()
    };
    copy().with_context(|| format!("cannot restore the history to {}", directory.display()))
}
