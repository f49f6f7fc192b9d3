//! A CA and the certificates that it issues.
//!
//! A private key is never replaced: a certificate is renewed for the key that is there. A certificate
//! from another CA is used as it is, unless this CA has replaced that one.
//! Validity starts an hour in the past, because clocks differ.

use std::net::IpAddr;
use std::path::Path;

use kijabi_common::clock;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::key::{PrivateKey, PublicKey};
use super::sign::{self, Leaf, SERIAL_BYTES, Signer, is_for, names_issuer};
use super::{PkiError, files};

const SECONDS_A_DAY: i64 = 86_400;
const CA_DAYS: i64 = 3_650;
const LEAF_DAYS: i64 = 365;
/// A certificate that expires within this many days is renewed at the next start.
const RENEW_BEFORE_DAYS: i64 = 30;
const BACKDATED_SECONDS: i64 = 3_600;
const ORGANIZATION: &str = "2.5.4.10";
const COMMON_NAME: &str = "2.5.4.3";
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
    /// For store members, which are each other's clients and servers.
    Both,
}

/// The required contents of a certificate.
#[derive(Debug)]
pub(super) struct CertSpec {
    pub(super) common_name: String,
    pub(super) organization: Option<String>,
    /// DNS names and addresses.
    pub(super) names: Vec<String>,
    pub(super) usage: Usage,
}

/// The certificate authority.
#[derive(Debug)]
pub(super) struct Authority {
    /// Its certificate file, which may have more CAs.
    cert_pem: String,
    pub(super) signer: Signer,
    /// This CA signed by the one that it has replaced, that one by the one before, and so on.
    pub(super) cross: Vec<Vec<u8>>,
}

