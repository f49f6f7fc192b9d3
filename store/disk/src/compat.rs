//! Items that only callers of earlier releases use.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kijabi_machine::state::{StateError, Table};

use crate::snapshot::StateHome;
use crate::state::State;

/// Guesses from an error's text whether the state's files are damaged.
/// [`Fault`](crate::fault::Fault) is exact.
pub fn is_damage(error: &StateError) -> bool {
    const PATTERNS: [&str; 5] = [
        "Corruption:",
        "No such file or directory",
        "Column family not found",
        " is corrupt",
        " is missing",
    ];
    let text = &error.0;
    PATTERNS.iter().any(|pattern| text.contains(pattern))
        || (text.contains("pread") && text.contains("Input/output error"))
}

impl StateHome {
    /// [`StateHome::load`] with the fault as text.
    pub fn open(dir: &Path) -> Result<(Self, State), StateError> {
        Ok(Self::load(dir)?)
    }

    /// [`StateHome::read_row`] with the fault as text.
    pub fn peek(
        dir: &Path,
        table: Table,
        key: &[u8],
    ) -> Result<(PathBuf, Option<Bytes>), StateError> {
        Ok(Self::read_row(dir, table, key)?)
    }
}
