//! The authorizer chain and its Forbidden messages.
//!
//! A request is authorized before its resource is looked up, so an unauthorized user cannot probe
//! which resources exist.

pub(crate) mod defaults;
mod node;
mod review;
pub(crate) mod rule;
pub(crate) mod view;
mod webhook;

use std::sync::Arc;

use serde_json::{Value, json};

pub(crate) use self::review::review_attributes;
use self::rule::{Rule, RuleQuery};
use self::view::{KINDS, Policy};
use self::webhook::Webhook;
pub use self::webhook::WebhookConfig;
use crate::backend::objects::Objects;
use crate::base::configuration::BadConfiguration;
use crate::base::request::RequestInfo;
use crate::base::status::{ApiError, GroupResource};
use crate::base::user::{MASTERS, User};

// Differs from Kubernetes: there is no ABAC, and no `--authorization-config`.
/// One authorizer of `--authorization-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Allows everything.
    AlwaysAllow,
    /// Allows nothing.
    AlwaysDeny,
    /// Allows a node what its pods need.
    Node,
    /// Roles and their bindings.
    Rbac,
    /// Sends SubjectAccessReviews to a webhook.
    Webhook,
}

/// The `--authorization-*` flags.
#[derive(Clone, Debug)]
pub struct AuthorizationConfig {
    /// In their order; the first that allows or denies decides.
    pub modes: Vec<Mode>,
    /// The settings of [`Mode::Webhook`].
    pub webhook: Option<WebhookConfig>,
}

impl Default for AuthorizationConfig {
    fn default() -> Self {
        Self { modes: vec![Mode::Node, Mode::Rbac], webhook: None }
    }
}

/// Decides what users may do.
#[derive(Clone)]
pub(crate) struct Authorizer {
    objects: Arc<dyn Objects>,
    policy: Arc<Policy>,
    modes: Arc<[Mode]>,
    webhook: Option<Arc<Webhook>>,
}

impl std::fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authorizer")
    }
}

#[derive(Clone)]
enum Decision {
    Allow,
    /// Leaves the decision to the next authorizer. The reason may be empty.
    NoOpinion(String),
    /// Ends the chain.
    Deny(String),
}

impl Authorizer {
    /// The default chain: Node, then RBAC.
    pub(crate) fn new(objects: Arc<dyn Objects>, policy: Arc<Policy>) -> Self {
        Self { objects, policy, modes: AuthorizationConfig::default().modes.into(), webhook: None }
    }

    /// Replaces the chain with the configured one.
    pub(crate) fn with(self, config: &AuthorizationConfig) -> Result<Self, BadConfiguration> {
        let webhook = config.webhook.as_ref().map(Webhook::new).transpose()?.map(Arc::new);
        Ok(Self { modes: config.modes.as_slice().into(), webhook, ..self })
    }

    /// An authorizer with only the bootstrap policy.
    #[cfg(test)]
    pub(crate) fn fixed(objects: Arc<dyn Objects>) -> Self {
        Self::new(objects, Policy::new(0))
    }

    /// 403 if `user` may not do this.
    pub(crate) async fn authorize(&self, user: &User, info: &RequestInfo) -> Result<(), ApiError> {
        match self.decide(user, info.verb, info).await? {
            Decision::Allow => Ok(()),
            Decision::NoOpinion(why) | Decision::Deny(why) => Err(refusal(user, info, &why)),
        }
    }

    /// Whether `user` may do this.
    pub(crate) async fn allows(&self, user: &User, info: &RequestInfo) -> Result<bool, ApiError> {
        Ok(matches!(self.decide(user, info.verb, info).await?, Decision::Allow))
    }

    async fn decide(
        &self,
        user: &User,
        verb: &str,
        info: &RequestInfo,
    ) -> Result<Decision, ApiError> {
        if user.is_in(MASTERS) {
            return Ok(Decision::Allow);
        }
        let attributes = RuleQuery::new(verb, info);
        let (mut reasons, mut failure) = (Vec::new(), None);
        for mode in &*self.modes {
            let decision = match (mode, &self.webhook) {
                // Anonymous requests for `cluster-info` get here even with anonymous authentication
                // off.
                (Mode::AlwaysAllow, _) if user.is_anonymous() && info.is_resource => {
                    Decision::NoOpinion(String::new())
                }
                (Mode::AlwaysAllow, _) => Decision::Allow,
                (Mode::AlwaysDeny, _) => Decision::NoOpinion("Everything is forbidden.".into()),
                (Mode::Node, _) => self.decide_for_node(user, &attributes, info).await?,
                (Mode::Rbac, _) => {
                    // Non-resource paths do not wait, because health checks must work without the
                    // store.
                    if info.is_resource {
                        self.policy.wait_filled().await?;
                    }
                    self.policy
                        .allows(user, &attributes)
                        .map_or_else(Decision::NoOpinion, |()| Decision::Allow)
                }
                (Mode::Webhook, None) => continue,
                (Mode::Webhook, Some(webhook)) => {
                    match Box::pin(webhook.decide(&*self.objects, user, verb, info)).await {
                        Ok(decision) => decision,
                        // A later authorizer may still allow it.
                        Err(why) => {
                            failure = Some(why);
                            continue;
                        }
                    }
                }
            };
            match decision {
                Decision::NoOpinion(why) if why.is_empty() => {}
                Decision::NoOpinion(why) => reasons.push(why),
                decided => return Ok(decided),
            }
        }
        failure.map_or_else(
            || Ok(Decision::NoOpinion(reasons.join("\n"))),
            |why| Err(ApiError::internal(why)),
        )
    }

