//! Reads a running etcd or Kijabi through its client API: its position, snapshots, revisions,
//! leases and hashes. Every call ends in bounded time.
//!
//! It is public only for the standby and the archive, and is no stable interface.
#![allow(missing_docs, reason = "it is no interface for users")]

mod link;
mod revisions;
mod snapshot;

use std::time::Duration;

use kijabi_server::config::StandbySource;
use kijabi_server::status::EtcdError;
use kijabi_store_client::{Connection, Dialer, TlsFiles};
use tonic::{Code, Status};

pub use self::link::{ALL, Head, Link};
pub use self::revisions::{Batch, Revisions, Watch, revision_of};

/// The shortest of the timeouts.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// For a call whose cost does not depend on the store's size.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the source did not give an answer. Each text names the endpoint.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}: this needs a user or a certificate with the role root")]
    Denied(String),
    #[error("{0} is a standby itself, a learner, or fenced")]
    NotPrimary(String),
    #[error("the source has compacted the revision that is needed")]
    Compacted,
    #[error("the source's watch went from revision {after} to {next}")]
    Gap { after: i64, next: i64 },
    /// A watch must be opened again, with fragments.
    #[error("a response of the source's watch is too large")]
    TooLarge,
    #[error("{1}")]
    Failed(Code, String),
}

/// A store's endpoints, and the credentials for them.
#[derive(Clone)]
pub struct Source {
    pub urls: Vec<String>,
    pub tls: TlsFiles,
    login: Option<(String, String)>,
}

impl Source {
    pub fn new(flags: &StandbySource) -> Self {
        let identity_files = flags.cert.clone().zip(flags.key.clone());
        let tls = TlsFiles { ca_file: flags.cacert.clone(), identity_files };
        let login = (!flags.user.is_empty()).then(|| (flags.user.clone(), flags.password.clone()));
        Self { urls: flags.endpoints.iter().map(|it| tls.url(it)).collect(), tls, login }
    }

    /// Connects to one member, and logs in if the store asks for that.
    pub async fn connect(&self, url: &str) -> Result<Link, Error> {
        let mut link = self.dial(url).await?;
        if let Some((name, password)) = &self.login {
            let login = tokio::time::timeout(CALL_TIMEOUT, link.connection.log_in(name, password));
            if let Err(error) = login.await.map_err(|_| Error::timeout(url))?
                && error.to_string() != EtcdError::AuthNotEnabled.text()
            {
                return Err(Error::of(url, &Status::unknown(error.to_string())));
            }
        }
        Ok(link)
    }

    /// Connects without a login.
    pub async fn dial(&self, url: &str) -> Result<Link, Error> {
        let failed = |error| Error::failed(url, error);
        let dialer = Dialer::new(url, &self.tls, DIAL_TIMEOUT, "kijabi-standby").map_err(failed)?;
        let channel = tokio::time::timeout(CALL_TIMEOUT, dialer.connect()).await;
        let channel = channel.map_err(|_| Error::timeout(url))?.map_err(failed)?;
        Ok(Link { url: url.to_owned(), connection: Connection::new(channel, None) })
    }
}

// === impl Error ===

impl Error {
    pub(crate) fn of(url: &str, status: &Status) -> Self {
        use EtcdError::{
            AuthFailed, Compacted, NotSupportedForLearner, PermissionDenied, UserEmpty,
            UserNotFound,
        };
        // etcd 3.4 begins some of these with "auth:".
        let is = |error: EtcdError| {
            status.message().ends_with(error.text().trim_start_matches("etcdserver"))
        };
        let mut cause: &dyn std::error::Error = status;
        while let Some(source) = cause.source() {
            cause = source;
        }
        let is_remote = std::error::Error::source(status).is_none();
        let text = if is_remote { status.message().to_owned() } else { cause.to_string() };
        if [PermissionDenied, UserEmpty, UserNotFound, AuthFailed].into_iter().any(is) {
            Self::Denied(format!("{url}: {text}"))
        } else if is(NotSupportedForLearner) {
            Self::NotPrimary(url.to_owned())
        } else if is(Compacted) {
            Self::Compacted
        } else {
            Self::Failed(status.code(), format!("{url}: {text}"))
        }
    }

    pub fn failed(url: &str, reason: impl std::fmt::Display) -> Self {
        Self::Failed(Code::Unavailable, format!("{url}: {reason}"))
    }

    pub(crate) fn timeout(url: &str) -> Self {
        Self::Failed(Code::DeadlineExceeded, format!("{url}: no answer in time"))
    }

    pub fn has_code(&self, code: Code) -> bool {
        matches!(self, Self::Failed(own, _) if *own == code)
    }
}
