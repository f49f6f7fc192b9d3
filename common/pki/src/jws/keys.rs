//! JWS algorithms, and the keys that sign and verify tokens. A public key alone can only verify.

use p521::ecdsa::signature::{Signer as _, Verifier as _};
use p521::pkcs8::DecodePrivateKey as _;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::SubjectPublicKeyInfo;
use yasna::models::ObjectIdentifier;

/// Why keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// No key was given.
    #[error("missing key data")]
    Missing,
    /// The public key does not match the private key.
    #[error("public and private keys don't match")]
    Mismatch,
    /// A key does not parse, or does not fit the algorithm.
    #[error("{0}")]
    Unusable(String),
}

/// ring's parameters for an algorithm.
#[derive(Clone, Copy)]
enum KeyType {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn signature::RsaEncoding, &'static signature::RsaParameters),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
    /// ring has no such curve.
    P521,
    Ed,
}

/// A JWS signature algorithm.
#[derive(Clone, Copy)]
pub struct Algorithm {
    name: &'static str,
    kind: KeyType,
}

static ALGORITHMS: [Algorithm; 13] = [
    Algorithm { name: "HS256", kind: KeyType::Hmac(hmac::HMAC_SHA256) },
    Algorithm { name: "HS384", kind: KeyType::Hmac(hmac::HMAC_SHA384) },
    Algorithm { name: "HS512", kind: KeyType::Hmac(hmac::HMAC_SHA512) },
    Algorithm {
        name: "RS256",
        kind: KeyType::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256),
    },
    Algorithm {
        name: "RS384",
        kind: KeyType::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384),
    },
    Algorithm {
        name: "RS512",
        kind: KeyType::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512),
    },
    Algorithm {
        name: "PS256",
        kind: KeyType::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256),
    },
    Algorithm {
        name: "PS384",
        kind: KeyType::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384),
    },
    Algorithm {
        name: "PS512",
        kind: KeyType::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512),
    },
    Algorithm {
        name: "ES256",
        kind: KeyType::Ecdsa(
            &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
            &signature::ECDSA_P256_SHA256_FIXED,
        ),
    },
    Algorithm {
        name: "ES384",
        kind: KeyType::Ecdsa(
            &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
            &signature::ECDSA_P384_SHA384_FIXED,
        ),
    },
    Algorithm { name: "ES512", kind: KeyType::P521 },
    Algorithm { name: "EdDSA", kind: KeyType::Ed },
];

impl Algorithm {
    /// Looks up an algorithm by its `alg` name.
    pub fn named(name: &str) -> Result<Self, KeyError> {
        let found = ALGORITHMS.iter().find(|algorithm| algorithm.name == name);
        found.copied().ok_or_else(|| bad(format!("sign-method {name:?} is not supported")))
    }

    /// Its `alg` name.
    pub fn name(self) -> &'static str {
        self.name
    }
}

impl std::fmt::Debug for Algorithm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

enum Private {
    Rsa(RsaKeyPair, &'static dyn signature::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    P521(p521::ecdsa::SigningKey),
    Ed(Ed25519KeyPair),
}

/// The keys that sign and verify tokens.
pub struct Keys {
    algorithm: Algorithm,
    private: Option<Private>,
    /// The raw public key, or the HMAC secret.
    public: Vec<u8>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("algorithm", &self.algorithm).finish_non_exhaustive()
    }
}

impl Keys {
    /// Reads keys in PEM; for HMAC, `private` is the secret.
    pub fn new(
        algorithm: Algorithm,
        public: Option<&[u8]>,
        private: Option<&[u8]>,
    ) -> Result<Self, KeyError> {
        if matches!(algorithm.kind, KeyType::Hmac(_)) {
            let secret = private.filter(|secret| !secret.is_empty()).ok_or(KeyError::Missing)?;
            return Ok(Self { algorithm, private: None, public: secret.to_vec() });
        }
        let private = private.map(|pem| read_private(algorithm.kind, pem)).transpose()?;
        let public = public.map(read_public).transpose()?;
        let public = match (&private, public) {
            (None, None) => return Err(KeyError::Missing),
            (None, Some(public)) => public,
            (Some(private), None) => private.public(),
            (Some(private), Some(public)) if private.public() == public => public,
            (Some(_), Some(_)) => return Err(KeyError::Mismatch),
        };
        Ok(Self { algorithm, private, public })
    }

    /// A raw public key, as in a certificate. `None` for HMAC, which would use it as the secret.
    pub fn public(algorithm: Algorithm, raw: &[u8]) -> Option<Self> {
        let is_shared = matches!(algorithm.kind, KeyType::Hmac(_));
        (!is_shared).then(|| Self { algorithm, private: None, public: raw.to_vec() })
    }

