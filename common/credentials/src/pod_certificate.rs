//! What the API server checks in a pod's certificate request, its certificate and a trust bundle.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

/// The type of a public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// Ed25519.
    Ed25519,
    /// ECDSA on the NIST curve of this size in bits.
    Ecdsa(usize),
    /// RSA with this modulus size in bits, rounded up to whole bytes.
    Rsa(usize),
    /// Any other.
    Other,
}

/// A PKCS#10 request of which only the key is used.
#[derive(Clone, Debug)]
pub struct StubRequest {
    /// The SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    /// Its type.
    pub key_type: KeyType,
    /// Whether the request is signed with that key.
    pub is_signed: bool,
}

impl StubRequest {
    /// Reads DER.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, request) =
            X509CertificationRequest::from_der(der).ok().filter(|it| it.0.is_empty())?;
        let key = &request.certification_request_info.subject_pki;
        let curve = key.algorithm.parameters.as_ref().and_then(|it| it.as_oid().ok());
        let id = curve.as_ref().unwrap_or(&key.algorithm.algorithm).to_id_string();
        let key_type = match (key.parsed().ok()?, id.as_str()) {
            (PublicKey::RSA(rsa), _) => {
                KeyType::Rsa(8 * rsa.modulus.iter().skip_while(|it| **it == 0).count())
            }
            (PublicKey::EC(_), "1.3.132.0.33") => KeyType::Ecdsa(224),
            (PublicKey::EC(_), "1.2.840.10045.3.1.7") => KeyType::Ecdsa(256),
            (PublicKey::EC(_), "1.3.132.0.34") => KeyType::Ecdsa(384),
            (PublicKey::EC(_), "1.3.132.0.35") => KeyType::Ecdsa(521),
            (_, "1.3.101.112") => KeyType::Ed25519,
            _ => KeyType::Other,
        };
        let is_signed = crate::request::verify(&request).is_ok();
        Some(Self { public_key: key.raw.to_vec(), key_type, is_signed })
    }
}

/// A PEM block.
#[derive(Clone, Debug)]
pub struct Block<'a> {
    /// What follows `BEGIN`.
    pub label: &'a str,
    /// Whether lines of `Key: value` come before the data.
    pub has_headers: bool,
    /// The data.
    pub der: Vec<u8>,
}

/// Splits PEM into blocks. As in Go, and unlike in `x509_parser`, a block may have headers and a
/// damaged one is skipped.
pub fn blocks(pem: &str) -> Vec<Block<'_>> {
    let (mut all, mut open) = (Vec::new(), None);
    for line in pem.lines().map(str::trim_end) {
        let label_after = |start: &str| line.strip_prefix(start)?.strip_suffix("-----");
        if let Some(label) = label_after("-----BEGIN ") {
            open = Some((label, false, String::new()));
        } else if let Some(end) = label_after("-----END ") {
            if let Some((label, has_headers, data)) = open.take().filter(|it| it.0 == end) {
                all.extend(STANDARD.decode(data).map(|der| Block { label, has_headers, der }));
            }
        } else if let Some((_, has_headers, data)) = &mut open {
            if data.is_empty() && line.contains(':') {
                *has_headers = true;
            } else {
                data.extend(line.split([' ', '\t']));
            }
        }
    }
    all
}

/// Parts of an X.509 certificate.
#[derive(Clone, Debug, Default)]
pub struct Certificate {
    /// The SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    /// Whether its basic constraints make it a CA.
    pub is_ca: bool,
    /// The start of its validity, in seconds since 1970.
    pub not_before: i64,
    /// The end of its validity, in seconds since 1970.
    pub not_after: i64,
    /// DNS subject alternative names.
    pub dns_names: Vec<String>,
    /// Email subject alternative names.
    pub emails: Vec<String>,
}

impl Certificate {
    /// Reads DER.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, whole) = X509Certificate::from_der(der).ok().filter(|it| it.0.is_empty())?;
        let mut read = Self {
            public_key: whole.public_key().raw.to_vec(),
            is_ca: whole.is_ca(),
            not_before: whole.validity().not_before.timestamp(),
            not_after: whole.validity().not_after.timestamp(),
            ..Self::default()
        };
        let names = whole.subject_alternative_name().ok()?;
        for name in names.iter().flat_map(|it| &it.value.general_names) {
            match name {
                GeneralName::DNSName(name) => read.dns_names.push((*name).to_owned()),
                GeneralName::RFC822Name(name) => read.emails.push((*name).to_owned()),
                _ => {}
            }
        }
        Some(read)
    }
}
