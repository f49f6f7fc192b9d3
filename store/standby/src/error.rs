//! Why following or a step of a promotion failed, by what has to happen next.

use kijabi_server::standby::{Demands, ReplicaError};
use kijabi_store_client::{self as source, Failures};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Source(source::Error),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Snapshot(#[from] kijabi_snapshot::SnapshotError),
    /// Every member of the source was passed over.
    #[error("{0}")]
    NoMember(Failures<Error>),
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
    /// What the source has refused the standby itself for.
    pub(crate) fn demands(&self) -> Demands {
        match self {
            Self::Source(error) => Demands {
                certificate: error.wants_certificate(),
                login: matches!(error, source::Error::Denied { .. }),
            },
            Self::NoMember(Failures(all)) => Demands {
                certificate: all.iter().any(|it| it.demands().certificate),
                login: all.iter().any(|it| it.demands().login),
            },
            _ => Demands::default(),
        }
    }

    pub(crate) fn needs_operator(&self) -> bool {
        match self {
            Self::Blocked(_) | Self::Diverged(_) | Self::Source(source::Error::Denied { .. }) => {
                true
            }
            Self::NoMember(Failures(all)) => all.iter().any(Self::needs_operator),
            _ => false,
        }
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
        Self::NoMember(failures)
    }
}
