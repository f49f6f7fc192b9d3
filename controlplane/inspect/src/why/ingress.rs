//! Diagnoses an Ingress: its class, its certificates, and the path to each backend's pods.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use kijabi_model::well_known::INGRESS_CLASS;
use kijabi_model::well_known::ingress::HOST_CLAIMS;
use serde_json::Value;

use super::{Diagnosis, Exemption, Facts, Reason, all_of, is_recent, service, written};
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::session::core_path;
use crate::suggested;

const CLASSES: &str = "ingressclasses.networking.k8s.io";
/// Events whose cause lies in the Ingress itself, and so lasts until it is changed.
const REFUSALS: [&str; 4] = ["Refused", "LiteralPath", "UnsupportedBackend", "Rejected"];

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    ingress: &Value,
) -> Diagnosis {
    let (spec, namespace) = (&ingress["spec"], target.namespace.as_str());
    let (mut diagnosis, mut seen) = (Diagnosis::healthy("leads to ready pods"), BTreeSet::new());
    let default = spec.get("defaultBackend").map(|it| ("its default backend".to_owned(), it));
    let paths = routes(ingress)
        .map(|(host, path)| (format!("{host}{}", path.text("path")), &path["backend"]));
    for (route, backend) in paths.chain(default).filter(|it| seen.insert(it.1.to_string())) {
        let (name, port) = (backend["service"].text("name"), &backend["service"]["port"]);
        if name.is_empty() || port["name"] == "use-annotation" {
            diagnosis.not_examined(&format!("{route}, which does not go to a Service"));
            continue;
        }
        let part = service::explain_port(
            facts,
            catalog,
            [namespace, name],
            port.get("number").unwrap_or(&port["name"]),
        );
        diagnosis.include(&format!("{route} goes to service/{name}, which"), part);
    }
    if seen.is_empty() {
        diagnosis.fault(Reason::new("it has no path and no default backend"));
    }
    for rule in
        spec.list("rules").iter().filter(|it| !it.has("http") && !spec.has("defaultBackend"))
    {
        diagnosis.not_examined(&format!(
            "host {}, whose rule has no paths: is `http` a list item of its own?",
            rule.text("host")
        ));
    }
    for path in
        routes(ingress).map(|it| it.1.text("path")).filter(|it| it.contains(['*', '(', '[', '$']))
    {
        diagnosis
            .not_examined(&format!("whether path {path} is matched as a pattern or literally"));
    }
    certificates(facts, ingress, &mut diagnosis);
    check_conflicts(facts, catalog, ingress, &mut diagnosis);
    for event in facts.events(ingress).iter().filter(|it| it["type"] == "Warning") {
        match objects::event_time(event) >= written(ingress, false) {
            true if REFUSALS.contains(&event.text("reason")) => {
                diagnosis.fault(Reason::new(objects::reason(event)));
            }
            true => diagnosis
                .not_examined(&format!("whether this still holds: {}", objects::reason(event))),
            false => {}
        }
    }
    controller(facts, catalog, target, ingress, &mut diagnosis);
    if diagnosis.is_unhealthy() {
        "does not serve all that it should".clone_into(&mut diagnosis.summary);
    }
    diagnosis
}

