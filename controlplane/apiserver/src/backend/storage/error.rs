//! Errors of the store, and their mapping to API errors.
//!
//! Only a read may be retried after [`StoreError::Unavailable`], because a write may have been
//! applied.

use crate::base::status::ApiError;

/// A failed request to the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The requested revision is compacted.
    #[error("required revision has been compacted")]
    Compacted,
    /// The requested revision is in the future.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// The value exceeds the store's request limit.
    #[error("{0}")]
    TooLarge(String),
    /// The response exceeds this client's limit. A smaller page may succeed.
    #[error("{0}")]
    AnswerTooLarge(String),
    /// A namespace or name that is not valid in a key.
    #[error("invalid key segment {0:?}")]
    BadSegment(String),
    /// The store could not be reached. A write may have happened.
    #[error("{0}")]
    Unavailable(String),
    /// The store did not answer in time. A write may have happened.
    #[error("context deadline exceeded")]
    TimedOut,
    /// A stored value cannot be decoded.
    #[error("unable to decode the object at {key}: {why}")]
    Corrupt {
        /// The key.
        key: String,
        /// The decoder's error.
        why: String,
    },
    /// Any other error.
    #[error("{0}")]
    Other(String),
}

impl From<tonic::Status> for StoreError {
    fn from(status: tonic::Status) -> Self {
        use tonic::Code;
        let text = status.message();
        match status.code() {
            Code::OutOfRange if text.contains("compacted") => Self::Compacted,
            Code::OutOfRange if text.contains("future revision") => Self::FutureRevision,
            Code::OutOfRange if text.contains("message length too large") => {
                Self::AnswerTooLarge(text.to_owned())
            }
            Code::InvalidArgument if text.contains("request is too large") => {
                Self::TooLarge(text.to_owned())
            }
            Code::ResourceExhausted if text.contains("message larger than max") => {
                Self::TooLarge(text.to_owned())
            }
            // As in etcd's Go client, only transport errors get the `rpc error` prefix.
            Code::Unavailable if text.starts_with("etcdserver: ") => {
                Self::Unavailable(text.to_owned())
            }
            Code::Unavailable => {
                Self::Unavailable(format!("rpc error: code = Unavailable desc = {text}"))
            }
            Code::DeadlineExceeded | Code::Cancelled => Self::TimedOut,
            _ => Self::Other(text.to_owned()),
        }
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted => Self::expired(
                "The provided continue parameter is too old to display a consistent list result. \
                 You must start a new list without the continue parameter.",
            ),
            StoreError::TooLarge(text) => Self::entity_too_large(text),
            StoreError::BadSegment(segment) => {
                Self::bad_request(format!("invalid name or namespace {segment:?}"))
            }
            StoreError::TimedOut => Self::timeout(
                "request did not complete within requested timeout - context deadline exceeded",
                0,
            ),
            // Kubernetes returns the store's message with code 500 and no reason.
            other => Self::generic(other.to_string()),
        }
    }
}
