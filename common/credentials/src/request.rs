//! Parses and verifies PKCS#10 certificate requests in PEM.
//!
//! A subject may have several common names, and as in Kubernetes the last one wins. A signer must
//! therefore rebuild the subject from the parsed fields instead of copying it.

use std::net::IpAddr;

use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Name;

const LABEL: &str = "CERTIFICATE REQUEST";

/// The subject attributes that are kept, in output order: the OID, and whether only the last value
/// is used.
const ATTRIBUTES: [(&str, bool); 9] = [
    ("2.5.4.6", false),
    (ORGANIZATION, false),
    ("2.5.4.11", false),
    ("2.5.4.7", false),
    ("2.5.4.8", false),
    ("2.5.4.9", false),
    ("2.5.4.17", false),
    (COMMON_NAME, true),
    ("2.5.4.5", true),
];
const ORGANIZATION: &str = "2.5.4.10";
const COMMON_NAME: &str = "2.5.4.3";

/// Why a request is rejected. Kubernetes' fixed messages are reproduced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The input is not a PEM block of the right type.
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NotARequest,
    /// The block does not parse as a request.
    #[error("x509: malformed certificate request")]
    Malformed,
    /// A name contains invalid characters.
    #[error("x509: cannot parse a subject alternative name")]
    BadName,
    /// The key type or signature algorithm is not supported.
    #[error("x509: cannot verify signature: algorithm unimplemented")]
    Unsupported,
    /// The ECDSA signature does not verify.
    #[error("x509: ECDSA verification failure")]
    Ecdsa,
    /// The RSA signature does not verify.
    #[error("crypto/rsa: verification error")]
    Rsa,
    /// The Ed25519 signature does not verify.
    #[error("x509: Ed25519 verification failure")]
    Ed25519,
}

/// A request with a verified signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The subject: object identifiers and their values.
    pub subject: Vec<(&'static str, Vec<String>)>,
    /// SubjectPublicKeyInfo in DER.
    pub public_key: Vec<u8>,
    /// The DNS names.
    pub dns_names: Vec<String>,
    /// The addresses.
    pub ip_addresses: Vec<IpAddr>,
    /// The email addresses.
    pub emails: Vec<String>,
    /// The URIs.
    pub uris: Vec<String>,
}

impl CertificateRequest {
    /// Reads a request and checks that it is signed with its own key.
    // Differs from Kubernetes: keys are RSA from 2048 bits, ECDSA on P-256, P-384 and P-521, and
    // Ed25519; a request that cannot be parsed is rejected with this parser's message.
    pub fn parse(pem: &[u8]) -> Result<Self, RequestError> {
        let block = Pem::iter_from_buffer(pem).next().and_then(Result::ok);
        let block = block.filter(|block| block.label == LABEL).ok_or(RequestError::NotARequest)?;
        let (rest, request) = X509CertificationRequest::from_der(&block.contents)
            .map_err(|_| RequestError::Malformed)?;
        if !rest.is_empty() {
            return Err(RequestError::Malformed);
        }
        verify(&request)?;
        let info = &request.certification_request_info;
        let mut read = Self {
            subject: subject(&info.subject),
            public_key: info.subject_pki.raw.to_vec(),
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            emails: Vec::new(),
            uris: Vec::new(),
        };
        for extension in request.requested_extensions().into_iter().flatten() {
            match extension {
                ParsedExtension::SubjectAlternativeName(names) => {
                    names.general_names.iter().try_for_each(|name| read.add(name))?;
                }
                ParsedExtension::ParseError { .. } => return Err(RequestError::Malformed),
                _ => {}
            }
        }
        Ok(read)
    }

    fn add(&mut self, name: &GeneralName<'_>) -> Result<(), RequestError> {
        let (list, text) = match name {
            GeneralName::DNSName(text) => (&mut self.dns_names, text),
            GeneralName::RFC822Name(text) => (&mut self.emails, text),
            GeneralName::URI(text) => (&mut self.uris, text),
            GeneralName::IPAddress(bytes) => {
                let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let address = four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                self.ip_addresses.push(address.map_err(|_| RequestError::BadName)?);
                return Ok(());
            }
            GeneralName::Invalid(..) => return Err(RequestError::BadName),
            // Our signers issue no other types of name.
            _ => return Ok(()),
        };
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(RequestError::BadName);
        }
        list.push((*text).to_owned());
        Ok(())
    }

    /// The requested user name; empty if there is none.
    pub fn common_name(&self) -> &str {
        self.values(COMMON_NAME).first().map_or("", String::as_str)
    }

    /// The groups.
    pub fn organizations(&self) -> &[String] {
        self.values(ORGANIZATION)
    }

    fn values(&self, attribute: &str) -> &[String] {
        let found = self.subject.iter().find(|(one, _)| *one == attribute);
        found.map_or(&[], |(_, values)| values)
    }
}

