//! A CA and the certificates that it issues.
//!
//! A private key is never replaced: a certificate is renewed for the key that is there. A certificate
//! from another CA is used as it is. Validity starts an hour in the past, because clocks differ.

use std::path::Path;

use kijabi_common::{clock, rng};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SerialNumber,
};
use x509_parser::prelude::{ASN1Time, GeneralName, X509Certificate};

use super::key::{PrivateKey, PublicKey};
use super::{PkiError, files};

const SECONDS_A_DAY: i64 = 86_400;
const CA_DAYS: i64 = 3_650;
const LEAF_DAYS: i64 = 365;
/// A certificate with less life than this is made anew at the next start.
const RENEW_BEFORE_DAYS: i64 = 30;
const BACKDATED_SECONDS: i64 = 3_600;
const SERIAL_BYTES: usize = 16;
/// Extension of a new CA's certificate until its key has been written.
const DRAFT: &str = "crt.new";

/// A certificate with its key, both in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyCert {
    /// The certificate.
    pub cert_pem: String,
    /// The private key.
    pub key_pem: String,
}

impl std::fmt::Debug for KeyCert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyCert(secret)")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Client,
    Server,
    /// Of members that are each other's clients and servers.
    Both,
}

/// What a certificate must say.
#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) common_name: String,
    pub(super) organization: Option<String>,
    /// DNS names and addresses.
    pub(super) names: Vec<String>,
    pub(super) usage: Usage,
}

/// The certificate authority.
pub(super) struct Authority {
    cert_pem: String,
    issuer: Issuer<'static, PrivateKey>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

/// What to do with a certificate that was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// It was issued here and is out of date.
    Replace,
    /// Somebody else put it there, and it has to be renewed: the file is kept under another name.
    SetAside,
    /// Another CA signed it, so it cannot be renewed here.
    Foreign,
}

impl Authority {
    /// Reads the CA's two files, or creates them if neither exists.
    pub(super) fn ensure(dir: &Path, stem: &str, name: &str) -> Result<Self, PkiError> {
        let (cert, key) = (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
        match (files::read(&cert)?, files::read(&key)?) {
            (Some(cert_pem), Some(key_pem)) => Self::open(&cert, cert_pem, &key, &key_pem),
            (None, None) => Self::create(&cert, &key, name),
            (None, Some(key_pem)) => {
                let draft = cert.with_extension(DRAFT);
                let Some(cert_pem) = files::read(&draft)? else {
                    let why = format!(
                        "the CA certificate is missing or empty, but its key {} exists; restore the \
                         certificate from a backup or another machine",
                        key.display()
                    );
                    return Err(PkiError::Content { path: cert, why });
                };
                // The first start was interrupted between the two files.
                let authority = Self::open(&draft, cert_pem, &key, &key_pem)?;
                files::rename(&draft, &cert)?;
                Ok(authority)
            }
            (Some(_), None) => {
                Err(PkiError::Content { path: key, why: "the CA key is missing or empty".into() })
            }
        }
    }

    fn open(cert: &Path, cert_pem: String, key: &Path, key_pem: &str) -> Result<Self, PkiError> {
        let signer = read_key(key, key_pem)?;
        let public = signer.public().clone();
        let issuer = Issuer::from_ca_cert_pem(&cert_pem, signer)
            .map_err(|e| PkiError::Content { path: cert.to_owned(), why: e.to_string() })?;
        check_pair(cert, &cert_pem, key, &public)?;
        Ok(Self { cert_pem, issuer })
    }

    fn create(cert: &Path, key: &Path, name: &str) -> Result<Self, PkiError> {
        let key_pair = new_key(name)?;
        let mut params = params(name, None, CA_DAYS, name)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
        ];
        let made = params.self_signed(&key_pair).map_err(|e| refused(name, e))?;
        let key_pem = key_pair.serialize_pem();
        let signer = PrivateKey::from_pem(&key_pem)
            .map_err(|why| PkiError::Issue { name: name.to_owned(), why })?;
        let draft = cert.with_extension(DRAFT);
        files::write_private(&draft, made.pem().as_bytes())?;
        files::write_private(key, key_pem.as_bytes())?;
        files::rename(&draft, cert)?;
        Ok(Self { cert_pem: made.pem(), issuer: Issuer::new(params, signer) })
    }

