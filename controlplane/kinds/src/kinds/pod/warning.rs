//! `Warning` headers for pods and templates that are valid but probably mistaken.
//!
//! For example, a duplicate environment variable hides the earlier one, and `kubectl apply` drops
//! one of the two.

use std::collections::BTreeMap;

use kijabi_model::field::go_quoted;
use serde_json::Value;

use super::annotations::{APPARMOR, SECCOMP_CONTAINER, SECCOMP_POD};
use super::placement_check::{PREFERRED, REQUIRED};
use super::resources::amount;
use super::volume_warning;
use crate::check;
use crate::kinds::look::{Look, Repeats};

const NULL_SELECTOR: &str = "labelSelector: a null labelSelector results in matching no pod";
/// How many ports or paths are compared with each other.
pub(super) const COMPARED_MAX: usize = 128;

/// Deprecated node labels: the key, the version that deprecated it, and its replacement.
pub(crate) const DEPRECATED_LABELS: &[(&str, &str, &str)] = &[
    ("beta.kubernetes.io/arch", "v1.14", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "v1.14", "kubernetes.io/os"),
    ("failure-domain.beta.kubernetes.io/region", "v1.17", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "v1.17", "topology.kubernetes.io/zone"),
    ("beta.kubernetes.io/instance-type", "v1.17", "node.kubernetes.io/instance-type"),
];

/// Warnings about a new pod.
pub(super) fn pod(object: &Value) -> Vec<String> {
    let mut all = dns_label_warning(object, "the Pod's hostname");
    all.extend(seccomp_annotations(object, ""));
    all.extend(spec(&object["spec"], "spec"));
    all
}

/// Warnings about a kind with a pod template: when it is new, or its spec has changed.
pub(crate) fn with_template(object: &Value, old: Option<&Value>) -> Vec<String> {
    let generation = |one: &Value| one.get_or_null("metadata").int("generation");
    let mut all = Vec::new();
    match old {
        Some(old) if generation(old) == generation(object) => return all,
        None if object["kind"] != "DaemonSet" => all.extend(name_of_workload(object)),
        _ => {}
    }
    all.extend(template(&object["spec"]["template"], "spec.template."));
    all
}

/// Warns about a workload name that is unsuitable for its pods' names.
pub(crate) fn name_of_workload(object: &Value) -> Vec<String> {
    dns_label_warning(object, "Pod names and hostnames")
}

/// Warnings about a pod template. `prefix` is its path and a dot.
pub(crate) fn template(template: &Value, prefix: &str) -> Vec<String> {
    let mut all = seccomp_annotations(template, prefix);
    all.extend(apparmor_annotations(template, prefix));
    all.extend(spec(&template["spec"], &format!("{prefix}spec")));
    all
}

fn dns_label_warning(object: &Value, use_of_it: &str) -> Vec<String> {
    let wrong = kijabi_model::name::dns1123_label(object["metadata"].text("name"));
    if wrong.is_empty() {
        return Vec::new();
    }
    vec![format!(
        "metadata.name: this is used in {use_of_it}, which can result in surprising behavior; \
         a DNS label is recommended: [{}]",
        wrong.join(" ")
    )]
}

/// The items of a list with their paths.
fn items<'a>(owner: &'a Value, path: &str, list: &str) -> Vec<(String, &'a Value)> {
    let all = owner.list(list).iter().enumerate();
    all.map(|(index, one)| (format!("{path}.{list}[{index}]"), one)).collect()
}

fn containers<'a>(spec: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    [items(spec, path, "initContainers"), items(spec, path, "containers")].concat()
}

fn seccomp_annotations(pod: &Value, prefix: &str) -> Vec<String> {
    let (spec, annotations) = (&pod["spec"], &pod["metadata"]["annotations"]);
    if annotations.is_null() {
        return Vec::new();
    }
    let of_containers = containers(spec, "").into_iter();
    let keys =
        of_containers.map(|(_, one)| (format!("{SECCOMP_CONTAINER}{}", one.text("name")), one));
    let why = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    std::iter::once((SECCOMP_POD.to_owned(), spec))
        .chain(keys)
        .filter(|(key, owner)| {
            annotations.has(key) && !owner["securityContext"].has("seccompProfile")
        })
        .map(|(key, _)| format!("{prefix}metadata.annotations[{key}]: {why}"))
        .collect()
}

