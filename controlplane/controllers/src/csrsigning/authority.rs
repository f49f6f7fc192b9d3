//! The certificate authority of the signing controller: its key, and the certificates it writes.
//!
//! Owns: the form of those certificates, which is what kube-controller-manager gives them. A newcomer's
//! trap: nothing of a request is copied as it is; what is not read is not signed.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kijabi_credentials::CertificateRequest;
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::extensions::ParsedExtension;
use yasna::models::ObjectIdentifier;
use yasna::tags::{TAG_GENERALIZEDTIME, TAG_UTCTIME};
use yasna::{DERWriter, DERWriterSeq, Tag};

use crate::csr::{CLIENT_AUTH, SERVER_AUTH};

/// How long before its issue a certificate is valid: clocks differ.
const BACKDATED: SignedDuration = SignedDuration::from_mins(5);
/// A certificate that lives shorter than this is not shortened by that.
const SHORT: SignedDuration = SignedDuration::from_hours(8);

const SHA256_RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 11];
const SHA256_ECDSA: &[u64] = &[1, 2, 840, 10_045, 4, 3, 2];
const SHA384_ECDSA: &[u64] = &[1, 2, 840, 10_045, 4, 3, 3];
const ED25519: &[u64] = &[1, 3, 101, 112];
const KEY_USAGE: &[u64] = &[2, 5, 29, 15];
const EXTENDED_KEY_USAGE: &[u64] = &[2, 5, 29, 37];
const BASIC_CONSTRAINTS: &[u64] = &[2, 5, 29, 19];
const AUTHORITY_KEY_ID: &[u64] = &[2, 5, 29, 35];
const ALTERNATIVE_NAMES: &[u64] = &[2, 5, 29, 17];
const PURPOSES: [(&str, &[u64]); 2] =
    [(SERVER_AUTH, &[1, 3, 6, 1, 5, 5, 7, 3, 1]), (CLIENT_AUTH, &[1, 3, 6, 1, 5, 5, 7, 3, 2])];
/// Usages of the key itself, with their bits.
const KEY_USAGES: [(&str, u8); 2] = [("digital signature", 0x80), ("key encipherment", 0x20)];

/// What a certificate is to say besides what the request says.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms<'a> {
    pub(crate) usages: &'a [String],
    pub(crate) lasts: SignedDuration,
    pub(crate) now: Timestamp,
    pub(crate) serial: [u8; 16],
}

/// The authority.
pub(crate) struct Authority {
    key: Arc<dyn SigningKey>,
    /// The name of the authority, in DER.
    name: Vec<u8>,
    key_id: Option<Vec<u8>>,
    end: Timestamp,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("end", &self.end).finish_non_exhaustive()
    }
}

impl Authority {
    /// The authority of a certificate and its key in PEM, the key in any form kubeadm writes.
    pub(crate) fn from_pem(certificate: &str, key: &str) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes())
            .map_err(|error| format!("the certificate cannot be read: {error}"))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|error| format!("the key cannot be read: {error}"))?;
        let key = any_supported_type(&key).map_err(|_| "the key is of an unknown kind")?;
        CertifiedKey::new(vec![der.clone()], key.clone())
            .keys_match()
            .map_err(|_| "the key does not belong to the certificate")?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der)
            .map_err(|error| format!("the certificate cannot be read: {error}"))?;
        if !parsed.is_ca() {
            return Err("the signing certificate is not a CA".into());
        }
        let key_id = parsed.iter_extensions().find_map(|one| match one.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        let end = Timestamp::from_second(parsed.validity().not_after.timestamp());
        Ok(Self {
            key,
            name: parsed.subject().as_raw().to_vec(),
            key_id,
            end: end.unwrap_or(Timestamp::MAX),
        })
    }

    /// A certificate in PEM for what `request` says.
    pub(crate) fn sign(
        &self,
        request: &CertificateRequest,
        terms: &Terms<'_>,
    ) -> Result<String, String> {
        if terms.now >= self.end {
            return Err(format!("the certificate authority has expired at {}", self.end));
        }
        let schemes = [
            SignatureScheme::RSA_PKCS1_SHA256,
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384,
            SignatureScheme::ED25519,
        ];
        let signer = self.key.choose_scheme(&schemes).ok_or("the key cannot sign certificates")?;
        let scheme = signer.scheme();
        let content = yasna::construct_der(|writer| self.content(writer, request, terms, scheme));
        let signature = signer.sign(&content).map_err(|error| error.to_string())?;
        let whole = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_der(&content);
                algorithm(writer.next(), scheme);
                writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
            });
        });
        Ok(pem(&whole))
    }

    fn content(
        &self,
        writer: DERWriter<'_>,
        request: &CertificateRequest,
        terms: &Terms<'_>,
        scheme: SignatureScheme,
    ) {
        let lasts = if terms.lasts < SHORT { terms.lasts } else { terms.lasts - BACKDATED };
        let start = terms.now.checked_sub(BACKDATED).unwrap_or(Timestamp::MIN);
        let end = terms.now.checked_add(lasts).unwrap_or(Timestamp::MAX).min(self.end);
        writer.write_sequence(|writer| {
            // Version 3.
            writer.next().write_tagged(Tag::context(0), |writer| writer.write_u8(2));
            writer.next().write_bigint_bytes(&terms.serial, true);
            algorithm(writer.next(), scheme);
            writer.next().write_der(&self.name);
            writer.next().write_sequence(|writer| {
                time(writer.next(), start);
                time(writer.next(), end);
            });
            subject(writer.next(), request);
            writer.next().write_der(&request.public_key);
            writer.next().write_tagged(Tag::context(3), |writer| {
                writer.write_sequence(|writer| self.extensions(writer, request, terms.usages));
            });
        });
    }

    fn extensions(
        &self,
        writer: &mut DERWriterSeq<'_>,
        request: &CertificateRequest,
        usages: &[String],
    ) {
        let is_wanted = |usage: &str| usages.iter().any(|one| one == usage);
        let wanted = KEY_USAGES.iter().filter(|(usage, _)| is_wanted(usage));
        let bits = wanted.fold(0_u8, |all, (_, bit)| all | bit);
        if bits != 0 {
            extension(writer.next(), KEY_USAGE, true, |writer| {
                let length = 8 - bits.trailing_zeros() as usize;
                writer.write_bitvec_bytes(&[bits], length);
            });
        }
        extension(writer.next(), EXTENDED_KEY_USAGE, false, |writer| {
            writer.write_sequence(|writer| {
                for (_, purpose) in PURPOSES.iter().filter(|(usage, _)| is_wanted(usage)) {
                    writer.next().write_oid(&ObjectIdentifier::from_slice(purpose));
                }
            });
        });
        // Not an authority.
        extension(writer.next(), BASIC_CONSTRAINTS, true, |writer| writer.write_sequence(|_| {}));
        if let Some(id) = &self.key_id {
            extension(writer.next(), AUTHORITY_KEY_ID, false, |writer| {
                writer.write_sequence(|writer| bytes(writer.next(), Tag::context(0), id));
            });
        }
        if names(request).next().is_some() {
            let is_only_name = request.subject.is_empty();
            extension(writer.next(), ALTERNATIVE_NAMES, is_only_name, |writer| {
                writer.write_sequence(|writer| {
                    for (tag, name) in names(request) {
                        bytes(writer.next(), Tag::context(tag), &name);
                    }
                });
            });
        }
    }
}

