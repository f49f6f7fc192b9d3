//! Diagnoses an Ingress: its class, its certificates, and the path to each backend's pods.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use kijabi_model::well_known::INGRESS_CLASS;
use serde_json::Value;

use super::{Answer, Excuse, Facts, Reason, all_of, is_recent, service, written};
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::session::core_path;

const CLASSES: &str = "ingressclasses.networking.k8s.io";
/// Events whose cause lies in the Ingress itself, and so lasts until it is changed.
const REFUSALS: [&str; 4] = ["Refused", "LiteralPath", "UnsupportedBackend", "Rejected"];

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    ingress: &Value,
) -> Answer {
    let (spec, namespace) = (&ingress["spec"], target.namespace.as_str());
    let (mut answer, mut seen) = (Answer::fine("leads to ready pods"), BTreeSet::new());
    let default = spec.get("defaultBackend").map(|it| ("its default backend".to_owned(), it));
    let paths = routes(ingress)
        .map(|(host, path)| (format!("{host}{}", path.text("path")), &path["backend"]));
    for (route, backend) in paths.chain(default).filter(|it| seen.insert(it.1.to_string())) {
        let (name, port) = (backend["service"].text("name"), &backend["service"]["port"]);
        if name.is_empty() || port["name"] == "use-annotation" {
            answer.not_examined(&format!("{route}, which does not go to a Service"));
            continue;
        }
        let part = service::behind(
            facts,
            catalog,
            [namespace, name],
            port.get("number").unwrap_or(&port["name"]),
        );
        answer.include(&format!("{route} goes to service/{name}, which"), part);
    }
    if seen.is_empty() {
        answer.fault(Reason::new("it has no path and no default backend"));
    }
    for rule in
        spec.list("rules").iter().filter(|it| !it.has("http") && !spec.has("defaultBackend"))
    {
        answer.not_examined(&format!(
            "host {}, whose rule has no paths: is `http` a list item of its own?",
            rule.text("host")
        ));
    }
    for path in
        routes(ingress).map(|it| it.1.text("path")).filter(|it| it.contains(['*', '(', '[', '$']))
    {
        answer.not_examined(&format!("whether path {path} is matched as a pattern or literally"));
    }
    certificates(facts, ingress, &mut answer);
    rivals(facts, ingress, &mut answer);
    for event in facts.events(ingress).iter().filter(|it| it["type"] == "Warning") {
        match objects::event_time(event) >= written(ingress, false) {
            true if REFUSALS.contains(&event.text("reason")) => {
                answer.fault(Reason::new(objects::reason(event)));
            }
            true => answer
                .not_examined(&format!("whether this still holds: {}", objects::reason(event))),
            false => {}
        }
    }
    controller(facts, catalog, target, ingress, &mut answer);
    if answer.is_unhealthy() {
        "does not serve all that it should".clone_into(&mut answer.summary);
    }
    answer
}

fn certificates(facts: &Facts, ingress: &Value, answer: &mut Answer) {
    let namespace = meta(ingress, "namespace");
    for name in ingress["spec"].list("tls").iter().map(|it| it.text("secretName")) {
        if name.is_empty() {
            answer.not_examined(
                "whether the controller's default certificate is valid for its hosts",
            );
            continue;
        }
        answer.need("secrets", namespace, name);
        if facts.is_missing(&core_path(namespace, "secrets", name)) {
            let text = format!("Secret {name} does not exist");
            answer.fault(
                Reason::with(text, ["clients get the controller's default certificate".into()])
                    .root(namespace),
            );
        } else {
            answer.not_examined(&format!(
                "whether Secret {name} has a valid certificate for its hosts"
            ));
        }
    }
}

pub(super) fn routes(ingress: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let rules = ingress["spec"].list("rules").iter();
    rules.flat_map(|rule| rule["http"].list("paths").iter().map(|path| (rule.text("host"), path)))
}

fn class_of(ingress: &Value) -> &str {
    ingress["spec"]["ingressClassName"]
        .as_str()
        .unwrap_or(ingress["metadata"]["annotations"].text(INGRESS_CLASS))
}

/// Reports older Ingresses that claim one of its paths or, from another namespace, one of its hosts.
fn rivals(facts: &Facts, ingress: &Value, answer: &mut Answer) {
    const ALL: &str = "/apis/networking.k8s.io/v1/ingresses";
    let Ok(all) = facts.select(ALL, &[]) else {
        return answer.not_examined("whether another namespace has its hosts");
    };
    let rank = |it| ["creationTimestamp", "namespace", "name"].map(|field| meta(it, field));
    let is_canary = ingress["metadata"]["annotations"].has("nginx.ingress.kubernetes.io/canary");
    let is_rival = |it| !is_canary && class_of(it) == class_of(ingress) && rank(it) < rank(ingress);
    for other in all.into_iter().filter(|it| is_rival(*it)) {
        let (name, namespace) = (meta(other, "name"), meta(other, "namespace"));
        for (host, path) in routes(ingress) {
            let is_same =
                |it: &Value| it["path"] == path["path"] && it["pathType"] == path["pathType"];
            let is_foreign = namespace != meta(ingress, "namespace");
            if routes(other).any(|it| it.0 == host && is_same(it.1) && (is_foreign || it.1 != path))
            {
                answer.fault(Reason::new(format!(
                    "the older ingress/{name} in namespace {namespace} has {host}{}, too",
                    path.text("path")
                )));
            } else if is_foreign && !host.is_empty() && routes(other).any(|it| it.0 == host) {
                answer.not_examined(&format!(
                    "whether the older ingress/{name} in namespace {namespace} shares host {host}"
                ));
            }
        }
    }
}

fn controller(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    ingress: &Value,
    answer: &mut Answer,
) {
    let (class, has_address) =
        (class_of(ingress), !ingress["status"]["loadBalancer"].list("ingress").is_empty());
    let classes = match all_of(facts, catalog, CLASSES, "") {
        Ok(classes) => classes,
        Err(error) => return answer.not_examined(&format!("its class: {error}")),
    };
    let own =
        classes.iter().find(|it| it.0.name == class).map(|it| it.1["spec"].text("controller"));
    answer.need(CLASSES, "", class);
    match own {
        Some("kijabi/ingress") if has_address => {
            if ingress["metadata"]
                .entries("annotations")
                .iter()
                .any(|it| it.0.contains("ingress") && it.0 != INGRESS_CLASS)
            {
                answer.not_examined("what its annotations do to a request");
            }
        }
        _ if has_address => answer.not_examined("what its controller makes of it"),
        Some(name) if answer.is_unhealthy() || name != "kijabi/ingress" => {
            answer.not_examined(&format!(
                "whether controller {name} runs; it has given it no address"
            ));
        }
        Some(name) => {
            answer.fault(Reason::new(format!("controller {name} has given it no address")));
            answer.excuse = is_recent(facts, written(ingress, false)).then_some(Excuse::Passing);
        }
        None => {
            let text = if class.is_empty() {
                format!("{target} has no class")
            } else {
                format!("IngressClass {class} does not exist")
            };
            let others = classes.iter().map(|(other, _)| {
                let patch = format!(r#"{{"spec":{{"ingressClassName":"{}"}},"metadata":{{"annotations":{{"{INGRESS_CLASS}":null}}}}}}"#, other.name);
                format!("to use {}: kubectl patch {} -p '{patch}'", other.name, target.arguments())
            });
            answer.fault(
                Reason::with(text + ", so no controller serves it", others).root(&target.namespace),
            );
        }
    }
}
