//! Sums up a standby in one word, for `kijabi standby status` and the metrics.

use kijabi_proto::standby::{Progress, Record, Role};

/// The age of the copy up to which it counts as following.
const LAG_MS_MAX: u64 = 10_000;

/// What a store is doing, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It is no standby, or has been promoted.
    Primary,
    /// It is a source that a promotion has fenced.
    Fenced,
    /// It copies nothing until an operator acts.
    Stopped,
    /// A promotion has begun, and has neither committed nor been aborted completely.
    Promoting,
    /// It copies a snapshot.
    Seeding,
    /// Something fails, and is being retried.
    Interrupted,
    /// The copy is more than ten seconds old.
    Behind,
    /// No hashes have been compared since it was seeded.
    Unverified,
    /// It follows and agrees.
    Following,
}

impl State {
    /// `progress` is `None` if the leader has no source.
    pub fn of(record: &Record, progress: Option<&Progress>) -> Self {
        match (record.role(), progress) {
            (Role::Primary, _) => Self::Primary,
            (Role::Fenced, _) => Self::Fenced,
            _ if record.promotion.is_some() => Self::Promoting,
            (_, None) => Self::Stopped,
            (_, Some(progress)) if progress.is_stopped || !record.halted.is_empty() => {
                Self::Stopped
            }
            (_, Some(progress)) if progress.is_seeding => Self::Seeding,
            (_, Some(progress)) if !progress.problem.is_empty() => Self::Interrupted,
            _ if record.cluster_id == 0 => Self::Seeding,
            (_, Some(progress))
                if progress.source_revision == 0 || progress.lag_ms > LAG_MS_MAX =>
            {
                Self::Behind
            }
            _ if record.verified.is_none() => Self::Unverified,
            _ => Self::Following,
        }
    }

    /// Its name in lower case.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}
