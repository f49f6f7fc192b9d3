//! JSON Web Signatures in compact form (RFC 7515): the store's tokens, those of service accounts
//! and those of OIDC issuers.
//!
//! The algorithm is the key's, never the token's. The caller validates the claims.

mod keys;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

pub use keys::{Algorithm, KeyError, Keys};

/// A token that is not verified yet.
#[derive(Debug)]
pub struct Token<'a> {
    /// Its header.
    pub header: Value,
    message: &'a str,
    claims: &'a str,
    signature: Vec<u8>,
}

impl<'a> Token<'a> {
    /// `None` if the text is malformed.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (message, signature) = text.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        Some(Self { header: decode(header)?, message, claims, signature })
    }

    /// Whether these keys have signed it, with the algorithm that it names.
    pub fn is_signed_by(&self, keys: &Keys) -> bool {
        self.header["alg"] == keys.algorithm().name()
            && keys.verify(self.message.as_bytes(), &self.signature)
    }

    /// The claims, without verifying the signature.
    pub fn claims(&self) -> Option<Value> {
        decode(self.claims)
    }
}

/// A token with these claims; `None` without a private key. `alg` is added to `header`.
pub fn sign(keys: &Keys, header: &[(&str, &str)], claims: &Value) -> Option<String> {
    let fields = [("alg", keys.algorithm().name())].into_iter().chain(header.iter().copied());
    let header: Value = fields.collect();
    let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let message = format!("{}.{}", part(&header), part(claims));
    let signature = keys.sign(message.as_bytes())?;
    Some(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

fn decode(part: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}
