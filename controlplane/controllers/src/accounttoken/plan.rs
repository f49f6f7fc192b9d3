//! Decides whether a service account token Secret is populated, deleted or left alone.

use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};

const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const TOKEN: &str = "token";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TokenSecretStep {
    Keep,
    /// Its account is gone.
    Delete,
    /// To be stored, with a token if it has none.
    Fill(Box<Secret>),
}

/// The name of the account that a Secret is for.
pub(super) fn account_of(secret: &Secret) -> &str {
    annotation(secret, ACCOUNT)
}

fn annotation<'a>(secret: &'a Secret, name: &str) -> &'a str {
    let found = secret.metadata.annotations.as_ref().and_then(|them| them.get(name));
    found.map(String::as_str).unwrap_or_default()
}

pub(super) fn plan(
    secret: &Secret,
    account: Option<&ServiceAccount>,
    ca_pem: &str,
) -> TokenSecretStep {
    if secret.metadata.deletion_timestamp.is_some() {
        return TokenSecretStep::Keep;
    }
    let uid = account.and_then(|account| account.metadata.uid.as_deref()).unwrap_or_default();
    let named = annotation(secret, ACCOUNT_UID);
    if account.is_none() || !named.is_empty() && named != uid {
        return TokenSecretStep::Delete;
    }
    let mut filled = secret.clone();
    filled.metadata.annotations.get_or_insert_default().insert(ACCOUNT_UID.into(), uid.into());
    let namespace = secret.metadata.namespace.clone().unwrap_or_default();
    let data = filled.data.get_or_insert_default();
    for (name, text) in [("ca.crt", ca_pem), ("namespace", &namespace)] {
        data.insert(name.into(), ByteString(text.as_bytes().to_vec()));
    }
    if filled == *secret && !lacks_token(secret) {
        TokenSecretStep::Keep
    } else {
        TokenSecretStep::Fill(Box::new(filled))
    }
}

pub(super) fn lacks_token(secret: &Secret) -> bool {
    let token = secret.data.as_ref().and_then(|data| data.get(TOKEN));
    token.is_none_or(|token| token.0.is_empty())
}

pub(super) fn put_token(secret: &mut Secret, issued: TokenRequest) {
    let token = issued.status.and_then(|status| status.token).unwrap_or_default();
    secret.data.get_or_insert_default().insert(TOKEN.into(), ByteString(token.into_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// SYNC-1: the token request changes no object, so a crash after it leaves the first state.
    #[test]
    fn a_token_secret_is_populated_once_and_deleted_with_its_account() {
        let account = |uid: &str| -> ServiceAccount {
            serde_json::from_value(json!({"metadata": {"name": "robot", "uid": uid}})).unwrap()
        };
        let secret: Secret = serde_json::from_value(json!({"metadata": {
            "name": "s", "namespace": "g", "annotations": {ACCOUNT: "robot"}}}))
        .unwrap();
        let one = account("u1");
        let TokenSecretStep::Fill(mut filled) = plan(&secret, Some(&one), "PEM") else {
            panic!("not filled")
        };
        assert!(lacks_token(&filled));
        put_token(
            &mut filled,
            serde_json::from_value(json!({"spec": {"audiences": []},
            "status": {"token": "t", "expirationTimestamp": "2026-01-01T00:00:00Z"}}))
            .unwrap(),
        );
        let data = filled.data.as_ref().unwrap();
        assert_eq!(
            (&data["ca.crt"].0[..], &data["namespace"].0[..], &data["token"].0[..]),
            (&b"PEM"[..], &b"g"[..], &b"t"[..])
        );
        assert_eq!(plan(&filled, Some(&one), "PEM"), TokenSecretStep::Keep);
        assert_eq!(plan(&filled, Some(&account("u2")), "PEM"), TokenSecretStep::Delete);
        assert_eq!(plan(&secret, None, "PEM"), TokenSecretStep::Delete);
    }
}
