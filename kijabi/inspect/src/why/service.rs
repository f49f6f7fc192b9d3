//! Why a Service has no endpoints, or no external address.

use std::collections::BTreeMap;

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use kijabi_model::well_known::SERVICE_LABEL;
use serde_json::Value;

use super::{Answer, Reason, Verdict, pod, policy, warnings};
use crate::objects::{self, Health, meta};
use crate::resources::Target;
use crate::session::{Session, api_path, core_path};

pub(super) async fn explain(session: &Session, target: &Target, service: &Value) -> Answer {
    let spec = &service["spec"];
    if spec.text("type") == "ExternalName" {
        let mut answer = Answer::fine(format!("is an alias of {}", spec.text("externalName")));
        answer.not_examined("whether that name resolves");
        return answer;
    }
    let found = if spec.size("selector") == 0 {
        manual(session, target).await
    } else {
        selected(session, target, service).await
    };
    let mut answer = found.unwrap_or_else(|error| Answer::unknown(&error.to_string(), Vec::new()));
    let addresses = service["status"]["loadBalancer"].list("ingress");
    if spec.text("type") == "LoadBalancer" && addresses.is_empty() {
        answer.verdict = Verdict::Unhealthy;
        answer.summary.push_str("; it has no external address");
        let unmet = service["status"].list("conditions").iter();
        let unmet = unmet.filter(|it| it.text("status") != "True").map(objects::reason);
        let warnings = warnings(session, service).await.into_iter().map(|reason| reason.text);
        let text = "no load balancer controller has given it an address";
        answer.reasons.push(Reason::with(text, unmet.chain(warnings)));
    }
    answer
}

async fn manual(session: &Session, target: &Target) -> anyhow::Result<Answer> {
    let path = api_path("discovery.k8s.io/v1", &target.namespace, "endpointslices", "");
    let label = format!("{SERVICE_LABEL}={}", target.name);
    let slices = session.list(&path, &[("labelSelector", &label)]).await?;
    let endpoints = slices.iter().flat_map(|slice| slice.list("endpoints"));
    Ok(match endpoints.filter(|it| it["conditions"]["ready"] != false).count() {
        0 => {
            let text = "it has no selector, and no EndpointSlice names a ready address for it";
            Answer::waiting("has no endpoints", vec![Reason::new(text)])
        }
        count => Answer::fine(format!("has ready endpoints: {count}")),
    })
}

async fn selected(session: &Session, target: &Target, service: &Value) -> anyhow::Result<Answer> {
    let spec = &service["spec"];
    let mut pods = objects::pods_of(session, target, service).await?;
    pods.retain(|pod| !matches!(pod["status"].text("phase"), "Succeeded" | "Failed"));
    if pods.is_empty() {
        let selector = LabelSelector::from_labels(spec.get("selector"));
        let all = session.list(&core_path(&target.namespace, "pods", ""), &[]).await?;
        let text =
            format!("its selector {selector} matches no running pod in {}", target.namespace);
        return Ok(Answer::waiting("has no endpoints", vec![Reason::with(text, near(spec, &all))]));
    }
    let serves = |pod: &&Value| {
        objects::state_of(pod).1 == Health::Good
            || (spec.flag("publishNotReadyAddresses") && pod["status"].has("podIP"))
    };
    let ready = pods.iter().filter(serves).count();
    let mut answer = Answer::fine(format!("has {ready} of {} pods ready", pods.len()));
    if ready == 0 {
        answer.verdict = Verdict::Unhealthy;
    }
    answer.reasons = pod::of_many(session, &pods).await;
    let ports = pods.iter().flat_map(objects::containers).flat_map(|it| it.list("ports"));
    let declared: Vec<&Value> = ports.collect();
    for port in spec.list("ports") {
        let wanted = &port["targetPort"];
        let field = if wanted.is_string() { "name" } else { "containerPort" };
        if declared.iter().any(|port| port[field] == *wanted) {
            continue;
        }
        let text =
            format!("port {} goes to target port {wanted}, which no pod declares", port["port"]);
        if wanted.is_string() {
            answer.verdict = Verdict::Unhealthy;
            answer.reasons.push(Reason::new(format!("{text}, so it has no endpoints")));
        } else if let Some(other) = declared.first() {
            answer.reasons.push(Reason::new(format!("{text}; is {} meant?", other[field])));
            answer.not_examined(&format!("whether the pods listen on port {wanted}"));
        }
    }
    policy::examine(session, service, &pods, &mut answer).await;
    Ok(answer)
}

/// The pods that come closest to the selector, with what they have instead.
fn near(spec: &Value, pods: &[Value]) -> Vec<String> {
    let wanted = spec.entries("selector");
    let mut groups: BTreeMap<(usize, String), Vec<&str>> = BTreeMap::new();
    for pod in pods {
        let labels = &pod["metadata"]["labels"];
        let differing = wanted.iter().filter(|(key, value)| labels[key] != **value);
        let instead = differing.map(|(key, _)| match labels[key].as_str() {
            Some(value) => format!("{key}={value}"),
            None => format!("no label {key}"),
        });
        let instead: Vec<String> = instead.collect();
        if !instead.is_empty() && wanted.iter().any(|(key, _)| labels.has(key)) {
            groups.entry((instead.len(), instead.join(", "))).or_default().push(meta(pod, "name"));
        }
    }
    let nearest = groups.iter().take(3);
    nearest.map(|((_, has), names)| format!("with {has}: {}", objects::some_of(names))).collect()
}
