//! TLS of the node server, and who its clients are.
//!
//! Must not know: paths. A newcomer's trap: a name in a certificate counts only because rustls has
//! checked the certificate against the cluster's CA before.

use std::sync::Arc;

use k8s_openapi::api::authentication::v1::UserInfo;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::{Error, ServerConfig};

/// The server's side of TLS.
pub(super) fn acceptor(config: &ServerConfig) -> Result<tokio_rustls::TlsAcceptor, Error> {
    let bad =
        |path: &std::path::Path, what: String| Error::Server(format!("{}: {what}", path.display()));
    let certs = |path: &std::path::Path| -> Result<Vec<CertificateDer<'static>>, Error> {
        CertificateDer::pem_file_iter(path)
            .and_then(Iterator::collect)
            .map_err(|error| bad(path, error.to_string()))
    };
    let mut roots = rustls::RootCertStore::empty();
    for ca in certs(&config.client_ca)? {
        roots.add(ca).map_err(|error| bad(&config.client_ca, error.to_string()))?;
    }
    let key = PrivateKeyDer::from_pem_file(&config.key)
        .map_err(|error| bad(&config.key, error.to_string()))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|error| bad(&config.client_ca, error.to_string()))?;
    let mut server = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::Server(error.to_string()))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certs(&config.cert)?, key)
        .map_err(|error| bad(&config.cert, error.to_string()))?;
    server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsAcceptor::from(Arc::new(server)))
}

/// The user that the client certificate of a connection names, if there is one.
pub(super) fn client(connection: &rustls::ServerConnection) -> Option<UserInfo> {
    let (_, cert) =
        x509_parser::parse_x509_certificate(connection.peer_certificates()?.first()?).ok()?;
    let subject = cert.subject();
    let user = subject.iter_common_name().find_map(|it| it.as_str().ok())?;
    let groups = subject.iter_organization().filter_map(|it| it.as_str().ok());
    let groups = groups.chain(["system:authenticated"]).map(str::to_owned).collect();
    Some(UserInfo { username: Some(user.to_owned()), groups: Some(groups), ..UserInfo::default() })
}
