//! Tokens that stand in Secrets of the type `kubernetes.io/service-account-token`.
//!
//! Owns: their claims. Kubernetes gave each account such a token until 1.24, and still gives one to
//! who asks; they never end by themselves. A newcomer's trap: such a token holds as long as its
//! Secret has it, so the Secret is looked at each time.
// Differs from Kubernetes: the day of their last use is not noted, and none is taken back for being
// unused.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::backend::objects::{ObjectAt, Objects};
use crate::base::status::ApiError;
use crate::base::user::{SERVICE_ACCOUNT_PREFIX, User};

/// Who issued them, whatever the cluster's issuer is.
pub(super) const ISSUER: &str = "kubernetes/serviceaccount";
const CLAIMS: &str = "kubernetes.io/serviceaccount/";
/// A label on the Secret of a token that was unused for long.
const INVALID: &str = "kubernetes.io/legacy-token-invalid-since";

/// Whose token this is, by its claims; `None` if its Secret has it no more, or the account is gone.
pub(super) async fn user_of(
    objects: &dyn Objects,
    token: &str,
    claims: &Value,
) -> Result<Option<User>, ApiError> {
    let claim = |name: &str| claims[format!("{CLAIMS}{name}")].as_str().unwrap_or_default();
    let (namespace, secret) = (claim("namespace"), claim("secret.name"));
    let (name, uid) = (claim("service-account.name"), claim("service-account.uid"));
    let subject = format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}");
    if [namespace, secret, name, uid].contains(&"") || claims["sub"] != subject.as_str() {
        return Ok(None);
    }
    let at = |plural, name| ObjectAt { group: "", plural, namespace, name };
    let secret = current(objects, at("secrets", secret), |secret| has(secret, token)).await?;
    let account = current(objects, at("serviceaccounts", name), |account| {
        account["metadata"]["uid"] == uid && account["metadata"]["deletionTimestamp"].is_null()
    });
    if !secret || !account.await? {
        return Ok(None);
    }
    Ok(Some(User::of_account(namespace, name, uid)))
}

fn has(secret: &Value, token: &str) -> bool {
    let metadata = &secret["metadata"];
    let kept = secret["data"]["token"].as_str().and_then(|text| STANDARD.decode(text).ok());
    metadata["deletionTimestamp"].is_null()
        && metadata["labels"][INVALID].as_str().unwrap_or_default().is_empty()
        && kept.is_some_and(|kept| kept == token.as_bytes())
}

/// Whether the object is as wanted. The cache may be behind for one just made: only the store can
/// say no.
async fn current(
    objects: &dyn Objects,
    at: ObjectAt<'_>,
    is_right: impl Fn(&Value) -> bool,
) -> Result<bool, ApiError> {
    let is_right = |found: Option<Arc<Value>>| found.is_some_and(|object| is_right(&object));
    Ok(is_right(objects.get(at).await?) || is_right(objects.get_live(at).await?))
}
