//! PodSecurity: enforces, audits and warns according to a namespace's labels.
//!
//! Only pods are rejected. A workload with a violating template gets a warning.

mod baseline;
mod checks;
mod policy;
mod restricted;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kijabi_common::clock;
use serde_json::Value;

use self::checks::{Violation, forbidden_detail, forbidden_reason, name_of, violations};
use self::policy::{Level, LevelVersion, Policy};
use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::base::status::{ApiError, GroupResource};

pub(crate) use policy::Policies;

const VIOLATIONS: &str = "pod-security.kubernetes.io/audit-violations";
/// Subresources that cannot change a pod's spec.
const IGNORED_SUBRESOURCES: [&str; 8] =
    ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];
/// Limits on checking existing pods when a namespace's level is tightened.
const PODS_MAX: usize = 3_000;
const PODS_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) struct PodSecurity {
    policies: Arc<Policies>,
    objects: Arc<dyn Objects>,
}

impl PodSecurity {
    pub(super) fn new(policies: Arc<Policies>, objects: Arc<dyn Objects>) -> Self {
        Self { policies, objects }
    }

    async fn policy(&self, name: &str) -> Result<Policy, ApiError> {
        if let Some(policy) = self.policies.of(name) {
            return Ok(policy);
        }
        let at = ObjectAt { group: "", plural: "namespaces", namespace: "", name };
        let namespace = self.objects.get_live(at).await?;
        let missing = || ApiError::not_found(GroupResource::new("", "namespaces"), name);
        Ok(self.policies.evaluate(&*namespace.ok_or_else(missing)?).0)
    }

    fn exemption(&self, attributes: &Attributes<'_>, pod: &Value) -> Option<&'static str> {
        let exempt = &self.policies.exemptions;
        let class = pod["spec"]["runtimeClassName"].as_str();
        if exempt.namespaces.contains(attributes.namespace) {
            Some("namespace")
        } else if exempt.usernames.contains(&attributes.user.name) {
            Some("user")
        } else {
            exempt.runtime_classes.contains(class?).then_some("runtimeClass")
        }
    }

    /// Evaluates a pod or a pod template.
    async fn check(
        &self,
        attributes: &Attributes<'_>,
        pod: &Value,
        is_pod: bool,
    ) -> Result<(), ApiError> {
        let policy = self.policy(attributes.namespace).await?;
        if policy.is_privileged() || !pod["spec"].is_object() {
            return Ok(());
        }
        if let Some(reason) = self.exemption(attributes, pod) {
            attributes.notes.annotate("pod-security.kubernetes.io/exempt", reason);
            return Ok(());
        }
        let violated = |standard: LevelVersion| -> Option<String> {
            let found = violations(standard, &pod["metadata"], &pod["spec"]);
            let text =
                || format!("violate PodSecurity \"{standard}\": {}", forbidden_detail(&found));
            (!found.is_empty()).then(text)
        };
        let enforced = if is_pod { violated(policy.enforce) } else { None };
        if let Some(text) = violated(policy.audit) {
            attributes.notes.annotate(VIOLATIONS, format!("would {text}"));
        }
        if let Some(text) = enforced {
            let text = text.replacen("violate", "violates", 1);
            return Err(attributes.forbidden(&text));
        }
        if let Some(text) = violated(policy.warn) {
            attributes.notes.add(format!("would {text}"));
        }
        Ok(())
    }

    async fn check_namespace(
        &self,
        attributes: &Attributes<'_>,
        namespace: &Value,
    ) -> Result<(), ApiError> {
        let (new, errors) = self.policies.evaluate(namespace);
        let (old, old_errors) = attributes.old.map(|old| self.policies.evaluate(old)).unzip();
        if !errors.is_empty() && old_errors.is_none_or(|old| old != errors) {
            return Err(ApiError::invalid("", "Namespace", attributes.name, &errors));
        }
        let is_exempt = self.policies.exemptions.namespaces.contains(attributes.name);
        let Some(old) = old.filter(|_| !is_exempt) else { return Ok(()) };
        let relaxed =
            new.enforce.version == old.enforce.version && new.enforce.level <= old.enforce.level;
        if new.enforce != old.enforce && new.enforce.level != Level::Privileged && !relaxed {
            let pods = self.objects.list_in("", "pods", attributes.name).await?;
            for text in warnings(attributes.name, new.enforce, &pods) {
                attributes.notes.add(text);
            }
        }
        Ok(())
    }
}

impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let kind = (attributes.kind.group, attributes.kind.plural);
        let nothing = || -> BoxFuture<'a, _> { Box::pin(std::future::ready(Ok(()))) };
        let Some(object) = object else { return nothing() };
        match (kind, attributes.subresource) {
            (("", "pods"), subresource) if IGNORED_SUBRESOURCES.contains(&subresource) => nothing(),
            (("", "pods"), _) => {
                let is_update = attributes.operation == Operation::Update;
                let old = attributes.old.filter(|_| is_update);
                if old.is_some_and(|old| images(old) == images(object)) {
                    return nothing();
                }
                Box::pin(self.check(attributes, object, true))
            }
            (("", "namespaces"), "") => Box::pin(self.check_namespace(attributes, object)),
            (_, "") => match template(kind, object) {
                Some(template) => Box::pin(self.check(attributes, template, false)),
                None => nothing(),
            },
            _ => nothing(),
        }
    }
}

