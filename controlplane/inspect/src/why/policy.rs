//! Checks whether NetworkPolicies let traffic reach a Service's pods, and let pods reach DNS.

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::{Diagnosis, Exemption, Facts, Reason};
use crate::objects::{self, meta};
use crate::session::{api_path, core_path};

const POLICIES: &str = "networkpolicies.networking.k8s.io";

fn list(facts: &Facts, namespace: &str) -> anyhow::Result<Vec<Value>> {
    facts.list(&api_path("networking.k8s.io/v1", namespace, "networkpolicies", ""), &[])
}

/// The policies that isolate a pod in a direction.
fn isolating<'a>(policies: &'a [Value], pod: &Value, direction: &str) -> Vec<&'a Value> {
    let isolates = |policy: &&Value| {
        policy["spec"].list("policyTypes").iter().any(|it| it == direction)
            && LabelSelector::from_object(policy["spec"].get("podSelector"))
                .is_ok_and(|it| it.matches_object(pod))
    };
    policies.iter().filter(|_| !pod["spec"].flag("hostNetwork")).filter(isolates).collect()
}

fn names(policies: &[&Value]) -> String {
    objects::abbreviated_list(&policies.iter().map(|it| meta(it, "name")).collect::<Vec<_>>())
}

/// Whether a rule is for a port of `pod`.
fn opens(rule: &Value, pod: &Value, protocol: &str, number: i64) -> bool {
    let covers = |open: &Value| {
        let is_in = |first: i64| (first..=open.int("endPort").max(first)).contains(&number);
        open["protocol"] == protocol
            && (!open.has("port") || number_of(pod, &open["port"]).is_some_and(is_in))
    };
    rule.list("ports").is_empty() || rule.list("ports").iter().any(covers)
}

pub(super) fn examine(facts: &Facts, service: &Value, pods: &[Value], diagnosis: &mut Diagnosis) {
    let namespace = meta(service, "namespace");
    let policies = match list(facts, namespace) {
        Ok(policies) => policies,
        Err(error) => return diagnosis.not_examined(&format!("network policies: {error}")),
    };
    let mut groups: Vec<_> =
        pods.iter().map(|pod| (isolating(&policies, pod, "Ingress"), pod)).collect();
    groups.dedup_by_key(|it| names(&it.0));
    let (mut closed, mut is_open) = (Vec::new(), false);
    for (policies, pod) in groups.iter().filter(|it| !it.0.is_empty()) {
        for it in policies {
            diagnosis.need(POLICIES, namespace, meta(it, "name"));
        }
        let (names, rules) =
            (names(policies), policies.iter().flat_map(|it| it["spec"].list("ingress")));
        for port in service["spec"].list("ports") {
            let Some(number) = number_of(pod, &port["targetPort"]) else { continue };
            let opening: Vec<_> =
                rules.clone().filter(|it| opens(it, pod, port.text("protocol"), number)).collect();
            let peers: Vec<_> = opening.iter().flat_map(|it| it.list("from")).collect();
            if opening.is_empty() {
                let others = rules.clone().flat_map(|it| it.list("ports"));
                let others = others
                    .map(|it| format!("it opens {} port {}", it.text("protocol"), it["port"]));
                closed.push(Reason::with(
                    format!(
                        "NetworkPolicy {names} isolates its pods, and no rule opens their port \
                         {number}"
                    ),
                    others,
                ));
            } else if opening.iter().any(|it| it.list("from").is_empty()) {
                is_open = true;
            } else if admits_nobody(facts, namespace, &peers).unwrap_or(false) {
                let text = format!(
                    "NetworkPolicy {names} opens port {number} only to pods that do not exist"
                );
                closed.push(Reason::with(text, peers.iter().map(|it| peer_text(it))));
            } else {
                is_open = true;
                let peers: Vec<_> = peers.iter().map(|it| peer_text(it)).collect();
                diagnosis.not_examined(&format!(
                    "who needs port {number}; NetworkPolicy {names} admits only {}",
                    peers.join(", or ")
                ));
            }
        }
    }
    // A port for metrics is often closed on purpose.
    let is_partial = is_open && !closed.is_empty() && !diagnosis.is_unhealthy();
    for reason in closed {
        diagnosis.fault(reason);
    }
    if is_partial {
        diagnosis.exemption = Some(Exemption::Intended);
    }
}

/// A peer's selector as text, which is empty for all.
fn selector(peer: &Value, field: &str) -> Option<String> {
    Some(LabelSelector::from_object(Some(peer.get(field)?)).ok()?.to_string())
}

