//! The signature by which a peer proves that it has its certificate's key, for all X.509 versions.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::X509Version;

/// The key of a certificate that rustls does not read, because it is not of X.509 version 3.
fn old_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let is_old = parsed.version() != X509Version::V3;
    is_old.then(|| SubjectPublicKeyInfoDer::from(parsed.public_key().raw.to_vec()))
}

/// Verifies the signature of a TLS 1.2 handshake.
pub fn check_tls12(
    provider: &CryptoProvider,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &provider.signature_verification_algorithms;
    let Some(key) = old_key(certificate) else {
        return verify_tls12_signature(message, certificate, signed, algorithms);
    };
    let bad = |_| Error::from(CertificateError::BadSignature);
    let key = RawPublicKeyEntity::try_from(&key).map_err(bad)?;
    let fitting = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    // The scheme says nothing of the curve, so there is an algorithm for each.
    let is_signed = fitting
        .flat_map(|(_, all)| *all)
        .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());
    if is_signed {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Verifies the signature of a TLS 1.3 handshake.
pub fn check_tls13(
    provider: &CryptoProvider,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &provider.signature_verification_algorithms;
    match old_key(certificate) {
        Some(key) => verify_tls13_signature_with_raw_key(message, &key, signed, algorithms),
        None => verify_tls13_signature(message, certificate, signed, algorithms),
    }
}