/// The names of a request as a certificate has them: tags and values.
fn names(request: &CertificateRequest) -> impl Iterator<Item = (u64, Vec<u8>)> {
    let texts = |tag, list: &'_ [String]| {
        list.iter().map(|one| (tag, one.as_bytes().to_vec())).collect::<Vec<_>>()
    };
    let addresses = request.ip_addresses.iter().map(|address| match address {
        IpAddr::V4(address) => (7, address.octets().to_vec()),
        IpAddr::V6(address) => (7, address.octets().to_vec()),
    });
    let before = [texts(2, &request.dns_names), texts(1, &request.emails)];
    before.into_iter().flatten().chain(addresses).chain(texts(6, &request.uris))
}

fn subject(writer: DERWriter<'_>, request: &CertificateRequest) {
    writer.write_sequence(|writer| {
        for (attribute, values) in &request.subject {
            let parts: Vec<u64> =
                attribute.split('.').filter_map(|part| part.parse().ok()).collect();
            let id = ObjectIdentifier::from_slice(&parts);
            writer.next().write_set_of(|writer| {
                for value in values {
                    writer.next().write_sequence(|writer| {
                        writer.next().write_oid(&id);
                        writer.next().write_utf8_string(value);
                    });
                }
            });
        }
    });
}

fn extension(writer: DERWriter<'_>, id: &[u64], critical: bool, value: impl FnOnce(DERWriter<'_>)) {
    writer.write_sequence(|writer| {
        writer.next().write_oid(&ObjectIdentifier::from_slice(id));
        if critical {
            writer.next().write_bool(true);
        }
        writer.next().write_bytes(&yasna::construct_der(value));
    });
}

fn algorithm(writer: DERWriter<'_>, scheme: SignatureScheme) {
    let id = match scheme {
        SignatureScheme::RSA_PKCS1_SHA256 => SHA256_RSA,
        SignatureScheme::ECDSA_NISTP256_SHA256 => SHA256_ECDSA,
        SignatureScheme::ECDSA_NISTP384_SHA384 => SHA384_ECDSA,
        _ => ED25519,
    };
    writer.write_sequence(|writer| {
        writer.next().write_oid(&ObjectIdentifier::from_slice(id));
        if scheme == SignatureScheme::RSA_PKCS1_SHA256 {
            writer.next().write_null();
        }
    });
}

/// Bytes under another tag than their own.
fn bytes(writer: DERWriter<'_>, tag: Tag, value: &[u8]) {
    writer.write_tagged_implicit(tag, |writer| writer.write_bytes(value));
}

/// A time, with two figures of its year as long as that is allowed.
fn time(writer: DERWriter<'_>, at: Timestamp) {
    const YEAR_2050: i64 = 2_524_608_000;
    let (tag, form) = if at.as_second() < YEAR_2050 {
        (TAG_UTCTIME, "%y%m%d%H%M%SZ")
    } else {
        (TAG_GENERALIZEDTIME, "%Y%m%d%H%M%SZ")
    };
    bytes(writer, tag, at.strftime(form).to_string().as_bytes());
}

fn pem(der: &[u8]) -> String {
    use base64::Engine as _;

    const LINE: usize = 64;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for (at, letter) in text.chars().enumerate() {
        if at > 0 && at % LINE == 0 {
            out.push('\n');
        }
        out.push(letter);
    }
    out.push_str("\n-----END CERTIFICATE-----\n");
    out
}
