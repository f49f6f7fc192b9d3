//! Signs certificates. Every certificate that a CA of the cluster issues is written here.
//!
//! rcgen writes it, but keeps one value for each attribute of a name. Users have several groups and
//! corporate CAs several `DC`s, so the two names are replaced in rcgen's draft before it is signed.

use std::net::IpAddr;

use rcgen::{
    CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{ASN1Time, X509Certificate};
use yasna::models::ObjectIdentifier;

use crate::key::{PrivateKey, pem_block};

pub(crate) const SERIAL_BYTES: usize = 16;
/// Field positions in a TBSCertificate (RFC 5280, 4.1).
const ISSUER: usize = 3;
const SUBJECT: usize = 5;

/// A CA with its key.
#[derive(Debug)]
pub struct Signer {
    pub(crate) key: PrivateKey,
    /// Its certificate.
    pub(crate) der: Vec<u8>,
    pub(crate) subject: Vec<u8>,
    pub(crate) key_id: Option<Vec<u8>>,
    not_after: i64,
    is_ca: bool,
}

/// The contents of a leaf certificate.
#[derive(Debug, Default)]
pub struct Leaf<'a> {
    /// Object identifiers in dotted form, each with its values.
    pub subject: &'a [(&'a str, Vec<String>)],
    /// SubjectPublicKeyInfo in DER.
    pub public_key: &'a [u8],
    /// The DNS names.
    pub dns_names: &'a [String],
    /// The email addresses.
    pub emails: &'a [String],
    /// The IP addresses.
    pub ip_addresses: &'a [IpAddr],
    /// The URIs.
    pub uris: &'a [String],
    /// Of `digital signature`, `key encipherment`, `server auth` and `client auth`.
    pub usages: &'a [String],
    /// Start of the validity, in seconds since 1970.
    pub not_before: i64,
    /// Its end.
    pub not_after: i64,
}

impl Signer {
    /// The CA in `bundle` that `key` belongs to; both are in PEM.
    pub fn from_pem(bundle: &str, key: &str) -> Result<Self, String> {
        let all = certificates(bundle)?;
        let key =
            PrivateKey::from_pem(key).map_err(|why| format!("the key cannot be read: {why}"))?;
        let signer = Self::among(&all, key).ok_or("the key does not belong to the certificate")?;
        if !signer.is_ca {
            return Err("the signing certificate is not a CA".into());
        }
        Ok(signer)
    }

    /// The first certificate for this key.
    pub(crate) fn among(all: &[Vec<u8>], key: PrivateKey) -> Option<Self> {
        let mut parsed = all.iter().filter_map(|der| Some((der, parse(der)?)));
        let (der, cert) = parsed.find(|(_, cert)| is_for(cert, &key.public().raw))?;
        Some(Self {
            der: der.clone(),
            subject: cert.subject().as_raw().to_vec(),
            key_id: subject_key(&cert).map(<[u8]>::to_vec),
            not_after: cert.validity().not_after.timestamp(),
            is_ca: cert.is_ca(),
            key,
        })
    }

    /// When the CA expires, in seconds since 1970.
    pub fn not_after(&self) -> i64 {
        self.not_after
    }

    /// The certificate in PEM, with a random serial number.
    pub fn issue(&self, leaf: &Leaf<'_>) -> Result<String, String> {
        let mut params = params(leaf.not_before, leaf.not_after)?;
        let has = |usage: &str| leaf.usages.iter().any(|one| one == usage);
        let of_key = [
            ("digital signature", KeyUsagePurpose::DigitalSignature),
            ("key encipherment", KeyUsagePurpose::KeyEncipherment),
        ];
        let purposes = [
            ("server auth", ExtendedKeyUsagePurpose::ServerAuth),
            ("client auth", ExtendedKeyUsagePurpose::ClientAuth),
        ];
        params.key_usages = of_key.into_iter().filter(|it| has(it.0)).map(|it| it.1).collect();
        params.extended_key_usages =
            purposes.into_iter().filter(|it| has(it.0)).map(|it| it.1).collect();
        params.subject_alt_names = names(leaf).map_err(|error| error.to_string())?;
        params.is_ca = IsCa::ExplicitNoCa;
        if leaf.subject.is_empty() {
            // It makes the alternative names critical.
            params.distinguished_name = DistinguishedName::new();
        }
        let key = rcgen::SubjectPublicKeyInfo::from_der(leaf.public_key);
        self.sign(params, &subject(leaf.subject), &key.map_err(|error| error.to_string())?)
    }

