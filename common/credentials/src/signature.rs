//! The detached JWS (RFC 7515, appendix F) of the kubeconfig in the `cluster-info` ConfigMap, by
//! which the holder of a bootstrap token authenticates the cluster.
//!
//! Joining nodes compare the whole string, so the JWS header must match byte for byte.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use crate::token::BootstrapToken;

/// The detached signature of `content` with this token.
pub fn detached(content: &str, token: &BootstrapToken) -> String {
    // A token ID is alphanumeric and needs no escaping.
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