fn subject(name: &X509Name<'_>) -> Vec<(&'static str, Vec<String>)> {
    let mut all = ATTRIBUTES.map(|(attribute, _)| (attribute, Vec::new()));
    for one in name.iter_attributes() {
        let (id, Ok(text)) = (one.attr_type().to_id_string(), one.as_str()) else { continue };
        let known = ATTRIBUTES.iter().zip(&mut all).find(|((attribute, _), _)| *attribute == id);
        if let Some(((_, only_last), (_, values))) = known {
            if *only_last {
                values.clear();
            }
            values.push(text.to_owned());
        }
    }
    all.into_iter().filter(|(_, values)| !values.is_empty()).collect()
}

pub(crate) fn verify(request: &X509CertificationRequest<'_>) -> Result<(), RequestError> {
    if let Some(is_valid) = verify_p521(request) {
        return is_valid.then_some(()).ok_or(RequestError::Ecdsa);
    }
    match request.verify_signature() {
        Ok(()) => Ok(()),
        Err(X509Error::SignatureUnsupportedAlgorithm) => Err(RequestError::Unsupported),
        Err(_) => Err(match request.certification_request_info.subject_pki.parsed() {
            Ok(PublicKey::RSA(_)) => RequestError::Rsa,
            Ok(PublicKey::EC(_)) => RequestError::Ecdsa,
            _ => RequestError::Ed25519,
        }),
    }
}

/// ring lacks this curve. `None` for another key.
fn verify_p521(request: &X509CertificationRequest<'_>) -> Option<bool> {
    use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
    use p521::pkcs8::DecodePublicKey as _;
    let info = &request.certification_request_info;
    let key = p521::ecdsa::VerifyingKey::from_public_key_der(info.subject_pki.raw).ok()?;
    let hash = match request.signature_algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.10045.4.3.2" => &ring::digest::SHA256,
        "1.2.840.10045.4.3.3" => &ring::digest::SHA384,
        "1.2.840.10045.4.3.4" => &ring::digest::SHA512,
        _ => return None,
    };
    let hash = ring::digest::digest(hash, info.raw);
    let signature = p521::ecdsa::Signature::from_der(&request.signature_value.data);
    Some(signature.and_then(|it| key.verify_prehash(hash.as_ref(), &it)).is_ok())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    fn request(names: &[&str], common_name: &str) -> String {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        let key = KeyPair::generate().unwrap();
        params.serialize_request(&key).unwrap().pem().unwrap()
    }

    #[test]
    fn the_subject_and_sans_are_parsed() {
        let read = request(&["w1", "192.0.2.7", "2001:db8::7"], "system:node:w1");
        let read = CertificateRequest::parse(read.as_bytes()).unwrap();
        assert_eq!(read.common_name(), "system:node:w1");
        assert_eq!(read.organizations(), ["system:nodes"]);
        assert_eq!(read.dns_names, ["w1"]);
        let addresses = ["192.0.2.7", "2001:db8::7"].map(|one| one.parse::<IpAddr>().unwrap());
        assert_eq!(read.ip_addresses, addresses);
    }

    #[test]
    fn invalid_pem_is_rejected_with_the_upstream_message() {
        let good = request(&[], "x");
        let certificate = good.replace("CERTIFICATE REQUEST", "CERTIFICATE");
        for bad in ["", "nope", &certificate, &good[..good.len() / 2]] {
            let error = CertificateRequest::parse(bad.as_bytes()).unwrap_err();
            assert_eq!(error.to_string(), "PEM block type must be CERTIFICATE REQUEST", "{bad}");
        }
        let empty =
            "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n";
        assert_eq!(CertificateRequest::parse(empty.as_bytes()), Err(RequestError::Malformed));
    }

    #[test]
    fn a_csr_with_an_invalid_signature_is_rejected() {
        let der = Pem::iter_from_buffer(request(&[], "x").as_bytes()).next().unwrap().unwrap();
        let mut der = der.contents;
        let last = der.len() - 1;
        der[last] ^= 1;
        let forged = pem(&der);
        assert_eq!(CertificateRequest::parse(forged.as_bytes()), Err(RequestError::Ecdsa));
    }

    #[test]
    fn names_with_odd_letters_are_refused() {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::DnsName("a b".try_into().unwrap())];
        let key = KeyPair::generate().unwrap();
        let odd = params.serialize_request(&key).unwrap().pem().unwrap();
        assert_eq!(CertificateRequest::parse(odd.as_bytes()), Err(RequestError::BadName));
    }

    fn pem(der: &[u8]) -> String {
        use base64::Engine as _;
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        format!("-----BEGIN {LABEL}-----\n{text}\n-----END {LABEL}-----\n")
    }
}
