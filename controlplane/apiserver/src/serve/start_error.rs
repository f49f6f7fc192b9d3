//! The errors of an API server's start.

use std::net::SocketAddr;

use kijabi_pki::PkiError;

use crate::backend::outbound::trust::TlsError;
use crate::backend::storage::StoreError;
use crate::base::configuration::BadConfiguration;
use crate::security::authn::jwt::BadKey;

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address cannot be listened at.
    #[error("listen {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The folder of certificates and keys cannot be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The key of tokens cannot be used.
    #[error(transparent)]
    Key(#[from] BadKey),
    /// The store's settings are invalid.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The metrics cannot be registered.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// A configuration file cannot be used.
    #[error(transparent)]
    Configuration(#[from] BadConfiguration),
    /// An admission plugin to enable or disable does not exist.
    #[error("admission plugin {0:?} is unknown")]
    AdmissionPlugin(String),
}
