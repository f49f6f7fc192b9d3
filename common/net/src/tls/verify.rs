//! Server and client certificate verifiers for rustls, built on [`crate::x509`].

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::Error as PkiError;

use crate::x509::{Authorities, Purpose, check_host, check_tls12, check_tls13};

static PROVIDER: LazyLock<CryptoProvider> = LazyLock::new(super::provider);

/// With `None` any server is accepted. Its signature proves nothing then, and is not checked.
#[derive(Debug)]
pub(super) struct ServerVerifier(pub(super) Option<Arc<Authorities>>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(authorities) = &self.0 {
            let known = &PROVIDER.signature_verification_algorithms;
            authorities
                .check(leaf, others, (Purpose::Server, now), known)
                .map_err(to_certificate_error)?;
            check_host(leaf, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.0.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        check_tls12(&PROVIDER, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.0.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        check_tls13(&PROVIDER, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// Client certificates are optional.
#[derive(Debug)]
pub(super) struct ClientVerifier(pub(super) Authorities);

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let known = &PROVIDER.signature_verification_algorithms;
        self.0.check(leaf, others, (Purpose::Client, now), known).map_err(to_certificate_error)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12(&PROVIDER, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13(&PROVIDER, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// The error by which rustls chooses its alert.
fn to_certificate_error(error: PkiError) -> CertificateError {
    match error {
        PkiError::UnknownIssuer => CertificateError::UnknownIssuer,
        PkiError::BadDer => CertificateError::BadEncoding,
        PkiError::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        PkiError::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        PkiError::InvalidCertValidity => CertificateError::Expired,
        PkiError::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        PkiError::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        // Their own text lists the supported algorithms in hex.
        PkiError::UnsupportedSignatureAlgorithmContext(_)
        | PkiError::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            let why = super::Error::of("cannot verify signature: algorithm unimplemented");
            CertificateError::Other(OtherError(Arc::new(why)))
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}