fn peer_text(peer: &Value) -> String {
    let with = |labels: String| if labels.is_empty() { labels } else { format!(" with {labels}") };
    let pods = selector(peer, "podSelector").map(with).unwrap_or_default();
    match (peer["ipBlock"]["cidr"].as_str(), selector(peer, "namespaceSelector")) {
        (Some(range), _) => range.to_owned(),
        (_, Some(labels)) => format!("pods{pods} in namespaces{}", with(labels)),
        _ => format!("pods{pods} in this namespace"),
    }
}

fn admits_nobody(facts: &Facts, namespace: &str, peers: &[&Value]) -> anyhow::Result<bool> {
    for peer in peers {
        let mut namespaces = vec![namespace.to_owned()];
        if let Some(labels) = selector(peer, "namespaceSelector") {
            let found = facts.list("/api/v1/namespaces", &[("labelSelector", &labels)])?;
            namespaces = found.iter().map(|it| meta(it, "name").to_owned()).collect();
        }
        for namespace in namespaces {
            let Some(labels) = selector(peer, "podSelector") else { return Ok(false) };
            if !facts
                .list(&core_path(&namespace, "pods", ""), &[("labelSelector", &labels)])?
                .is_empty()
            {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Blocked DNS may be intentional, so it is not a fault by itself.
pub(super) fn egress(facts: &Facts, pod: &Value, diagnosis: &mut Diagnosis) {
    let namespace = meta(pod, "namespace");
    let policies = list(facts, namespace).unwrap_or_default();
    let policies = isolating(&policies, pod, "Egress");
    for it in &policies {
        diagnosis.need(POLICIES, namespace, meta(it, "name"));
    }
    let rules: Vec<_> = policies.iter().flat_map(|it| it["spec"].list("egress")).collect();
    if policies.is_empty()
        || rules.iter().any(|it| it.list("to").is_empty() && it.list("ports").is_empty())
    {
        return;
    }
    for reason in untranslated_ports(facts, namespace, &names(&policies), &rules) {
        diagnosis.fault(reason.root(namespace));
    }
    let leaves = |rule: &Value| {
        rule.list("to").is_empty()
            || namespace == "kube-system"
            || rule.list("to").iter().any(|it| it.has("namespaceSelector") || it.has("ipBlock"))
    };
    let is_dns = |rule: &Value| {
        opens(rule, pod, "UDP", 53) || rule.list("ports").iter().any(|it| it["port"] == "dns")
    };
    if rules.iter().any(|it| leaves(it) && is_dns(it)) {
        return diagnosis.not_examined(&format!(
            "whether NetworkPolicy {} lets it reach all that it needs",
            names(&policies)
        ));
    }
    let text = format!(
        "NetworkPolicy {} blocks DNS: no egress rule opens UDP port 53 of the cluster's DNS",
        names(&policies)
    );
    if diagnosis.is_unhealthy() {
        diagnosis.reasons.push(Reason::new(text));
    } else {
        diagnosis.not_examined(&format!("whether it needs to resolve names. {text}"));
    }
}

/// Egress rules that name a Service's port. Policies see the port of its pods.
fn untranslated_ports(
    facts: &Facts,
    namespace: &str,
    policies: &str,
    rules: &[&Value],
) -> Vec<Reason> {
    let (services, mut reasons) =
        (facts.select(&core_path(namespace, "services", ""), &[]), Vec::new());
    let pods = facts.select(&core_path(namespace, "pods", ""), &[]).unwrap_or_default();
    for service in services.into_iter().flatten().filter(|it| it["spec"].size("selector") > 0) {
        let own = LabelSelector::from_labels(service["spec"].get("selector"));
        let Some(pod) = pods.iter().find(|it| own.matches_object(it)) else { continue };
        let names_it = |peer: &Value| {
            !peer.has("namespaceSelector")
                && LabelSelector::from_object(peer.get("podSelector"))
                    .is_ok_and(|it| !it.is_everything() && it.matches_object(pod))
        };
        for port in service["spec"].list("ports") {
            let (protocol, outer) = (port.text("protocol"), port.int("port"));
            if let Some(inner) = number_of(pod, &port["targetPort"])
                && !rules.iter().any(|it| opens(it, pod, protocol, inner))
                && rules
                    .iter()
                    .any(|it| opens(it, pod, protocol, outer) && it.list("to").iter().any(names_it))
            {
                reasons.push(Reason::new(format!(
                    "NetworkPolicy {policies} allows egress to port {outer} of service/{}, but \
                     must name its pods' port {inner}",
                    meta(service, "name")
                )));
            }
        }
    }
    reasons
}

pub(super) fn number_of(pod: &Value, port: &Value) -> Option<i64> {
    let mut declared = objects::containers(pod).flat_map(|it| it.list("ports"));
    port.as_i64().or_else(|| declared.find(|it| it["name"] == *port)?.int_opt("containerPort"))
}
