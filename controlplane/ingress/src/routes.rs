//! The routing table, which merges the rules of all Ingresses and resolves conflicts.
//!
//! A host belongs to the namespace that named it first. Its requests go to no other namespace unless
//! the owner or the administrator shares it. For equal paths the older Ingress wins.
// Differs from Kubernetes: the built-in ingress controller knows no backends but services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::annotations::{SHARE_WITH, is_shared_with};
use crate::claims::{Claim, Claims, wildcard};
use crate::class::ClassSettings;
use crate::failure::Problem;
use crate::path::Path;
use crate::site::{Compiled, Kind, Pattern, Rule, Site};

#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// By lower-case host. `*.example.org` matches one label, and the empty key any host.
    hosts: BTreeMap<String, Paths>,
    owners: BTreeMap<String, Owner>,
    fallback: Option<Arc<Rule>>,
    /// The rules for `/` of the hosts with `ssl-passthrough`.
    passed: BTreeMap<String, Arc<Rule>>,
    pub(crate) class: Arc<ClassSettings>,
    pub(crate) problems: Vec<Problem>,
}

#[derive(Debug)]
struct Owner {
    namespace: String,
    shared_with: Vec<String>,
}

#[derive(Debug, Default)]
struct Paths {
    /// In the order in which they are tried.
    rules: Vec<Arc<Rule>>,
    taken: BTreeSet<(Kind, Vec<u8>)>,
    fallback: Option<Arc<Rule>>,
    /// Answers in place of all rules: its Ingress has an unsupported rule for the whole host.
    closed_by: Option<Arc<Rule>>,
    has_regex: bool,
    has_guard: bool,
}

/// The rule that matches a request.
#[derive(Debug)]
pub(crate) struct Found<'a> {
    pub(crate) rule: &'a Rule,
    /// The Ingresses whose access rules apply: the rule's, and those of other readings of the path.
    pub(crate) guards: Vec<&'a Arc<Site>>,
}

impl Owner {
    fn admits(&self, namespace: &str) -> bool {
        self.namespace == namespace
            || self.shared_with.iter().any(|list| is_shared_with(list, namespace))
    }
}

impl Routes {
    /// `all` is ordered from the oldest.
    pub(crate) fn new(all: &[Arc<Compiled>], claims: &Claims, class: Arc<ClassSettings>) -> Self {
        let mut routes = Self { owners: owners(all, claims, &class), class, ..Self::default() };
        for compiled in all {
            routes.add(compiled);
        }
        for paths in routes.hosts.values_mut() {
            paths.rules.sort_by(|one, other| other.pattern.rank().cmp(&one.pattern.rank()));
        }
        routes
    }

    fn add(&mut self, compiled: &Compiled) {
        let site = &compiled.site;
        let (mut foreign, mut taken) = (Vec::new(), Vec::new());
        for (host, rules) in &compiled.hosts {
            if !self.admits(host, &site.key.namespace) {
                foreign.push(host.as_str());
                continue;
            }
            let paths = self.hosts.entry(host.clone()).or_default();
            for rule in rules {
                if !paths.add(rule) {
                    taken.push(format!("{host}{}", rule.pattern.text));
                } else if site.settings.is_passthrough
                    && !site.is_refused()
                    && rule.pattern.text == "/"
                {
                    self.passed.entry(host.clone()).or_insert_with(|| rule.clone());
                }
            }
            if paths.fallback.is_none() {
                paths.fallback.clone_from(&compiled.fallback);
            }
            if site.settings.refuses_hosts && !host.is_empty() {
                let rule = Rule {
                    pattern: Pattern::default(),
                    target: None,
                    site: site.clone(),
                    outcomes: Default::default(),
                };
                paths.closed_by.get_or_insert(Arc::new(rule));
            }
            paths.has_guard |= site.is_guarded();
        }
        if self.fallback.is_none() {
            self.fallback.clone_from(&compiled.fallback);
        }
        if !foreign.is_empty() {
            let message = format!(
                "Not served for hosts that belong to another namespace. Its Ingress, or the \
                 IngressClass kijabi, can share them with the annotation {SHARE_WITH}: {}",
                foreign.join(", ")
            );
            self.problems.push(Problem::new(&site.key, "HostTaken", message));
        }
        if !taken.is_empty() {
            let message = format!("An earlier rule has these paths: {}", taken.join(", "));
            self.problems.push(Problem::new(&site.key, "PathTaken", message));
        }
    }

