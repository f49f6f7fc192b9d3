//! Finds, opens and verifies the current state of a directory.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kijabi_machine::state::Table;

use super::{CURRENT, INITIAL_STATE, StateHome, remove_leftovers};
use crate::fault::Fault;
use crate::small;
use crate::state::State;
use crate::vfs::{RealVfs, Vfs as _};

impl StateHome {
    /// Opens the current state in `dir`, or creates an empty one, and removes leftovers.
    pub fn load(dir: &Path) -> Result<(Self, State), Fault> {
        let failed = |error: io::Error| Fault::from_io(&error).at(dir);
        RealVfs.create_dir(dir).map_err(failed)?;
        let current = current(dir).map_err(failed)?;
        // Open first: other states may be deleted only if this one is intact.
        let state = State::open_writable(&dir.join(&current));
        let state = state.map_err(|fault| fault.at(dir))?;
        remove_leftovers(&RealVfs, dir, &current).map_err(failed)?;
        Ok((Self { dir: dir.to_owned() }, state))
    }

    /// Reads one row of the current state in `dir` without modifying any file. Also returns the
    /// MANIFEST's path: RocksDB mistakes some corruption in it for end of file, and
    /// [`StateHome::load`] would then delete the SST files listed after that point.
    pub fn read_row(
        dir: &Path,
        table: Table,
        key: &[u8],
    ) -> Result<(PathBuf, Option<Bytes>), Fault> {
        if !dir.exists() {
            return Ok((dir.to_owned(), None));
        }
        let failed = |error: io::Error| Fault::from_io(&error).at(dir);
        let state = dir.join(current(dir).map_err(failed)?);
        if !has_sst_files(&state).map_err(failed)? {
            return Ok((state, None));
        }
        let name = std::fs::read_to_string(state.join(CURRENT)).unwrap_or_default();
        let manifest = Some(state.join(name.trim_end())).filter(|path| path.is_file());
        let manifest = manifest.unwrap_or_else(|| state.join(CURRENT));
        match State::peek(&state, table, key) {
            Ok(row) => Ok((manifest, row)),
            Err(fault) => Err(fault.at(&manifest)),
        }
    }

    /// Runs [`State::verify`] read-only on the current state in `dir`, which must be closed.
    pub fn verify(
        dir: &Path,
        progress: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Result<(), Fault> {
        if !dir.exists() {
            return Ok(());
        }
        let failed = |error: io::Error| Fault::from_io(&error).at(dir);
        let state = dir.join(current(dir).map_err(failed)?);
        if !has_sst_files(&state).map_err(failed)? {
            return Ok(());
        }
        State::open_read_only(&state)?.verify(progress)
    }

    /// Opens the current state in `dir` read-only.
    pub fn read(dir: &Path) -> Result<State, Fault> {
        let current = current(dir).map_err(|error| Fault::from_io(&error).at(dir))?;
        State::open_read_only(&dir.join(current))
    }

    /// Frees the space of an earlier process's checkpoints before [`StateHome::load`] needs any.
    pub fn remove_checkpoints(dir: &Path) -> io::Result<()> {
        let names = RealVfs.list(dir)?;
        let mut checkpoints = names.iter().filter(|name| name.starts_with("checkpoint-"));
        checkpoints.try_for_each(|name| RealVfs.remove_tree(&dir.join(name)))
    }
}

/// The name of the current state.
fn current(dir: &Path) -> io::Result<String> {
    let current = match small::load(&dir.join(CURRENT))? {
        Some(name) => String::from_utf8_lossy(&name).into_owned(),
        None => INITIAL_STATE.to_owned(),
    };
    if !current.starts_with("state-") || current.contains('/') {
        let what = format!("{CURRENT} names {current:?}, which is not a state directory");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    check_complete(dir, &current)?;
    Ok(current)
}

fn has_sst_files(state: &Path) -> io::Result<bool> {
    let is_sst = |name: &String| Path::new(name).extension().is_some_and(|it| it == "sst");
    Ok(state.exists() && RealVfs.list(state)?.iter().any(is_sst))
}

/// Fails if the state or a pointer is missing. Opening would otherwise create an empty state and
/// delete the remaining files.
fn check_complete(dir: &Path, current: &str) -> io::Result<()> {
    let missing = |path: PathBuf| {
        Err(io::Error::new(io::ErrorKind::NotFound, format!("{} is missing", path.display())))
    };
    let (state, pointer) = (dir.join(current), dir.join(CURRENT));
    if !state.exists() {
        if pointer.exists() {
            return missing(state);
        }
        let has_other = RealVfs.list(dir)?.iter().any(|name| name.starts_with("state-"));
        return if has_other { missing(pointer) } else { Ok(()) };
    }
    // RocksDB's own pointer has the same name.
    if !state.join(CURRENT).exists() && has_sst_files(&state)? {
        return missing(state.join(CURRENT));
    }
    Ok(())
}
