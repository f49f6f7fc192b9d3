//! Which service a request is for: the rules of all Ingresses in one table.
//!
//! Owns: hosts, paths, and who wins where several Ingresses say something. Pure. The first Ingress, by
//! age and then by name, has a path that others claim, too.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{Ingress, IngressBackend};
use kijabi_client::Key;

/// A service and its port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) service: Key,
    pub(crate) port: Port,
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Name(String),
    Number(i32),
}

/// All rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Routes {
    /// By host in lower case; `*.example.org` stands for one label more, and nothing for any host.
    hosts: BTreeMap<String, Paths>,
    fallback: Option<Target>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Paths {
    exact: BTreeMap<String, Target>,
    /// Without the slash at the end.
    prefixes: BTreeMap<String, Target>,
    /// What the Ingress says of all other paths.
    fallback: Option<Target>,
}

// === impl Routes ===

impl Routes {
    pub(crate) fn new<'a>(ingresses: impl IntoIterator<Item = &'a Ingress>) -> Self {
        let mut all: Vec<&Ingress> = ingresses.into_iter().collect();
        all.sort_by_key(|one| {
            (one.metadata.creation_timestamp.as_ref().map(|it| it.0), Key::of(*one))
        });
        let mut routes = Self::default();
        for ingress in all {
            routes.add(ingress);
        }
        routes
    }

    fn add(&mut self, ingress: &Ingress) {
        let Some(spec) = &ingress.spec else { return };
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        let target = |backend: Option<&IngressBackend>| target(namespace, backend?);
        let fallback = target(spec.default_backend.as_ref());
        for rule in spec.rules.iter().flatten() {
            let host = rule.host.as_deref().unwrap_or_default().to_ascii_lowercase();
            let paths = self.hosts.entry(host).or_default();
            for one in rule.http.iter().flat_map(|http| &http.paths) {
                let Some(target) = target(Some(&one.backend)) else { continue };
                let path = one.path.clone().unwrap_or_default();
                if one.path_type == "Exact" {
                    paths.exact.entry(path).or_insert(target);
                } else {
                    let path = path.trim_end_matches('/').to_owned();
                    paths.prefixes.entry(path).or_insert(target);
                }
            }
            if paths.fallback.is_none() {
                paths.fallback.clone_from(&fallback);
            }
        }
        if self.fallback.is_none() {
            self.fallback = fallback;
        }
    }

    /// Who answers a request for `path` on `host`, which may have a port.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<&Target> {
        let host = without_port(host).to_ascii_lowercase();
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let names = [Some(host), wildcard, Some(String::new())];
        let known: Vec<&Paths> =
            names.iter().flatten().filter_map(|name| self.hosts.get(name)).collect();
        let by_path = known.iter().find_map(|paths| paths.find(path));
        by_path
            .or_else(|| known.iter().find_map(|paths| paths.fallback.as_ref()))
            .or(self.fallback.as_ref())
    }
}

impl Paths {
    fn find(&self, path: &str) -> Option<&Target> {
        if let Some(target) = self.exact.get(path) {
            return Some(target);
        }
        // The longest prefix that ends where an element does.
        let mut prefix = path.trim_end_matches('/');
        loop {
            if let Some(target) = self.prefixes.get(prefix) {
                return Some(target);
            }
            prefix = prefix.rsplit_once('/')?.0;
        }
    }
}

fn target(namespace: &str, backend: &IngressBackend) -> Option<Target> {
    // Differs from Kubernetes: the built-in ingress controller knows no backends but services.
    let service = backend.service.as_ref()?;
    let port = service.port.as_ref()?;
    let name = port.name.clone().filter(|name| !name.is_empty()).map(Port::Name);
    let port = name.or_else(|| port.number.map(Port::Number))?;
    Some(Target { service: Key::new(namespace, &service.name), port })
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn backend(name: &str) -> Value {
        json!({"service": {"name": name, "port": {"number": 80}}})
    }

    fn ingress(name: &str, created: u32, spec: Value) -> Ingress {
        let created = format!("2026-01-01T00:00:{created:02}Z");
        let metadata = json!({"name": name, "namespace": "a", "creationTimestamp": created});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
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
        routes.find(host, path).map_or("-", |target| target.service.name.as_str())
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
            let routes = Routes::new([&ingress("i", 0, routes)]);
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
        let routes = Routes::new([&ingress("a", 9, second), &ingress("b", 1, first)]);
        for (host, path, to) in [
            ("example.org", "/", "root"),
            ("EXAMPLE.org:8080", "/a/x", "a"),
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
}