    async fn decide_for_node(
        &self,
        user: &User,
        attributes: &RuleQuery<'_>,
        info: &RequestInfo,
    ) -> Result<Decision, ApiError> {
        let Some(node) = user.node() else { return Ok(Decision::NoOpinion(String::new())) };
        Ok(match node::is_related(&*self.objects, node, info).await? {
            Some(true) => Decision::Allow,
            Some(false) => Decision::NoOpinion(format!(
                "no relationship found between node '{node}' and this object"
            )),
            None if self.policy.allows_nodes(attributes) => Decision::Allow,
            None => Decision::NoOpinion(String::new()),
        })
    }

    /// The RBAC binding that allows this request, if any.
    pub(crate) fn reason(&self, user: &User, info: &RequestInfo) -> Option<String> {
        let is_by_role = !user.is_in(MASTERS) && self.modes.contains(&Mode::Rbac);
        is_by_role.then(|| self.policy.reason(user, info.verb, info)).flatten()
    }

    /// The `status` of a SubjectAccessReview. `verb` is separate because a review may name any
    /// verb, while `info` holds only those of requests.
    pub(crate) async fn review(
        &self,
        user: &User,
        verb: &str,
        info: &RequestInfo,
    ) -> Result<Value, ApiError> {
        let decision = self.decide(user, verb, info).await?;
        let is_denied = matches!(decision, Decision::Deny(_));
        let (allowed, reason) = match decision {
            Decision::NoOpinion(why) | Decision::Deny(why) => {
                (false, Some(why).filter(|why| !why.is_empty()))
            }
            Decision::Allow if user.is_in(MASTERS) || !self.modes.contains(&Mode::Rbac) => {
                (true, None)
            }
            Decision::Allow => (true, self.policy.reason(user, verb, info)),
        };
        let mut status = json!({"allowed": allowed});
        if is_denied {
            status["denied"] = true.into();
        }
        if let Some(reason) = reason {
            status["reason"] = reason.into();
        }
        Ok(status)
    }

    /// The `status` of a SelfSubjectRulesReview: what `user` may do in a namespace.
    pub(crate) fn rules_status(&self, user: &User, namespace: &str) -> Value {
        let (mut rules, mut errors): (Vec<Rule>, Vec<String>) = Default::default();
        if self.modes.contains(&Mode::Rbac) {
            (rules, errors) = self.policy.rules_of(user, namespace);
        }
        if self.modes.contains(&Mode::AlwaysAllow) {
            rules.extend(Rule::everything());
        }
        let (on_resources, on_paths): (Vec<_>, Vec<_>) =
            rules.iter().partition(|rule| rule.is_about_resources());
        let shown = |rules: Vec<&Rule>| rules.into_iter().map(Rule::to_value).collect::<Value>();
        let is_node = user.node().is_some() && self.modes.contains(&Mode::Node);
        if is_node {
            errors.push("node authorizer does not support user rule resolution".into());
        }
        if self.webhook.is_some() {
            errors.push("webhook authorizer does not support user rule resolution".into());
        }
        let mut status = json!({
            "resourceRules": shown(on_resources),
            "nonResourceRules": shown(on_paths),
            // A node's permissions depend on its pods and cannot be listed.
            "incomplete": is_node || self.webhook.is_some(),
        });
        if !errors.is_empty() {
            status["evaluationError"] = view::aggregate(&errors).into();
        }
        status
    }

    /// Roles and bindings, compiled.
    pub(crate) fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Waits until the policy has everything that was written before this call.
    pub(crate) async fn refresh(&self) -> Result<(), ApiError> {
        for plural in KINDS {
            self.objects.list_live(defaults::GROUP, plural).await?;
        }
        Ok(())
    }
}

