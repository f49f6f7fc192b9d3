//! The error of a sync, and the classification of API errors.

pub(crate) use kijabi_client::errors::{code_of, ignore_not_found};
pub(crate) use kijabi_client::message_of;

/// Why a sync ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The API refused or could not be reached.
    #[error("{}", message_of(.0))]
    Api(#[from] kube::Error),
    /// Any other failure, which is expected to be transient.
    #[error("{0}")]
    Retry(String),
    /// The sync would not see the writes of an earlier one. This is neither a failure nor a success.
    #[error("the cache lacks an earlier write")]
    CacheBehind,
}

impl Error {
    pub(crate) fn retry(cause: impl std::error::Error) -> Self {
        Self::Retry(cause.to_string())
    }
}

pub(crate) fn is_namespace_terminating(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    let causes = status.details.iter().flat_map(|details| &details.causes);
    causes.into_iter().any(|cause| cause.reason == "NamespaceTerminating")
}
