//! The audit policy, which maps a request to its level and omitted stages.

use std::path::Path;

use serde::Deserialize;

use crate::base::configuration::{self, BadConfiguration, bad};
use crate::base::request::RequestInfo;
use crate::base::user::User;

/// How much of a request is logged.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// When something is logged.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

impl Stage {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Policy {
    #[serde(default)]
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<Resources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    paths: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Resources {
    #[serde(default)]
    group: String,
    #[serde(default, rename = "resources")]
    plurals: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

/// The policy's result for one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    pub(super) level: Level,
    pub(super) omitted: Vec<Stage>,
    pub(super) without_managed_fields: bool,
}

impl Policy {
    pub(super) fn read(path: &Path) -> Result<Self, BadConfiguration> {
        let policy: Self = configuration::read(path, "audit.k8s.io", &["v1"], "Policy")?;
        policy.check().map_err(|why| bad(path, &why))?;
        Ok(policy)
    }

    /// Validates the rules, with Kubernetes' messages.
    fn check(&self) -> Result<(), String> {
        if self.rules.is_empty() {
            return Err("loaded illegal policy with 0 rules".into());
        }
        for (index, rule) in self.rules.iter().enumerate() {
            let is_of_resources = !rule.resources.is_empty() || !rule.namespaces.is_empty();
            if is_of_resources && !rule.paths.is_empty() {
                let why = "rules cannot apply to both regular resources and non-resource URLs";
                return Err(format!("rules[{index}].nonResourceURLs: Invalid value: {why}"));
            }
            for path in rule.paths.iter().filter(|path| *path != "*") {
                let why = if !path.starts_with('/') {
                    "non-resource URL rules must begin with a '/' character"
                } else if path[..path.len() - 1].contains('*') {
                    "non-resource URL wildcards '*' must be the final character of the rule"
                } else {
                    continue;
                };
                return Err(format!(
                    "rules[{index}].nonResourceURLs: Invalid value: {path:?}: {why}"
                ));
            }
            for one in &rule.resources {
                if !one.resource_names.is_empty() && one.plurals.is_empty() {
                    let why = "using resourceNames requires at least one resource";
                    return Err(format!(
                        "rules[{index}].resources.resourceNames: Invalid value: {why}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// The result of the first matching rule, or `None` if the request is not audited.
    pub(super) fn scope(&self, info: &RequestInfo, user: &User) -> Option<Scope> {
        self.scope_of(self.rules.iter().find(|rule| rule.matches(info, user))?)
    }

    /// Like `scope`, for a URL that stands for a resource request. A rule for the URL can add an
    /// event, but cannot suppress one.
    pub(super) fn scope_as(
        &self,
        url: &RequestInfo,
        resource: &RequestInfo,
        user: &User,
    ) -> Option<Scope> {
        self.scope(resource, user).or_else(|| {
            let rule = self.rules.iter().find(|rule| rule.matches(url, user));
            self.scope_of(rule.filter(|rule| !rule.paths.is_empty())?)
        })
    }

    fn scope_of(&self, rule: &Rule) -> Option<Scope> {
        if rule.level == Level::None {
            return None;
        }
        Some(Scope {
            level: rule.level,
            omitted: [&self.omit_stages[..], &rule.omit_stages[..]].concat(),
            without_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

/// An empty list matches everything.
fn fits(list: &[String], word: &str) -> bool {
    list.is_empty() || list.iter().any(|one| one == word)
}

impl Rule {
    fn matches(&self, info: &RequestInfo, user: &User) -> bool {
        let is_of_user = fits(&self.users, &user.name)
            && (self.user_groups.is_empty() || self.user_groups.iter().any(|one| user.is_in(one)));
        if !is_of_user || !fits(&self.verbs, info.verb) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            // A read of all resources is logged if a read of any of them is.
            if info.resource == "*" && self.level != Level::None {
                return info.namespace.is_empty() || fits(&self.namespaces, &info.namespace);
            }
            return info.is_resource
                && fits(&self.namespaces, &info.namespace)
                && (self.resources.is_empty() || self.resources.iter().any(|one| one.has(info)));
        }
        let is_path = |path: &String| {
            path == "*"
                || *path == info.path
                || path.strip_suffix('*').is_some_and(|start| info.path.starts_with(start))
        };
        self.paths.is_empty() || (!info.is_resource && self.paths.iter().any(is_path))
    }
}

impl Resources {
    fn has(&self, info: &RequestInfo) -> bool {
        if self.group != "*" && self.group != info.api_group {
            return false;
        }
        let full = info.full_resource();
        let is_one = |resource: &String| {
            resource == "*"
                || *resource == full
                || (!info.subresource.is_empty()
                    && resource.strip_prefix("*/") == Some(info.subresource.as_str()))
                || resource.strip_suffix("/*") == Some(info.resource.as_str())
        };
        self.plurals.is_empty()
            || (fits(&self.resource_names, &info.name) && self.plurals.iter().any(is_one))
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn policy(text: &str) -> Result<Policy, String> {
        let text = format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{text}");
        let policy: Policy =
            configuration::parse(text.as_bytes(), "audit.k8s.io", &["v1"], "Policy")?;
        policy.check().map(|()| policy)
    }

    #[test]
    fn the_first_rule_that_fits_counts() {
        let policy = policy(
            "omitStages: [RequestReceived]\nrules:\n\
             - {level: None, users: ['system:kube-proxy'], verbs: [watch]}\n\
             - {level: Request, resources: [{group: '', resources: [pods]}], namespaces: [g]}\n\
             - {level: Metadata, resources: [{group: '', resources: ['secrets', 'pods/*']}]}\n\
             - {level: None, nonResourceURLs: ['/healthz*']}\n\
             - {level: RequestResponse, omitStages: [Panic], omitManagedFields: true}\n",
        )
        .unwrap();
        let level = |path: &str, user: &str| {
            let info = RequestInfo::parse(&Method::GET, path, None).unwrap();
            policy.scope(&info, &User { name: user.into(), ..User::default() }).map(|one| one.level)
        };
        assert_eq!(level("/api/v1/watch/pods", "system:kube-proxy"), None);
        assert_eq!(level("/api/v1/namespaces/g/pods/p", "ada"), Some(Level::Request));
        assert_eq!(level("/api/v1/namespaces/h/pods/p/log", "ada"), Some(Level::Metadata));
        assert_eq!(level("/healthz/etcd", "ada"), None);
        assert_eq!(level("/version", "ada"), Some(Level::RequestResponse));
        let info = RequestInfo::parse(&Method::GET, "/version", None).unwrap();
        let scope = policy.scope(&info, &User::default()).unwrap();
        assert_eq!(scope.omitted, [Stage::RequestReceived, Stage::Panic]);
    }

    #[test]
    fn wrong_policies_say_why() {
        for (text, why) in [
            ("rules: []", "0 rules"),
            ("rules: [{level: All}]", "unknown variant"),
            ("rules: [{level: None, user: x}]", "unknown field"),
            ("rules: [{level: None, nonResourceURLs: [x]}]", "must begin with a '/'"),
            ("rules: [{level: None, nonResourceURLs: ['/x'], namespaces: [g]}]", "both regular"),
        ] {
            let error = policy(text).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
        let other = configuration::parse::<Policy>(b"kind: Pod", "audit.k8s.io", &["v1"], "Policy");
        assert!(other.is_err());
    }
}
