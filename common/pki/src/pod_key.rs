//! The key of a pod certificate, and the empty PKCS#10 request that proves its possession.

use std::error::Error;

use getrandom::SysRng;
use p521::ecdsa::signature::Signer as _;
use p521::pkcs8::{EncodePrivateKey as _, EncodePublicKey as _};
use rsa::Generate as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use yasna::Tag;
use yasna::models::ObjectIdentifier;

use crate::key::{PrivateKey, pem_block};

const SHA256_WITH_RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 11];
const ECDSA_WITH_SHA256: &[u64] = &[1, 2, 840, 10_045, 4, 3, 2];
const ECDSA_WITH_SHA384: &[u64] = &[1, 2, 840, 10_045, 4, 3, 3];
const ECDSA_WITH_SHA512: &[u64] = &[1, 2, 840, 10_045, 4, 3, 4];
const ED25519: &[u64] = &[1, 3, 101, 112];
/// PKCS#8 up to an Ed25519 seed (RFC 8410). ring writes version 2, which many libraries cannot read.
const ED25519_HEAD: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A new key.
pub struct PodKey {
    /// PKCS#8 in PEM.
    pub pem: String,
    /// PKCS#10 in DER.
    pub request: Vec<u8>,
}

impl PodKey {
    /// Generates one of a projection's `keyType`. RSA takes seconds.
    pub fn generate(key_type: &str) -> Result<Self, String> {
        Self::of_type(key_type)
            .map_err(|why| format!("cannot generate a key of type {key_type:?}: {why}"))
    }

    fn of_type(key_type: &str) -> Result<Self, Box<dyn Error>> {
        let ecdsa = |curve| rcgen::KeyPair::generate_for(curve).map(|key| key.serialize_der());
        let (der, algorithm) = match key_type {
            "RSA3072" | "RSA4096" => {
                let key = rsa::PrivateKey::new(&mut SysRng, key_type[3..].parse()?)?;
                (key.to_pkcs8_der()?.as_bytes().to_vec(), SHA256_WITH_RSA)
            }
            "ECDSAP256" => (ecdsa(&rcgen::PKCS_ECDSA_P256_SHA256)?, ECDSA_WITH_SHA256),
            "ECDSAP384" => (ecdsa(&rcgen::PKCS_ECDSA_P384_SHA384)?, ECDSA_WITH_SHA384),
            "ECDSAP521" => return Self::p521(),
            "ED25519" => {
                let mut seed = [0; 32];
                getrandom::fill(&mut seed)?;
                ([ED25519_HEAD, &seed].concat(), ED25519)
            }
            _ => return Err("the type is unknown".into()),
        };
        let pem = pem_block("PRIVATE KEY", &der);
        let key = PrivateKey::from_pem(&pem)?;
        let info = request_info(&key.public().info);
        let signature = key.signature(&info).ok_or("signing failed")?;
        Ok(Self { pem, request: request(&info, algorithm, &signature) })
    }

    fn p521() -> Result<Self, Box<dyn Error>> {
        let key = p521::SecretKey::try_generate_from_rng(&mut SysRng)?;
        let pem = pem_block("PRIVATE KEY", key.to_pkcs8_der()?.as_bytes());
        let info = request_info(key.public_key().to_public_key_der()?.as_bytes());
        let signature: p521::ecdsa::DerSignature =
            p521::ecdsa::SigningKey::from(key).try_sign(&info)?;
        Ok(Self { pem, request: request(&info, ECDSA_WITH_SHA512, signature.as_bytes()) })
    }
}

/// Without subject and attributes. rcgen would write it, but has no P-521 with ring.
fn request_info(public_key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|out| {
        out.write_sequence(|out| {
            out.next().write_u8(0);
            out.next().write_sequence(|_| {});
            out.next().write_der(public_key);
            out.next().write_tagged_implicit(Tag::context(0), |out| out.write_set_of(|_| {}));
        });
    })
}

fn request(info: &[u8], algorithm: &[u64], signature: &[u8]) -> Vec<u8> {
    yasna::construct_der(|out| {
        out.write_sequence(|out| {
            out.next().write_der(info);
            out.next().write_sequence(|out| {
                out.next().write_oid(&ObjectIdentifier::from_slice(algorithm));
                if algorithm == SHA256_WITH_RSA {
                    out.next().write_null();
                }
            });
            out.next().write_bitvec_bytes(signature, signature.len() * 8);
        });
    })
}

/// Each certificate of a text as a PEM block in the usual form, without what stands between them.
pub fn certificate_blocks(text: &str) -> Result<Vec<String>, String> {
    CertificateDer::pem_slice_iter(text.as_bytes())
        .map(|der| Ok(pem_block("CERTIFICATE", &der.map_err(|why| format!("invalid PEM: {why}"))?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn openssl_accepts(key_type: &str, description: &str) {
        let (key, directory) = (PodKey::generate(key_type).unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(directory.path().join("key"), key.pem).unwrap();
        std::fs::write(directory.path().join("request"), key.request).unwrap();
        let openssl = |arguments: &str| {
            let done = crate::tests::openssl(directory.path(), arguments);
            String::from_utf8([done.stdout, done.stderr].concat()).unwrap()
        };
        let shown = openssl("req -inform DER -in request -verify -pubkey -text -noout");
        for part in ["verify OK", description, &openssl("pkey -in key -pubout")] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    #[test]
    fn openssl_verifies_the_requests_of_elliptic_keys() {
        openssl_accepts("ECDSAP256", "P-256");
        openssl_accepts("ECDSAP384", "P-384");
        openssl_accepts("ECDSAP521", "P-521");
        openssl_accepts("ED25519", "ED25519");
        assert!(PodKey::generate("RSA1024").is_err());
    }

    #[test]
    #[ignore = "finding primes is slow in a debug build"]
    fn openssl_verifies_the_requests_of_rsa_keys() {
        openssl_accepts("RSA3072", "3072 bit");
        openssl_accepts("RSA4096", "4096 bit");
    }
}
