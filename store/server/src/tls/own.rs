//! The certificate that this member shows, with its key.
//!
//! Owns: whether both can be used, said when they are read. Must not know: to whom it is shown. A
//! newcomer's trap: rustls would check that the key fits, but reads no certificate of X.509
//! version 1 for that.

use std::path::Path;

use kijabi_base::clock;
use kijabi_net::x509::{key_objection, signature_algorithm};
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;

use super::load::{self, LoadError, unusable};

/// The largest RSA key that ring signs with.
const OWN_RSA_BITS_MAX: usize = 4096;

/// Reads a certificate chain and its key.
pub(super) fn certified(
    cert: Option<&Path>,
    key: Option<&Path>,
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, LoadError> {
    let (cert, key) = (cert.unwrap_or(Path::new("")), key.unwrap_or(Path::new("")));
    let (chain, secret) = (load::certificates(cert)?, load::secret(key)?);
    let (shown, wrong) = (chain[0].clone(), |why: String| unusable(cert, why));
    let (_, leaf) = X509Certificate::from_der(&shown)
        .map_err(|error| wrong(format!("x509: malformed certificate: {error}")))?;
    if let Some(why) = objection(&leaf) {
        return Err(wrong(why));
    }
    let secret = provider
        .key_provider
        .load_private_key(secret)
        .map_err(|error| unusable(key, format!("tls: {error}")))?;
    if secret.public_key().is_some_and(|public| *public != *leaf.public_key().raw) {
        return Err(wrong("tls: private key does not match public key".into()));
    }
    remark(cert, &leaf, provider);
    Ok(CertifiedKey::new(chain, secret).into())
}

/// Says what others will object to.
fn remark(path: &Path, certificate: &X509Certificate<'_>, provider: &CryptoProvider) {
    let path = path.display();
    let (now, validity) = ((clock::wall_ms() / 1000) as i64, certificate.validity());
    let (from, until) = (validity.not_before, validity.not_after);
    if !(from.timestamp()..=until.timestamp()).contains(&now) {
        tracing::warn!(%path, %from, %until, "the certificate has expired or is not yet valid");
    }
    let signed_with = signature_algorithm(certificate.as_raw()).unwrap_or_default();
    let known = provider.signature_verification_algorithms.all;
    if !known.iter().any(|known| *known.signature_alg_id() == *signed_with) {
        tracing::warn!(%path, "the certificate is signed in a way that other members cannot check");
    }
}

/// Why no signature can be made with the key of this certificate, if none can.
fn objection(certificate: &X509Certificate<'_>) -> Option<String> {
    let key = certificate.public_key();
    key_objection(key).or_else(|| match key.parsed() {
        Ok(PublicKey::RSA(rsa)) if rsa.key_size() > OWN_RSA_BITS_MAX => Some(format!(
            "an RSA key of {} bits cannot be used for a member; the maximum is {OWN_RSA_BITS_MAX} bits",
            rsa.key_size()
        )),
        _ => None,
    })
}