    /// A public RSA key by its modulus and exponent. `None` if the algorithm is not one of RSA.
    pub fn rsa(algorithm: Algorithm, n: &[u8], e: &[u8]) -> Option<Self> {
        let public = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_bigint_bytes(n, true);
                writer.next().write_bigint_bytes(e, true);
            });
        });
        Self::public(algorithm, &public).filter(|_| matches!(algorithm.kind, KeyType::Rsa(..)))
    }

    /// The algorithm of these keys.
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// `None` if there is no key to sign with.
    pub fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        if let KeyType::Hmac(kind) = self.algorithm.kind {
            let key = hmac::Key::new(kind, &self.public);
            return Some(hmac::sign(&key, message).as_ref().to_vec());
        }
        self.private.as_ref()?.sign(message)
    }

    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &'static dyn signature::VerificationAlgorithm = match self.algorithm.kind {
            KeyType::Hmac(kind) => {
                let key = hmac::Key::new(kind, &self.public);
                return hmac::verify(&key, message, signature).is_ok();
            }
            KeyType::Rsa(_, verification) => verification,
            KeyType::Ecdsa(_, verification) => verification,
            KeyType::P521 => {
                let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(&self.public);
                let signature = p521::ecdsa::Signature::from_slice(signature);
                return key.and_then(|key| key.verify(message, &signature?)).is_ok();
            }
            KeyType::Ed => &signature::ED25519,
        };
        let key = signature::UnparsedPublicKey::new(algorithm, &self.public);
        key.verify(message, signature).is_ok()
    }
}

