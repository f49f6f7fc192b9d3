//! Computes the JWS signatures in `cluster-info`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::jiff::Timestamp;
use kijabi_credentials::signature;

use crate::tokencleaner::read;

/// The key of the signed data.
const CONTENT: &str = "kubeconfig";
/// Followed by the token's ID.
const PREFIX: &str = "jws-kubeconfig-";

/// The ConfigMap with one signature per signing token, or `None` if it is up to date.
pub(super) fn plan(
    present: &ConfigMap,
    secrets: &[Arc<Secret>],
    now: Timestamp,
) -> Option<ConfigMap> {
    let data = present.data.as_ref()?;
    let content = data.get(CONTENT)?;
    let mut wanted: BTreeMap<String, String> = data
        .iter()
        .filter(|(key, _)| !key.starts_with(PREFIX))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    for secret in secrets {
        let secret = read(secret);
        if let Some(token) = &secret.token
            && secret.signs
            && !secret.is_expired(now)
        {
            let key = format!("{PREFIX}{}", token.id());
            wanted.entry(key).or_insert_with(|| signature::detached(content, token));
        }
    }
    (wanted != *data).then(|| ConfigMap { data: Some(wanted), ..present.clone() })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;
    use crate::testing::at;

    fn secret(id: &str, signs: &str) -> Arc<Secret> {
        let bytes = |text: &str| ByteString(text.as_bytes().to_vec());
        let data = json!({"token-id": bytes(id), "token-secret": bytes("0123456789abcdef"),
            "expiration": bytes("1970-01-01T00:01:00Z"), "usage-bootstrap-signing": bytes(signs)});
        Arc::new(serde_json::from_value(json!({"data": data})).unwrap())
    }

    fn info(data: serde_json::Value) -> ConfigMap {
        serde_json::from_value(json!({"data": data})).unwrap()
    }

    #[test]
    fn each_token_that_may_sign_has_one_signature() {
        let secrets =
            [secret("aaaaaa", "true"), secret("bbbbbb", "false"), secret("cccccc", "true")];
        let old = info(json!({"kubeconfig": "k", "jws-kubeconfig-gone00": "x", "other": "kept"}));
        let signed = plan(&old, &secrets, at(0)).unwrap();
        let keys: Vec<_> = signed.data.as_ref().unwrap().keys().map(String::as_str).collect();
        assert_eq!(keys, ["jws-kubeconfig-aaaaaa", "jws-kubeconfig-cccccc", "kubeconfig", "other"]);
        assert_eq!(plan(&signed, &secrets, at(0)), None);
        let changed = info(json!({"kubeconfig": "other"}));
        let anew = plan(&changed, &secrets, at(0)).unwrap();
        let signature =
            |map: &ConfigMap| map.data.as_ref().unwrap()["jws-kubeconfig-aaaaaa"].clone();
        assert_ne!(signature(&anew), signature(&signed));
        let expired = plan(&signed, &secrets, at(60)).unwrap();
        assert_eq!(expired.data.unwrap().len(), 2);
    }

    #[test]
    fn cluster_info_without_a_kubeconfig_is_not_signed() {
        assert_eq!(plan(&info(json!({"x": "y"})), &[secret("aaaaaa", "true")], at(0)), None);
        assert_eq!(plan(&ConfigMap::default(), &[], at(0)), None);
    }
}
