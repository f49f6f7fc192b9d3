//! The webhook authorizer, which sends SubjectAccessReviews and caches the decisions.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::Decision;
use crate::backend::objects::Objects;
use crate::backend::outbound::Destination;
use crate::base::configuration::BadConfiguration;
use crate::base::limits::{AUTHORIZATION_KEPT_BYTES_MAX, AUTHORIZATIONS_KEPT_MAX};
use crate::base::request::RequestInfo;
use crate::base::user::User;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The flags `--authorization-webhook-*`.
#[derive(Clone, Debug)]
pub struct WebhookConfig {
    /// A kubeconfig whose current context names the webhook.
    pub kubeconfig: PathBuf,
    /// The version of the reviews: `v1` or `v1beta1`.
    pub version: String,
    /// How long an allowed decision is cached.
    pub authorized_ttl: Duration,
    /// How long any other decision is cached.
    pub unauthorized_ttl: Duration,
}

pub(super) struct Webhook {
    config: WebhookConfig,
    destination: Destination,
    /// By the review that was sent: the decision, and when it was made.
    cache: Mutex<HashMap<Bytes, (Decision, Instant)>>,
}

impl Webhook {
    pub(super) fn new(config: &WebhookConfig) -> Result<Self, BadConfiguration> {
        let destination = Destination::from_kubeconfig(&config.kubeconfig)?;
        Ok(Self { config: config.clone(), destination, cache: Mutex::default() })
    }

    pub(super) async fn decide(
        &self,
        objects: &dyn Objects,
        user: &User,
        verb: &str,
        info: &RequestInfo,
    ) -> anyhow::Result<Decision> {
        let review = Bytes::from(self.review(user, verb, info).to_string());
        let known = self.cache.lock().get(&review).filter(|cache| self.is_fresh(cache)).cloned();
        if let Some((decision, _)) = known {
            return Ok(decision);
        }
        let reply = self.destination.post(objects, &review, TIMEOUT).await?;
        let answer: Value = serde_json::from_slice(reply.success()?)?;
        let status = &answer["status"];
        let reason = status["reason"].as_str().unwrap_or_default().to_owned();
        let decision = match (status["denied"] == true, status["allowed"] == true) {
            (true, _) => Decision::Deny(reason),
            (false, true) => Decision::Allow,
            (false, false) => Decision::NoOpinion(reason),
        };
        if review.len() <= AUTHORIZATION_KEPT_BYTES_MAX {
            let mut cache = self.cache.lock();
            if cache.len() >= AUTHORIZATIONS_KEPT_MAX {
                cache.clear();
            }
            cache.insert(review, (decision.clone(), clock::now()));
        }
        Ok(decision)
    }

    fn is_fresh(&self, (decision, since): &(Decision, Instant)) -> bool {
        let config = &self.config;
        let is_allowed = matches!(decision, Decision::Allow);
        let ttl = if is_allowed { config.authorized_ttl } else { config.unauthorized_ttl };
        clock::now().duration_since(*since) < ttl
    }

    // Differs from Kubernetes: the review does not carry the request's selectors.
    fn review(&self, user: &User, verb: &str, info: &RequestInfo) -> Value {
        let version = &self.config.version;
        let groups = if version == "v1" { "groups" } else { "group" };
        let mut spec =
            json!({"user": user.name, "uid": user.uid, groups: user.groups, "extra": user.extra});
        if info.is_resource {
            spec["resourceAttributes"] = json!({
                "namespace": info.namespace, "verb": verb, "group": info.api_group,
                "version": info.api_version, "resource": info.resource,
                "subresource": info.subresource, "name": info.name,
            });
        } else {
            spec["nonResourceAttributes"] = json!({"path": info.path, "verb": verb});
        }
        json!({"apiVersion": format!("authorization.k8s.io/{version}"),
            "kind": "SubjectAccessReview", "spec": spec})
    }
}