/// What to do with a certificate that was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Renewal {
    Keep,
    /// It was issued here and is out of date.
    Replace,
    /// It was supplied by the user and needs renewal. The old file is kept under another name.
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

    /// Reads the CA's two files, which must exist.
    pub(super) fn read(dir: &Path, stem: &str) -> Result<Self, PkiError> {
        let (cert, key) = (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
        Self::open(&cert, files::require(&cert)?, &key, &files::require(&key)?)
    }

    fn open(cert: &Path, cert_pem: String, key: &Path, key_pem: &str) -> Result<Self, PkiError> {
        let own = read_key(key, key_pem)?;
        let all = sign::certificates(&cert_pem)
            .map_err(|why| PkiError::Content { path: cert.to_owned(), why })?;
        let signer = Signer::among(&all, own).ok_or_else(|| key_mismatch(cert, key))?;
        let cross = files::read(&key.with_extension("cross"))?.unwrap_or_default();
        let is_own = |cross: &Vec<Vec<u8>>| {
            sign::parse(&cross[0]).is_some_and(|first| is_for(&first, &signer.key.public().raw))
        };
        let cross = sign::certificates(&cross).ok().filter(is_own).unwrap_or_default();
        Ok(Self { cert_pem, signer, cross })
    }

    fn create(cert: &Path, key: &Path, name: &str) -> Result<Self, PkiError> {
        let made = new_ca(name)?;
        let draft = cert.with_extension(DRAFT);
        files::write_private(&draft, made.cert_pem.as_bytes())?;
        files::write_private(key, made.key_pem.as_bytes())?;
        files::rename(&draft, cert)?;
        Self::open(cert, made.cert_pem, key, &made.key_pem)
    }

    /// Appends the cross-signed certificates that link this CA to its predecessors.
    pub(super) fn with_chain(&self, mut pair: KeyCert) -> KeyCert {
        let der = der_of(&pair.cert_pem).unwrap_or_default();
        if !self.cross.is_empty() && sign::parse(&der).is_some_and(|it| self.has_issued(&it)) {
            pair.cert_pem = format!("{}\n{}", pair.cert_pem.trim_end(), sign::bundle(&self.cross));
        }
        pair
    }

    fn has_issued(&self, cert: &X509Certificate<'_>) -> bool {
        names_issuer(cert, &self.signer.subject, self.signer.key_id.as_deref())
    }

    /// Whether a CA that this one has replaced has issued the certificate.
    fn has_inherited(&self, cert: &X509Certificate<'_>) -> bool {
        let mut cross = self.cross.iter().filter_map(|der| sign::parse(der));
        !self.has_issued(cert)
            && cross.any(|it| names_issuer(cert, it.issuer().as_raw(), sign::authority_key(&it)))
    }

    /// Moves a kubeconfig's key aside after a CA rotation. Every old copy contains that key, and
    /// would regain access with the new certificate, which is not secret.
    pub(super) fn retire_key(&self, dir: &Path, stem: &str) -> Result<(), PkiError> {
        let (cert, key) = (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
        let der = files::read(&cert)?.as_deref().and_then(der_of).unwrap_or_default();
        let is_old =
            sign::parse(&der).is_some_and(|it| is_generated(&it) && self.has_inherited(&it));
        if is_old && key.exists() {
            files::rename(&key, &key.with_extension(format!("key.{}.old", now_seconds())))?;
        }
        Ok(())
    }

    pub(super) fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Reads a certificate and its key. Issues the certificate if it is missing, about to expire,
    /// or does not match `wanted`.
    pub(super) fn ensure_pair(
        &self,
        dir: &Path,
        stem: &str,
        wanted: &CertSpec,
    ) -> Result<KeyCert, PkiError> {
        let (cert, key) = (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
        let found = match files::read(&key)? {
            Some(pem) => Some((read_key(&key, &pem)?, pem)),
            None => None,
        };
        if let Some(cert_pem) = files::read(&cert)? {
            let public = found.as_ref().map(|(signer, _)| signer.public());
            match (self.check_renewal(&cert_pem, public, wanted), &found) {
                (Renewal::Keep, Some((_, key_pem))) => {
                    return Ok(KeyCert { cert_pem, key_pem: key_pem.clone() });
                }
                (Renewal::Foreign, Some((signer, key_pem))) => {
                    check_pair(&cert, &cert_pem, &key, signer.public())?;
                    let path = cert.display();
                    tracing::warn!(%path, "using a certificate from another CA; it is not renewed");
                    return Ok(KeyCert { cert_pem, key_pem: key_pem.clone() });
                }
                (Renewal::Foreign, None) => {
                    let why = format!("the key of {} is missing or empty", cert.display());
                    return Err(PkiError::Content { path: key, why });
                }
                (Renewal::SetAside, _) => {
                    let aside = cert.with_extension(format!("crt.{}.old", now_seconds()));
                    files::rename(&cert, &aside)?;
                    let kept = aside.display();
                    tracing::warn!(%kept, "replacing a certificate that is unusable or near its end");
                }
                (Renewal::Replace | Renewal::Keep, _) => {}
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

    fn issue(&self, wanted: &CertSpec, key: &PrivateKey) -> Result<String, PkiError> {
        let (name, now) = (&wanted.common_name, now_seconds());
        let group = wanted.organization.iter().map(|it| (ORGANIZATION, vec![it.clone()]));
        let subject: Vec<_> = group.chain([(COMMON_NAME, vec![name.clone()])]).collect();
        let ip_addresses: Vec<IpAddr> =
            wanted.names.iter().filter_map(|it| it.parse().ok()).collect();
        let dns_names = wanted.names.iter().filter(|it| it.parse::<IpAddr>().is_err());
        let dns_names: Vec<String> = dns_names.cloned().collect();
        let purposes: &[&str] = match wanted.usage {
            Usage::Client => &["client auth"],
            Usage::Server => &["server auth"],
            Usage::Both => &["server auth", "client auth"],
        };
        let usages = ["digital signature"].iter().chain(purposes);
        let usages: Vec<String> = usages.map(|usage| (*usage).to_owned()).collect();
        let leaf = Leaf {
            subject: &subject,
            public_key: &key.public().info,
            dns_names: &dns_names,
            ip_addresses: &ip_addresses,
            usages: &usages,
            not_before: now - BACKDATED_SECONDS,
            not_after: now + LEAF_DAYS * SECONDS_A_DAY,
            ..Leaf::default()
        };
        self.signer.issue(&leaf).map_err(|why| issue_error(name, why))
    }

    fn check_renewal(&self, cert_pem: &str, key: Option<&PublicKey>, wanted: &CertSpec) -> Renewal {
        let der = der_of(cert_pem).unwrap_or_default();
        let Some(cert) = sign::parse(&der) else { return Renewal::SetAside };
        let is_of_this_ca = self.has_issued(&cert);
        let left = cert.validity().not_after.timestamp() - now_seconds();
        let names = names_of(&cert);
        let is_usable = is_of_this_ca
            && left > RENEW_BEFORE_DAYS * SECONDS_A_DAY
            && key.is_some_and(|key| is_for(&cert, &key.raw))
            && wanted.names.iter().all(|name| names.contains(name));
        if is_generated(&cert) {
            let is_exact = names.iter().all(|name| wanted.names.contains(name));
            let is_current = is_usable && is_exact && has_subject(&cert, wanted);
            return if is_current { Renewal::Keep } else { Renewal::Replace };
        }
        match (is_usable, is_of_this_ca || self.has_inherited(&cert)) {
            (true, _) => Renewal::Keep,
            (false, true) => Renewal::SetAside,
            (false, false) => Renewal::Foreign,
        }
    }
}

/// Whether this crate issued the certificate, under whichever CA. Its lifetime and the form of its
/// serial number tell, in every version.
pub fn is_generated(cert: &X509Certificate<'_>) -> bool {
    has_own_form(cert, LEAF_DAYS)
}

/// Whether this crate generated the CA.
pub(super) fn is_own_ca(cert: &X509Certificate<'_>) -> bool {
    has_own_form(cert, CA_DAYS)
}

fn has_own_form(cert: &X509Certificate<'_>, days: i64) -> bool {
    let (validity, serial) = (cert.validity(), cert.raw_serial());
    let lifetime = validity.not_after.timestamp() - validity.not_before.timestamp();
    lifetime == days * SECONDS_A_DAY + BACKDATED_SECONDS
        && serial.len() == SERIAL_BYTES
        && serial[0] & 0xc0 == 0x40
}

fn read_key(path: &Path, pem: &str) -> Result<PrivateKey, PkiError> {
    PrivateKey::from_pem(pem).map_err(|why| PkiError::Content { path: path.to_owned(), why })
}

fn check_pair(cert: &Path, cert_pem: &str, key: &Path, public: &PublicKey) -> Result<(), PkiError> {
    let der = der_of(cert_pem).unwrap_or_default();
    let fits = sign::parse(&der).is_some_and(|cert| is_for(&cert, &public.raw));
    if fits { Ok(()) } else { Err(key_mismatch(cert, key)) }
}

fn key_mismatch(cert: &Path, key: &Path) -> PkiError {
    let why = format!("the key does not belong to the certificate {}", cert.display());
    PkiError::Content { path: key.to_owned(), why }
}

fn has_subject(cert: &X509Certificate<'_>, wanted: &CertSpec) -> bool {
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

/// The parameters of a CA certificate, except for its subject.
pub(super) fn ca_params(now: i64, not_after: i64) -> Result<CertificateParams, String> {
    let mut params = sign::params(now - BACKDATED_SECONDS, not_after)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    Ok(params)
}

/// A new self-signed CA.
pub(super) fn new_ca(name: &str) -> Result<KeyCert, PkiError> {
    let (key, now) = (new_key(name)?, now_seconds());
    let mut params =
        ca_params(now, now + CA_DAYS * SECONDS_A_DAY).map_err(|why| issue_error(name, why))?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let made = params.self_signed(&key).map_err(|e| issue_error(name, e))?;
    Ok(KeyCert { cert_pem: made.pem(), key_pem: key.serialize_pem() })
}

pub(super) fn new_key(who: &str) -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|e| issue_error(who, e))
}

fn issue_error(who: &str, error: impl std::fmt::Display) -> PkiError {
    PkiError::Issue { name: who.to_owned(), why: error.to_string() }
}

fn der_of(pem: &str) -> Option<Vec<u8>> {
    x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes()).next()?.ok().map(|pem| pem.contents)
}

pub(super) fn now_seconds() -> i64 {
    (clock::wall_ms() / 1_000) as i64
}
