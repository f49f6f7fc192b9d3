//! Why following or a step of a promotion failed, by what has to happen next.

use kijabi_server::standby::ReplicaError;
use kijabi_store_client::{self as source, Failures};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Source(source::Error),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// It may pass by itself.
    #[error("{0}")]
    Transient(String),
    /// It needs an operator. Following resumes once the cause is gone.
    #[error("{0}")]
    Blocked(String),
    /// The source's history is not the copy's. Following ends for good.
    #[error("{0}")]
    Diverged(String),
}

impl Error {
    pub(crate) fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Blocked(_) | Self::Diverged(_) | Self::Source(source::Error::Denied { .. })
        )
    }
}

impl From<source::Error> for Error {
    fn from(error: source::Error) -> Self {
        match error {
            source::Error::Restored(_) => Self::Diverged(error.to_string()),
            _ => Self::Source(error),
        }
    }
}

impl From<Failures<Self>> for Error {
    fn from(failures: Failures<Self>) -> Self {
        let text = failures.to_string();
        let needs_operator = failures.0.iter().any(Self::needs_operator);
        if needs_operator { Self::Blocked(text) } else { Self::Transient(text) }
    }
}
