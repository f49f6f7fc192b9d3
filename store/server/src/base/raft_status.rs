//! The Raft status: leader, term, commit index and applied index.

use crate::base::ids::{LogIndex, MemberId, Term};

/// This member's current view of Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftStatus {
    /// The leader, while it is in contact.
    pub leader: Option<MemberId>,
    /// The current term.
    pub term: Term,
    /// The last index known to be committed.
    pub(crate) committed_index: LogIndex,
    /// The last index applied here.
    pub applied_index: LogIndex,
    /// Whether this member is a learner.
    pub is_learner: bool,
}

impl RaftStatus {
    /// Whether both have the same leader and term.
    pub(crate) fn has_same_leader(&self, other: &Self) -> bool {
        (self.leader, self.term) == (other.leader, other.term)
    }
}
