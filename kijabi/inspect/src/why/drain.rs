//! Nodes, what keeps them from being drained, and PodDisruptionBudgets.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::{Answer, Excuse, Reason, pod, reported};
use crate::objects::{self, Health, condition, meta};
use crate::session::{Session, api_path, core_path};

/// The cause, if a node is not ready.
pub(super) fn lost(node: &Value) -> Option<Reason> {
    let trouble =
        ["False", "Unknown"].iter().find_map(|is| condition(&node["status"], "Ready", is))?;
    Some(
        Reason::new(format!(
            "node {} is not ready: {}",
            meta(node, "name"),
            objects::reason(trouble)
        ))
        .root(""),
    )
}

pub(super) async fn node(session: &Session, node: &Value) -> Answer {
    let name = meta(node, "name");
    if condition(&node["status"], "Ready", "True").is_none() {
        let reason = lost(node).unwrap_or_else(|| Reason::new("its agent has never reported"));
        return Answer { acquits_change: true, ..Answer::waiting("is not ready", vec![reason]) };
    }
    let mut answer = Answer::fine("is ready");
    if node["spec"].flag("unschedulable") {
        answer.fault(
            Reason::new("it is cordoned; to end that").advising(format!("kubectl uncordon {name}")),
        );
        answer.excuse = Some(Excuse::Intended);
        if let Err(error) = blockers(session, name, &mut answer).await {
            answer.not_examined(&format!("what keeps it from being drained: {error}"));
        }
    }
    let kinds = ["MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"];
    kinds
        .iter()
        .filter_map(|kind| condition(&node["status"], kind, "True"))
        .for_each(|it| answer.fault(reported(it)));
    if answer.is_unhealthy() {
        answer.summary.push_str(", but keeps new pods away");
    }
    if let Some(overlap) = overlap(session, node).await {
        "is ready, but shares its pod range".clone_into(&mut answer.summary);
        answer.fault(overlap);
        answer.acquits_change = true;
    }
    answer
}

/// The cause, if another node has the same pod addresses.
async fn overlap(session: &Session, node: &Value) -> Option<Reason> {
    let path = core_path("", "nodes", "");
    let all: &[Value] = match &session.snapshot {
        Some(snapshot) => snapshot.items(&path),
        None => &session.list(&path, &[]).await.ok()?,
    };
    let (name, (range, other)) = (meta(node, "name"), objects::range_conflict(node, all)?);
    let text =
        format!("the pod ranges of nodes {} and {} overlap", name.min(other), name.max(other));
    let advice = format!(
        "pods in {range} may be unreachable: drain and delete one of the Nodes, then restart its agent"
    );
    Some(Reason::with(text, [advice]).root(""))
}

fn selector(budget: &Value) -> LabelSelector {
    LabelSelector::from_object(budget["spec"].get("selector"))
        .unwrap_or_else(|_| LabelSelector::nothing())
}

fn covers(budget: &Value, pod: &Value) -> bool {
    meta(budget, "namespace") == meta(pod, "namespace") && selector(budget).matches_object(pod)
}

async fn budgets(session: &Session, namespace: &str) -> anyhow::Result<Vec<Value>> {
    session.list(&api_path("policy/v1", namespace, "poddisruptionbudgets", ""), &[]).await
}

/// Adds the pods that `kubectl drain` cannot evict, or waits for.
async fn blockers(session: &Session, node: &str, answer: &mut Answer) -> anyhow::Result<()> {
    let mut pods = session
        .list("/api/v1/pods", &[("fieldSelector", &format!("spec.nodeName={node}"))])
        .await?;
    pods.retain(|pod| !matches!(pod::workload_of(pod), Some(("DaemonSet" | "Node", _))));
    let (leaving, mut staying): (Vec<_>, Vec<_>) =
        pods.into_iter().partition(objects::is_terminating);
    pod::of_many(session, &leaving, answer).await;
    staying.retain(|pod| pod["status"]["phase"] == "Running");
    let label = |pod: &Value| format!("{}/{}", meta(pod, "namespace"), meta(pod, "name"));
    for held in budgets(session, "").await? {
        if let Some(pod) = staying.iter().find(|pod| covers(&held, pod)) {
            let name = format!("poddisruptionbudget/{}", meta(&held, "name"));
            let part = budget(session, &held).await.blaming(meta(&held, "namespace"), &name);
            answer.mention(&format!("a drain waits for pod {}, because {name}", label(pod)), part);
        }
    }
    let bare: Vec<_> =
        staying.iter().filter(|pod| objects::controller(pod).is_none()).map(label).collect();
    let local = staying
        .iter()
        .filter(|pod| pod["spec"].list("volumes").iter().any(|it| it.has("emptyDir")));
    for (names, why) in [
        (bare, "no controller (--force)"),
        (local.map(label).collect(), "emptyDir data (--delete-emptydir-data)"),
    ] {
        if !names.is_empty() {
            answer.reasons.push(Reason::new(format!(
                "kubectl drain stops at pods with {why}: {}",
                objects::some_of(&names)
            )));
        }
    }
    // The workloads' changes did not cordon it.
    answer.needs.clear();
    Ok(())
}

