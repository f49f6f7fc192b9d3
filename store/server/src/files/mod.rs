//! Where a member's files are, and whether they fit together. Looking changes nothing.

mod record;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kijabi_disk::reach::Reach;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::is_damage;
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Inspection, LogId, Wal, WalError, WalOptions};
use kijabi_machine::state::{StateError, Table};

pub(crate) use self::record::{ASIDE, Floor, Record};
use crate::config::Config;
use crate::replication::consensus::RAFT_APPLIED;
use crate::replication::types::{decode, to_disk_id};

/// The folder of the member in its data folder.
pub(crate) const PLACE: &str = "member";

/// Why a member's files cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilesError {
    /// One is damaged, cut short or missing; the text names it.
    #[error("{0}")]
    Damaged(String),
    /// Anything else, such as a full disk or missing rights. No repair would help.
    #[error(transparent)]
    Unusable(#[from] io::Error),
}

impl From<WalError> for FilesError {
    fn from(error: WalError) -> Self {
        match error {
            WalError::Corrupt { .. } => Self::Damaged(error.to_string()),
            _ => io::Error::other(error).into(),
        }
    }
}

impl From<StateError> for FilesError {
    fn from(error: StateError) -> Self {
        if is_damage(&error) {
            Self::Damaged(error.to_string())
        } else {
            io::Error::other(error).into()
        }
    }
}

/// The directories of one member.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    pub(crate) data: PathBuf,
    pub(crate) member: PathBuf,
    pub(crate) wal: PathBuf,
}

/// A log and a state that fit together.
pub(crate) struct Checked {
    log: Inspection,
    applied: Option<LogId>,
}

impl Files {
    pub(crate) fn new(data: &Path, wal: Option<PathBuf>) -> Self {
        let member = data.join(PLACE);
        Self { data: data.to_owned(), wal: wal.unwrap_or_else(|| member.join("wal")), member }
    }

    pub(crate) fn of(config: &Config) -> Self {
        Self::new(&config.data_dir, config.wal_dir.clone())
    }

    pub(crate) fn state(&self) -> PathBuf {
        self.member.join("snap")
    }

    /// Says where the log's last sync ended.
    pub(crate) fn mark(&self) -> PathBuf {
        self.member.join("synced")
    }

    /// The last entry in the state, and the file to blame if that is too early.
    pub(crate) fn applied(&self) -> Result<(PathBuf, Option<LogId>), FilesError> {
        let (manifest, row) = StateHome::peek(&self.state(), Table::Meta, RAFT_APPLIED)?;
        Ok((manifest, row.map(|row| decode(&row)).transpose()?.as_ref().map(to_disk_id)))
    }

    /// Reads the log, and checks that it goes on where the state ends.
    pub(crate) fn check(&self, options: WalOptions) -> Result<Checked, FilesError> {
        let (manifest, applied) = self.applied()?;
        let log = Inspection::of(Arc::new(RealVfs), &self.wal, options)?;
        if let Some(purged) = log.purged().filter(|purged| applied < Some(*purged)) {
            return Err(FilesError::Damaged(format!(
                "{} is damaged or missing: the state ends at entry {}, but the raft log begins after entry {}",
                manifest.display(),
                applied.map_or(0, |id| id.index),
                purged.index
            )));
        }
        Ok(Checked { log, applied })
    }

    /// An error if the log has lost its end, and with it perhaps votes and acknowledged entries.
    pub(crate) fn check_end(&self, Checked { log, applied }: &Checked) -> Result<(), FilesError> {
        let lost = |what: String| {
            FilesError::Damaged(format!(
                "{what} (--force-new-cluster goes on alone with what is left)"
            ))
        };
        log.check_end(&self.mark()).map_err(|error| lost(error.to_string()))?;
        // Version 0.1.0 noted an index instead.
        let reached = Reach::in_directory(&self.member).read();
        let index = |id: Option<LogId>| id.map(|id| id.index);
        let has_no_vote = applied.is_some() && log.vote().is_none();
        if has_no_vote || index(log.last()).max(index(*applied)) < reached {
            return Err(lost(format!(
                "the raft log in {} has reached entry {}, but a file is missing or cut short",
                self.wal.display(),
                reached.max(index(*applied)).unwrap_or(0)
            )));
        }
        Ok(())
    }

    /// Opens the log for writing.
    pub(crate) fn open_log(&self, Checked { log, applied }: Checked) -> Result<Wal, FilesError> {
        let wal = log.open(Some(&self.mark()))?;
        Reach::in_directory(&self.member).forget()?;
        // A crash may come after a snapshot is adopted, and before the removal of the entries that
        // it overrules is durable.
        if let Some(applied) = applied.filter(|id| !wal.has(*id))
            && wal.last().is_some_and(|last| last.index >= applied.index || last > applied)
        {
            wal.truncate_from(applied.index)?;
            wal.purge(applied)?;
        }
        Ok(wal)
    }
}
