//! The annotation by which the API server marks a HelmChart or HelmChartConfig as an administrator's.
//!
//! Its value is an HMAC, because a migrated or restored object may have any annotation. The key is
//! the UID of the ClusterRoleBinding [`KEY_BINDING`], which no role in a namespace can read.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::{Value, json};

/// Users write `true` or `false`; the API server replaces `true` by the [`signature`].
pub const ANNOTATION: &str = "kijabi.io/cluster-admin";
/// The ClusterRoleBinding whose UID is the key.
pub const KEY_BINDING: &str = "cluster-admin";

/// Covers the object's identity and its spec. `None` without the binding.
pub fn signature(binding: &Value, object: &Value) -> Option<String> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, binding["metadata"]["uid"].as_str()?.as_bytes());
    let metadata = &object["metadata"];
    let mut signed =
        json!([object["kind"], metadata["namespace"], metadata["name"], object["spec"]]);
    signed.sort_all_objects();
    Some(URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.to_string().as_bytes())))
}

/// Whether the object has a valid signature.
pub fn is_approved(binding: &Value, object: &Value) -> bool {
    signature(binding, object).is_some_and(|it| object["metadata"]["annotations"][ANNOTATION] == it)
}