    pub(super) fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Reads a certificate and its key. Issues the certificate if it is missing, near its end, or
    /// lacks what is wanted.
    pub(super) fn ensure_pair(
        &self,
        dir: &Path,
        stem: &str,
        wanted: &Wanted,
    ) -> Result<KeyCert, PkiError> {
        let (cert, key) = (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
        let found = match files::read(&key)? {
            Some(pem) => Some((read_key(&key, &pem)?, pem)),
            None => None,
        };
        if let Some(cert_pem) = files::read(&cert)? {
            let public = found.as_ref().map(|(signer, _)| signer.public());
            match (self.judge(&cert_pem, public, wanted), &found) {
                (Verdict::Keep, Some((_, key_pem))) => {
                    return Ok(KeyCert { cert_pem, key_pem: key_pem.clone() });
                }
                (Verdict::Foreign, Some((signer, key_pem))) => {
                    check_pair(&cert, &cert_pem, &key, signer.public())?;
                    let path = cert.display();
                    tracing::warn!(%path, "using a certificate from another CA; it is not renewed");
                    return Ok(KeyCert { cert_pem, key_pem: key_pem.clone() });
                }
                (Verdict::Foreign, None) => {
                    let why = format!("the key of {} is missing or empty", cert.display());
                    return Err(PkiError::Content { path: key, why });
                }
                (Verdict::SetAside, _) => {
                    let aside = cert.with_extension(format!("crt.{}.old", now_seconds()));
                    files::rename(&cert, &aside)?;
                    let kept = aside.display();
                    tracing::warn!(%kept, "replacing a certificate that is unusable or near its end");
                }
                (Verdict::Replace | Verdict::Keep, _) => {}
            }
        }
        let (signer, key_pem) = match found {
            Some(found) => found,
            None => {
                let pem = new_key(&wanted.common_name)?.serialize_pem();
                files::write_private(&key, pem.as_bytes())?;
                (read_key(&key, &pem)?, pem)
            }
        };
        let cert_pem = self.issue(wanted, &signer)?;
        files::write_private(&cert, cert_pem.as_bytes())?;
        Ok(KeyCert { cert_pem, key_pem })
    }

    fn issue(&self, wanted: &Wanted, key: &PrivateKey) -> Result<String, PkiError> {
        let who = &wanted.common_name;
        let mut params = params(who, wanted.organization.as_deref(), LEAF_DAYS, who)?;
        params.subject_alt_names = CertificateParams::new(wanted.names.clone())
            .map_err(|e| refused(who, e))?
            .subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let (client, server) =
            (ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth);
        params.extended_key_usages = match wanted.usage {
            Usage::Client => vec![client],
            Usage::Server => vec![server],
            Usage::Both => vec![server, client],
        };
        Ok(params.signed_by(key, &self.issuer).map_err(|e| refused(who, e))?.pem())
    }

    fn judge(&self, cert_pem: &str, key: Option<&PublicKey>, wanted: &Wanted) -> Verdict {
        let (Some(der), Some(ca_der)) = (der_of(cert_pem), der_of(&self.cert_pem)) else {
            return Verdict::SetAside;
        };
        let (Ok((_, cert)), Ok((_, ca))) = (
            x509_parser::parse_x509_certificate(&der),
            x509_parser::parse_x509_certificate(&ca_der),
        ) else {
            return Verdict::SetAside;
        };
        let key_ids = authority_key(&cert).zip(subject_key(&ca));
        let is_of_this_ca = cert.issuer() == ca.subject() && key_ids.is_none_or(|(a, b)| a == b);
        let left = cert.validity().not_after.timestamp() - now_seconds();
        let names = names_of(&cert);
        let is_usable = is_of_this_ca
            && left > RENEW_BEFORE_DAYS * SECONDS_A_DAY
            && key.is_some_and(|key| is_for(&cert, key))
            && wanted.names.iter().all(|name| names.contains(name));
        if is_generated(&cert) {
            let is_exact = names.iter().all(|name| wanted.names.contains(name));
            let is_current = is_usable && is_exact && has_subject(&cert, wanted);
            return if is_current { Verdict::Keep } else { Verdict::Replace };
        }
        match (is_usable, is_of_this_ca) {
            (true, _) => Verdict::Keep,
            (false, true) => Verdict::SetAside,
            (false, false) => Verdict::Foreign,
        }
    }
}

/// Whether this crate issued the certificate, under whichever CA. Its lifetime and the form of its
/// serial number tell, in every version.
pub fn is_generated(cert: &X509Certificate<'_>) -> bool {
    let (validity, serial) = (cert.validity(), cert.raw_serial());
    let lifetime = validity.not_after.timestamp() - validity.not_before.timestamp();
    lifetime == LEAF_DAYS * SECONDS_A_DAY + BACKDATED_SECONDS
        && serial.len() == SERIAL_BYTES
        && serial[0] & 0xc0 == 0x40
}

fn read_key(path: &Path, pem: &str) -> Result<PrivateKey, PkiError> {
    PrivateKey::from_pem(pem).map_err(|why| PkiError::Content { path: path.to_owned(), why })
}

fn is_for(cert: &X509Certificate<'_>, key: &PublicKey) -> bool {
    cert.public_key().subject_public_key.data.as_ref() == key.raw
}

fn check_pair(cert: &Path, cert_pem: &str, key: &Path, public: &PublicKey) -> Result<(), PkiError> {
    let der = der_of(cert_pem).unwrap_or_default();
    if x509_parser::parse_x509_certificate(&der).is_ok_and(|(_, cert)| is_for(&cert, public)) {
        return Ok(());
    }
    let why = format!("the key does not belong to the certificate {}", cert.display());
    Err(PkiError::Content { path: key.to_owned(), why })
}

fn has_subject(cert: &X509Certificate<'_>, wanted: &Wanted) -> bool {
    let common_name = cert.subject().iter_common_name().next().and_then(|v| v.as_str().ok());
    let organization = cert.subject().iter_organization().next().and_then(|v| v.as_str().ok());
    common_name == Some(&wanted.common_name) && organization == wanted.organization.as_deref()
}

fn names_of(cert: &X509Certificate<'_>) -> Vec<String> {
    match cert.subject_alternative_name() {
        Ok(Some(san)) => san.value.general_names.iter().filter_map(shown_name).collect(),
        _ => Vec::new(),
    }
}

fn shown_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let four: Result<[u8; 4], _> = (*bytes).try_into();
            let sixteen: Result<[u8; 16], _> = (*bytes).try_into();
            four.map(std::net::IpAddr::from)
                .or_else(|_| sixteen.map(std::net::IpAddr::from))
                .ok()
                .map(|address| address.to_string())
        }
        _ => None,
    }
}

