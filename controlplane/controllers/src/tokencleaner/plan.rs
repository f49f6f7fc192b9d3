//! Decides when a bootstrap token's Secret is deleted.

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kijabi_credentials::TokenSecret;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenExpiry {
    Keep,
    RequeueAfter(Duration),
    Delete,
}

pub(super) fn plan(secret: &Secret, now: Timestamp) -> TokenExpiry {
    match read(secret).remaining(now) {
        None => TokenExpiry::Keep,
        Some(left) if left.is_zero() => TokenExpiry::Delete,
        Some(left) => TokenExpiry::RequeueAfter(left.unsigned_abs()),
    }
}

pub(crate) fn read(secret: &Secret) -> TokenSecret {
    TokenSecret::read(|field| {
        let value = secret.data.as_ref()?.get(field)?;
        String::from_utf8(value.0.clone()).ok()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::at;

    #[test]
    fn an_expired_token_secret_is_deleted() {
        let secret = |expiration: &str| {
            let data = json!({"stringData": {}, "data": {"expiration":
                k8s_openapi::ByteString(expiration.as_bytes().to_vec())}});
            serde_json::from_value::<Secret>(data).unwrap()
        };
        let minute = TokenExpiry::RequeueAfter(Duration::from_secs(60));
        for (expiration, step) in [
            ("", TokenExpiry::Keep),
            ("1970-01-01T00:01:00Z", minute),
            ("1970-01-01T00:00:00Z", TokenExpiry::Delete),
            ("later", TokenExpiry::Delete),
        ] {
            assert_eq!(plan(&secret(expiration), at(0)), step, "{expiration}");
        }
    }
}
