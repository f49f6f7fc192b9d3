//! OpenAPI operations of connect subresources, such as `exec` and `proxy`. Client generators depend
//! on their operation IDs.

use serde_json::{Map, Value, json};

use super::{Served, ServedSubresource, Style};

/// The query parameters of each options kind.
const QUERIES: [(&str, &[(&str, &str)]); 6] = [
    ("NodeProxyOptions", &[("path", "string")]),
    ("PodAttachOptions", STREAMS),
    ("PodExecOptions", STREAMS),
    ("PodPortForwardOptions", &[("ports", "integer")]),
    ("PodProxyOptions", &[("path", "string")]),
    ("ServiceProxyOptions", &[("path", "string")]),
];
const STREAMS: &[(&str, &str)] = &[
    ("container", "string"),
    ("stderr", "boolean"),
    ("stdin", "boolean"),
    ("stdout", "boolean"),
    ("tty", "boolean"),
];

pub(super) fn is_connection(one: &ServedSubresource) -> bool {
    QUERIES.iter().any(|query| query.0 == one.gvk.2)
}

/// Adds the paths of a connect subresource at `path`.
pub(super) fn add(
    paths: &mut Map<String, Value>,
    served: &Served,
    one: &ServedSubresource,
    path: &str,
    style: Style,
) {
    let is_proxy = one.name == "proxy";
    let methods: &[&str] = if is_proxy {
        &["delete", "get", "head", "options", "patch", "post", "put"]
    } else {
        &["get", "post"]
    };
    let places = [(path.to_owned(), ""), (format!("{path}/{{path}}"), "WithPath")];
    for (path, suffix) in places.into_iter().take(if is_proxy { 2 } else { 1 }) {
        let mut item: Map<String, Value> = methods
            .iter()
            .map(|method| ((*method).to_owned(), operation(served, one, method, suffix, style)))
            .collect();
        item.insert("parameters".into(), parameters(&path, one, style));
        paths.insert(path, Value::Object(item));
    }
}

fn operation(
    served: &Served,
    one: &ServedSubresource,
    method: &str,
    suffix: &str,
    style: Style,
) -> Value {
    let scope = if served.namespaced { "Namespaced" } else { "" };
    let (verb, below) = (super::paths::capitalized(method), super::paths::capitalized(&one.name));
    let (group, version, kind) = &one.gvk;
    let version = if version.is_empty() { &served.version } else { version };
    let mut operation = json!({
        "description": format!("connect {} requests to {} of {}", method.to_uppercase(), one.name, served.kind),
        "operationId": format!("connectCoreV1{verb}{scope}{}{below}{suffix}", served.kind),
        "tags": ["core_v1"],
        "x-kubernetes-action": "connect",
        "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind},
    });
    let mut answer = json!({ "description": "OK" });
    let text = json!({ "type": "string" });
    match style {
        Style::V2 => {
            answer["schema"] = text;
            operation["consumes"] = json!(["*/*"]);
            operation["produces"] = json!(["*/*"]);
            operation["schemes"] = json!(["https"]);
        }
        Style::V3 => answer["content"] = json!({"*/*": {"schema": text}}),
    }
    operation["responses"] = json!({"200": answer, "401": {"description": "Unauthorized"}});
    operation
}

fn parameters(path: &str, one: &ServedSubresource, style: Style) -> Value {
    let in_path = ["name", "namespace", "path"];
    let in_path = in_path.into_iter().filter(|name| path.contains(&format!("{{{name}}}")));
    let query = QUERIES.iter().find(|query| query.0 == one.gvk.2).map_or(&[][..], |query| query.1);
    let command = (one.name == "exec").then_some(("command", "string", "query"));
    let all = command
        .into_iter()
        .chain(in_path.map(|name| (name, "string", "path")))
        .chain(query.iter().map(|(name, kind)| (*name, *kind, "query")));
    let shown = all.map(|(name, kind, place)| {
        let mut value = json!({ "name": name, "in": place });
        if place == "path" {
            value["required"] = true.into();
        }
        match style {
            Style::V2 => {
                value["type"] = kind.into();
                value["uniqueItems"] = true.into();
            }
            Style::V3 => value["schema"] = json!({ "type": kind, "uniqueItems": true }),
        }
        value
    });
    shown.collect()
}
