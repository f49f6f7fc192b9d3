//! Loads and validates this member's certificate and private key.
//!
//! The key is matched to the certificate here, because rustls's own check cannot parse X.509
//! version 1.

use std::path::Path;

use kijabi_common::clock;
use kijabi_net::x509::{key_objection, signature_algorithm};
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;

use super::load::{self, LoadError, unusable};

/// The largest RSA key that ring signs with.
const SIGNING_RSA_BITS_MAX: usize = 4096;

/// Reads a certificate chain and its key.
pub(super) fn load_certified_key(
    cert: Option<&Path>,
    key: Option<&Path>,
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, LoadError> {
    let (cert, key) = (cert.unwrap_or(Path::new("")), key.unwrap_or(Path::new("")));
    let (chain, private_key) = (load::certificates(cert)?, load::private_key(key)?);
    let (leaf_der, invalid) = (chain[0].clone(), |reason: String| unusable(cert, reason));
    let (_, leaf) = X509Certificate::from_der(&leaf_der)
        .map_err(|error| invalid(format!("x509: malformed certificate: {error}")))?;
    if let Some(reason) = signing_error(&leaf) {
        return Err(invalid(reason));
    }
    let private_key = provider
        .key_provider
        .load_private_key(private_key)
        .map_err(|error| unusable(key, format!("tls: {error}")))?;
    if private_key.public_key().is_some_and(|public| *public != *leaf.public_key().raw) {
        return Err(invalid("tls: private key does not match public key".into()));
    }
    warn_if_unverifiable(cert, &leaf, provider);
    Ok(CertifiedKey::new(chain, private_key).into())
}

/// Warns about a certificate that its verifiers will reject.
fn warn_if_unverifiable(path: &Path, certificate: &X509Certificate<'_>, provider: &CryptoProvider) {
    let path = path.display();
    let (now, validity) = ((clock::wall_ms() / 1000) as i64, certificate.validity());
    let (from, until) = (validity.not_before, validity.not_after);
    if !(from.timestamp()..=until.timestamp()).contains(&now) {
        tracing::warn!(%path, %from, %until, "the certificate has expired or is not yet valid");
    }
    let signed_with = signature_algorithm(certificate.as_raw()).unwrap_or_default();
    let supported = provider.signature_verification_algorithms.all;
    if !supported.iter().any(|supported| *supported.signature_alg_id() == *signed_with) {
        tracing::warn!(%path, "the certificate is signed in a way that other members cannot check");
    }
}

/// Why this certificate's key cannot sign, if it cannot.
fn signing_error(certificate: &X509Certificate<'_>) -> Option<String> {
    let key = certificate.public_key();
    key_objection(key).or_else(|| match key.parsed() {
        Ok(PublicKey::RSA(rsa)) if rsa.key_size() > SIGNING_RSA_BITS_MAX => Some(format!(
            "an RSA key of {} bits cannot be used for a member; the maximum is {SIGNING_RSA_BITS_MAX} bits",
            rsa.key_size()
        )),
        _ => None,
    })
}
