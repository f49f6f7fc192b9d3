//! Which certificates of servers a client accepts.
//!
//! Many webhooks have a self-signed certificate and give it as the bundle. As in Go, such a one is
//! accepted for its names and its validity period, even if it is marked as a CA.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::{Error, certificates};

static SYSTEM: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| Arc::new(load_system()));

/// Who must have signed a server's certificate.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// One of the system's CAs, which are read once.
    System,
    /// One of the CAs in this PEM text.
    Bundle(&'a [u8]),
    /// One of the system's CAs as they are now, or of those in this PEM text, which may be empty.
    SystemAnd(&'a [u8]),
    /// Nobody: the connection is encrypted but not authenticated.
    Anyone,
}

impl Trust<'_> {
    pub(super) fn verifier(
        self,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ServerCertVerifier>, Error> {
        let algorithms = provider.signature_verification_algorithms;
        let unchecked = |accepts_any| -> Arc<dyn ServerCertVerifier> {
            Arc::new(Verifier { webpki: None, accepts_any, given: Vec::new(), algorithms })
        };
        let (roots, given) = match self {
            Self::Anyone => return Ok(unchecked(true)),
            Self::System => (Arc::clone(&SYSTEM), Vec::new()),
            Self::SystemAnd([]) => (Arc::new(load_system()), Vec::new()),
            Self::SystemAnd(pem) => extended(load_system(), pem)?,
            Self::Bundle(pem) => extended(RootCertStore::empty(), pem)?,
        };
        if roots.is_empty() {
            // Not an error yet: the client may be used for plain HTTP only.
            return Ok(unchecked(false));
        }
        let webpki = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        Ok(Arc::new(Verifier {
            webpki: Some(webpki.map_err(Error::of)?),
            accepts_any: false,
            given,
            algorithms,
        }))
    }
}

fn load_system() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

fn extended(
    mut roots: RootCertStore,
    pem: &[u8],
) -> Result<(Arc<RootCertStore>, Vec<CertificateDer<'static>>), Error> {
    let bad = || Error::of("unable to load root certificates: unable to parse bytes as PEM block");
    let given = certificates(pem).map_err(|_| bad())?;
    let (added, _) = roots.add_parsable_certificates(given.iter().cloned());
    if added == 0 { Err(bad()) } else { Ok((Arc::new(roots), given)) }
}

/// Verifies by CAs, and accepts a certificate that is itself in the bundle.
#[derive(Debug)]
struct Verifier {
    /// `None` without any CA.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    /// Whether any certificate is accepted then. A signature proves nothing in that case, and checking
    /// it would refuse what rustls cannot parse, such as X.509 version 1.
    accepts_any: bool,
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
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.accepts_any {
            return Ok(ServerCertVerified::assertion());
        }
        let webpki = self.webpki.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        let verdict =
            webpki.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        if verdict.is_ok() || !self.given.contains(end_entity) {
            return verdict;
        }
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(end_entity)
            .map_err(|_| rustls::Error::from(CertificateError::BadEncoding))?;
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
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(webpki) = &self.webpki else { return Ok(HandshakeSignatureValid::assertion()) };
        webpki.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(webpki) = &self.webpki else { return Ok(HandshakeSignatureValid::assertion()) };
        webpki.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