impl Private {
    fn public(&self) -> Vec<u8> {
        match self {
            Self::Rsa(pair, _) => pair.public().as_ref().to_vec(),
            Self::Ecdsa(pair) => pair.public_key().as_ref().to_vec(),
            Self::P521(key) => key.verifying_key().to_sec1_point(false).as_bytes().to_vec(),
            Self::Ed(pair) => pair.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(pair) => Some(pair.sign(&random, message).ok()?.as_ref().to_vec()),
            Self::P521(key) => {
                let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
                Some(signature.to_vec())
            }
            Self::Ed(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }
}

fn bad(why: String) -> KeyError {
    KeyError::Unusable(why)
}

/// The label and contents of the single block in a PEM file.
fn read_pem(pem: &[u8]) -> Result<(String, Vec<u8>), KeyError> {
    let (_, pem) = parse_x509_pem(pem).map_err(|error| bad(format!("a key's PEM: {error}")))?;
    Ok((pem.label, pem.contents))
}

fn read_private(kind: KeyType, pem: &[u8]) -> Result<Private, KeyError> {
    let der = PrivateKeyDer::from_pem_slice(pem);
    let der = der.map_err(|error| bad(format!("a private key's PEM: {error}")))?;
    let ecdsa = |algorithm: &'static signature::EcdsaSigningAlgorithm, pkcs8: &[u8]| {
        EcdsaKeyPair::from_pkcs8(algorithm, pkcs8, &SystemRandom::new()).map(Private::Ecdsa)
    };
    let bytes = der.secret_der();
    let read = match (kind, &der) {
        (KeyType::Rsa(encoding, _), PrivateKeyDer::Pkcs1(_)) => {
            RsaKeyPair::from_der(bytes).map(|pair| Private::Rsa(pair, encoding))
        }
        (KeyType::Rsa(encoding, _), PrivateKeyDer::Pkcs8(_)) => {
            RsaKeyPair::from_pkcs8(bytes).map(|pair| Private::Rsa(pair, encoding))
        }
        (KeyType::Ecdsa(algorithm, _), PrivateKeyDer::Pkcs8(_)) => ecdsa(algorithm, bytes),
        (KeyType::Ecdsa(algorithm, _), PrivateKeyDer::Sec1(_)) => {
            ecdsa(algorithm, &sec1_to_pkcs8(algorithm, bytes))
        }
        (KeyType::P521, _) => {
            let key = p521::SecretKey::from_pkcs8_der(bytes).ok();
            let key = key.or_else(|| p521::SecretKey::from_sec1_der(bytes).ok());
            let key = key.ok_or_else(|| bad("private key: it is not on the curve P-521".into()))?;
            Ok(Private::P521(key.into()))
        }
        // openssl leaves the public part out, which the checked form insists on.
        (KeyType::Ed, PrivateKeyDer::Pkcs8(_)) => {
            Ed25519KeyPair::from_pkcs8_maybe_unchecked(bytes).map(Private::Ed)
        }
        _ => return Err(bad("private key: it does not go with the sign-method".into())),
    };
    read.map_err(|error| bad(format!("private key: {error}")))
}

/// The form of a public key that ring takes.
fn read_public(pem: &[u8]) -> Result<Vec<u8>, KeyError> {
    let (label, der) = read_pem(pem)?;
    match label.as_str() {
        "PUBLIC KEY" => {
            let (_, info) = SubjectPublicKeyInfo::from_der(&der)
                .map_err(|error| bad(format!("public key: {error}")))?;
            Ok(info.subject_public_key.data.to_vec())
        }
        "CERTIFICATE" => {
            let (_, certificate) = x509_parser::parse_x509_certificate(&der)
                .map_err(|error| bad(format!("public key: {error}")))?;
            Ok(certificate.public_key().subject_public_key.data.to_vec())
        }
        "RSA PUBLIC KEY" => Ok(der),
        _ => Err(bad(format!("public key: {label:?} is none"))),
    }
}

/// Puts a SEC 1 key, openssl's older form, into the PKCS#8 envelope.
fn sec1_to_pkcs8(algorithm: &'static signature::EcdsaSigningAlgorithm, sec1: &[u8]) -> Vec<u8> {
    const EC_PUBLIC_KEY: &[u64] = &[1, 2, 840, 10_045, 2, 1];
    const P256: &[u64] = &[1, 2, 840, 10_045, 3, 1, 7];
    const P384: &[u64] = &[1, 3, 132, 0, 34];
    let is_p256 = *algorithm == signature::ECDSA_P256_SHA256_FIXED_SIGNING;
    let curve = if is_p256 { P256 } else { P384 };
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_u8(0);
            writer.next().write_sequence(|writer| {
                writer.next().write_oid(&ObjectIdentifier::from_slice(EC_PUBLIC_KEY));
                writer.next().write_oid(&ObjectIdentifier::from_slice(curve));
            });
            writer.next().write_bytes(sec1);
        });
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Generates keys with openssl, as operators do.
    fn openssl(dir: &std::path::Path, arguments: &str) -> Vec<u8> {
        let (command, options) = arguments.split_once(' ').unwrap();
        crate::tests::openssl(dir, &format!("{command} -out out.pem {options}"));
        std::fs::read(dir.join("out.pem")).unwrap()
    }

    fn pair(make: &str, public: &str) -> (Vec<u8>, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let private = openssl(dir.path(), make);
        std::fs::write(dir.path().join("key.pem"), &private).unwrap();
        (private, openssl(dir.path(), public))
    }

    #[test]
    fn keys_that_openssl_makes_sign_and_check() {
        let pkey = "pkey -in key.pem -pubout";
        let cases = [
            ("RS256", "genrsa -traditional 2048", pkey),
            ("RS512", "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048", pkey),
            (
                "PS256",
                "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048",
                "rsa -in key.pem -RSAPublicKey_out",
            ),
            ("ES256", "ecparam -name prime256v1 -genkey -noout", pkey),
            ("ES256", "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256", pkey),
            ("ES384", "ecparam -name secp384r1 -genkey -noout", pkey),
            ("ES512", "ecparam -name secp521r1 -genkey -noout", pkey),
            ("ES512", "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521", pkey),
            ("EdDSA", "genpkey -algorithm ed25519", pkey),
            (
                "ES256",
                "ecparam -name prime256v1 -genkey -noout",
                "req -x509 -new -key key.pem -subj /CN=x",
            ),
        ];
        for (name, make, public) in cases {
            let algorithm = Algorithm::named(name).unwrap();
            let (private, public) = pair(make, public);
            let both = Keys::new(algorithm, Some(&public), Some(&private))
                .unwrap_or_else(|error| panic!("{name} {make}: {error}"));
            let signature = both.sign(b"message").unwrap();
            for keys in [
                Keys::new(algorithm, None, Some(&private)).unwrap(),
                Keys::new(algorithm, Some(&public), None).unwrap(),
            ] {
                assert!(keys.verify(b"message", &signature), "{name} {make}");
                assert!(!keys.verify(b"massage", &signature), "{name} {make}");
            }
            let verify_only = Keys::new(algorithm, Some(&public), None).unwrap();
            assert!(verify_only.sign(b"message").is_none());
        }
    }

    #[test]
    fn keys_that_do_not_go_together_are_refused() {
        let make = "genpkey -algorithm ed25519";
        let (first, _) = pair(make, "pkey -in key.pem -pubout");
        let (_, other) = pair(make, "pkey -in key.pem -pubout");
        let ed = Algorithm::named("EdDSA").unwrap();
        let text = |keys: Result<Keys, KeyError>| keys.err().unwrap().to_string();
        let mismatch = text(Keys::new(ed, Some(&other), Some(&first)));
        assert_eq!(mismatch, "public and private keys don't match");
        assert_eq!(text(Keys::new(ed, None, None)), "missing key data");
        let es = Algorithm::named("ES256").unwrap();
        assert!(text(Keys::new(es, None, Some(&first))).contains("private key"));
        assert!(text(Keys::new(ed, None, Some(b"junk"))).contains("PEM"));
        assert!(Algorithm::named("none").is_err());
    }
}
