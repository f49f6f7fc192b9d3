//! A directory with a copy of the state, which lasts as long as its handle.

use std::path::{Path, PathBuf};

use kijabi_machine::state::StateError;

use super::State;
use crate::fault::Fault;

/// A point-in-time copy of the state that shares its files by hard links. Deleted on drop.
#[derive(Debug)]
pub struct Checkpoint {
    pub(crate) path: PathBuf,
}

impl Checkpoint {
    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the checkpoint for reading and writing.
    pub fn open(&self) -> Result<State, StateError> {
        State::open(&self.path)
    }

    /// Opens the checkpoint read-only. Concurrent readers are allowed.
    pub fn read(&self) -> Result<State, Fault> {
        State::open_read_only(&self.path)
    }
}

impl Drop for Checkpoint {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.path) {
            tracing::warn!(%error, "cannot remove a checkpoint; the next start will");
        }
    }
}

pub(crate) fn remove(path: &Path) -> Result<(), StateError> {
    kijabi_files::remove_tree(path).map_err(|error| StateError(error.to_string()))
}