fn certificates(facts: &Facts, ingress: &Value, diagnosis: &mut Diagnosis) {
    let namespace = meta(ingress, "namespace");
    for name in ingress["spec"].list("tls").iter().map(|it| it.text("secretName")) {
        if name.is_empty() {
            diagnosis.not_examined(
                "whether the controller's default certificate is valid for its hosts",
            );
            continue;
        }
        diagnosis.need("secrets", namespace, name);
        if facts.is_missing(&core_path(namespace, "secrets", name)) {
            let text = format!("Secret {name} does not exist");
            diagnosis.fault(
                Reason::with(text, ["clients get the controller's default certificate".into()])
                    .root(namespace),
            );
        } else {
            diagnosis.not_examined(&format!(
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
fn check_conflicts(facts: &Facts, catalog: &Catalog, ingress: &Value, diagnosis: &mut Diagnosis) {
    const ALL: &str = "/apis/networking.k8s.io/v1/ingresses";
    let Ok(all) = facts.select(ALL, &[]) else {
        return diagnosis.not_examined("whether another namespace has its hosts");
    };
    let rank = |it| ["creationTimestamp", "namespace", "name"].map(|field| meta(it, field));
    let is_canary = ingress["metadata"]["annotations"].has("nginx.ingress.kubernetes.io/canary");
    let is_rival = |it| !is_canary && class_of(it) == class_of(ingress) && rank(it) < rank(ingress);
    let claims = host_claims(facts, catalog);
    let was_first = |host: &str| {
        claims[host][0]
            .as_object()
            .is_some_and(|it| it.values().any(|it| it == meta(ingress, "namespace")))
    };
    for other in all.into_iter().filter(|it| is_rival(*it)) {
        let (name, namespace) = (meta(other, "name"), meta(other, "namespace"));
        for (host, path) in routes(ingress) {
            let is_same =
                |it: &Value| it["path"] == path["path"] && it["pathType"] == path["pathType"];
            let is_foreign = namespace != meta(ingress, "namespace");
            let loses = |it: &Value| if is_foreign { !was_first(host) } else { it != path };
            if routes(other).any(|it| it.0 == host && is_same(it.1) && loses(it.1)) {
                diagnosis.fault(Reason::new(format!(
                    "the older ingress/{name} in namespace {namespace} has {host}{}, too",
                    path.text("path")
                )));
            } else if is_foreign && !host.is_empty() && routes(other).any(|it| it.0 == host) {
                diagnosis.not_examined(&format!(
                    "whether the older ingress/{name} in namespace {namespace} shares host {host}"
                ));
            }
        }
    }
}

/// The built-in controller's record of the hosts that do not go to the oldest Ingress.
fn host_claims(facts: &Facts, catalog: &Catalog) -> Value {
    let classes = all_of(facts, catalog, CLASSES, "").unwrap_or_default();
    let mut texts = classes.iter().map(|it| it.1["metadata"]["annotations"].text(HOST_CLAIMS));
    texts.find_map(|it| serde_json::from_str(it).ok()).unwrap_or_default()
}

fn controller(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    ingress: &Value,
    diagnosis: &mut Diagnosis,
) {
    let (class, has_address) =
        (class_of(ingress), !ingress["status"]["loadBalancer"].list("ingress").is_empty());
    let classes = match all_of(facts, catalog, CLASSES, "") {
        Ok(classes) => classes,
        Err(error) => return diagnosis.not_examined(&format!("its class: {error}")),
    };
    let own =
        classes.iter().find(|it| it.0.name == class).map(|it| it.1["spec"].text("controller"));
    diagnosis.need(CLASSES, "", class);
    match own {
        Some("kijabi/ingress") if has_address => {
            if ingress["metadata"]
                .entries("annotations")
                .iter()
                .any(|it| it.0.contains("ingress") && it.0 != INGRESS_CLASS)
            {
                diagnosis.not_examined("what its annotations do to a request");
            }
        }
        _ if has_address => diagnosis.not_examined("what its controller makes of it"),
        Some(name) if diagnosis.is_unhealthy() || name != "kijabi/ingress" => {
            diagnosis.not_examined(&format!(
                "whether controller {name} runs; it has given it no address"
            ));
        }
        Some(name) => {
            diagnosis.fault(Reason::new(format!("controller {name} has given it no address")));
            diagnosis.exemption =
                is_recent(facts, written(ingress, false)).then_some(Exemption::Transient);
        }
        None => {
            let text = if class.is_empty() {
                format!("{target} has no class")
            } else {
                format!("IngressClass {class} does not exist")
            };
            let others = classes.iter().map(|(other, _)| {
                let patch = format!(r#"{{"spec":{{"ingressClassName":"{}"}},"metadata":{{"annotations":{{"{INGRESS_CLASS}":null}}}}}}"#, other.name);
                format!("to use {}: {}", other.name, suggested::patch(target.arguments(), &patch))
            });
            diagnosis.fault(
                Reason::with(text + ", so no controller serves it", others).root(&target.namespace),
            );
        }
    }
}