fn authority_key<'a>(cert: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    use x509_parser::extensions::ParsedExtension;
    cert.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    })
}

fn subject_key<'a>(cert: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    use x509_parser::extensions::ParsedExtension;
    cert.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

fn params(
    name: &str,
    organization: Option<&str>,
    days: i64,
    who: &str,
) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    if let Some(organization) = organization {
        subject.push(DnType::OrganizationName, organization);
    }
    subject.push(DnType::CommonName, name);
    params.distinguished_name = subject;
    let now = now_seconds();
    let at = |seconds| {
        ASN1Time::from_timestamp(seconds)
            .map(|time| time.to_datetime())
            .map_err(|e| PkiError::Issue { name: who.into(), why: e.to_string() })
    };
    params.not_before = at(now - BACKDATED_SECONDS)?;
    params.not_after = at(now + days * SECONDS_A_DAY)?;
    let mut serial = [0_u8; SERIAL_BYTES];
    rng::fill(&mut serial);
    // A serial number is a positive integer.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

pub(super) fn new_key(who: &str) -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|e| refused(who, e))
}

fn refused(who: &str, error: rcgen::Error) -> PkiError {
    PkiError::Issue { name: who.to_owned(), why: error.to_string() }
}

fn der_of(pem: &str) -> Option<Vec<u8>> {
    x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes()).next()?.ok().map(|pem| pem.contents)
}

fn now_seconds() -> i64 {
    (clock::wall_ms() / 1_000) as i64
}
