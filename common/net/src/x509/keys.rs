//! The supported types and sizes of public keys.
//!
//! ring signs with RSA keys of at most 4096 bits, but verifies with larger ones.
// Differs from etcd: RSA keys below 2048 bits are refused, at the start.

use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

const RSA_BITS_MIN: usize = 2048;
const RSA_BITS_MAX: usize = 8192;

const ED25519: &str = "1.3.101.112";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";
/// The common names of unsupported curves.
const OTHER_CURVES: &[(&str, &str)] = &[("1.3.132.0.33", "P-224"), ("1.3.132.0.10", "secp256k1")];

/// Why a key cannot be used, if it cannot.
pub fn key_objection(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => match rsa.key_size() {
            bits if bits < RSA_BITS_MIN => Some(format!(
                "an RSA key of {bits} bits is too weak to be used; the minimum is {RSA_BITS_MIN} bits"
            )),
            bits if bits > RSA_BITS_MAX => Some(format!(
                "an RSA key of {bits} bits cannot be used; the maximum is {RSA_BITS_MAX} bits"
            )),
            _ => None,
        },
        Ok(PublicKey::EC(_)) => {
            let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
            let curve = curve.map(|curve| curve.to_id_string()).unwrap_or_default();
            if [P256, P384, P521].contains(&curve.as_str()) {
                return None;
            }
            let known = OTHER_CURVES.iter().find(|(id, _)| *id == curve);
            let name = known.map_or(curve.as_str(), |(_, name)| name);
            Some(format!("a key on the curve {name} cannot be used; P-256, P-384 and P-521 can"))
        }
        _ if key.algorithm.algorithm.to_id_string() == ED25519 => None,
        _ => Some("a key of this kind cannot be used; RSA, ECDSA and Ed25519 can".into()),
    }
}
