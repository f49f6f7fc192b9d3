//! Who leads, in which term, and how far the log is committed and applied.

/// What this member knows of the cluster right now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// The leader's member id; 0 for none.
    pub leader: u64,
    /// The current term.
    pub term: u64,
    /// The last index known to be committed.
    pub committed_index: u64,
    /// The last index applied here.
    pub applied_index: u64,
    /// Whether this member only learns.
    pub is_learner: bool,
}

impl Standing {
    /// Whether the same member leads in the same term.
    pub(crate) fn is_of_same_leader(&self, other: &Self) -> bool {
        (self.leader, self.term) == (other.leader, other.term)
    }
}