    /// Whether a namespace may have rules and certificates for a host.
    pub(crate) fn admits(&self, host: &str, namespace: &str) -> bool {
        self.owner(host).is_none_or(|owner| owner.admits(namespace))
    }

    pub(crate) fn has_owner(&self, host: &str) -> bool {
        self.owner(host).is_some()
    }

    /// The owner of a host that a rule names without a wildcard.
    pub(crate) fn namespace_of(&self, host: &str) -> Option<&str> {
        let owner = self.owners.get(host).filter(|_| self.hosts.contains_key(host));
        owner.map(|it| it.namespace.as_str())
    }

    /// Whether a rule is for the most specific name that covers the host.
    pub(crate) fn is_nearest(&self, host: &str, rule: &Rule) -> bool {
        let named = self.hosts.get(host).or_else(|| self.hosts.get(&wildcard(host)?));
        let paths = named.or_else(|| self.hosts.get(""));
        paths.is_some_and(|paths| paths.rules.iter().any(|it| std::ptr::eq(Arc::as_ptr(it), rule)))
    }

    pub(crate) fn passes_any_host(&self) -> bool {
        !self.passed.is_empty()
    }

    /// The rule that gets a host's TLS connections, with the guards of all its paths.
    pub(crate) fn passthrough(&self, host: &str) -> Option<Found<'_>> {
        let (rule, paths) = (self.passed.get(host)?, self.hosts.get(host)?);
        let sites = paths.rules.iter().chain(&paths.closed_by).map(|it| &it.site);
        Some(Found { rule, guards: sites.filter(|it| it.is_guarded()).collect() })
    }

    fn owner(&self, host: &str) -> Option<&Owner> {
        self.owners.get(host).or_else(|| self.owners.get(&wildcard(host)?))
    }

    /// `host` is in lower case and has no port.
    pub(crate) fn find(&self, host: &str, path: &Path<'_>) -> Option<Found<'_>> {
        let wildcard = wildcard(host);
        let names = [Some(host), wildcard.as_deref(), Some("")];
        let known: Vec<&Paths> =
            names.into_iter().flatten().filter_map(|name| self.hosts.get(name)).collect();
        let owner = self.owner(host);
        let is_admitted =
            |rule: &Rule| owner.is_none_or(|owner| owner.admits(&rule.site.key.namespace));
        let find = |path: &[u8], loosely: bool| {
            let by_path = known.iter().copied().flat_map(|paths| {
                let matching = paths.rules.iter().filter(move |rule| {
                    rule.pattern.matches(path, paths.has_regex, loosely && rule.site.is_guarded())
                });
                paths.closed_by.iter().chain(matching)
            });
            let fallbacks = known.iter().copied().filter_map(|paths| paths.fallback.as_ref());
            let all = by_path.chain(fallbacks).chain(&self.fallback);
            all.map(Arc::as_ref).find(|rule| is_admitted(rule))
        };
        let rule = find(&path.normal, false)?;
        let mut guards = vec![&rule.site];
        let has_guard = known.iter().any(|paths| paths.has_guard)
            || self.fallback.as_ref().is_some_and(|rule| rule.site.is_guarded());
        if has_guard {
            // A rewritten path is sent in its normalised form.
            let sent = (!rule.pattern.rewrites).then_some(path.sent.as_bytes());
            let readings =
                [path.normal.as_slice(), path.lenient.as_slice()].into_iter().chain(sent);
            for other in readings.filter_map(|reading| find(reading, true)) {
                if !guards.iter().any(|site| Arc::ptr_eq(site, &other.site)) {
                    guards.push(&other.site);
                }
            }
        }
        guards.retain(|site| site.is_guarded());
        Some(Found { rule, guards })
    }
}

impl Paths {
    /// False if there is a rule for that path already.
    fn add(&mut self, rule: &Arc<Rule>) -> bool {
        let Pattern { kind, literal, text, .. } = &rule.pattern;
        let place = match kind {
            Kind::Exact => (Kind::Exact, literal.clone()),
            Kind::Prefix | Kind::Specific => (Kind::Prefix, literal.clone()),
            Kind::Regex | Kind::Broken => (Kind::Regex, text.as_bytes().to_vec()),
        };
        let is_new = self.taken.insert(place);
        if is_new {
            self.has_regex |= *kind == Kind::Regex;
            self.rules.push(rule.clone());
        }
        is_new
    }
}

