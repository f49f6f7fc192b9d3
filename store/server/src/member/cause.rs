//! Why a member does not start.
//!
//! Owns: the list of causes, and which of them the settings are to blame for. Must not know: how a
//! member starts. A newcomer's trap: what is printed is one line, so each cause says all by itself.

use kijabi_disk::lock::DataDirError;

use super::folder::FolderError;
use crate::access::BadTokenOptions;
use crate::cluster::departure;
use crate::error::Error;
use crate::fatal::MemberError;
use crate::files::FilesError;
use crate::identity::IdentityError;
use crate::ports::PortError;
use crate::replication::consensus::ConsensusError;
use crate::takeover::TakeoverError;

/// Why a member did not start: one clear line, exit code 1.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct StartError(#[from] pub(super) Cause);

impl StartError {
    /// Whether somebody must change the settings before another try: exit code 2.
    // Differs from etcd: its exit code is 1, too, for what its flags could have told.
    pub fn is_usage(&self) -> bool {
        matches!(self.0, Cause::Port(_) | Cause::Identity(IdentityError::Config(_)))
    }

    /// Whether the member's files are to blame: they are damaged, missing or cannot be read.
    pub fn is_about_files(&self) -> bool {
        matches!(
            self.0,
            Cause::Folder(_)
                | Cause::Identity(IdentityError::Io(_))
                | Cause::Files(_)
                | Cause::Incident(_)
                | Cause::Consensus(_)
                | Cause::Io(_)
        )
    }

    /// Whether the member was removed from its cluster: no fault, exit code 0.
    pub fn is_farewell(&self) -> bool {
        match &self.0 {
            Cause::Removed => true,
            Cause::Stopped(why) => why.has_left(),
            _ => false,
        }
    }
}

/// One of them.
#[derive(Debug, thiserror::Error)]
pub(super) enum Cause {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error("{0}")]
    History(String),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error("error setting up initial cluster: {0}")]
    Discovery(String),
    #[error("failed to mlock: {0}")]
    Memory(std::io::Error),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error("{}", .0.fault)]
    Incident(crate::repair::Incident),
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    #[error(transparent)]
    Tokens(#[from] BadTokenOptions),
    #[error("{}; data-dir used by this member must be removed", departure::REMOVED)]
    Removed,
    #[error(transparent)]
    Stopped(MemberError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the member did not become ready: {0}")]
    NotReady(Error),
}
