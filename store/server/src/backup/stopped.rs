//! Reads a stopped member, for an export or a salvage.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kijabi_common::clock;
use kijabi_disk::lock::DataDir;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::State;
use kijabi_disk::wal::{self, LogEntry, WalOptions};
use kijabi_machine::{Machine, Settings};
use kijabi_proto::command::Batch;

use super::BackupError;
use crate::base::identity;
use crate::base::ids::{LogIndex, MemberId, Term};
use crate::base::machine_lock::MachineLock;
use crate::config::{Config, ETCD_VERSION};
use crate::hub::Hub;
use crate::replication::apply_hooks::ApplyHooks;
use crate::replication::consensus::Applier;
use crate::replication::log_tail;
use crate::replication::pending_proposals::PendingProposals;
use crate::store::files::{CheckedFiles, FilesError, MemberFiles};
use crate::telemetry::metrics::Metrics;

/// A member's locked directory.
pub(super) struct StoppedMember {
    pub(super) files: MemberFiles,
    id: MemberId,
    _locked: DataDir,
}

/// Where a replay ended.
pub(super) struct Replayed {
    pub(super) term: Term,
    pub(super) index: LogIndex,
    pub(super) revision: i64,
    /// Otherwise a quorum may have acknowledged writes without this member.
    pub(super) is_only_voter: bool,
}

impl StoppedMember {
    pub(super) fn open(data_dir: &Path, wal_dir: Option<PathBuf>) -> Result<Self, BackupError> {
        let files = MemberFiles::new(data_dir, wal_dir);
        let identity = identity::load(&files.member).map_err(io::Error::other);
        let Some(identity) = identity.map_err(BackupError::io(&files.member))? else {
            return Err(BackupError::NoMember(data_dir.to_owned()));
        };
        let locked = DataDir::open(data_dir)?;
        files.check_not_repairing().map_err(BackupError::io(&files.member))?;
        Ok(Self { files, id: identity.member_id, _locked: locked })
    }

    /// Checks the log as a start does.
    pub(super) fn check(&self) -> Result<CheckedFiles, FilesError> {
        let checked = self.files.check(WalOptions::default())?;
        self.files.check_wal_tail(&checked).map(|()| checked)
    }

    /// Applies the log to a `copy` of the state, and shows each entry to `observe`. Without a checked
    /// log, that ends at the first entry that cannot be read.
    pub(super) fn replay(
        &self,
        checked: Option<CheckedFiles>,
        (home, copy): (StateHome, &Arc<State>),
        mut observe: impl FnMut(&Batch),
    ) -> Result<Replayed, BackupError> {
        let applier = applier(copy, home)?;
        let stored = || applier.applied_info(self.id).map_err(BackupError::io(&self.files.data));
        let next = stored()?.applied.map_or(0, |index| index + 1);
        let apply =
            |entry: io::Result<LogEntry>| applier.replay(entry?).map(|batch| observe(&batch));
        let applied = match checked {
            Some(checked) => {
                self.files.open_wal(checked).map_err(io::Error::other).and_then(|wal| {
                    let read = log_tail::read_wal(&wal, next).try_for_each(apply);
                    wal.close();
                    read
                })
            }
            None => {
                let remains = wal::remains(&self.files.wal, next).into_iter().map(Ok);
                log_tail::read(next, remains).try_for_each(apply)
            }
        };
        applied.map_err(BackupError::io(&self.files.wal))?;
        let is_only_voter = stored()?.is_only_voter;
        Ok(applier.read(|machine| Replayed {
            term: Term(machine.applied_term()),
            index: machine.applied_index(),
            revision: machine.revision(),
            is_only_voter,
        }))
    }
}

fn applier(state: &Arc<State>, home: StateHome) -> Result<Applier, BackupError> {
    let settings = Settings::default();
    let machine = Machine::open(Arc::clone(state) as _, settings)?;
    let hub = Hub::new(machine.revision());
    let machine = Arc::new(MachineLock::new(machine));
    let metrics =
        Arc::new(Metrics::from_config(MemberId(0), ETCD_VERSION, &Config::default(), &[]));
    let hooks =
        ApplyHooks::new(clock::now(), hub, 0, PendingProposals::new(MemberId(0), Term(0)), metrics);
    Ok(Applier::new(machine, Arc::clone(state), home, settings, hooks))
}
