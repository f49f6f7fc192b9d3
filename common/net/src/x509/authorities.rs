//! A pool of trusted CAs, and chain verification against it.
//!
//! Chains are built by the rules of Go's `crypto/x509`. webpki only checks their signatures: it
//! refuses many certificates that work with etcd and Kubernetes.

use std::cell::Cell;

use rustls::DistinguishedName;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::Error as PkiError;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::X509Version;

use super::extensions::Extensions;
use super::issuer::Issuer;
use super::purpose::{Purpose, Validity};
use super::{keys, names, policies};

/// The limit on signature checks per verification, as in Go and webpki. The peer chooses the
/// intermediates.
const SIGNATURES_MAX: usize = 100;
/// The most intermediates in a chain.
const INTERMEDIATES_MAX: usize = 6;

/// Why a certificate cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    /// It cannot be parsed.
    #[error("x509: {0}")]
    Malformed(String),
    /// Its key or one of its critical extensions is not supported.
    #[error("{0}")]
    Unsupported(String),
}

/// A pool of trusted certificates.
#[derive(Debug, Default)]
pub struct Authorities {
    /// Each is also accepted as a leaf, whether or not it is a CA.
    trusted: Vec<CertificateDer<'static>>,
    /// Those that may sign.
    issuers: Vec<Issuer>,
    subjects: Vec<DistinguishedName>,
}

impl Authorities {
    /// Adds a certificate to the pool.
    pub fn trust(&mut self, certificate: &CertificateDer<'_>) -> Result<(), Unusable> {
        let wrong = |error: PkiError| Unusable::Malformed(error.to_string());
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| Unusable::Malformed(error.to_string()))?;
        let objection = match Extensions::of(&parsed) {
            Err(PkiError::UnsupportedCriticalExtension) => {
                Some("it has a critical extension that is not known".into())
            }
            _ => keys::key_objection(parsed.public_key()),
        };
        if let Some(objection) = objection {
            return Err(Unusable::Unsupported(format!("CA \"{}\": {objection}", parsed.subject())));
        }
        self.issuers.extend(Issuer::of(&parsed, true).map_err(wrong)?);
        self.subjects.push(parsed.subject().as_raw().to_vec().into());
        self.trusted.push(certificate.clone().into_owned());
        Ok(())
    }

    /// Whether the pool is empty.
    pub fn is_empty(&self) -> bool {
        self.trusted.is_empty()
    }

    /// The CA names that a server advertises when it requests a client certificate.
    pub fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Verifies a certificate's validity, key usage and chain to the pool. `others` are the
    /// intermediates that the peer sent.
    pub fn check(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        (purpose, time): (Purpose, UnixTime),
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), PkiError> {
        let parsed = parse(certificate)?;
        let extensions = Extensions::of(&parsed)?;
        Validity::of(&parsed)?.check(purpose, time)?;
        if self.trusted.iter().any(|trusted| **trusted == **certificate) {
            return Ok(());
        }
        let others = others.iter().filter_map(|other| parse(other).ok());
        let others: Vec<_> =
            others.filter_map(|it| Some((Issuer::of(&it, false).ok()??, it))).collect();
        let candidates = Cell::new(SIGNATURES_MAX);
        let search =
            Search { roots: &self.issuers, others: &others, purpose, time, algorithms, candidates };
        search.extend(&parsed, &[&extensions])
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, PkiError> {
    let (rest, parsed) = X509Certificate::from_der(certificate).map_err(|_| PkiError::BadDer)?;
    if !rest.is_empty() {
        return Err(PkiError::BadDer);
    }
    if parsed.raw_serial().first().is_some_and(|sign| sign & 0x80 != 0) {
        return Err(PkiError::InvalidSerialNumber);
    }
    if parsed.version() != X509Version::V3 && !parsed.extensions().is_empty() {
        return Err(PkiError::MalformedExtensions);
    }
    Ok(parsed)
}

/// The depth-first search for a chain to a root.
struct Search<'a> {
    roots: &'a [Issuer],
    others: &'a [(Issuer, X509Certificate<'a>)],
    purpose: Purpose,
    time: UnixTime,
    algorithms: &'a WebPkiSupportedAlgorithms,
    /// How many more signatures may be checked.
    candidates: Cell<usize>,
}

impl Search<'_> {
    /// Completes a chain that begins with the leaf and ends with `last`.
    fn extend(&self, last: &X509Certificate<'_>, chain: &[&Extensions]) -> Result<(), PkiError> {
        let roots = self.roots.iter().map(|it| (it, None));
        let others = self.others.iter().filter(|_| chain.len() <= INTERMEDIATES_MAX);
        let mut why = PkiError::UnknownIssuer;
        for (issuer, intermediate) in roots.chain(others.map(|it| (&it.0, Some(&it.1)))) {
            let is_used = chain.iter().any(|it| std::ptr::eq(*it, &raw const issuer.extensions));
            if is_used || issuer.subject != last.issuer().as_raw() {
                continue;
            }
            let longer = [chain, &[&issuer.extensions]].concat();
            let outcome =
                self.check_link(last, issuer, chain.len() - 1).and_then(|()| match intermediate {
                    Some(next) => self.extend(next, &longer),
                    None if policies::hold(chain) => names::check_constraints(&longer),
                    None => Err(PkiError::ExtensionValueInvalid),
                });
            match outcome {
                Ok(()) => return Ok(()),
                Err(PkiError::UnknownIssuer) => {}
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    fn check_link(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &Issuer,
        between: usize,
    ) -> Result<(), PkiError> {
        issuer.permits(self.purpose, self.time, between)?;
        let left = self.candidates.get().checked_sub(1);
        self.candidates.set(left.ok_or(PkiError::MaximumSignatureChecksExceeded)?);
        issuer.check_signature(certificate, self.algorithms)
    }
}