    /// Signs `params` for the name `subject`, which is in DER.
    pub(crate) fn sign(
        &self,
        mut params: CertificateParams,
        subject: &[u8],
        key: &impl PublicKeyData,
    ) -> Result<String, String> {
        let mut own = CertificateParams::default();
        if let Some(id) = &self.key_id {
            own.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
            params.use_authority_key_identifier_extension = true;
        }
        let draft = params.signed_by(key, &Issuer::new(own, Unsigned(&self.key)));
        let draft = draft.map_err(|error| error.to_string())?;
        let parts = |der: &[u8]| {
            yasna::parse_der(der, |all| all.collect_sequence_of(|one| one.read_der()))
                .map_err(|error| error.to_string())
        };
        let mut whole = parts(draft.der().as_ref())?;
        let mut fields = parts(&whole[0])?;
        (fields[ISSUER], fields[SUBJECT]) = (self.subject.clone(), subject.to_vec());
        whole[0] = sequence(&fields);
        let signature = self.key.signature(&whole[0]).ok_or("the CA's key cannot sign")?;
        whole[2] = yasna::construct_der(|writer| {
            writer.write_bitvec_bytes(&signature, signature.len() * 8);
        });
        Ok(pem_block("CERTIFICATE", &sequence(&whole)))
    }
}

/// A key that leaves the signature of a draft empty.
struct Unsigned<'a>(&'a PrivateKey);

impl PublicKeyData for Unsigned<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl rcgen::SigningKey for Unsigned<'_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}

/// A validity in seconds since 1970, and a random serial number.
pub(crate) fn params(not_before: i64, not_after: i64) -> Result<CertificateParams, String> {
    let at = |seconds| {
        let time = ASN1Time::from_timestamp(seconds).map_err(|error| error.to_string());
        time.map(|time| time.to_datetime())
    };
    let mut serial = [0_u8; SERIAL_BYTES];
    kijabi_common::rng::fill(&mut serial);
    // A serial number must be positive and have no leading zeros.
    serial[0] = serial[0] & 0x7f | 0x40;
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (at(not_before)?, at(not_after)?);
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn names(leaf: &Leaf<'_>) -> Result<Vec<SanType>, rcgen::Error> {
    let mut names = Vec::new();
    for name in leaf.dns_names {
        names.push(SanType::DnsName(name.as_str().try_into()?));
    }
    for email in leaf.emails {
        names.push(SanType::Rfc822Name(email.as_str().try_into()?));
    }
    names.extend(leaf.ip_addresses.iter().copied().map(SanType::IpAddress));
    for uri in leaf.uris {
        names.push(SanType::URI(uri.as_str().try_into()?));
    }
    Ok(names)
}

/// A name as Go writes it: the values of one attribute are one set.
fn subject(attributes: &[(&str, Vec<String>)]) -> Vec<u8> {
    let set = |(attribute, values): &(&str, Vec<String>)| {
        let id = attribute.split('.').filter_map(|part| part.parse().ok()).collect();
        let id = ObjectIdentifier::new(id);
        yasna::construct_der(|writer| {
            writer.write_set_of(|writer| {
                for value in values {
                    writer.next().write_sequence(|writer| {
                        writer.next().write_oid(&id);
                        writer.next().write_utf8_string(value);
                    });
                }
            });
        })
    };
    sequence(&attributes.iter().map(set).collect::<Vec<_>>())
}

fn sequence(parts: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for part in parts {
                writer.next().write_der(part);
            }
        });
    })
}

/// The certificates of a text in PEM; at least one.
pub(crate) fn certificates(pem: &str) -> Result<Vec<Vec<u8>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let all = all.map_err(|error| format!("the certificate cannot be read: {error}"))?;
    if all.first().is_none_or(|first| parse(first).is_none()) {
        return Err("the certificate cannot be read: it is not X.509 in PEM".into());
    }
    Ok(all.into_iter().map(|der| der.to_vec()).collect())
}

pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, cert)| cert)
}

/// Whether the certificate is for this public key, given as [`crate::PublicKey::raw`].
pub(crate) fn is_for(cert: &X509Certificate<'_>, key: &[u8]) -> bool {
    cert.public_key().subject_public_key.data.as_ref() == key
}

/// Whether the certificate names this issuer: by its name and, if both have one, its key's id.
pub(crate) fn names_issuer(cert: &X509Certificate<'_>, name: &[u8], id: Option<&[u8]>) -> bool {
    cert.issuer().as_raw() == name && authority_key(cert).zip(id).is_none_or(|(a, b)| a == b)
}

/// Whether the first certificate of `cert` names the first one of `ca` as its issuer; both are in
/// PEM. The signature is not verified.
pub fn is_issued_by(cert: &str, ca: &str) -> bool {
    let (Ok(cert), Ok(ca)) = (certificates(cert), certificates(ca)) else { return false };
    let (Some(cert), Some(ca)) = (parse(&cert[0]), parse(&ca[0])) else { return false };
    names_issuer(&cert, ca.subject().as_raw(), subject_key(&ca))
}

pub(crate) fn authority_key<'a>(cert: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    cert.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    })
}

fn subject_key<'a>(cert: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    cert.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

pub(crate) fn bundle(all: &[Vec<u8>]) -> String {
    all.iter().map(|der| pem_block("CERTIFICATE", der)).collect()
}
