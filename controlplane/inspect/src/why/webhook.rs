//! Diagnoses admission webhooks, conversion webhooks and aggregated APIs.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Diagnosis, Facts, Reason, any, is_recent, reported, service};
use crate::objects::{self, condition, meta};
use crate::resources::{Catalog, Target};
use crate::session::api_path;
use crate::suggested;

pub(super) const API_SERVICES: &str = "apiservices.apiregistration.k8s.io";
pub(super) const CONFIGURATIONS: [&str; 2] = [
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
];

/// The webhook that an error message says could not be called.
pub(super) fn named_in(message: &str) -> Option<&str> {
    message.split_once("failed calling webhook \"")?.1.split('"').next()
}

/// Resource and name of the configuration that has a webhook.
pub(super) fn configuration_of(facts: &Facts, hook: &str) -> Option<(&'static str, String)> {
    for resource in CONFIGURATIONS {
        let (plural, group) = resource.split_once('.')?;
        let all = facts.list(&api_path(&format!("{group}/v1"), "", plural, ""), &[]).ok()?;
        if let Some(found) =
            all.iter().find(|it| it.list("webhooks").iter().any(|it| it["name"] == hook))
        {
            return Some((resource, meta(found, "name").to_owned()));
        }
    }
    None
}

/// Whether the server of a `clientConfig`, or of an APIService's spec, can be reached.
fn check_backend(facts: &Facts, catalog: &Catalog, config: &Value) -> Diagnosis {
    let mut diagnosis = Diagnosis::healthy("cannot be called");
    if let Some(service) = config.get("service") {
        let [namespace, name] = ["namespace", "name"].map(|it| service.text(it));
        let part = service::explain_port(facts, catalog, [namespace, name], &service["port"]);
        diagnosis.include(&format!("service/{name} in namespace {namespace}"), part);
        // A newline in base64, which generators leave for an injector to replace.
        if ["", "Cg=="].contains(&config.text("caBundle")) && !config.flag("insecureSkipTLSVerify")
        {
            diagnosis.fault(Reason::new(
                "its caBundle is empty, so the API server trusts only the machine's own CAs",
            ));
        }
    }
    diagnosis
}

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    configuration: &Value,
) -> Diagnosis {
    let mut diagnosis = Diagnosis::unknown(
        "no fault was found, but only a call tells that a webhook answers",
        Vec::new(),
    );
    let events = facts
        .list("/api/v1/events", &[("fieldSelector", "reason=FailedCreate")])
        .unwrap_or_default();
    for hook in configuration.list("webhooks").iter().filter(|it| !it.list("rules").is_empty()) {
        let (name, mut part) =
            (hook.text("name"), check_backend(facts, catalog, &hook["clientConfig"]));
        let is_own = |it: &&Value| {
            named_in(it.text("message")) == Some(name) && is_recent(facts, objects::event_time(it))
        };
        if let Some(event) = events.iter().rfind(is_own).filter(|_| !part.is_unhealthy()) {
            part.fault(Reason::new(event.text("message")));
        }
        if !part.is_unhealthy() {
            diagnosis.needs.append(&mut part.needs);
            continue;
        }
        let resources = hook.list("rules").iter().flat_map(|it| it.list("resources"));
        let resources =
            objects::abbreviated_list(&resources.filter_map(Value::as_str).collect::<Vec<_>>());
        part.reasons.push(if hook["failurePolicy"] == "Fail" {
            let patch = format!(r#"{{"webhooks":[{{"name":"{name}","failurePolicy":"Ignore"}}]}}"#);
            let text = format!("so writes of {resources} fail; to let them pass unchecked");
            Reason::new(text).advising(suggested::patch(target.arguments(), &patch))
        } else {
            Reason::new(format!("so writes of {resources} pass without it (failurePolicy Ignore)"))
        });
        let (key, is_fault) = (format!("webhook {name}"), part.health() == objects::Health::Bad);
        diagnosis.include(&key, part);
        if is_fault && let Some(last) = diagnosis.reasons.pop() {
            diagnosis.reasons.push(last.clone().root_as("", key, last.text));
        }
        "has a webhook that cannot be called".clone_into(&mut diagnosis.summary);
    }
    diagnosis
}

pub(super) fn api_service(facts: &Facts, catalog: &Catalog, api: &Value) -> Diagnosis {
    if !api["spec"].has("service") || condition(&api["status"], "Available", "True").is_some() {
        return Diagnosis::healthy("is available");
    }
    let mut diagnosis = check_backend(facts, catalog, &api["spec"]);
    diagnosis.reasons.extend(api["status"].list("conditions").iter().map(reported));
    let text = "no namespace can be deleted meanwhile; if its server is gone for good";
    diagnosis.fault(
        Reason::new(text).advising(suggested::delete(format!("apiservice/{}", meta(api, "name")))),
    );
    Diagnosis { summary: "is not available".into(), ..diagnosis }
}

pub(super) fn definition(facts: &Facts, catalog: &Catalog, definition: &Value) -> Diagnosis {
    let mut diagnosis = any(facts, definition);
    diagnosis
        .reasons
        .extend(condition(&definition["status"], "NamesAccepted", "False").map(reported));
    let part =
        check_backend(facts, catalog, &definition["spec"]["conversion"]["webhook"]["clientConfig"]);
    if part.is_unhealthy() && definition["spec"].list("versions").len() > 1 {
        diagnosis = Diagnosis::healthy("cannot convert between its versions");
        diagnosis.include("its conversion webhook", part);
    }
    diagnosis
}
