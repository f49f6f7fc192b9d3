//! TLS configurations of clients and servers, from PEM.

mod ecdsa;
mod trust;
mod verify;

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

pub use self::trust::Trust;
use crate::x509::{Authorities, Unusable};

/// ALPN: HTTP/2 only.
pub const HTTP2: &[&str] = &["h2"];
/// ALPN: HTTP/1.1 only.
pub const HTTP1: &[&str] = &["http/1.1"];
/// ALPN: HTTP/2 if the other side has it, else HTTP/1.1.
pub const ANY_HTTP: &[&str] = &["h2", "http/1.1"];

/// Why certificates or keys cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn of(cause: impl Display) -> Self {
        Self(cause.to_string())
    }

    /// Names the file that is at fault.
    pub fn in_file(self, path: &Path) -> Self {
        Self(format!("{}: {self}", path.display()))
    }
}

/// A certificate chain with its private key.
#[derive(Clone, Debug)]
pub struct Identity(pub Arc<CertifiedKey>);

impl Identity {
    /// Parses both and checks that they belong together.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, Error> {
        Self::new(certificates(chain)?, private_key(key)?)
    }

    /// Loads both from PEM files.
    pub fn from_files(chain: &Path, key: &Path) -> Result<Self, Error> {
        let parsed = certificates(&read(chain)?).map_err(|error| error.in_file(chain))?;
        let private = private_key(&read(key)?).map_err(|error| error.in_file(key))?;
        Self::new(parsed, private).map_err(|error| error.in_file(chain))
    }

    fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, Error> {
        let leaf = chain.first().ok_or_else(|| Error::of("found no certificate in PEM form"))?;
        // rustls' own check that the key fits refuses X.509 version 1.
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf).map_err(Error::of)?;
        let key = provider().key_provider.load_private_key(key).map_err(Error::of)?;
        if key.public_key().is_some_and(|public| *public != *leaf.public_key().raw) {
            return Err(Error::of("private key does not match public key"));
        }
        Ok(Self(Arc::new(CertifiedKey::new(chain, key))))
    }

    /// Presents this identity to every peer.
    pub fn resolver(self) -> Arc<SingleCertAndKey> {
        Arc::new(self.0.into())
    }
}

/// The crypto provider of all TLS connections.
pub fn provider() -> CryptoProvider {
    ecdsa::provider()
}

/// Reads a PEM file.
pub fn read(path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|error| Error::of(error).in_file(path))
}

/// The certificates in a PEM text.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(Error::of)
}

fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    // The parser's errors quote the input.
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| Error::of("found no private key in PEM form"))
}

fn alpn(protocols: &[&str]) -> Vec<Vec<u8>> {
    protocols.iter().map(|name| name.as_bytes().to_vec()).collect()
}

/// The configuration of a client.
pub fn client(
    trust: Trust<'_>,
    identity: Option<Identity>,
    protocols: &[&str],
) -> Result<ClientConfig, Error> {
    client_of(trust.authorities()?, identity, protocols)
}

/// Like `client`, with a CA bundle that is already decoded.
pub fn client_trusting(
    bundle: &[CertificateDer<'_>],
    identity: Option<Identity>,
    protocols: &[&str],
) -> Result<ClientConfig, Error> {
    client_of(Some(trust::extended(Authorities::default(), bundle)?), identity, protocols)
}

fn client_of(
    authorities: Option<Arc<Authorities>>,
    identity: Option<Identity>,
    protocols: &[&str],
) -> Result<ClientConfig, Error> {
    let verifier = Arc::new(verify::ServerVerifier(authorities));
    let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .map_err(Error::of)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity.resolver()),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn(protocols);
    Ok(config)
}

/// Admits clients without a certificate, and those with one that the CAs in `ca_pem` have signed.
pub fn optional_clients(ca_pem: &[u8]) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let (bundle, mut authorities) = (certificates(ca_pem)?, Authorities::default());
    if bundle.is_empty() {
        return Err(Error::of("found no CA certificate in PEM form"));
    }
    for certificate in &bundle {
        match authorities.trust(certificate) {
            Ok(()) => {}
            Err(Unusable::Unsupported(why)) => tracing::warn!(why, "ignoring a CA certificate"),
            Err(malformed) => return Err(Error::of(malformed)),
        }
    }
    Ok(Arc::new(verify::ClientVerifier(authorities)))
}

/// The configuration of a server; without `clients` it asks for no client certificate.
pub fn server(
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    protocols: &[&str],
) -> ServerConfig {
    restricted_server((provider(), rustls::DEFAULT_VERSIONS), certificates, clients, protocols)
        .expect("the default cipher suites serve the default versions")
}

/// Like `server`, with a choice of cipher suites and versions.
pub fn restricted_server(
    (provider, versions): (CryptoProvider, &[&'static SupportedProtocolVersion]),
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    protocols: &[&str],
) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .map_err(Error::of)?
        .with_client_cert_verifier(clients.unwrap_or_else(WebPkiClientVerifier::no_client_auth))
        .with_cert_resolver(certificates);
    config.alpn_protocols = alpn(protocols);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// A self-signed certificate and its key, as PEM.
    fn pair(name: &str) -> (Vec<u8>, Vec<u8>) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        (made.cert.pem().into(), made.signing_key.serialize_pem().into())
    }

    async fn connects(client: ClientConfig, name: &'static str, server: &ServerConfig) -> bool {
        let (near, far) = tokio::io::duplex(1 << 16);
        let dialling = TlsConnector::from(Arc::new(client)).connect(name.try_into().unwrap(), near);
        let accepting = TlsAcceptor::from(Arc::new(server.clone())).accept(far);
        matches!(tokio::join!(dialling, accepting), (Ok(_), Ok(_)))
    }

    #[tokio::test]
    async fn a_server_needs_a_trusted_certificate_for_its_name() {
        let ((cert, key), (foreign, _)) = (pair("a.test"), pair("a.test"));
        let server = server(Identity::from_pem(&cert, &key).unwrap().resolver(), None, ANY_HTTP);
        for (trust, name, wanted) in [
            (Trust::Bundle(&cert), "a.test", true),
            (Trust::Bundle(&cert), "b.test", false),
            (Trust::Bundle(&foreign), "a.test", false),
            (Trust::SystemAnd(&cert), "a.test", true),
            (Trust::SystemAnd(&foreign), "a.test", false),
            (Trust::Anyone, "b.test", true),
        ] {
            let client = client(trust, None, HTTP2).unwrap();
            assert_eq!(connects(client, name, &server).await, wanted, "{name}");
        }
    }

    #[tokio::test]
    async fn a_client_shows_no_certificate_or_one_that_the_server_trusts() {
        let (own, foreign) = (pair("a.test"), pair("a.test"));
        let identity = |(cert, key): &(Vec<u8>, Vec<u8>)| Identity::from_pem(cert, key).unwrap();
        let clients = optional_clients(&own.0).unwrap();
        let server = server(identity(&own).resolver(), Some(clients), HTTP2);
        for (shown, wanted) in [(Some(&own), true), (Some(&foreign), false), (None, true)] {
            let client = client(Trust::Anyone, shown.map(identity), HTTP2).unwrap();
            assert_eq!(connects(client, "a.test", &server).await, wanted);
        }
    }

    #[test]
    fn unusable_pem_is_refused() {
        assert!(Identity::from_pem(&pair("a.test").0, &pair("a.test").1).is_err());
        for bundle in [&b""[..], b"not PEM"] {
            assert!(client(Trust::Bundle(bundle), None, HTTP2).is_err());
        }
    }
}
