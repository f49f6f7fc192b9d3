//! RBAC policy rules: matching requests, and checking whether some rules cover others.
//!
//! A rule for a resource does not cover its subresources.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::base::limits::ESCALATION_RIGHTS_MAX;
use crate::base::request::RequestInfo;

type Texts = Vec<Box<str>>;

/// A parsed `PolicyRule`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rule {
    groups: Texts,
    resources: Texts,
    urls: Texts,
    names: Texts,
    verbs: Texts,
}

/// The request attributes that rules match.
#[derive(Debug)]
pub(super) struct RuleQuery<'a> {
    verb: &'a str,
    info: &'a RequestInfo,
    /// The resource with its subresource.
    resource: String,
}

/// One verb on one resource, object or URL.
#[derive(Clone, Copy, Debug)]
struct Permission<'a> {
    group: &'a str,
    resource: &'a str,
    url: &'a str,
    name: Option<&'a str>,
    verb: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the rules give more than {ESCALATION_RIGHTS_MAX} rights, too many to be compared")]
pub(crate) struct TooManyPermissions;

impl<'a> RuleQuery<'a> {
    pub(super) fn new(verb: &'a str, info: &'a RequestInfo) -> Self {
        Self { verb, info, resource: info.full_resource() }
    }

    pub(super) fn namespace(&self) -> &'a str {
        &self.info.namespace
    }
}

fn has(list: &[Box<str>], what: &str) -> bool {
    list.iter().any(|one| &**one == "*" || **one == *what)
}

fn covers_resource(list: &[Box<str>], what: &str) -> bool {
    let of_all = |one: &str| match (one.strip_prefix("*/"), what.split_once('/')) {
        (Some(wanted), Some((_, subresource))) => wanted == subresource,
        _ => false,
    };
    has(list, what) || list.iter().any(|one| of_all(one))
}

fn covers_url(list: &[Box<str>], what: &str) -> bool {
    list.iter().any(|one| {
        **one == *what || (one.ends_with('*') && what.starts_with(one.trim_end_matches('*')))
    })
}

impl Rule {
    /// The rules of a role.
    pub(crate) fn all_of(role: &Value) -> Vec<Self> {
        role["rules"].as_array().into_iter().flatten().map(Self::of).collect()
    }

    pub(crate) fn of(rule: &Value) -> Self {
        let texts = |field: &str| -> Texts {
            let all = rule[field].as_array().into_iter().flatten();
            all.filter_map(|one| one.as_str().map(Into::into)).collect()
        };
        Self {
            groups: texts("apiGroups"),
            resources: texts("resources"),
            urls: texts("nonResourceURLs"),
            names: texts("resourceNames"),
            verbs: texts("verbs"),
        }
    }

    /// Full access to all resources and URLs.
    pub(crate) fn everything() -> [Self; 2] {
        let all = || vec!["*".into()];
        [
            Self { groups: all(), resources: all(), verbs: all(), ..Self::default() },
            Self { urls: all(), verbs: all(), ..Self::default() },
        ]
    }

    /// The rule as a JSON `PolicyRule`.
    pub(crate) fn to_value(&self) -> Value {
        let mut shown = json!({"verbs": self.verbs});
        for (field, texts) in [
            ("apiGroups", &self.groups),
            ("resources", &self.resources),
            ("resourceNames", &self.names),
            ("nonResourceURLs", &self.urls),
        ] {
            if !texts.is_empty() {
                shown[field] = json!(texts);
            }
        }
        shown
    }

    /// Whether the rule lists this very object, and allows changing it.
    pub(crate) fn writes_by_name(&self, group: &str, resource: &str, name: &str) -> bool {
        self.names.iter().any(|one| **one == *name)
            && has(&self.groups, group)
            && has(&self.resources, resource)
            && (has(&self.verbs, "update") || has(&self.verbs, "patch"))
    }

    pub(super) fn is_about_resources(&self) -> bool {
        !self.resources.is_empty()
    }

