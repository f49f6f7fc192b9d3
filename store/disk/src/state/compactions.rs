//! Stops and resumes the compactions that RocksDB starts by itself, so that their room on the disk
//! can be lent. Flushes and [`State::compact_files`] go on, and no write waits for a compaction.

use std::path::Path;

use super::State;
use crate::space;

/// With less free space, a state may have lent the room of its compactions in its last run. This
/// covers that room on the largest machine, and the rows that a start replays from the log.
const START_FREE_BYTES_MIN: u64 = 1 << 30;

/// Whether RocksDB compacts by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compactions {
    /// It may start one at any moment.
    Running,
    /// It starts none, but earlier ones may still write.
    Stopping,
    /// They need no room.
    Stopped,
}

impl Compactions {
    /// RocksDB compacts as soon as it is open. On a low disk, the owner of the space decides first.
    pub(super) fn at_start(path: &Path) -> Self {
        let is_low = || space::available(path).is_some_and(|free| free < START_FREE_BYTES_MIN);
        if path.join("CURRENT").exists() && is_low() { Self::Stopped } else { Self::Running }
    }
}

impl State {
    /// Whether RocksDB compacts by itself.
    pub fn compactions(&self) -> Compactions {
        let running = || self.db.property_int_value("rocksdb.num-running-compactions");
        let mut compactions = self.compactions.lock();
        if *compactions == Compactions::Stopping && matches!(running(), Ok(Some(0))) {
            *compactions = Compactions::Stopped;
        }
        *compactions
    }

    /// Resumes the compactions, or begins to stop them. It blocks, and has one caller at a time.
    pub fn allow_compactions(&self, is_allowed: bool) {
        let option = [("disable_auto_compactions", if is_allowed { "false" } else { "true" })];
        for family in self.families() {
            // The option holds even if RocksDB cannot save it, and its file of options is never read.
            if let Err(error) = self.db.set_options_cf(family, &option) {
                tracing::debug!(%error, "cannot save RocksDB's options");
            }
        }
        *self.compactions.lock() =
            if is_allowed { Compactions::Running } else { Compactions::Stopping };
    }
}
