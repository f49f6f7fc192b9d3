//! A set of CAs, and which certificates count because of it.
//!
//! Owns: the chain from a certificate to somebody who is trusted, by the rules of Go's x509. Must
//! not know: TLS, names, revocation. A newcomer's trap: webpki judges ordinary certificates, but
//! none that is itself trusted, none that is an authority, and none of X.509 version 1; Go takes
//! those, and `openssl req -x509` makes them. The way up from these is looked for here.

use std::cell::Cell;

use rustls::DistinguishedName;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error as PkiError, VerifiedPath};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::X509Version;

use super::issuer::Issuer;
use super::keys;
use super::purpose::{Purpose, Terms};

/// Signatures that are checked for one certificate, as in Go and webpki: whoever shows it chooses
/// what stands between it and the authority.
const SIGNATURES_MAX: usize = 100;
/// Certificates between the one at the end and the authority.
const BETWEEN_MAX: usize = 6;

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

/// Who is trusted.
#[derive(Debug, Default)]
pub struct Authorities {
    /// All of them. Whoever has the key of one is trusted, whether it may sign others or not.
    trusted: Vec<CertificateDer<'static>>,
    /// Those that may sign, as webpki has them, and as they are here.
    anchors: Vec<TrustAnchor<'static>>,
    issuers: Vec<Issuer>,
    subjects: Vec<DistinguishedName>,
}

// === impl Authorities ===

impl Authorities {
    /// Trusts one more certificate.
    pub fn trust(&mut self, certificate: &CertificateDer<'_>) -> Result<(), Unusable> {
        let wrong = |error: PkiError| Unusable::Malformed(error.to_string());
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| Unusable::Malformed(error.to_string()))?;
        let objection = match parse(certificate) {
            Err(PkiError::UnsupportedCriticalExtension) => {
                Some("it has a critical extension that is not known".into())
            }
            _ => keys::objection(parsed.public_key()),
        };
        if let Some(objection) = objection {
            return Err(Unusable::Unsupported(format!("CA \"{}\": {objection}", parsed.subject())));
        }
        let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(wrong)?.to_owned();
        let issuer = Issuer::of(&parsed, true).map_err(wrong)?;
        self.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
        if let Some(issuer) = issuer {
            self.anchors.push(anchor);
            self.issuers.push(issuer);
        }
        self.trusted.push(certificate.clone().into_owned());
        Ok(())
    }

    /// Whether nobody is trusted.
    pub fn is_empty(&self) -> bool {
        self.trusted.is_empty()
    }

    /// What clients are told to choose their certificates by.
    pub fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Whether a certificate is good for a purpose now, and somebody who is trusted says so. `others`
    /// came with it.
    pub fn check(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        (purpose, time): (Purpose, UnixTime),
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), PkiError> {
        let parsed = parse(certificate)?;
        let is_trusted = self.trusted.iter().any(|trusted| **trusted == **certificate);
        if !is_trusted && parsed.version() == X509Version::V3 && !parsed.is_ca() {
            let admits = |path: &VerifiedPath<'_>| self.admits(path, purpose, time);
            let end = EndEntityCert::try_from(certificate)?;
            let (all, anchors) = (algorithms.all, &self.anchors);
            end.verify_for_usage(all, anchors, others, time, purpose, None, Some(&admits))?;
            return Ok(());
        }
        Terms::of(&parsed)?.check(purpose, time)?;
        if is_trusted {
            return Ok(());
        }
        let others: Vec<_> = others.iter().filter_map(|other| parse(other).ok()).collect();
        let signatures = Cell::new(SIGNATURES_MAX);
        let climb =
            Climb { authorities: self, others: &others, purpose, time, algorithms, signatures };
        climb.up(&parsed, 0)
    }

    /// Checks what webpki leaves out: the key usage of intermediate CAs, and the root's own limits.
    /// Several roots may have one key, such as one that has been renewed.
    fn admits(
        &self,
        path: &VerifiedPath<'_>,
        purpose: Purpose,
        time: UnixTime,
    ) -> Result<(), PkiError> {
        for intermediate in path.intermediate_certificates() {
            Issuer::of(&parse(&intermediate.der())?, false)?.ok_or(PkiError::UnknownIssuer)?;
        }
        let (end, between) = (path.anchor(), path.intermediate_certificates().count());
        let same = |anchor: &TrustAnchor<'_>| {
            anchor.subject == end.subject
                && anchor.subject_public_key_info == end.subject_public_key_info
        };
        let mut result = Err(PkiError::UnknownIssuer);
        for (_, issuer) in self.anchors.iter().zip(&self.issuers).filter(|(anchor, _)| same(anchor))
        {
            result = issuer.permits(purpose, time, between);
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

/// Reads a certificate, and refuses one that says what is not understood here.
fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, PkiError> {
    let (rest, parsed) = X509Certificate::from_der(certificate).map_err(|_| PkiError::BadDer)?;
    if !rest.is_empty() {
        return Err(PkiError::BadDer);
    }
    if parsed.version() == X509Version::V3 {
        // Stricter, and it knows which extensions must not be passed over.
        EndEntityCert::try_from(certificate)?;
    } else if !parsed.extensions().is_empty() {
        return Err(PkiError::MalformedExtensions);
    }
    Ok(parsed)
}

/// The way from one certificate to an authority.
struct Climb<'a> {
    authorities: &'a Authorities,
    others: &'a [X509Certificate<'a>],
    purpose: Purpose,
    time: UnixTime,
    algorithms: &'a WebPkiSupportedAlgorithms,
    /// How many more may be checked.
    signatures: Cell<usize>,
}

impl Climb<'_> {
    /// Goes up from a certificate that has `between` others below it, the one at the end aside.
    fn up(&self, certificate: &X509Certificate<'_>, between: usize) -> Result<(), PkiError> {
        let mut why = PkiError::UnknownIssuer;
        for issuer in &self.authorities.issuers {
            match self.step(certificate, issuer, between) {
                Ok(()) => return Ok(()),
                Err(PkiError::UnknownIssuer) => {}
                Err(error) => why = error,
            }
        }
        if between == BETWEEN_MAX {
            return Err(why);
        }
        for other in self.others {
            let Ok(Some(issuer)) = Issuer::of(other, false) else { continue };
            let further = |()| self.up(other, between + 1);
            match self.step(certificate, &issuer, between).and_then(further) {
                Ok(()) => return Ok(()),
                Err(PkiError::UnknownIssuer) => {}
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    /// Whether `issuer` is the next one.
    fn step(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &Issuer,
        between: usize,
    ) -> Result<(), PkiError> {
        if issuer.subject != certificate.issuer().as_raw() {
            return Err(PkiError::UnknownIssuer);
        }
        issuer.permits(self.purpose, self.time, between)?;
        if issuer.has_name_constraints() {
            // Rare, and only webpki knows how to compare them.
            return Err(PkiError::NameConstraintViolation);
        }
        let left = self.signatures.get();
        let left = left.checked_sub(1).ok_or(PkiError::MaximumSignatureChecksExceeded)?;
        self.signatures.set(left);
        issuer.check_signature(certificate, self.algorithms)
    }
}
