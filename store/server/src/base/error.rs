//! Request errors of the state machine and of the member.
//!
//! [`Error::Timeout`] means that the outcome is unknown, not that nothing happened.

impl From<kijabi_machine::AuthError> for Error {
    fn from(error: kijabi_machine::AuthError) -> Self {
        Self::Machine(error.into())
    }
}

impl Error {
    /// The error of an applied command.
    pub(crate) fn of_command(error: kijabi_machine::Error) -> Self {
        match error {
            kijabi_machine::Error::NotPrimaryLessor => Self::NotPrimary,
            error => Self::Machine(error),
        }
    }
}

/// Why a request failed. `status.rs` maps each variant to etcd's code and text.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The state machine rejected the write or read.
    #[error(transparent)]
    Machine(#[from] kijabi_machine::Error),
    /// The encoded request is larger than `--max-request-bytes`.
    #[error("request is too large")]
    RequestTooLarge,
    /// Backpressure: the proposal queue is full, or applying is too far behind.
    #[error("too many requests")]
    TooManyRequests,
    /// The request needs the leader, and this member is not the leader.
    #[error("not leader")]
    NotLeader,
    /// The store is a standby or is fenced. The request had no effect.
    #[error("the store is a standby or is fenced")]
    NotPrimary,
    /// The leader changed while the request waited.
    #[error("leader changed")]
    LeaderChanged,
    /// The request timeout expired; the outcome is unknown.
    #[error("request timed out")]
    Timeout,
    /// The token is invalid or has expired.
    #[error("invalid auth token")]
    InvalidAuthToken,
    /// A new password exceeds bcrypt's input limit.
    #[error("password is too long")]
    PasswordTooLong,
    /// Logins are impossible on this member, which has no signing key.
    #[error("tokens are only checked here")]
    VerifyOnly,
    /// A timeout during a leader change; the outcome is unknown.
    #[error("request timed out, possibly due to previous leader failure")]
    LeaderFailed,
    /// A timeout during which this member lost its connection to the leader, or the leader to its
    /// quorum; the outcome is unknown.
    #[error("request timed out, possibly due to connection lost")]
    ConnectionLost,
    /// The target of a leadership transfer is not a voter.
    #[error("bad leader transferee")]
    BadLeaderTransferee,
    /// The leadership transfer timed out.
    #[error("request timed out, leader transfer took too long")]
    TransferTimeout,
    /// This member's disk is full, and others can take the request. It had no effect.
    #[error("this member's disk is full")]
    Paused,
    /// The member is stopping or has stopped.
    #[error("server stopped")]
    Stopped,
}
