//! Checks on an issuing certificate: CA constraints, path length and signatures.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{SubjectPublicKeyInfoDer, UnixTime};
use webpki::{Error as PkiError, RawPublicKeyEntity, UnsupportedSignatureAlgorithmContext};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::extensions::Extensions;
use super::purpose::{Purpose, Validity};

/// A CA certificate.
#[derive(Debug)]
pub(super) struct Issuer {
    pub(super) subject: Vec<u8>,
    key: SubjectPublicKeyInfoDer<'static>,
    terms: Validity,
    /// The path length constraint.
    below_max: Option<u32>,
    pub(super) extensions: Extensions,
}

impl Issuer {
    /// `None` if the certificate is not a CA. X.509 version 1 has no basic constraints, so such a
    /// certificate may sign only if it is a trusted root.
    pub(super) fn of(
        certificate: &X509Certificate<'_>,
        is_trusted: bool,
    ) -> Result<Option<Self>, PkiError> {
        let wrong = |_| PkiError::BadDer;
        let basic = certificate.basic_constraints().map_err(wrong)?;
        let usage = certificate.key_usage().map_err(wrong)?;
        let may = match &basic {
            Some(basic) => basic.value.ca,
            None => is_trusted && certificate.version() != X509Version::V3,
        };
        // Go reads a key usage without any bit as none.
        if !may || usage.is_some_and(|it| it.value.flags != 0 && !it.value.key_cert_sign()) {
            return Ok(None);
        }
        Ok(Some(Self {
            subject: certificate.subject().as_raw().to_vec(),
            key: SubjectPublicKeyInfoDer::from(certificate.public_key().raw.to_vec()),
            terms: Validity::of(certificate)?,
            below_max: basic.and_then(|basic| basic.value.path_len_constraint),
            extensions: Extensions::of(certificate)?,
        }))
    }

    /// Checks that it may appear in a chain with `between` intermediates below it.
    pub(super) fn permits(
        &self,
        purpose: Purpose,
        time: UnixTime,
        between: usize,
    ) -> Result<(), PkiError> {
        self.terms.check(purpose, time)?;
        if self.below_max.is_some_and(|most| between > most as usize) {
            return Err(PkiError::PathLenConstraintViolated);
        }
        Ok(())
    }

    /// Whether it has signed this certificate.
    pub(super) fn check_signature(
        &self,
        certificate: &X509Certificate<'_>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), PkiError> {
        let (signed, signature) = (&certificate.tbs_certificate, &certificate.signature_value);
        if signed.signature != certificate.signature_algorithm {
            return Err(PkiError::SignatureAlgorithmMismatch);
        }
        if signature.unused_bits != 0 {
            return Err(PkiError::BadDer);
        }
        let algorithm = algorithm(certificate.as_raw()).ok_or(PkiError::BadDer)?;
        let key = RawPublicKeyEntity::try_from(&self.key)?;
        let fitting = algorithms.all.iter().filter(|known| *known.signature_alg_id() == *algorithm);
        for known in fitting {
            match key.verify_signature(*known, signed.as_ref(), &signature.data) {
                // An algorithm is listed once per key type.
                Err(PkiError::UnsupportedSignatureAlgorithmForPublicKeyContext(_)) => {}
                checked => return checked,
            }
        }
        let unsupported = UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: algorithm.to_vec(),
            supported_algorithms: Vec::new(),
        };
        Err(PkiError::UnsupportedSignatureAlgorithmContext(unsupported))
    }
}

/// A certificate's `signatureAlgorithm`, the content of its second field.
pub fn algorithm(certificate: &[u8]) -> Option<&[u8]> {
    let (_, whole) = Any::from_der(certificate).ok()?;
    let (rest, _signed) = Any::from_der(whole.data).ok()?;
    let (_, algorithm) = Any::from_der(rest).ok()?;
    Some(algorithm.data)
}
