//! Why a call failed, by what its caller can do about it.

use std::fmt::{self, Display};
use std::time::Duration;

use kijabi_proto::EtcdError;
use tonic::{Code, Status};

/// How rustls reports a server that wants a client certificate, by its version of TLS and of Go. Only
/// the text passes through HTTP/2.
const CERTIFICATE_ALERTS: [&str; 3] =
    ["alert: CertificateRequired", "alert: BadCertificate", "alert: HandshakeFailure"];

/// Why a member gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The flags, a URL or a TLS file cannot be used.
    #[error("{0}")]
    Settings(String),
    /// The member does not know the caller, or grants it too little.
    #[error("{url}: {reason}: this needs a user or a certificate with the role root")]
    Denied {
        /// The member.
        url: String,
        /// Its message.
        reason: String,
    },
    /// The member at this URL takes no ordinary calls.
    #[error("{0} is a standby itself, a learner, or fenced")]
    NotPrimary(String),
    /// The revision is gone.
    #[error("the source has compacted the revision that is needed")]
    Compacted,
    /// The store no longer has the history that was read from it.
    #[error("the source was restored: {0}")]
    Restored(Discontinuity),
    /// Any other refusal, or a failure on the way.
    #[error("{url}: {reason}")]
    Failed {
        /// The member.
        url: String,
        /// `Unavailable` if it was not reached, and `DeadlineExceeded` if it was silent.
        code: Code,
        /// Its message, or the root cause.
        reason: String,
    },
}

/// The evidence that a store does not continue the history that was read from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the texts say it")]
pub enum Discontinuity {
    #[error("its cluster id is {now:x}, and was {was:x}")]
    ClusterId { now: u64, was: u64 },
    #[error("its revision is {now}, and was {was}")]
    Revision { now: i64, was: i64 },
    #[error("its Raft index is {now}, and was {was}")]
    RaftIndex { now: u64, was: u64 },
    #[error("its revision {0} is not the copy's")]
    Event(i64),
    #[error("its watch went from revision {after} to {next}")]
    Gap { after: i64, next: i64 },
}

/// Why each endpoint was passed over, in the order in which they failed.
#[derive(Debug)]
pub struct Failures<E = Error>(pub Vec<E>);

// === impl Error ===

impl Error {
    /// Classifies the answer of the member at `url`.
    pub fn of(url: &str, status: &Status) -> Self {
        use EtcdError::{
            AuthFailed, Compacted, NotSupportedForLearner, PermissionDenied, UserEmpty,
            UserNotFound,
        };
        let is = |error: EtcdError| error.is_in(status.message());
        let is_remote = std::error::Error::source(status).is_none();
        let reason = if is_remote { status.message().to_owned() } else { root_cause(status) };
        let url = url.to_owned();
        if [PermissionDenied, UserEmpty, UserNotFound, AuthFailed].into_iter().any(is) {
            Self::Denied { url, reason }
        } else if is(NotSupportedForLearner) {
            Self::NotPrimary(url)
        } else if is(Compacted) {
            Self::Compacted
        } else {
            Self::Failed { url, code: status.code(), reason }
        }
    }

    /// A failure that another attempt, or another member, may not have.
    pub fn failed(url: &str, reason: impl Display) -> Self {
        Self::Failed { url: url.to_owned(), code: Code::Unavailable, reason: reason.to_string() }
    }

    pub(crate) fn timeout(url: &str, limit: Duration) -> Self {
        let reason = format!("no answer within {limit:?}");
        Self::Failed { url: url.to_owned(), code: Code::DeadlineExceeded, reason }
    }

    pub(crate) fn settings(error: impl std::error::Error + 'static) -> Self {
        Self::Settings(root_cause(&error))
    }

    /// Whether the member answered with this error of etcd's.
    pub fn is(&self, error: EtcdError) -> bool {
        error.is_in(&self.reason())
    }

    /// Whether it is [`Self::Failed`] with this code.
    pub fn has_code(&self, wanted: Code) -> bool {
        matches!(self, Self::Failed { code, .. } if *code == wanted)
    }

    /// Whether the member has refused the connection for want of a client certificate.
    pub fn wants_certificate(&self) -> bool {
        let is_alert = |reason: &str| CERTIFICATE_ALERTS.iter().any(|it| reason.contains(it));
        matches!(self, Self::Failed { reason, .. } if is_alert(reason))
    }

    /// The member's own words, without its URL or any advice, as etcdctl prints them.
    pub fn reason(&self) -> String {
        match self {
            Self::Denied { reason, .. } | Self::Failed { reason, .. } => reason.clone(),
            Self::NotPrimary(_) => EtcdError::NotSupportedForLearner.text().to_owned(),
            Self::Compacted => EtcdError::Compacted.text().to_owned(),
            Self::Settings(_) | Self::Restored(_) => self.to_string(),
        }
    }
}

/// The outer errors only say "transport error" and the like.
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

// === impl Failures ===

impl<E: Display> Display for Failures<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut texts: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        // Bad settings fail alike at every endpoint.
        texts.dedup();
        f.write_str(&texts.join("; "))
    }
}

impl<E: std::error::Error> std::error::Error for Failures<E> {}
