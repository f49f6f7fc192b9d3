//! Matches requests against FlowSchemas and computes their flows.

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::base::request::RequestInfo;
use crate::base::user::User;

/// A FlowSchema.
#[derive(Debug, PartialEq)]
pub(super) struct Schema {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) level: String,
    pub(super) precedence: i64,
    distinguisher: Distinguisher,
    rules: Vec<Rule>,
}

/// `distinguisherMethod`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distinguisher {
    Nothing,
    User,
    Namespace,
}

#[derive(Debug, PartialEq)]
struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    paths: Vec<PathRule>,
}

#[derive(Debug, PartialEq)]
enum Subject {
    User(String),
    Group(String),
    Account { namespace: String, name: String },
}

#[derive(Debug, PartialEq)]
struct ResourceRule {
    verbs: ValueSet,
    groups: ValueSet,
    resources: ValueSet,
    namespaces: ValueSet,
    is_for_cluster: bool,
}

#[derive(Debug, PartialEq)]
struct PathRule {
    verbs: ValueSet,
    paths: Vec<String>,
}

/// A list of values, or the wildcard `*`.
#[derive(Debug, PartialEq)]
struct ValueSet(Vec<String>);

fn texts(value: &Value) -> Vec<String> {
    let all = value.as_array().into_iter().flatten();
    all.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn each<T>(list: &Value, of: impl Fn(&Value) -> T) -> Vec<T> {
    list.as_array().into_iter().flatten().map(of).collect()
}

impl ValueSet {
    fn of(value: &Value) -> Self {
        Self(texts(value))
    }

    fn contains(&self, word: &str) -> bool {
        matches!(self.0.as_slice(), [all] if all == "*") || self.0.iter().any(|one| one == word)
    }
}

impl Schema {
    pub(super) fn of(object: &Value) -> Self {
        let (metadata, spec) = (&object["metadata"], &object["spec"]);
        let distinguisher = match spec["distinguisherMethod"]["type"].as_str() {
            Some("ByUser") => Distinguisher::User,
            Some("ByNamespace") => Distinguisher::Namespace,
            _ => Distinguisher::Nothing,
        };
        Self {
            name: text(&metadata["name"]),
            uid: text(&metadata["uid"]),
            level: text(&spec["priorityLevelConfiguration"]["name"]),
            precedence: spec["matchingPrecedence"].as_i64().unwrap_or(i64::MAX),
            distinguisher,
            rules: each(&spec["rules"], Rule::of),
        }
    }

    pub(super) fn matches(&self, info: &RequestInfo, user: &User) -> bool {
        self.rules.iter().any(|rule| rule.matches(info, user))
    }

    /// The hash of the request's flow.
    pub(super) fn flow(&self, info: &RequestInfo, user: &User) -> u64 {
        let distinguisher = match self.distinguisher {
            Distinguisher::Nothing => "",
            Distinguisher::User => &user.name,
            Distinguisher::Namespace => &info.namespace,
        };
        let hash = Sha256::new().chain_update(&self.name).chain_update([0]);
        let hash = hash.chain_update(distinguisher).finalize();
        hash.iter().take(8).rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }
}

impl Rule {
    fn of(rule: &Value) -> Self {
        let resource = |rule: &Value| ResourceRule {
            verbs: ValueSet::of(&rule["verbs"]),
            groups: ValueSet::of(&rule["apiGroups"]),
            resources: ValueSet::of(&rule["resources"]),
            namespaces: ValueSet::of(&rule["namespaces"]),
            is_for_cluster: rule["clusterScope"] == true,
        };
        let path = |rule: &Value| PathRule {
            verbs: ValueSet::of(&rule["verbs"]),
            paths: texts(&rule["nonResourceURLs"]),
        };
        let subject = |subject: &Value| match subject["kind"].as_str() {
            Some("User") => Subject::User(text(&subject["user"]["name"])),
            Some("Group") => Subject::Group(text(&subject["group"]["name"])),
            _ => Subject::Account {
                namespace: text(&subject["serviceAccount"]["namespace"]),
                name: text(&subject["serviceAccount"]["name"]),
            },
        };
        Self {
            subjects: each(&rule["subjects"], subject),
            resources: each(&rule["resourceRules"], resource),
            paths: each(&rule["nonResourceRules"], path),
        }
    }

    fn matches(&self, info: &RequestInfo, user: &User) -> bool {
        if !self.subjects.iter().any(|subject| subject.is(user)) {
            return false;
        }
        if info.is_resource {
            return self.resources.iter().any(|rule| rule.matches(info));
        }
        self.paths.iter().any(|rule| rule.matches(info))
    }
}

impl Subject {
    fn is(&self, user: &User) -> bool {
        match self {
            Self::User(name) => name == "*" || *name == user.name,
            Self::Group(name) => name == "*" || user.is_in(name),
            Self::Account { namespace, name } => {
                user.service_account().is_some_and(|(its_namespace, its_name)| {
                    its_namespace == namespace && (name == "*" || its_name == name)
                })
            }
        }
    }
}

impl ResourceRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        self.verbs.contains(info.verb)
            && self.resources.contains(&info.full_resource())
            && self.groups.contains(&info.api_group)
            && match info.namespace.as_str() {
                "" => self.is_for_cluster,
                namespace => self.namespaces.contains(namespace),
            }
    }
}

