//! The results of apply and compaction: responses, write batches and watch events.
//!
//! Response headers carry only the revision. The RPC layer adds the ids and the Raft term.

use std::sync::Arc;

use bytes::Bytes;
use kijabi_proto::{etcdserverpb as pb, mvccpb};

use crate::error::Error;
use crate::state::StateBatch;

/// An auth change that affects issued tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthEvent {
    /// Auth was enabled.
    Enabled,
    /// Auth was disabled, which invalidates all tokens.
    Disabled,
    /// A token was issued.
    LoggedIn {
        /// The user name.
        user: String,
        /// SHA-256 of the token's secret part.
        token_digest: Bytes,
    },
    /// All tokens of this user were invalidated.
    LoggedOut(String),
}

/// The result of applying one log entry.
#[derive(Debug, Default)]
pub struct Applied {
    /// One result per command, in order.
    pub outcomes: Vec<Result<Outcome, Error>>,
    /// The durable changes, the applied index among them.
    ///
    /// Invariant (APPLY-1): write this batch atomically, before readers see the entry.
    pub state: StateBatch,
    /// The events by revision, in order. Publish them after the state is written.
    pub events: Vec<Arc<RevisionEvents>>,
    /// Auth changes that affect tokens, in order.
    pub auth: Vec<AuthEvent>,
}

/// The events of one revision, which are delivered atomically (WATCH-2).
#[derive(Debug, Clone, PartialEq)]
pub struct RevisionEvents {
    /// The revision all the events happened at.
    pub revision: i64,
    /// The events in sub revision order, with `prev_kv` unless it was omitted.
    pub events: Vec<mvccpb::Event>,
    /// Whether some `prev_kv` may have to be read from history, because it exceeded the budget or
    /// was not requested.
    pub previous_left_out: bool,
}

/// The result of one applied command.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The response to a put.
    Put(pb::PutResponse),
    /// The response to a delete.
    DeleteRange(pb::DeleteRangeResponse),
    /// The response to a transaction.
    Txn(pb::TxnResponse),
    /// A compaction was scheduled; run [`crate::Machine::compact_step`] until it is done.
    Compaction(pb::CompactionResponse),
    /// The response to a lease grant.
    LeaseGrant(pb::LeaseGrantResponse),
    /// The response to a lease revocation.
    LeaseRevoke(pb::LeaseRevokeResponse),
    /// The number of expired leases that were revoked.
    LeaseRevokeMany(usize),
    /// The TTL of each renewed lease, or `None` if it does not exist.
    LeaseRenewMany(Vec<Option<i64>>),
    /// The response to an alarm request.
    Alarm(pb::AlarmResponse),
    /// The response header of a change to users or roles.
    Auth(pb::ResponseHeader),
    /// A successful `Authenticate`.
    Login {
        /// The response header.
        header: pb::ResponseHeader,
        /// The entry's index, which is part of the token.
        log_index: u64,
    },
    /// A member's attributes were recorded.
    MemberAttributes,
    /// The cluster's version or its downgrade was set.
    Version,
}

/// A compaction that has just started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionBegun {
    /// The previous compact revision; -1 for none.
    pub after: i64,
    /// The new compact revision.
    pub revision: i64,
    /// Whether it resumes after a restart, in which case some rows may already be deleted.
    pub resumed: bool,
}

/// One bounded step of compaction.
#[derive(Debug)]
pub struct CompactStep {
    /// Deletions to write before the next entry or step.
    pub state: StateBatch,
    /// Whether the scheduled compaction has finished.
    pub done: bool,
}