/// AppArmor annotations without the field that replaces them.
pub(super) fn apparmor_annotations(pod: &Value, prefix: &str) -> Vec<String> {
    let (spec, annotations) = (&pod["spec"], &pod["metadata"]["annotations"]);
    let has_field = |owner: &Value| owner["securityContext"].has("appArmorProfile");
    if annotations.is_null() || has_field(spec) {
        return Vec::new();
    }
    let why = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
    let bare = containers(spec, "").into_iter().filter(|(_, one)| !has_field(one));
    bare.map(|(_, one)| format!("{APPARMOR}{}", one.text("name")))
        .filter(|key| annotations.has(key))
        .map(|key| format!("{prefix}metadata.annotations[{key}]: {why}"))
        .collect()
}

/// The deprecation message for a label, if it has one.
fn deprecated_label(key: &str) -> Option<String> {
    let (_, since, new) = DEPRECATED_LABELS.iter().find(|(old, ..)| *old == key)?;
    Some(format!("deprecated since {since}; use \"{new}\" instead"))
}

fn spec(spec: &Value, path: &str) -> Vec<String> {
    let mut all = placement(spec, path);
    all.extend(volume_warning::volumes(spec, path));
    for (list, field) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
        let repeats = Repeats::by(spec.list(list), field);
        for (index, one) in
            spec.list(list).iter().enumerate().filter(|(index, _)| repeats.at(*index))
        {
            let value = go_quoted(one.text(field));
            all.push(format!("{path}.{list}[{index}].{field}: duplicate {field} {value}"));
        }
    }
    for (path, secret) in items(spec, path, "imagePullSecrets") {
        if secret.text("name").is_empty() {
            all.push(format!("{path}.name: invalid empty name \"\""));
        }
    }
    let containers = containers(spec, path);
    for (path, container) in &containers {
        all.extend(container_warnings(container, path));
    }
    let ports = containers.iter().flat_map(|(path, one)| items(one, path, "ports"));
    all.extend(port_warnings(&ports.take(COMPARED_MAX).collect::<Vec<_>>()));
    if spec.int("terminationGracePeriodSeconds") < 0 {
        all.push(format!(
            "{path}.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }
    for (path, server) in items(&spec["dnsConfig"], &format!("{path}.dnsConfig"), "nameservers") {
        all.extend(check::ip_warning(&path, server.as_str().unwrap_or_default()));
    }
    for (path, alias) in items(spec, path, "hostAliases") {
        all.extend(check::ip_warning(&format!("{path}.ip"), alias.text("ip")));
    }
    all
}

fn placement(spec: &Value, path: &str) -> Vec<String> {
    let mut all = Vec::new();
    for (key, _) in spec.entries("nodeSelector") {
        all.extend(deprecated_label(key).map(|why| format!("{path}.nodeSelector[{key}]: {why}")));
    }
    for (path, one) in items(spec, path, "topologySpreadConstraints") {
        let key = one.text("topologyKey");
        all.extend(deprecated_label(key).map(|why| format!("{path}.topologyKey: {key} is {why}")));
        if !one.has("labelSelector") {
            all.push(format!("{path}.{NULL_SELECTOR}"));
        }
    }
    if !spec.has("affinity") {
        return all;
    }
    let (nodes, at) = (&spec["affinity"]["nodeAffinity"], format!("{path}.affinity.nodeAffinity"));
    for (path, term) in items(&nodes[REQUIRED], &format!("{at}.{REQUIRED}"), "nodeSelectorTerms") {
        all.extend(node_selector_term(term, &path));
    }
    for (path, one) in items(nodes, &at, PREFERRED) {
        all.extend(node_selector_term(&one["preference"], &format!("{path}.preference")));
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let (pods, at) = (&spec["affinity"][kind], format!("{path}.affinity.{kind}"));
        let preferred = items(pods, &at, PREFERRED).into_iter();
        let preferred =
            preferred.map(|(path, one)| (path + ".podAffinityTerm", &one["podAffinityTerm"]));
        let terms = items(pods, &at, REQUIRED).into_iter().chain(preferred);
        let open = terms.filter(|(_, term)| !term.has("labelSelector"));
        all.extend(open.map(|(path, _)| format!("{path}.{NULL_SELECTOR}")));
    }
    all
}

fn node_selector_term(term: &Value, path: &str) -> Vec<String> {
    let mut all = Vec::new();
    for (path, one) in items(term, path, "matchExpressions") {
        let key = one.text("key");
        all.extend(deprecated_label(key).map(|why| format!("{path}.key: {key} is {why}")));
        for (path, value) in items(one, &path, "values") {
            let value = value.as_str().unwrap_or_default();
            let wrong = kijabi_model::name::label_value(value).into_iter();
            all.extend(wrong.map(|why| format!("{path}: {value} is invalid, {why}")));
        }
    }
    all
}

/// Warns about fractional byte quantities in the `resources` at `path`.
pub(super) fn fractional_bytes(resources: &Value, path: &str, names: &[&str]) -> Vec<String> {
    let mut all = Vec::new();
    for name in names {
        for list in ["limits", "requests"] {
            if let Some(given) = amount(&resources[list][name]).filter(|given| !given.is_whole()) {
                all.push(format!(
                    "{path}.resources.{list}[{name}]: fractional byte value \"{given}\" is invalid, must be an integer"
                ));
            }
        }
    }
    all
}

fn container_warnings(container: &Value, path: &str) -> Vec<String> {
    let mut all = fractional_bytes(&container["resources"], path, &["memory", "ephemeral-storage"]);
    let variables = container.list("env");
    let repeats = Repeats::by(variables, "name");
    for (index, variable) in variables.iter().enumerate().filter(|(index, _)| repeats.at(*index)) {
        let (name, value) = (variable.text("name"), variable.text("value"));
        let earlier = format!("$({name})");
        if value == earlier || !value.contains(&earlier) {
            all.push(format!(
                "{path}.env[{index}]: hides previous definition of \"{name}\", which may be dropped when using apply"
            ));
        }
    }
    all
}

/// Warns about duplicate or overlapping ports, within or across containers.
fn port_warnings(ports: &[(String, &Value)]) -> Vec<String> {
    let (mut all, mut names) = (Vec::new(), BTreeMap::new());
    for (index, (path, port)) in ports.iter().enumerate() {
        let (name, number, protocol) =
            (port.text("name"), port.int("containerPort"), port.text("protocol"));
        let (address, outer) = (port.text("hostIP"), port.int("hostPort"));
        if !address.is_empty() && outer == 0 {
            all.push(format!(
                "{path}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{address}}}"
            ));
        }
        for (first, other) in &ports[..index] {
            if (other.int("containerPort"), other.text("protocol")) != (number, protocol) {
                continue;
            }
            let how = match (other.text("hostIP"), other.int("hostPort")) {
                host if host == (address, outer) => "duplicate",
                (_, theirs) if theirs == 0 || outer == 0 => "overlapping",
                (ip, theirs) if theirs == outer && (ip.is_empty() || address.is_empty()) => {
                    "dangerously ambiguous"
                }
                _ => continue,
            };
            all.push(format!("{path}: {how} port definition with {first}"));
        }
        let first = *names.entry(name).or_insert(path);
        if !name.is_empty() && first != path {
            all.push(format!(
                "{path}: duplicate port name \"{name}\" with {first}, services and probes that select ports by name will use {first}"
            ));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn likely_mistakes_in_a_template_get_warnings() {
        let template = json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"},
            "containers": [{"env": [{"name": "A"}, {"name": "A"}],
                "resources": {"limits": {"memory": "500m"}},
                "ports": [{"containerPort": 80}, {"containerPort": 80}]}]});
        let object = json!({"metadata": {"name": "a.b", "generation": 1},
            "spec": {"template": {"spec": template}}});
        assert_eq!(
            with_template(&object, None),
            [
                "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS label is recommended: [must not contain dots]",
                "spec.template.spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
                "spec.template.spec.containers[0].resources.limits[memory]: fractional byte value \"500m\" is invalid, must be an integer",
                "spec.template.spec.containers[0].env[1]: hides previous definition of \"A\", which may be dropped when using apply",
                "spec.template.spec.containers[0].ports[1]: duplicate port definition with spec.template.spec.containers[0].ports[0]",
            ]
        );
        assert_eq!(with_template(&object, Some(&object)), [""; 0]);
    }
}