/// A workload's pod template.
fn template<'a>(kind: (&str, &str), object: &'a Value) -> Option<&'a Value> {
    let template = match kind {
        ("", "podtemplates") => &object["template"],
        ("", "replicationcontrollers")
        | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
        | ("batch", "jobs") => &object["spec"]["template"],
        ("batch", "cronjobs") => &object["spec"]["jobTemplate"]["spec"]["template"],
        _ => return None,
    };
    Some(template).filter(|template| template.is_object())
}

/// The containers and images. Only a change of these makes a pod update significant.
fn images(pod: &Value) -> Vec<(&str, &Value)> {
    let lists = ["initContainers", "containers", "ephemeralContainers"].into_iter();
    let all = lists.filter_map(|list| pod["spec"][list].as_array()).flatten();
    all.map(|container| (name_of(container), &container["image"])).collect()
}

/// Warnings about the existing pods that violate a newly enforced level.
fn warnings(namespace: &str, enforced: LevelVersion, pods: &[Arc<Value>]) -> Vec<String> {
    let start = clock::now();
    let mut by_reason: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    let mut checked = 0;
    for pod in one_of_each_owner_first(pods).into_iter().take(PODS_MAX) {
        if clock::now().duration_since(start) > PODS_TIME_MAX {
            break;
        }
        checked += 1;
        let found: Vec<Violation> = violations(enforced, &pod["metadata"], &pod["spec"]);
        if !found.is_empty() {
            let name = name_of(&pod["metadata"]);
            by_reason.entry(forbidden_reason(&found)).or_default().insert(name);
        }
    }
    let mut all = Vec::new();
    if checked < pods.len() {
        all.push(format!(
            "new PodSecurity enforce level only checked against the first {checked} of {} existing pods",
            pods.len()
        ));
    }
    if !by_reason.is_empty() {
        all.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \
             \"{enforced}\""
        ));
    }
    let mut of_pods: Vec<String> = by_reason
        .into_iter()
        .map(|(reason, names)| {
            let others = match names.len() - 1 {
                0 => String::new(),
                1 => " (and 1 other pod)".to_owned(),
                count => format!(" (and {count} other pods)"),
            };
            format!("{}{others}: {reason}", names.first().unwrap_or(&""))
        })
        .collect();
    of_pods.sort_unstable();
    all.extend(of_pods);
    all
}

/// Pods of one controller are mostly alike, so one of each is checked first.
fn one_of_each_owner_first(pods: &[Arc<Value>]) -> Vec<&Value> {
    let mut owners = BTreeSet::new();
    let mut is_first = |pod: &&Value| {
        let mut all = pod["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        let owner = all.find(|owner| owner["controller"] == true);
        owner.is_none_or(|owner| owners.insert(owner["uid"].to_string()))
    };
    let (mut first, others): (Vec<&Value>, Vec<&Value>) =
        pods.iter().map(|pod| &**pod).partition(|pod| is_first(pod));
    first.extend(others);
    first
}

#[cfg(test)]
mod tests;
