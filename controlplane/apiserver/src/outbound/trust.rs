//! Which certificates of other servers count.
//!
//! Owns: the authorities of a `caBundle`, or those of the system. A newcomer's trap: many webhooks have a
//! self-signed certificate and give it as the bundle. Such a one is taken as it is, for its names and
//! its time, even if it says that it is an authority's.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio_rustls::TlsConnector;

use crate::pki::KeyCert;

/// What a server must show, and what is shown to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trust {
    /// The authorities whose certificates count, as PEM; the system's if there are none.
    pub(crate) authorities: Vec<u8>,
    /// Whether any certificate will do.
    pub(crate) takes_any: bool,
    /// The certificate that this server shows.
    pub(crate) identity: Option<KeyCert>,
}

/// What opens connections to a server.
pub(crate) fn connector(trust: &Trust) -> Result<TlsConnector, String> {
    Ok(TlsConnector::from(Arc::new(client_config(trust)?)))
}

/// Its settings, which offer HTTP/2 and HTTP/1.1.
pub(crate) fn client_config(trust: &Trust) -> Result<ClientConfig, String> {
    let text = |error: Error| error.to_string();
    let provider = Arc::new(ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let (webpki, given) = if trust.takes_any {
        (None, Vec::new())
    } else {
        let (roots, given) = if trust.authorities.trim_ascii().is_empty() {
            (system_roots()?, Vec::new())
        } else {
            bundle(&trust.authorities)?
        };
        let webpki = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        (Some(webpki.map_err(|error| error.to_string())?), given)
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { webpki, given, algorithms }));
    let mut config = match &trust.identity {
        Some(identity) => {
            let chain = CertificateDer::pem_slice_iter(identity.cert_pem.as_bytes());
            let chain = chain.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
            let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes());
            let key = key.map_err(|error| error.to_string())?;
            builder.with_client_auth_cert(chain, key).map_err(text)?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

fn bundle(pem: &[u8]) -> Result<(Arc<RootCertStore>, Vec<CertificateDer<'static>>), String> {
    let bad = || "unable to load root certificates: unable to parse bytes as PEM block".to_owned();
    let given: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|_| bad())?;
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(given.iter().cloned());
    if added == 0 { Err(bad()) } else { Ok((Arc::new(roots), given)) }
}

fn system_roots() -> Result<Arc<RootCertStore>, String> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let roots = ROOTS.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    if roots.is_empty() {
        return Err("x509: certificate signed by unknown authority (the system has none)".into());
    }
    Ok(roots.clone())
}

/// Verifies by authorities, and takes a given certificate itself.
#[derive(Debug)]
struct Verifier {
    /// `None` if any certificate will do.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    given: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(webpki) = &self.webpki else { return Ok(ServerCertVerified::assertion()) };
        let verdict =
            webpki.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        if verdict.is_ok() || !self.given.contains(end_entity) {
            return verdict;
        }
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(end_entity)
            .map_err(|_| Error::from(CertificateError::BadEncoding))?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let validity = parsed.validity();
        if validity.not_before.timestamp() > now {
            return Err(CertificateError::NotValidYet.into());
        }
        if validity.not_after.timestamp() < now {
            return Err(CertificateError::Expired.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Why a handshake failed, as Go says it where it has words of its own.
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
