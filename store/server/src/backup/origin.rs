//! What members tell each other while they take over from etcd, and afterwards.

use std::io;
use std::path::Path;

use kijabi_disk::small;
use serde::{Deserialize, Serialize};

use super::PLACE;
use super::etcd_members::Members;

/// The path on the peer port that answers with a [`Report`] in JSON.
pub(crate) const PATH: &str = "/kijabi/takeover/v1";
const FILE: &str = "origin";

/// The term and the index of an entry in etcd's log.
pub(crate) type EntryId = (u64, u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The member still has etcd's files.
    Waiting { log: Log, vote: Option<Vote> },
    /// The member runs. It lists the ids that it knows, and whether each has ever started.
    Running { origin: Option<Origin>, members: Vec<(u64, bool)> },
}

/// Which etcd cluster a directory belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    pub(crate) cluster_id: u64,
    /// A checksum of freshly restored data: etcd gives one id to restores of different snapshots.
    pub(crate) restored: Option<u32>,
}

/// An etcd member's log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Log {
    pub(crate) lineage: Lineage,
    pub(crate) member_id: u64,
    /// The highest term that the member has seen.
    pub(crate) term: u64,
    pub(crate) last: EntryId,
    pub(crate) members: Members,
    pub(crate) committed: EntryId,
    pub(crate) committed_members: Members,
}

/// A vote for one candidacy. A candidate's own vote announces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub(crate) candidate: u64,
    /// Random, and never used again once the candidate has withdrawn or restarted.
    pub(crate) ticket: i64,
}

/// The log that a cluster continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) lineage: Lineage,
    pub(crate) last: EntryId,
    /// The cluster's id from then on.
    pub(crate) cluster_id: u64,
}

impl Origin {
    pub(crate) fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&small::load(&data_dir.join(PLACE).join(FILE)).ok()??).ok()
    }

    pub(super) fn save(&self, member_dir: &Path) -> io::Result<()> {
        small::save(&member_dir.join(FILE), &serde_json::to_vec(self)?)
    }
}