fn owners(
    all: &[Arc<Compiled>],
    claims: &Claims,
    class: &ClassSettings,
) -> BTreeMap<String, Owner> {
    let mut lists = BTreeMap::<(&str, &str), Vec<String>>::new();
    for compiled in all {
        let Some(list) = compiled.shared_with() else { continue };
        for host in compiled.hosts.keys() {
            lists.entry((host, &compiled.site.key.namespace)).or_default().push(list.clone());
        }
    }
    let owner = |host: &str, namespace: &str| Owner {
        namespace: namespace.to_owned(),
        shared_with: lists.get(&(host, namespace)).cloned().unwrap_or_default(),
    };
    let owner_of = |host: &str| {
        let order = claims.on(host);
        let named = order.iter().find(|it| matches!(it, Claim::Rule(_)))?.namespace();
        // An earlier wildcard keeps the hosts that it covers, unless its own Ingress gives them away.
        let wide = match order.first()? {
            Claim::Wildcard(namespace) => Some(owner(&wildcard(host)?, namespace)),
            Claim::Rule(_) => None,
        };
        let mut owner = wide.filter(|it| !it.admits(named)).unwrap_or_else(|| owner(host, named));
        owner.shared_with.extend(class.shared_with.clone());
        Some(owner)
    };
    claims.hosts().filter_map(|host| Some((host.clone(), owner_of(host)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{compiled, routes_of};
    use serde_json::{Value, json};

    fn backend(name: &str) -> Value {
        json!({"service": {"name": name, "port": {"number": 80}}})
    }

    fn ingress(namespace: &str, annotations: Value, spec: Value) -> Arc<Compiled> {
        let metadata = json!({"name": "i", "namespace": namespace, "annotations": annotations});
        compiled(json!({"metadata": metadata, "spec": spec}), &kijabi_client::Cache::new(&[]))
    }

    /// An Ingress with one path, whose Service is named as its namespace.
    fn one(namespace: &str, annotations: Value, host: &str, path: &str) -> Arc<Compiled> {
        let rules = [rule(host, &[("ImplementationSpecific", path, namespace)])];
        ingress(namespace, annotations, json!({"rules": rules}))
    }

    fn rule(host: &str, paths: &[(&str, &str, &str)]) -> Value {
        let paths: Vec<Value> = paths
            .iter()
            .map(|(kind, path, to)| json!({"pathType": kind, "path": path, "backend": backend(to)}))
            .collect();
        let mut rule = json!({"http": {"paths": paths}});
        if !host.is_empty() {
            rule["host"] = host.into();
        }
        rule
    }

    fn found<'a>(routes: &'a Routes, host: &str, path: &str) -> &'a str {
        let found = routes.find(host, &Path::parse(path).unwrap());
        found.and_then(|it| it.rule.target.as_ref()).map_or("-", |it| it.service.name.as_str())
    }

    #[test]
    fn paths_match_as_the_api_says() {
        for (kind, path, asked, matches) in [
            ("Prefix", "/", "/any/where", true),
            ("Prefix", "/foo", "/foo", true),
            ("Prefix", "/foo", "/foo/", true),
            ("Prefix", "/foo/", "/foo", true),
            ("Prefix", "/aaa/bb", "/aaa/bbb", false),
            ("Prefix", "/aaa/bbb", "/aaa/bbb/ccc", true),
            ("Prefix", "/aaa/bbb", "/aaa", false),
            ("Prefix", "/foo", "/Foo", false),
            ("Exact", "/foo", "/foo", true),
            ("Exact", "/foo", "/foo/", false),
            ("Exact", "/foo/", "/foo", false),
            ("ImplementationSpecific", "/foo", "/foo/bar", true),
            ("ImplementationSpecific", "", "/", true),
        ] {
            let routes = json!({"rules": [rule("", &[(kind, path, "web")])]});
            let routes = routes_of(&[ingress("a", json!({}), routes)]);
            let wanted = if matches { "web" } else { "-" };
            assert_eq!(found(&routes, "x", asked), wanted, "{kind} {path} {asked}");
        }
    }

    #[test]
    fn the_nearest_rule_wins() {
        let first = json!({"defaultBackend": backend("else"), "rules": [
            rule("example.org", &[("Prefix", "/", "root"), ("Prefix", "/a", "a"),
                ("Prefix", "/a/b", "ab"), ("Exact", "/a/b", "exact")]),
            rule("*.example.org", &[("Prefix", "/only", "wild")])]});
        let second = json!({"rules": [
            rule("example.org", &[("Prefix", "/a", "late"), ("Prefix", "/more", "more")]),
            rule("", &[("Prefix", "/open", "open")])]});
        let routes =
            routes_of([first, second].map(|spec| ingress("a", json!({}), spec)).as_slice());
        for (host, path, to) in [
            ("example.org", "/", "root"),
            ("example.org", "/a/x", "a"),
            ("example.org", "/a/b", "exact"),
            ("example.org", "/a/b/c", "ab"),
            ("example.org", "/more", "more"),
            ("x.example.org", "/only", "wild"),
            ("x.example.org", "/open", "open"),
            ("x.example.org", "/", "else"),
            ("y.x.example.org", "/only", "else"),
            ("other.net", "/open/x", "open"),
            ("other.net", "/", "else"),
        ] {
            assert_eq!(found(&routes, host, path), to, "{host}{path}");
        }
    }

    #[test]
    fn a_host_belongs_to_the_first_namespace_unless_it_is_shared() {
        for (share, login, covered) in [("", "-", "owner"), ("x, late", "late", "late")] {
            let notes = || json!({SHARE_WITH: share});
            let routes = routes_of(&[
                one("owner", notes(), "a.example", "/app"),
                one("owner", notes(), "*.b.example", "/"),
                one("late", json!({SHARE_WITH: "*"}), "a.example", "/login"),
                one("late", json!({}), "c.b.example", "/"),
                one("any", json!({}), "", "/"),
                one("wide", json!({}), "*.example", "/"),
            ]);
            assert_eq!(found(&routes, "a.example", "/login"), login);
            assert_eq!(found(&routes, "a.example", "/other"), "-");
            assert_eq!(found(&routes, "c.b.example", "/"), covered);
            assert_eq!(found(&routes, "d.example", "/"), "wide");
            assert_eq!(routes.problems.len(), if share.is_empty() { 2 } else { 0 });
        }
    }

    #[test]
    fn every_reading_of_a_path_meets_its_access_rule() {
        let closed = json!({"nginx.ingress.kubernetes.io/whitelist-source-range": "192.0.2.1"});
        let routes = routes_of(&[
            one("a", json!({}), "h", "/"),
            one("a", closed, "h", "/admin"),
            one("a", json!({}), "h", "/admin/Open"),
        ]);
        let guards = |path| routes.find("h", &Path::parse(path).unwrap()).unwrap().guards.len();
        for path in [
            "/admin",
            "//admin",
            "/x/../admin/",
            "/./admin",
            "/%61dmin",
            "/%2561dmin",
            "/admin%2fx",
            "/ADMIN",
            "/admin.json",
            "/;a/admin;b/x",
            "/%5cadmin",
            "/admin/Open/..",
            "/admin/Open%2fx",
        ] {
            assert_eq!(guards(path), 1, "{path}");
        }
        for path in ["/", "/x/admin", "/admin/Open/x;y", "/admin/../x"] {
            assert_eq!(guards(path), 0, "{path}");
        }
    }

    #[test]
    fn regular_expressions_go_by_length_and_a_broken_one_keeps_its_paths() {
        let regex = || json!({"nginx.ingress.kubernetes.io/use-regex": "true"});
        let routes = routes_of(&[
            one("root", json!({}), "", "/"),
            one("short", regex(), "", "/v[0-9]"),
            one("long", regex(), "", "/v[0-9]/x$"),
            one("sibling", json!({}), "", "/s/.*"),
            one("broken", regex(), "", "/b/(?!x)"),
        ]);
        for (path, to) in
            [("/V1y", "short"), ("/v1/x", "long"), ("/a/v1", "root"), ("/s/t", "sibling")]
        {
            assert_eq!(found(&routes, "h", path), to, "{path}");
        }
        assert!(routes.find("h", &Path::parse("/b/y").unwrap()).unwrap().rule.site.is_refused());
    }

    #[test]
    fn an_unsupported_rule_for_the_host_closes_all_its_paths() {
        let mutual = json!({"nginx.ingress.kubernetes.io/auth-tls-secret": "a/ca"});
        let routes = routes_of(&[one("a", json!({}), "h", "/x"), one("a", mutual, "h", "/")]);
        assert!(routes.find("h", &Path::parse("/x").unwrap()).unwrap().rule.site.is_refused());
    }
}
