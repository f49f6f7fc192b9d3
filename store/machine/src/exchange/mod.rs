//! Import from and export to etcd's backend schema, row by row. `kijabi-snapshot` handles the bbolt
//! file format.
//!
//! MVCC rows are byte-identical on both sides, so `HashKV` agrees. Kijabi stores the current
//! revision explicitly, while etcd derives it from the last row.

mod auth;
mod bootstrap;
mod export;
mod import;
#[cfg(test)]
mod tests;

pub use bootstrap::{FirstMember, Seed};
pub use export::{Giving, lease_row};
pub use import::{Taking, row_crc};

use crate::state::StateError;

/// A bucket of etcd's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bucket {
    /// MVCC revisions.
    Key,
    /// Metadata such as the consistent index and the compact revision.
    Meta,
    /// Leases.
    Lease,
    /// Alarms.
    Alarm,
    /// The cluster's version.
    Cluster,
    /// Members.
    Members,
    /// Ids of members that were removed.
    MembersRemoved,
    /// Whether auth is enabled, and the auth revision.
    Auth,
    /// Users.
    AuthUsers,
    /// Roles.
    AuthRoles,
}

impl Bucket {
    /// All buckets.
    pub const ALL: [Self; 10] = [
        Self::Key,
        Self::Meta,
        Self::Lease,
        Self::Alarm,
        Self::Cluster,
        Self::Members,
        Self::MembersRemoved,
        Self::Auth,
        Self::AuthUsers,
        Self::AuthRoles,
    ];

    /// The bucket's name in etcd.
    pub fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Meta => "meta",
            Self::Lease => "lease",
            Self::Alarm => "alarm",
            Self::Cluster => "cluster",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Auth => "auth",
            Self::AuthUsers => "authUsers",
            Self::AuthRoles => "authRoles",
        }
    }

    /// Looks up a bucket by name.
    pub fn of_name(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == name)
    }
}

/// Why an import or export failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ExchangeError {
    /// A row is invalid.
    #[error("bucket \"{bucket}\": {what}")]
    Row {
        /// The bucket's name.
        bucket: &'static str,
        /// What is wrong.
        what: String,
    },
    /// The state cannot be read.
    #[error(transparent)]
    State(#[from] StateError),
    /// The database has content that Kijabi does not support.
    #[error("{0}")]
    Unknown(String),
}

impl ExchangeError {
    fn row(bucket: Bucket, what: impl Into<String>) -> Self {
        Self::Row { bucket: bucket.name(), what: what.into() }
    }
}

const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const TERM: &[u8] = b"term";
/// etcd's key for the revision of the last compaction that began.
pub const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
/// etcd's key for the revision of the last compaction that ended.
pub const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const STORAGE_VERSION: &[u8] = b"storageVersion";
const CONF_STATE: &[u8] = b"confState";
