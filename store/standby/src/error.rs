//! Why following or a step of a promotion failed, by what has to happen next.

use kijabi_server::standby::{Demands, ReplicaError};
use kijabi_source as source;

/// How rustls reports a server that wants a client certificate, by its version of TLS and of Go.
const CERTIFICATE_ALERTS: [&str; 3] =
    ["alert: CertificateRequired", "alert: BadCertificate", "alert: HandshakeFailure"];

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Source(#[from] source::Error),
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
    /// What the source has refused the standby itself for.
    pub(crate) fn demands(&self) -> Demands {
        let is_alert = |text: &str| CERTIFICATE_ALERTS.iter().any(|it| text.contains(it));
        Demands {
            certificate: matches!(self, Self::Source(source::Error::Failed(_, text)) if is_alert(text)),
            login: matches!(self, Self::Source(source::Error::Denied(_))),
        }
    }

    pub(crate) fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Blocked(_) | Self::Diverged(_) | Self::Source(source::Error::Denied(_))
        )
    }
}