/// The 403 for `user` and this request.
pub(crate) fn refusal(user: &User, info: &RequestInfo, why: &str) -> ApiError {
    let reason = if why.is_empty() { String::new() } else { format!(": {why}") };
    let who = &user.name;
    if !info.is_resource {
        let (verb, path) = (info.verb, &info.path);
        let text = format!("User {who:?} cannot {verb} path {path:?}{reason}");
        return ApiError::forbidden(GroupResource::new("", ""), "", &text);
    }
    let (verb, resource, group) = (info.verb, info.full_resource(), &info.api_group);
    let scope = if info.namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {:?}", info.namespace)
    };
    let text = format!(
        "User {who:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}{reason}"
    );
    ApiError::forbidden(GroupResource::new(group, &info.resource), &info.name, &text)
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::backend::objects::fixture::Fixture;

    fn user(name: &str, groups: &[&str]) -> User {
        let groups = groups.iter().map(|g| (*g).to_owned()).collect();
        User { name: name.into(), groups, ..User::default() }
    }

    async fn ask(user: &User, method: Method, target: &str) -> Result<(), ApiError> {
        let pod = json!({"kind": "pods", "metadata": {"namespace": "g", "name": "mine"},
            "spec": {"nodeName": "w1", "serviceAccountName": "app",
                "volumes": [{"secret": {"secretName": "tls"}}, {"projected": {"sources": [
                    {"configMap": {"name": "kube-root-ca.crt"}}]}}],
                "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "env"}}}]}]}});
        let other = json!({"kind": "pods", "metadata": {"namespace": "g", "name": "other"},
            "spec": {"nodeName": "w2", "volumes": [{"secret": {"secretName": "theirs"}}]}});
        let authorizer = Authorizer::fixed(Arc::new(Fixture::new(vec![pod, other])));
        let (path, query) = target.split_once('?').map_or((target, None), |(p, q)| (p, Some(q)));
        let info = RequestInfo::parse(&method, path, query).unwrap();
        authorizer.authorize(user, &info).await
    }

    async fn table(user: &User, rows: &[(&str, &str, bool)]) {
        for (method, target, allowed) in rows {
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let got = ask(user, method.clone(), target).await;
            assert_eq!(got.is_ok(), *allowed, "{} {method} {target}: {got:?}", user.name);
        }
    }

    #[tokio::test]
    async fn refusals_read_as_kubernetes_writes_them() {
        let alice = user("alice", &["system:authenticated"]);
        for (method, target, text) in [
            (
                Method::GET,
                "/api/v1/namespaces/g/pods",
                r#"pods is forbidden: User "alice" cannot list resource "pods" in API group "" in the namespace "g""#,
            ),
            (
                Method::POST,
                "/apis/rbac.authorization.k8s.io/v1/namespaces/g/roles",
                r#"roles.rbac.authorization.k8s.io is forbidden: User "alice" cannot create resource "roles" in API group "rbac.authorization.k8s.io" in the namespace "g""#,
            ),
            (
                Method::GET,
                "/api/v1/nodes/n1",
                r#"nodes "n1" is forbidden: User "alice" cannot get resource "nodes" in API group "" at the cluster scope"#,
            ),
            (
                Method::GET,
                "/api/v1/namespaces/g/pods/p/log",
                r#"pods "p" is forbidden: User "alice" cannot get resource "pods/log" in API group "" in the namespace "g""#,
            ),
            (Method::GET, "/metrics", r#"forbidden: User "alice" cannot get path "/metrics""#),
        ] {
            let error = ask(&alice, method, target).await.unwrap_err();
            assert_eq!((error.code(), error.to_string().as_str()), (403, text));
        }
    }

    #[tokio::test]
    async fn discovery_needs_authentication_but_health_does_not() {
        let all = [("/api", true), ("/apis/apps/v1", true), ("/openapi/v3", true), ("/", false)];
        let alice = user("alice", &["system:authenticated"]);
        for (path, allowed) in all {
            table(&alice, &[("GET", path, allowed)]).await;
            table(&User::anonymous(), &[("GET", path, false)]).await;
        }
        table(&User::anonymous(), &[("GET", "/readyz", true), ("GET", "/version", true)]).await;
        table(&user("root", &["system:masters"]), &[("DELETE", "/api/v1/nodes", true)]).await;
    }

    #[tokio::test]
    async fn components_have_their_roles_and_no_more() {
        table(
            &user("system:kube-scheduler", &[]),
            &[
                ("GET", "/api/v1/pods", true),
                ("GET", "/api/v1/nodes?watch=1", true),
                ("POST", "/api/v1/namespaces/g/pods/p/binding", true),
                ("PATCH", "/api/v1/namespaces/g/pods/p/status", true),
                ("POST", "/apis/events.k8s.io/v1/namespaces/g/events", true),
                (
                    "PUT",
                    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler",
                    true,
                ),
                ("PUT", "/apis/coordination.k8s.io/v1/namespaces/g/leases/other", false),
                ("POST", "/api/v1/namespaces/g/pods", false),
                ("GET", "/api/v1/namespaces/g/secrets/s", false),
            ],
        )
        .await;
        table(
            &user("system:kube-controller-manager", &[]),
            &[
                ("POST", "/api/v1/namespaces/g/pods", false),
                ("GET", "/apis/apps/v1/deployments?watch=1", true),
                ("POST", "/api/v1/namespaces/kube-system/serviceaccounts/a/token", true),
            ],
        )
        .await;
        table(
            &user("system:serviceaccount:kube-system:replicaset-controller", &[]),
            &[
                ("POST", "/api/v1/namespaces/g/pods", true),
                ("GET", "/api/v1/namespaces/g/secrets/s", false),
            ],
        )
        .await;
    }

    #[tokio::test]
    async fn bootstrap_permissions_cover_cluster_info_and_csrs() {
        let info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
        table(
            &User::anonymous(),
            &[
                ("GET", info, true),
                ("PUT", info, false),
                ("GET", "/api/v1/namespaces/kube-public/configmaps", false),
                ("GET", "/api/v1/namespaces/kube-public/configmaps?watch=1", false),
                ("GET", "/api/v1/namespaces/g/configmaps/cluster-info", false),
            ],
        )
        .await;
        let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
        let below = |rest: &str| format!("{requests}/r/{rest}");
        let all = ["system:bootstrappers", "system:authenticated"];
        let other = user("system:bootstrap:abcdef", &all);
        let kubeadm = "system:bootstrappers:kubeadm:default-node-token";
        let joining = user("system:bootstrap:abcdef", &[all[0], all[1], kubeadm]);
        table(&other, &[("POST", requests, false), ("GET", "/api/v1/nodes/w1", false)]).await;
        table(
            &joining,
            &[
                ("POST", requests, true),
                ("GET", &format!("{requests}?watch=1"), true),
                ("POST", &below("nodeclient"), true),
                ("POST", &below("selfnodeclient"), false),
                ("PUT", &below("approval"), false),
                ("PUT", &below("status"), false),
                ("GET", "/api/v1/nodes/w1", true),
                ("GET", "/api/v1/nodes", false),
                ("GET", "/api/v1/namespaces/kube-system/configmaps/kubeadm-config", true),
                ("GET", "/api/v1/namespaces/kube-system/configmaps/other", false),
                ("GET", "/api/v1/namespaces/g/configmaps/kubeadm-config", false),
                ("GET", "/api/v1/namespaces/kube-system/secrets/bootstrap-token-abcdef", false),
            ],
        )
        .await;
        table(
            &user("system:node:w1", &["system:nodes", "system:authenticated"]),
            &[
                ("POST", requests, true),
                ("POST", &below("selfnodeclient"), true),
                ("POST", &below("nodeclient"), false),
                ("PUT", &below("approval"), false),
            ],
        )
        .await;
    }

    #[tokio::test]
    async fn a_node_sees_itself_its_pods_and_what_they_use() {
        table(
            &user("system:node:w1", &["system:nodes", "system:authenticated"]),
            &[
                ("GET", "/api/v1/nodes/w1", true),
                ("GET", "/api/v1/nodes/w2", true),
                ("GET", "/api/v1/nodes?watch=1&fieldSelector=metadata.name%3Dw1", true),
                ("GET", "/api/v1/nodes", true),
                ("PATCH", "/api/v1/nodes/w1/status", true),
                ("GET", "/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3Dw1", true),
                ("GET", "/api/v1/pods?fieldSelector=spec.nodeName%3Dw2", true),
                ("GET", "/api/v1/pods", true),
                ("GET", "/api/v1/namespaces/g/pods/mine", true),
                ("GET", "/api/v1/namespaces/g/pods/other", false),
                ("GET", "/api/v1/namespaces/g/secrets/tls", true),
                ("GET", "/api/v1/namespaces/g/secrets/env", true),
                ("GET", "/api/v1/namespaces/g/secrets/theirs", false),
                ("GET", "/api/v1/namespaces/g/secrets", false),
                // A name alone says nothing: other namespaces have secrets of that name too.
                ("GET", "/api/v1/secrets?fieldSelector=metadata.name%3Dtls", false),
                ("GET", "/api/v1/watch/secrets/tls", false),
                ("PUT", "/api/v1/namespaces/g/secrets/tls", false),
                ("GET", "/api/v1/namespaces/g/configmaps/kube-root-ca.crt", true),
                ("POST", "/api/v1/namespaces/g/serviceaccounts/app/token", true),
                ("POST", "/api/v1/namespaces/g/serviceaccounts/default/token", false),
                ("PUT", "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/w1", true),
                ("PUT", "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/w2", false),
                ("DELETE", "/api/v1/nodes/w1", false),
            ],
        )
        .await;
    }
}