    pub(super) fn allows(&self, attributes: &RuleQuery<'_>) -> bool {
        if !has(&self.verbs, attributes.verb) {
            return false;
        }
        if !attributes.info.is_resource {
            return covers_url(&self.urls, &attributes.info.path);
        }
        has(&self.groups, &attributes.info.api_group)
            && covers_resource(&self.resources, &attributes.resource)
            && (self.names.is_empty()
                || self.names.iter().any(|one| **one == *attributes.info.name))
    }

    fn covers(&self, permission: &Permission<'_>) -> bool {
        if !has(&self.verbs, permission.verb) {
            return false;
        }
        if !permission.url.is_empty() {
            return self.names.is_empty() && covers_url(&self.urls, permission.url);
        }
        let named = |name: &str| self.names.iter().any(|one| **one == *name);
        has(&self.groups, permission.group)
            && covers_resource(&self.resources, permission.resource)
            && (self.names.is_empty() || permission.name.is_some_and(named))
    }

    fn count(&self) -> usize {
        let names = self.names.len().max(1);
        let on_resources = self.groups.len().saturating_mul(self.resources.len());
        let things = on_resources.saturating_mul(names).saturating_add(self.urls.len());
        things.saturating_mul(self.verbs.len())
    }

    /// Expands the rule into individual permissions.
    fn permissions(&self) -> Vec<Permission<'_>> {
        let mut all = Vec::new();
        let names: Vec<Option<&str>> = match self.names.as_slice() {
            [] => vec![None],
            names => names.iter().map(|one| Some(&**one)).collect(),
        };
        for group in &self.groups {
            for resource in &self.resources {
                for verb in &self.verbs {
                    let named = |&name| Permission { group, resource, url: "", name, verb };
                    all.extend(names.iter().map(named));
                }
            }
        }
        for url in &self.urls {
            for verb in &self.verbs {
                all.push(Permission { group: "", resource: "", url, name: None, verb });
            }
        }
        all
    }

    /// Formats the rule as escalation errors do.
    fn shown(&self) -> String {
        let fields = [
            ("APIGroups", &self.groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.urls),
            ("ResourceNames", &self.names),
            ("Verbs", &self.verbs),
        ];
        let shown = fields.into_iter().filter(|(_, texts)| !texts.is_empty());
        let shown: Vec<String> =
            shown.map(|(name, texts)| format!("{name}:{}", quoted(texts))).collect();
        format!("{{{}}}", shown.join(", "))
    }
}

/// A list as Go's `%q` prints it.
pub(crate) fn quoted<T: AsRef<str>>(texts: &[T]) -> String {
    let all: Vec<String> = texts.iter().map(|one| format!("{:?}", one.as_ref())).collect();
    format!("[{}]", all.join(" "))
}

/// The permissions of `wanted` that `held` does not cover, with the verbs for one target merged.
pub(crate) fn missing(held: &[Rule], wanted: &[Rule]) -> Result<Vec<Rule>, TooManyPermissions> {
    let count = wanted.iter().map(Rule::count).fold(0, usize::saturating_add);
    if count > ESCALATION_RIGHTS_MAX {
        return Err(TooManyPermissions);
    }
    let mut on_resources: BTreeMap<_, Texts> = BTreeMap::new();
    let mut lacking = Vec::new();
    let permissions = wanted.iter().flat_map(Rule::permissions);
    for permission in
        permissions.filter(|permission| !held.iter().any(|rule| rule.covers(permission)))
    {
        if permission.url.is_empty() {
            let key = (permission.group, permission.resource, permission.name);
            on_resources.entry(key).or_default().push(permission.verb.into());
        } else {
            let (urls, verbs) = (vec![permission.url.into()], vec![permission.verb.into()]);
            lacking.push(Rule { urls, verbs, ..Rule::default() });
        }
    }
    lacking.extend(on_resources.into_iter().map(|((group, resource, name), verbs)| Rule {
        groups: vec![group.into()],
        resources: vec![resource.into()],
        names: name.map(Into::into).into_iter().collect(),
        verbs,
        ..Rule::default()
    }));
    Ok(lacking)
}

