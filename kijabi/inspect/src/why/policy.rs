//! Whether NetworkPolicies let traffic reach a Service's pods.

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::{Answer, Reason, Verdict};
use crate::objects::{self, meta};
use crate::session::{Session, api_path};

pub(super) async fn examine(
    session: &Session,
    service: &Value,
    pods: &[Value],
    answer: &mut Answer,
) {
    let path = api_path("networking.k8s.io/v1", meta(service, "namespace"), "networkpolicies", "");
    let policies = match session.list(&path, &[]).await {
        Ok(policies) => policies,
        Err(error) => return answer.not_examined(&format!("network policies: {error}")),
    };
    for port in service["spec"].list("ports") {
        let worst = pods.iter().filter_map(|pod| access(&policies, pod, port)).min();
        match worst {
            Some((Verdict::Unhealthy, number, names)) => {
                answer.verdict = Verdict::Unhealthy;
                let text = format!(
                    "NetworkPolicy {names} isolates its pods, and no rule opens their port {number}"
                );
                answer.reasons.push(Reason::new(text));
            }
            Some((Verdict::NotExamined, number, names)) => {
                answer.not_examined(&format!(
                    "which clients NetworkPolicy {names} admits to port {number}"
                ));
            }
            _ => {}
        }
    }
}

/// For an isolated pod: whether everybody reaches the port, its number there, and the policies' names.
fn access(policies: &[Value], pod: &Value, port: &Value) -> Option<(Verdict, i64, String)> {
    let isolates = |policy: &&Value| {
        let selector = LabelSelector::from_object(policy["spec"].get("podSelector"));
        policy["spec"].list("policyTypes").iter().any(|it| it == "Ingress")
            && selector.is_ok_and(|it| it.matches_object(pod))
    };
    let policies: Vec<&Value> = policies.iter().filter(isolates).collect();
    if policies.is_empty() || pod["spec"].flag("hostNetwork") {
        return None;
    }
    let number = number_of(pod, &port["targetPort"])?;
    let covers = |open: &Value| {
        let is_in = |first: i64| (first..=open.int("endPort").max(first)).contains(&number);
        open["protocol"] == port["protocol"]
            && (!open.has("port") || number_of(pod, &open["port"]).is_some_and(is_in))
    };
    let rules = policies.iter().flat_map(|it| it["spec"].list("ingress"));
    let opening =
        rules.filter(|it| it.list("ports").is_empty() || it.list("ports").iter().any(covers));
    let verdicts = opening
        .map(|it| if it.list("from").is_empty() { Verdict::Healthy } else { Verdict::NotExamined });
    let names: Vec<&str> = policies.iter().map(|it| meta(it, "name")).collect();
    Some((verdicts.max().unwrap_or(Verdict::Unhealthy), number, objects::some_of(&names)))
}

fn number_of(pod: &Value, port: &Value) -> Option<i64> {
    let mut declared = objects::containers(pod).flat_map(|it| it.list("ports"));
    port.as_i64().or_else(|| declared.find(|it| it["name"] == *port)?.int_opt("containerPort"))
}
