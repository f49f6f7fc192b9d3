//! Generated chains, with the verdicts of Go's `Certificate.Verify`.

use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::{Authorities, Purpose, check_host};

/// Key usages as DER bit strings; empty for a certificate without the extension.
const ABSENT: &[u8] = &[];
const NO_BITS: &[u8] = &[3, 1, 0];
const CERT_SIGN: &[u8] = &[3, 2, 2, 0x04];
const CRL_SIGN: &[u8] = &[3, 2, 1, 0x02];
const SIGNATURE: &[u8] = &[3, 2, 7, 0x80];
const ALL_THREE: &[u8] = &[3, 2, 1, 0x86];

/// A root, two intermediate CAs and a leaf. The CA at `place` has `usage`.
fn chain(
    keys: &[KeyPair; 4],
    (place, usage): (usize, &[u8]),
    is_leaf_ca: bool,
) -> Vec<CertificateDer<'static>> {
    let params = |level: usize| {
        let mut params = CertificateParams::new(["a.example".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, level.to_string());
        if level < 3 || is_leaf_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        if level == place && usage != ABSENT {
            let usage = CustomExtension::from_oid_content(&[2, 5, 29, 15], usage.to_vec());
            params.custom_extensions.push(usage);
        }
        params
    };
    let issue = |level: usize| {
        let above = level.saturating_sub(1);
        let issuer = Issuer::new(params(above), &keys[above]);
        params(level).signed_by(&keys[level], &issuer).unwrap().der().clone()
    };
    (0..4).map(issue).collect()
}

fn is_accepted(chain: &[CertificateDer<'_>]) -> bool {
    let [root, between @ .., leaf] = chain else { panic!("too short") };
    let mut authorities = Authorities::default();
    authorities.trust(root).unwrap();
    authorities.check(leaf, between, (Purpose::Client, UnixTime::now()), &algorithms()).is_ok()
}

#[test]
fn every_ca_with_a_key_usage_needs_cert_sign() {
    let keys = [(); 4].map(|()| KeyPair::generate().unwrap());
    for usage in [ABSENT, NO_BITS, CERT_SIGN, CRL_SIGN, SIGNATURE, ALL_THREE] {
        let wanted = ![CRL_SIGN, SIGNATURE].contains(&usage);
        for place in 0..3 {
            for is_leaf_ca in [false, true] {
                let chain = chain(&keys, (place, usage), is_leaf_ca);
                assert_eq!(is_accepted(&chain), wanted, "{usage:?} at {place}, {is_leaf_ca}");
            }
        }
    }
}

#[test]
fn a_reissued_ca_counts_beside_one_that_may_not_sign() {
    let keys = [(); 4].map(|()| KeyPair::generate().unwrap());
    let mut both = chain(&keys, (1, SIGNATURE), false);
    both.insert(2, chain(&keys, (1, CERT_SIGN), false).remove(1));
    assert!(is_accepted(&both));
}

#[test]
fn a_final_dot_makes_no_other_host() {
    for name in ["a.corp", "a.corp."] {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let covers = |host: &str| check_host(made.cert.der(), &host.try_into().unwrap()).is_ok();
        assert_eq!(
            ["a.corp", "A.Corp.", "a.corp.b", "corp."].map(covers),
            [true, true, false, false]
        );
    }
}

#[expect(deprecated, reason = "ring is the TLS stack")]
pub(super) fn algorithms() -> WebPkiSupportedAlgorithms {
    rustls::crypto::ring::default_provider().signature_verification_algorithms
}