impl PathRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        let fits = |path: &String| {
            let prefix = path.strip_suffix('*').unwrap_or(path);
            path == "*"
                || *path == info.path
                || info.path.strip_prefix(prefix).is_some_and(|rest| {
                    // Match only at a segment boundary.
                    prefix.ends_with('/') || rest.starts_with('/')
                })
        };
        self.verbs.contains(info.verb) && self.paths.iter().any(fits)
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use kijabi_kinds::kinds::flowcontrol::defaults;

    use super::*;

    /// The schema of a request, by name.
    fn schema_of(method: Method, path: &str, user: &str, groups: &[&str]) -> String {
        let all = [defaults::mandatory_schemas(), defaults::suggested_schemas()].concat();
        let mut all: Vec<Schema> = all.iter().map(Schema::of).collect();
        all.sort_by_key(|one| one.precedence);
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        let user = User { name: user.into(), groups, ..User::default() };
        let info = RequestInfo::parse(&method, path, None).unwrap();
        all.into_iter().find(|one| one.matches(&info, &user)).unwrap().name
    }

    #[test]
    fn requests_have_the_schemas_of_kubernetes() {
        let known = "system:authenticated";
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/w1";
        let (node, nodes) = ("system:node:w1", ["system:nodes", known]);
        let account = "system:serviceaccount:kube-system:x";
        for (method, path, user, groups, wanted) in [
            (Method::GET, "/api/v1/pods", "root", &["system:masters", known][..], "exempt"),
            (Method::GET, "/livez/etcd", "system:anonymous", &["system:unauthenticated"], "probes"),
            (Method::PUT, lease, node, &nodes, "system-node-high"),
            (Method::GET, "/api/v1/namespaces/g/secrets/s", node, &nodes, "system-nodes"),
            (Method::PUT, lease, "system:kube-scheduler", &[known], "system-leader-election"),
            (Method::GET, "/api/v1/pods", "system:kube-scheduler", &[known], "kube-scheduler"),
            (Method::GET, "/api/v1/pods", account, &[known], "kube-system-service-accounts"),
            (
                Method::GET,
                "/version",
                "system:serviceaccount:g:x",
                &["system:serviceaccounts", known],
                "service-accounts",
            ),
            (Method::GET, "/api/v1/pods", "ada", &[known], "global-default"),
        ] {
            assert_eq!(schema_of(method, path, user, groups), wanted, "{path} {user}");
        }
    }
}
