//! Signatures by which somebody who knows a token recognises the cluster that issued it.
//!
//! Owns: the detached JWS (RFC 7515, appendix F) beside the kubeconfig in the ConfigMap
//! `cluster-info`. A newcomer's trap: those who join compare the whole text, so the header must be
//! exactly these bytes.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use crate::token::BootstrapToken;

/// The signature of `content` by a token, without the content.
pub fn detached(content: &str, token: &BootstrapToken) -> String {
    // An id has letters and digits only, so nothing in it needs an escape.
    let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{}"}}"#, token.id()));
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.secret().as_bytes());
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let signature = hmac::sign(&key, signed.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(signature))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_what_any_other_jws_library_makes() {
        let token: BootstrapToken = "abcdef.0123456789abcdef".parse().unwrap();
        assert_eq!(
            detached("apiVersion: v1\nkind: Config\n", &token),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..vH_kT4yiol-nrAWgjfCYqvum5wsKETXe0S7OOp1VgnE"
        );
    }
}