pub(super) async fn budget(session: &Session, budget: &Value) -> Answer {
    let (status, namespace, labels) =
        (&budget["status"], meta(budget, "namespace"), selector(budget).to_string());
    let mut pods = match session
        .list(&core_path(namespace, "pods", ""), &[("labelSelector", &labels)])
        .await
    {
        Ok(pods) => pods,
        Err(error) => return Answer::unknown(&error.to_string(), Vec::new()),
    };
    pods.retain(|pod| covers(budget, pod));
    if pods.is_empty() {
        return Answer::waiting(
            "protects nothing",
            vec![Reason::new(format!("its selector {labels} matches no pod"))],
        )
        .intended();
    }
    let mut answer =
        Answer::fine(format!("allows evictions: {}", status.int("disruptionsAllowed")));
    let mut all = budgets(session, namespace).await.unwrap_or_default();
    all.retain(|other| pods.iter().any(|pod| covers(other, pod)));
    if all.len() > 1 {
        let names = objects::some_of(&all.iter().map(|it| meta(it, "name")).collect::<Vec<_>>());
        answer.fault(Reason::new(format!("budgets {names} select the same pods, and a pod with more than one cannot be evicted")).root(namespace));
    } else if status.int("disruptionsAllowed") > 0 {
        return answer;
    } else if let Some(failed) =
        condition(status, "DisruptionAllowed", "False").filter(|it| it["reason"] == "SyncFailed")
    {
        answer.fault(Reason::new(objects::reason(failed)));
    } else {
        answer.fault(shortage(session, budget, &pods));
        pod::of_many(session, &pods, &mut answer).await;
        answer.excuse = Some(Excuse::Intended);
    }
    for name in
        pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect::<BTreeSet<_>>()
    {
        if let Ok(Some(node)) = session.find(&core_path("", "nodes", name)).await
            && node["spec"].flag("unschedulable")
        {
            answer.fault(Reason::new(format!(
                "it keeps the cordoned node {name} from being drained"
            )));
        }
    }
    Answer { summary: "allows no eviction".into(), ..answer }
}

fn shortage(session: &Session, budget: &Value, pods: &[Value]) -> Reason {
    let (spec, status) = (&budget["spec"], &budget["status"]);
    let field = if spec.has("maxUnavailable") { "maxUnavailable" } else { "minAvailable" };
    let (needed, ready) = (status.int("desiredHealthy"), status.int("currentHealthy"));
    let text = format!(
        "{field} is {}, so it needs {needed} ready pods, and has {ready} of {}",
        spec[field],
        pods.len()
    );
    if pods.iter().any(|pod| pod::state(session, pod).1 != Health::Good) {
        return Reason::new(text);
    }
    let (name, namespace) =
        (crate::terminal::quoted(meta(budget, "name")), meta(budget, "namespace"));
    match pod::workload_of(&pods[0]) {
        Some(("Deployment", owner)) if spec["minAvailable"].is_i64() => {
            let command = format!(
                "kubectl scale deployment/{owner} -n {namespace} --replicas={}",
                needed + 1
            );
            Reason::new(text + "; to have one to spare").advising(command)
        }
        _ => {
            let patch = format!(
                r#"{{"spec":{{"maxUnavailable":null,"minAvailable":{}}}}}"#,
                pods.len() - 1
            );
            Reason::new(text + "; to accept the loss of one").advising(format!(
                "kubectl patch pdb {name} -n {namespace} --type=merge -p '{patch}'"
            ))
        }
    }
}
