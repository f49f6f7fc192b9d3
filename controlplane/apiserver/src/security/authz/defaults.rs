//! Builds the bootstrap RBAC roles and bindings from the tables in `defaults/`.
//!
//! Permissions that an administrator adds are kept. Removed ones are restored unless
//! `rbac.authorization.kubernetes.io/autoupdate` is `false`.

use serde_json::{Map, Value, json};

/// The group of roles and bindings.
pub(crate) const GROUP: &str = "rbac.authorization.k8s.io";
/// The value `false` excludes an object from reconciliation.
pub(crate) const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

const ROLES: [&str; 2] =
    [include_str!("defaults/roles.txt"), include_str!("defaults/controllers.txt")];
const BINDINGS: &str = include_str!("defaults/bindings.txt");
const CONTROLLER: &str = "system:controller:";

/// The roles, then the bindings.
// Differs from Kubernetes: kubeadm's objects and those named `kijabi` are part of the policy.
pub(crate) fn objects() -> Vec<Value> {
    let mut all = roles();
    let controllers: Vec<Value> = all.iter().filter_map(binding_of_controller).collect();
    all.extend(lines(BINDINGS).map(binding));
    all.extend(controllers);
    all
}

/// Whether an object of the policy is one that kube-apiserver does not create.
pub(crate) fn is_extra(object: &Value) -> bool {
    let name = name(object);
    name.contains("kijabi") || name.starts_with("kubeadm:") || name == "kube-proxy"
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn roles() -> Vec<Value> {
    let mut all: Vec<Value> = Vec::new();
    for line in ROLES.into_iter().flat_map(lines) {
        match line.strip_prefix("  ") {
            None => all.push(role(line)),
            Some(rule) => {
                let rules = all.last_mut().and_then(|role| role["rules"].as_array_mut());
                rules.expect("a role stands before its rules").push(policy_rule(rule));
            }
        }
    }
    all
}

fn role(line: &str) -> Value {
    let mut words = line.split(' ');
    let place = words.next().unwrap_or_default();
    let kind = if place.contains('/') { "Role" } else { "ClusterRole" };
    let mut role = object(kind, place);
    role["rules"] = json!([]);
    for word in words {
        let label = |name: &str| format!("{GROUP}/{name}");
        match word.strip_prefix("gathers=") {
            None => role["metadata"]["labels"][label(word)] = "true".into(),
            Some(name) => {
                let selector = json!({"matchLabels": {label(name): "true"}});
                // The aggregation controller fills in the rules.
                role["rules"] = Value::Null;
                role["aggregationRule"] = json!({"clusterRoleSelectors": [selector]});
            }
        }
    }
    role
}

fn policy_rule(line: &str) -> Value {
    let mut words = line.split(' ').map(|word| word.split(',').collect::<Vec<_>>());
    let mut next = || words.next().unwrap_or_default();
    let (verbs, groups, resources, names) = (next(), next(), next(), next());
    if groups == ["path"] {
        return json!({"verbs": verbs, "nonResourceURLs": resources});
    }
    let group = |one: &str| if one == "core" { String::new() } else { one.to_owned() };
    let groups: Vec<String> = groups.into_iter().map(group).collect();
    let mut rule = json!({"verbs": verbs, "apiGroups": groups, "resources": resources});
    if !names.is_empty() {
        rule["resourceNames"] = json!(names);
    }
    rule
}

fn binding(line: &str) -> Value {
    let mut words = line.split(' ');
    let place = words.next().unwrap_or_default();
    let (kind, role) = words.next().and_then(|role| role.split_once('/')).unwrap_or_default();
    bound(place, kind, role, words.map(subject).collect())
}

fn binding_of_controller(role: &Value) -> Option<Value> {
    let account = name(role).strip_prefix(CONTROLLER)?;
    let place = match role["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("{namespace}/{}", name(role)),
        None => name(role).to_owned(),
    };
    let subject = subject(&format!("ServiceAccount/kube-system/{account}"));
    Some(bound(&place, role["kind"].as_str()?, name(role), vec![subject]))
}

fn bound(place: &str, kind: &str, role: &str, subjects: Vec<Value>) -> Value {
    let own = if place.contains('/') { "RoleBinding" } else { "ClusterRoleBinding" };
    let mut binding = object(own, place);
    binding["roleRef"] = json!({"apiGroup": GROUP, "kind": kind, "name": role});
    if !subjects.is_empty() {
        binding["subjects"] = subjects.into();
    }
    binding
}

fn subject(word: &str) -> Value {
    let (kind, name) = word.split_once('/').unwrap_or_default();
    match name.split_once('/') {
        Some((namespace, name)) => json!({"kind": kind, "name": name, "namespace": namespace}),
        None => json!({"apiGroup": GROUP, "kind": kind, "name": name}),
    }
}

fn object(kind: &str, place: &str) -> Value {
    let mut metadata = Map::new();
    match place.split_once('/') {
        Some((namespace, name)) => {
            metadata.insert("namespace".into(), namespace.into());
            metadata.insert("name".into(), name.into());
        }
        None => drop(metadata.insert("name".into(), place.into())),
    }
    metadata.insert("labels".into(), json!({"kubernetes.io/bootstrapping": "rbac-defaults"}));
    metadata.insert("annotations".into(), json!({AUTOUPDATE: "true"}));
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": metadata})
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kijabi_kinds::catalogue;

    use super::*;

    #[test]
    fn the_objects_are_valid_and_each_binding_has_its_role() {
        let all = objects();
        let key = |kind: &str, namespace: &Value, name: &str| format!("{kind} {namespace} {name}");
        let mut there = BTreeSet::new();
        for object in &all {
            let kind = object["kind"].as_str().unwrap();
            let rules = catalogue::by_kind(GROUP, "v1", kind).unwrap().strategy;
            assert!(rules.validate_create(object).is_empty(), "{object}");
            let namespace = &object["metadata"]["namespace"];
            assert!(there.insert(key(kind, namespace, name(object))), "twice: {object}");
        }
        for binding in all.iter().filter(|object| object["roleRef"].is_object()) {
            let role = &binding["roleRef"];
            let is_local = role["kind"] == "Role";
            let namespace = if is_local { &binding["metadata"]["namespace"] } else { &Value::Null };
            let wanted =
                key(role["kind"].as_str().unwrap(), namespace, role["name"].as_str().unwrap());
            assert!(there.contains(&wanted), "{wanted}");
        }
    }
}
