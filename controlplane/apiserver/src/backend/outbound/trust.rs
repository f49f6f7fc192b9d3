//! The TLS settings of connections to webhooks, extension servers and nodes.

use std::sync::Arc;

use kijabi_net::tls;
use kijabi_pki::KeyCert;
use rustls::{CertificateError, ClientConfig, Error};
use tokio_rustls::TlsConnector;

/// How to verify a server, and how to authenticate to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trust {
    /// The CA bundle in PEM. If empty, the system's roots are used.
    pub(crate) authorities: Vec<u8>,
    pub(crate) skip_verify: bool,
    /// The client certificate.
    pub(crate) identity: Option<KeyCert>,
}

pub(crate) fn connector(trust: &Trust) -> Result<TlsConnector, tls::Error> {
    Ok(TlsConnector::from(Arc::new(client_config(trust)?)))
}

/// A client configuration that offers HTTP/2 and HTTP/1.1.
pub(crate) fn client_config(trust: &Trust) -> Result<ClientConfig, tls::Error> {
    let roots = if trust.skip_verify {
        tls::Trust::Anyone
    } else if trust.authorities.trim_ascii().is_empty() {
        tls::Trust::System
    } else {
        tls::Trust::Bundle(&trust.authorities)
    };
    tls::client(roots, trust.identity.as_ref().map(identity).transpose()?, tls::ANY_HTTP)
}

/// A handshake error, in Go's wording where Go has one.
pub(super) fn text(error: &std::io::Error) -> String {
    let of_tls = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    match of_tls {
        Some(Error::InvalidCertificate(why)) => {
            let why = match why {
                CertificateError::UnknownIssuer => "certificate signed by unknown authority".into(),
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    "certificate has expired or is not yet valid".into()
                }
                other => other.to_string(),
            };
            format!("tls: failed to verify certificate: x509: {why}")
        }
        Some(other) => format!("tls: {other}"),
        None if error.kind() == std::io::ErrorKind::UnexpectedEof => "EOF".into(),
        None => error.to_string(),
    }
}

/// Why the certificates cannot be used for TLS.
#[derive(Debug, thiserror::Error)]
#[error("TLS: {0}")]
pub struct TlsError(pub(crate) String);

pub(crate) fn identity(pair: &KeyCert) -> Result<tls::Identity, tls::Error> {
    tls::Identity::from_pem(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes())
}
