//! Judges by its position whether a store was restored. One that was can keep its cluster id, and
//! have a higher revision; a [`crate::Follower`] then judges by its events.

use crate::error::Discontinuity;

/// A store's position after a linearizable read.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// The store's cluster id.
    pub cluster_id: u64,
    /// Its revision.
    pub revision: i64,
    /// Its Raft term.
    pub raft_term: u64,
    /// `None` if a balancer took the question to another member, which may lag.
    pub raft_index: Option<u64>,
    /// The wall clock before the read.
    pub time_ms: u64,
}

/// The furthest that a store has been seen.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    /// The store's cluster id.
    pub cluster_id: u64,
    /// Its revision.
    pub revision: i64,
    /// Its Raft index.
    pub raft_index: u64,
}

impl Head {
    /// Fails if the store has gone back. `seen` must be from before this read began.
    pub fn check_continues(&self, seen: Seen) -> Result<(), Discontinuity> {
        if self.cluster_id != seen.cluster_id {
            return Err(Discontinuity::ClusterId { now: self.cluster_id, was: seen.cluster_id });
        }
        if self.revision < seen.revision {
            return Err(Discontinuity::Revision { now: self.revision, was: seen.revision });
        }
        match self.raft_index.filter(|now| *now < seen.raft_index) {
            Some(now) => Err(Discontinuity::RaftIndex { now, was: seen.raft_index }),
            None => Ok(()),
        }
    }
}
