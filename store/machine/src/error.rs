//! Errors of commands and reads. The server maps each to etcd's gRPC code and message.
//!
//! An applied command's error is deterministic across members and changes no state. Only a
//! [`StateError`](crate::state::StateError) is fatal to the member.

use crate::auth_error::AuthError;
use crate::state::StateError;

/// Why a command or read was rejected. Each variant corresponds to one of etcd's errors.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// No key given.
    #[error("key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a missing key, or an empty operation.
    #[error("key not found")]
    KeyNotFound,
    /// `ignore_value` together with a value.
    #[error("value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("lease is provided")]
    LeaseProvided,
    /// A transaction has too many operations or is nested too deeply.
    #[error("too many operations in txn request")]
    TooManyOps,
    /// A transaction that changes one key twice.
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    /// An unknown sort order or target.
    #[error("invalid sort option")]
    InvalidSortOption,
    /// The requested revision has been compacted.
    #[error("required revision has been compacted")]
    Compacted,
    /// The requested revision does not exist yet.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// The NOSPACE alarm is active.
    #[error("database space exceeded")]
    NoSpace,
    /// The CORRUPT alarm is active.
    #[error("corrupt cluster")]
    Corrupt,
    /// No such lease.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A lease with this id already exists.
    #[error("lease already exists")]
    LeaseExists,
    /// The TTL exceeds etcd's maximum.
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// This member is not the leader, or its lessor has not been promoted yet. As the result of a
    /// command: the store is a standby or is fenced.
    #[error("not a primary lessor")]
    NotPrimaryLessor,
    /// The response to a command would exceed [`ANSWER_BYTES_MAX`] of values.
    ///
    /// [`ANSWER_BYTES_MAX`]: kijabi_store_base::limits::ANSWER_BYTES_MAX
    #[error("answer is too large")]
    AnswerTooLarge,
    /// An authentication or authorization error.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// A command that this version does not know.
    #[error("unknown command")]
    UnknownCommand,
    /// A backend read failed. The member must stop.
    #[error(transparent)]
    State(#[from] StateError),
}
