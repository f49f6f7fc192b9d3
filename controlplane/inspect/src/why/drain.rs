//! Diagnoses Nodes, blocked drains and PodDisruptionBudgets.

use std::collections::BTreeSet;

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::{Diagnosis, Exemption, Facts, Reason, pod, reported};
use crate::objects::{self, Health, condition, meta};
use crate::session::{api_path, core_path};
use crate::suggested;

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

pub(super) fn node(facts: &Facts, node: &Value) -> Diagnosis {
    let name = meta(node, "name");
    if condition(&node["status"], "Ready", "True").is_none() {
        let reason = lost(node).unwrap_or_else(|| Reason::new("its agent has never reported"));
        return Diagnosis {
            undo_is_futile: true,
            ..Diagnosis::unhealthy("is not ready", vec![reason])
        };
    }
    let mut diagnosis = Diagnosis::healthy("is ready");
    if node["spec"].flag("unschedulable") {
        diagnosis.fault(
            Reason::new("it is cordoned; to end that")
                .advising(suggested::kubectl(format!("uncordon {name}"))),
        );
        diagnosis.exemption = Some(Exemption::Intended);
        if let Err(error) = blockers(facts, name, &mut diagnosis) {
            diagnosis.not_examined(&format!("what keeps it from being drained: {error}"));
        }
    }
    let kinds = ["MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"];
    kinds
        .iter()
        .filter_map(|kind| condition(&node["status"], kind, "True"))
        .for_each(|it| diagnosis.fault(reported(it)));
    if diagnosis.is_unhealthy() {
        diagnosis.summary.push_str(", but keeps new pods away");
    }
    if let Some(overlap) = overlap(facts, node) {
        "is ready, but shares its pod range".clone_into(&mut diagnosis.summary);
        diagnosis.fault(overlap);
        diagnosis.undo_is_futile = true;
    }
    diagnosis
}

/// The cause, if another node has an overlapping pod CIDR.
fn overlap(facts: &Facts, node: &Value) -> Option<Reason> {
    let path = core_path("", "nodes", "");
    let all: &[Value] = if facts.is_brief {
        facts.snapshot.items(&path)
    } else {
        facts.get(&path).ok()?.list("items")
    };
    let (name, (range, other)) = (meta(node, "name"), objects::cidr_conflict(node, all)?);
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

fn budgets(facts: &Facts, namespace: &str) -> anyhow::Result<Vec<Value>> {
    facts.list(&api_path("policy/v1", namespace, "poddisruptionbudgets", ""), &[])
}

/// Adds the pods that `kubectl drain` cannot evict, or waits for.
fn blockers(facts: &Facts, node: &str, diagnosis: &mut Diagnosis) -> anyhow::Result<()> {
    let mut pods =
        facts.list("/api/v1/pods", &[("fieldSelector", &format!("spec.nodeName={node}"))])?;
    pods.retain(|pod| !matches!(pod::workload_of(pod), Some(("DaemonSet" | "Node", _))));
    let (leaving, mut staying): (Vec<_>, Vec<_>) =
        pods.into_iter().partition(objects::is_terminating);
    pod::of_many(facts, &leaving, diagnosis);
    staying.retain(|pod| pod["status"]["phase"] == "Running");
    let label = |pod: &Value| format!("{}/{}", meta(pod, "namespace"), meta(pod, "name"));
    for held in budgets(facts, "")? {
        if let Some(pod) = staying.iter().find(|pod| covers(&held, pod)) {
            let name = format!("poddisruptionbudget/{}", meta(&held, "name"));
            let part = budget(facts, &held).or_root_cause(meta(&held, "namespace"), &name);
            diagnosis
                .mention(&format!("a drain waits for pod {}, because {name}", label(pod)), part);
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
            diagnosis.reasons.push(Reason::new(format!(
                "kubectl drain stops at pods with {why}: {}",
                objects::abbreviated_list(&names)
            )));
        }
    }
    // The workloads' changes did not cordon it.
    diagnosis.needs.clear();
    Ok(())
}

pub(super) fn budget(facts: &Facts, budget: &Value) -> Diagnosis {
    let (status, namespace, labels) =
        (&budget["status"], meta(budget, "namespace"), selector(budget).to_string());
    let mut pods =
        match facts.list(&core_path(namespace, "pods", ""), &[("labelSelector", &labels)]) {
            Ok(pods) => pods,
            Err(error) => return Diagnosis::unknown(&error.to_string(), Vec::new()),
        };
    pods.retain(|pod| covers(budget, pod));
    if pods.is_empty() {
        return Diagnosis::unhealthy(
            "protects nothing",
            vec![Reason::new(format!("its selector {labels} matches no pod"))],
        )
        .intended();
    }
    let mut diagnosis =
        Diagnosis::healthy(format!("allows evictions: {}", status.int("disruptionsAllowed")));
    let mut all = budgets(facts, namespace).unwrap_or_default();
    all.retain(|other| pods.iter().any(|pod| covers(other, pod)));
    if all.len() > 1 {
        let names =
            objects::abbreviated_list(&all.iter().map(|it| meta(it, "name")).collect::<Vec<_>>());
        diagnosis.fault(Reason::new(format!("budgets {names} select the same pods, and a pod with more than one cannot be evicted")).root(namespace));
    } else if status.int("disruptionsAllowed") > 0 {
        return diagnosis;
    } else if let Some(failed) =
        condition(status, "DisruptionAllowed", "False").filter(|it| it["reason"] == "SyncFailed")
    {
        diagnosis.fault(Reason::new(objects::reason(failed)));
    } else {
        diagnosis.fault(shortage(facts, budget, &pods));
        pod::of_many(facts, &pods, &mut diagnosis);
        diagnosis.exemption = Some(Exemption::Intended);
    }
    for name in
        pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect::<BTreeSet<_>>()
    {
        if let Ok(Some(node)) = facts.find(&core_path("", "nodes", name))
            && node["spec"].flag("unschedulable")
        {
            diagnosis.fault(Reason::new(format!(
                "it keeps the cordoned node {name} from being drained"
            )));
        }
    }
    Diagnosis { summary: "allows no eviction".into(), ..diagnosis }
}

fn shortage(facts: &Facts, budget: &Value, pods: &[Value]) -> Reason {
    let (spec, status) = (&budget["spec"], &budget["status"]);
    let field = if spec.has("maxUnavailable") { "maxUnavailable" } else { "minAvailable" };
    let (needed, ready) = (status.int("desiredHealthy"), status.int("currentHealthy"));
    let text = format!(
        "{field} is {}, so it needs {needed} ready pods, and has {ready} of {}",
        spec[field],
        pods.len()
    );
    if pods.iter().any(|pod| pod::state(facts, pod).1 != Health::Good) {
        return Reason::new(text);
    }
    let (name, namespace) =
        (crate::terminal::quoted(meta(budget, "name")), meta(budget, "namespace"));
    match pod::workload_of(&pods[0]) {
        Some(("Deployment", owner)) if spec["minAvailable"].is_i64() => {
            let owner = crate::terminal::quoted(&format!("deployment/{owner}"));
            let command = suggested::kubectl(format!(
                "scale {owner} -n {namespace} --replicas={}",
                needed + 1
            ));
            Reason::new(text + "; to have one to spare").advising(command)
        }
        _ => {
            let patch = format!(
                r#"{{"spec":{{"maxUnavailable":null,"minAvailable":{}}}}}"#,
                pods.len() - 1
            );
            let command =
                suggested::patch(format!("pdb {name} -n {namespace} --type=merge"), &patch);
            Reason::new(text + "; to accept the loss of one").advising(command)
        }
    }
}
