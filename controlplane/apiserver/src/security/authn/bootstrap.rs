//! Authenticates the bootstrap tokens with which machines join.
//!
//! Anyone can send guesses, so a check reads only the cache and keeps no state.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use kijabi_credentials::token::{SECRET_NAMESPACE, SECRET_TYPE, USER_PREFIX};
use kijabi_credentials::{BootstrapToken, TokenSecret};
use serde_json::Value;

use crate::backend::objects::{ObjectAt, Objects};
use crate::base::status::ApiError;
use crate::base::user::User;

// Differs from Kubernetes: `--enable-bootstrap-token-auth` is on by default; without such a Secret
// there is no such token.
/// The token's user, or `None` if it is invalid.
pub(super) async fn user_of(
    objects: &dyn Objects,
    presented: &BootstrapToken,
    now: Timestamp,
) -> Result<Option<User>, ApiError> {
    let name = presented.secret_name();
    let at = ObjectAt { group: "", plural: "secrets", namespace: SECRET_NAMESPACE, name: &name };
    let Some(secret) = objects.get(at).await? else { return Ok(None) };
    if secret["type"] != SECRET_TYPE || !secret["metadata"]["deletionTimestamp"].is_null() {
        return Ok(None);
    }
    let read = TokenSecret::read(|field| text(&secret["data"][field]));
    let is_same = read.token.as_ref().is_some_and(|token| token.is(presented));
    if !is_same || read.is_expired(now) || !read.authenticates {
        return Ok(None);
    }
    let name = format!("{USER_PREFIX}{}", presented.id());
    Ok(read.groups.map(|groups| User { name, groups, ..User::default() }))
}

fn text(encoded: &Value) -> Option<String> {
    String::from_utf8(STANDARD.decode(encoded.as_str()?).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backend::objects::fixture::Fixture;

    const GOOD: [(&str, &str); 5] = [
        ("token-id", "abcdef"),
        ("token-secret", "0123456789abcdef"),
        ("usage-bootstrap-authentication", "true"),
        ("expiration", "2026-01-02T00:00:00Z"),
        ("auth-extra-groups", "system:bootstrappers:kubeadm:default-node-token"),
    ];

    async fn ask(token: &str, adjust: impl FnOnce(&mut Value)) -> Option<User> {
        let mut secret = json!({"kind": "secrets", "type": SECRET_TYPE, "data": {},
            "metadata": {"namespace": "kube-system", "name": "bootstrap-token-abcdef"}});
        for (field, value) in GOOD {
            secret["data"][field] = STANDARD.encode(value).into();
        }
        adjust(&mut secret);
        let objects = Fixture { is_get_only: true, ..Fixture::new(vec![secret]) };
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        user_of(&objects, &token.parse().unwrap(), now).await.unwrap()
    }

    const TOKEN: &str = "abcdef.0123456789abcdef";

    #[tokio::test]
    async fn a_token_authenticates_as_its_bootstrap_user_and_groups() {
        let user = ask(TOKEN, |_| {}).await.unwrap();
        assert_eq!(user.name, "system:bootstrap:abcdef");
        assert_eq!(
            user.groups,
            ["system:bootstrappers", "system:bootstrappers:kubeadm:default-node-token"]
        );
    }

    #[tokio::test]
    async fn invalid_or_expired_tokens_do_not_authenticate() {
        assert_eq!(ask("abcdef.0123456789abcdee", |_| {}).await, None);
        assert_eq!(ask("bbcdef.0123456789abcdef", |_| {}).await, None);
        let set = |field: &'static str, value: &'static str| {
            move |secret: &mut Value| secret["data"][field] = STANDARD.encode(value).into()
        };
        for (field, value) in [
            ("expiration", "2026-01-01T00:00:00Z"),
            ("expiration", "soon"),
            ("usage-bootstrap-authentication", "false"),
            ("auth-extra-groups", "system:masters"),
            ("token-id", "bbcdef"),
            ("token-secret", ""),
        ] {
            assert_eq!(ask(TOKEN, set(field, value)).await, None, "{field} {value}");
        }
        assert_eq!(ask(TOKEN, |secret| secret["type"] = "Opaque".into()).await, None);
        let deleted = |secret: &mut Value| {
            secret["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        };
        assert_eq!(ask(TOKEN, deleted).await, None);
    }
}
