//! Authentication and authorization of the node server, delegated to the API server through
//! TokenReviews and SubjectAccessReviews (the kubelet's webhook mode, with KEP-2862's subresources).
// Differs from Kubernetes: exec, attach and port-forward always need the verb `create`, also over
// WebSocket, so `get` on `nodes/proxy` does not run commands. The API server's and administrators'
// client certificates are accepted without a review.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode, header};
use k8s_openapi::api::authentication::v1::UserInfo;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::limits::{REVIEW_MAX, REVIEWS_CACHED_MAX, REVIEWS_MAX};

/// Certificate subjects that need no review.
const TRUSTED_USERS: [&str; 3] =
    ["kube-apiserver-kubelet-client", "kube-apiserver", "system:apiserver"];
const TRUSTED_GROUPS: [&str; 2] = ["system:masters", "kubeadm:cluster-admins"];
/// How long positive and negative review results are cached.
const GRANT_TTL: Duration = Duration::from_secs(120);
const DENIAL_TTL: Duration = Duration::from_secs(10);

/// The status code and body of a rejected request.
type Rejection = (StatusCode, String);

pub(super) struct Auth {
    client: kube::Client,
    node: String,
    /// Expiry and status of reviews, by the hash of their spec.
    cache: Mutex<BTreeMap<String, (Instant, Value)>>,
    in_flight: Semaphore,
}

impl Auth {
    pub(super) fn new(client: kube::Client, node: String) -> Self {
        Self { client, node, cache: Mutex::default(), in_flight: Semaphore::new(REVIEWS_MAX) }
    }

    /// Admits or rejects a request. `endpoint` is the first segment of its path.
    pub(super) async fn check(
        &self,
        certificate: Option<UserInfo>,
        headers: &HeaderMap,
        method: &Method,
        endpoint: &str,
    ) -> Result<(), Rejection> {
        let user = match certificate {
            Some(user) if is_trusted(&user) => return Ok(()),
            Some(user) => user,
            None => {
                let user = self.authenticate(headers).await;
                user.ok_or((StatusCode::UNAUTHORIZED, "Unauthorized".to_owned()))?
            }
        };
        let (verb, subresources) = attributes(method, endpoint);
        let name = user.username.unwrap_or_default();
        let asked = format!(
            "(user={name}, verb={verb}, resource=nodes, subresource(s)=[{}])",
            subresources.join(" ")
        );
        for subresource in subresources {
            let spec = json!({
                "user": name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
                "resourceAttributes": {
                    "verb": verb, "version": "v1", "resource": "nodes",
                    "subresource": subresource, "name": self.node,
                },
            });
            match self.review("authorization.k8s.io/v1", "SubjectAccessReview", spec).await {
                Some(status) if status["allowed"] == true => return Ok(()),
                Some(_) => {}
                None => {
                    return Err((
                        StatusCode::INTERNAL_SERVER_ERROR,
                        format!("Authorization error {asked}"),
                    ));
                }
            }
        }
        Err((StatusCode::FORBIDDEN, format!("Forbidden {asked}")))
    }

    async fn authenticate(&self, headers: &HeaderMap) -> Option<UserInfo> {
        let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let spec = json!({"token": token.trim()});
        let status = self.review("authentication.k8s.io/v1", "TokenReview", spec).await?;
        serde_json::from_value(status["user"].clone())
            .ok()
            .filter(|_| status["authenticated"] == true)
    }

    /// The status of a review, cached if possible; `None` if the API server gave no answer.
    async fn review(&self, api_version: &str, kind: &str, spec: Value) -> Option<Value> {
        let body = json!({"apiVersion": api_version, "kind": kind, "spec": spec}).to_string();
        let key = crate::digest::hex_sha256(body.as_bytes());
        if let Some((_, status)) = self.cache.lock().get(&key).filter(|it| it.0 > clock::now()) {
            return Some(status.clone());
        }
        let request = http::Request::post(format!("/apis/{api_version}/{}s", kind.to_lowercase()))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body.into_bytes())
            .ok()?;
        let asking = async {
            let _permit = self.in_flight.acquire().await;
            self.client.request::<Value>(request).await
        };
        let answer = tokio::time::timeout(REVIEW_MAX, asking).await.ok()?;
        let answer = answer.inspect_err(|error| tracing::debug!(%error, kind, "a review failed"));
        let status = answer.ok()?["status"].clone();
        let is_grant = status["allowed"] == true || status["authenticated"] == true;
        let mut cache = self.cache.lock();
        if cache.len() >= REVIEWS_CACHED_MAX {
            // Denials go first, so a flood of bad tokens does not evict the regular clients.
            cache.retain(|_, (expiry, _)| *expiry > clock::now() + DENIAL_TTL);
        }
        if cache.len() < REVIEWS_CACHED_MAX {
            let ttl = if is_grant { GRANT_TTL } else { DENIAL_TTL };
            cache.insert(key, (clock::now() + ttl, status.clone()));
        }
        Some(status)
    }
}

fn is_trusted(user: &UserInfo) -> bool {
    TRUSTED_USERS.contains(&user.username.as_deref().unwrap_or_default())
        || user.groups.iter().flatten().any(|group| TRUSTED_GROUPS.contains(&group.as_str()))
}

/// The verb of a request and the subresources of the Node of which any one grants it.
fn attributes(method: &Method, endpoint: &str) -> (&'static str, &'static [&'static str]) {
    let is_read = method == Method::GET && !matches!(endpoint, "exec" | "attach" | "portForward");
    let subresources: &[&str] = match endpoint {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    };
    (if is_read { "get" } else { "create" }, subresources)
}