/// The distinct rules, sorted, one per line.
pub(crate) fn listed(rules: &[Rule]) -> String {
    let all: BTreeSet<String> = rules.iter().map(Rule::shown).collect();
    all.into_iter().collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn rule(verbs: &[&str], groups: &[&str], resources: &[&str], names: &[&str]) -> Rule {
        Rule::of(&json!({"verbs": verbs, "apiGroups": groups, "resources": resources,
            "resourceNames": names}))
    }

    fn allows(rule: &Rule, method: Method, path: &str) -> bool {
        let info = RequestInfo::parse(&method, path, None).unwrap();
        rule.allows(&RuleQuery::new(info.verb, &info))
    }

    #[test]
    fn subresources_names_and_stars_match_as_in_kubernetes() {
        let pods = "/api/v1/namespaces/g/pods";
        for (resources, names, path, allowed) in [
            (&["pods"][..], &[][..], "p", true),
            (&["pods"], &[], "p/log", false),
            (&["pods/log"], &[], "p/log", true),
            (&["*/log"], &[], "p/log", true),
            (&["*/log"], &[], "p/status", false),
            (&["*/log"], &[], "p", false),
            (&["pods/*"], &[], "p/log", false),
            (&["*"], &[], "p/log", true),
            (&["pods"], &["p"], "p", true),
            (&["pods"], &["q"], "p", false),
        ] {
            let one = rule(&["get"], &[""], resources, names);
            let path = format!("{pods}/{path}");
            assert_eq!(allows(&one, Method::GET, &path), allowed, "{one:?} {path}");
        }
        assert!(!allows(&rule(&["get"], &["apps"], &["*"], &[]), Method::GET, pods));
        assert!(!allows(&rule(&["list"], &[""], &["pods"], &["p"]), Method::GET, pods));
    }

    #[test]
    fn urls_match_whole_or_by_their_beginning() {
        let urls = Rule::of(&json!({"verbs": ["get"], "nonResourceURLs": ["/healthz", "/apis/*"]}));
        for (path, allowed) in
            [("/healthz", true), ("/healthz/etcd", false), ("/apis/apps", true), ("/apis", false)]
        {
            assert_eq!(allows(&urls, Method::GET, path), allowed, "{path}");
        }
        assert!(!allows(&urls, Method::GET, "/api/v1/pods"));
    }

    #[test]
    fn missing_permissions_are_listed_one_per_line() {
        let held = [rule(&["get", "list"], &[""], &["pods", "*/status"], &[])];
        let wanted = [
            rule(&["get", "list", "watch", "delete"], &[""], &["pods", "pods/status"], &["p"]),
            Rule::of(&json!({"verbs": ["get"], "nonResourceURLs": ["/metrics"]})),
        ];
        assert_eq!(
            listed(&missing(&held, &wanted).unwrap()),
            "{APIGroups:[\"\"], Resources:[\"pods\"], ResourceNames:[\"p\"], Verbs:[\"watch\" \"delete\"]}\n\
             {APIGroups:[\"\"], Resources:[\"pods/status\"], ResourceNames:[\"p\"], Verbs:[\"watch\" \"delete\"]}\n\
             {NonResourceURLs:[\"/metrics\"], Verbs:[\"get\"]}"
        );
        assert_eq!(missing(&Rule::everything(), &wanted), Ok(Vec::new()));
        // A permission on one name does not cover the resource.
        let one = [rule(&["get"], &[""], &["pods"], &["p"])];
        assert_eq!(missing(&one, &[rule(&["get"], &[""], &["pods"], &[])]).unwrap().len(), 1);
    }

    #[test]
    fn a_rule_that_multiplies_is_refused_at_once() {
        let many: Vec<String> = (0..10_000).map(|n| format!("r{n}")).collect();
        let rule = Rule::of(&json!({"verbs": many, "apiGroups": many, "resources": many}));
        assert_eq!(missing(&[], &[rule]), Err(TooManyPermissions));
    }
}
