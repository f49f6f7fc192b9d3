//! Checks issued certificates with a different library than the one that wrote them.

use k8s_openapi::jiff::SignedDuration;
use kijabi_credentials::CertificateRequest;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::Pem;

use super::authority::{Authority, SigningPolicy};
use crate::testing::{at, certificate_request};

const NOW: i64 = 1_800_000_000;

fn ca(key: &KeyPair) -> String {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "kubernetes");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(2050, 1, 1);
    params.self_signed(key).unwrap().pem()
}

fn sign(authority: &Authority, request: &str, usages: &[&str], hours: i64) -> Pem {
    let request = CertificateRequest::parse(request.as_bytes()).unwrap();
    let usages: Vec<String> = usages.iter().map(|usage| (*usage).to_owned()).collect();
    let lifetime = SignedDuration::from_hours(hours);
    let policy = SigningPolicy { usages: &usages, lifetime, now: at(NOW) };
    let pem = authority.sign(&request, &policy).unwrap();
    Pem::iter_from_buffer(pem.as_bytes()).next().unwrap().unwrap()
}

#[test]
fn a_certificate_says_what_was_asked_for_and_holds_with_any_key() {
    let kinds =
        [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519];
    for kind in kinds {
        let key = KeyPair::generate_for(kind).unwrap();
        let ca_pem = ca(&key);
        let authority = Authority::from_pem(&ca_pem, &key.serialize_pem()).unwrap();
        let request =
            certificate_request(&["w1", "192.0.2.1"], "system:node:w1", &["system:nodes"]);
        let usages = ["digital signature", "server auth"];
        let pem = sign(&authority, &request, &usages, 24);
        let issued = pem.parse_x509().unwrap();

        let ca = Pem::iter_from_buffer(ca_pem.as_bytes()).next().unwrap().unwrap();
        let ca = ca.parse_x509().unwrap();
        issued.verify_signature(Some(ca.public_key())).unwrap();
        assert_eq!(issued.issuer(), ca.subject());
        assert_eq!(issued.subject().to_string(), "O=system:nodes, CN=system:node:w1");
        let validity = issued.validity();
        assert_eq!(validity.not_before.timestamp(), NOW - 300);
        assert_eq!(validity.not_after.timestamp(), NOW + 24 * 3_600 - 300);

        assert!(!issued.is_ca());
        let usage = issued.key_usage().unwrap().unwrap().value;
        assert!(usage.digital_signature() && !usage.key_encipherment());
        let purpose = issued.extended_key_usage().unwrap().unwrap().value;
        assert!(purpose.server_auth && !purpose.client_auth);
        let names = &issued.subject_alternative_name().unwrap().unwrap().value.general_names;
        assert_eq!(*names, [GeneralName::DNSName("w1"), GeneralName::IPAddress(&[192, 0, 2, 1])]);
        let has_issuer_key = issued.iter_extensions().any(|one| {
            matches!(one.parsed_extension(), ParsedExtension::AuthorityKeyIdentifier(_))
        });
        assert!(has_issuer_key);
    }
}

#[test]
fn a_certificate_ends_with_its_authority_at_the_latest() {
    let key = KeyPair::generate().unwrap();
    let authority = Authority::from_pem(&ca(&key), &key.serialize_pem()).unwrap();
    let request = certificate_request(&[], "alice", &[]);
    let ends = |hours| {
        let pem = sign(&authority, &request, &["client auth"], hours);
        pem.parse_x509().unwrap().validity().not_after.timestamp()
    };
    assert_eq!(ends(1), NOW + 3_600);
    assert_eq!(ends(1_000_000), 2_524_608_000);
}

#[test]
fn a_key_that_does_not_belong_is_named() {
    let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let refused = |certificate: &str, key: &str| Authority::from_pem(certificate, key).unwrap_err();
    let ca = ca(&key);
    assert_eq!(refused(&ca, &other.serialize_pem()), "the key does not belong to the certificate");
    let leaf = CertificateParams::default().self_signed(&key).unwrap().pem();
    assert_eq!(refused(&leaf, &key.serialize_pem()), "the signing certificate is not a CA");
    assert!(refused("x", &key.serialize_pem()).starts_with("the certificate cannot be read"));
    assert!(refused(&ca, "x").starts_with("the key cannot be read"));
}
