//! Detects settings and limits under which pods are Ready but may not work.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_model::look::Look as _;
use kijabi_model::pod_resources::amount;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::dependencies::{Mentions, hosts, service_in};
use super::{Facts, Reason, Report, Severity, is_ready, logs, pod};
use crate::objects::{self, condition, meta};
use crate::session::{api_path, core_path};

pub(super) fn pod(facts: &Facts, pod: &Value, mentions: &Mentions, report: &mut Report) {
    let fails = logs::has_any(&mentions.errors, logs::UNRESOLVED);
    let needs = hosts(&mentions.settings)
        .chain(hosts(&mentions.errors))
        .any(|it| service_in(it.0).is_some());
    let setting = match pod["spec"].text("dnsPolicy") {
        "ClusterFirst" if pod["spec"].flag("hostNetwork") => {
            Some("hostNetwork without dnsPolicy ClusterFirstWithHostNet")
        }
        "Default" => Some("dnsPolicy Default"),
        "None" if fails => Some("dnsPolicy None"),
        _ => None,
    };
    if let Some(setting) = setting.filter(|_| fails || needs) {
        report.add(
            Severity::Fault.when(fails && needs, Severity::Hint),
            Reason::new(format!("it has {setting}, so it does not get the cluster's DNS")),
        );
    }
    if let Some(pending) = condition(&pod["status"], "PodResizePending", "True") {
        report.add(
            Severity::Hint,
            Reason::new(format!("a resize is pending: {}", objects::reason(pending))),
        );
    }
    for container in pod["spec"]
        .list("containers")
        .iter()
        .filter(|it| it["resources"].has("limits") && is_ready(pod))
    {
        let path =
            api_path("metrics.k8s.io/v1beta1", meta(pod, "namespace"), "pods", meta(pod, "name"));
        let Some(metrics) = report.read("usage", facts.get(&path)) else { return };
        let Some(own) =
            metrics.list("containers").iter().find(|it| it["name"] == container["name"])
        else {
            continue;
        };
        for (resource, effect) in [("cpu", "is throttled"), ("memory", "may be killed")] {
            let limits = &container["resources"]["limits"];
            let [used, limit] =
                [&own["usage"], limits].map(|it| amount(&it[resource]).map_or(0, |it| it.milli()));
            if limit > 0 && used >= limit - limit / 10 {
                let text = format!(
                    "container {} is at its {resource} limit of {}, and {effect}",
                    container.text("name"),
                    limits.text(resource)
                );
                report.add(Severity::Hint, Reason::new(text));
            }
        }
    }
}

pub(super) fn workload(facts: &Facts, workload: &Value, pods: &[&Value], report: &mut Report) {
    let Some(pod) = pods.first() else { return };
    if let Some(name) = workload["spec"]["serviceName"].as_str().filter(|it| !it.is_empty())
        && let Ok(mut all) =
            facts.select(&core_path(meta(workload, "namespace"), "services", ""), &[])
    {
        all.retain(|it| {
            it["spec"]["clusterIP"] == "None"
                && it["spec"].size("selector") > 0
                && LabelSelector::from_labels(it["spec"].get("selector")).matches_object(pod)
        });
        if all.iter().all(|it| meta(it, "name") != name) {
            let text = format!(
                "its serviceName {name} is no headless Service of its pods, which they need for their DNS names"
            );
            let meant = all.iter().map(|it| format!("is {} meant?", meta(it, "name")));
            report.add(
                Severity::Hint.when(!all.is_empty(), Severity::Note),
                Reason::with(text, meant),
            );
        }
    }
    if !facts.is_brief && workload["status"].has("desiredNumberScheduled") {
        let used: BTreeSet<_> = pods.iter().map(|it| it["spec"].text("nodeName")).collect();
        let nodes = facts.select("/api/v1/nodes", &[]).unwrap_or_default();
        let others = nodes.iter().filter(|it| !used.contains(meta(it, "name"))).map(|node| {
            let taints: Vec<_> =
                node["spec"].list("taints").iter().map(|it| it.text("key")).collect();
            format!(
                "{} (taints: {})",
                meta(node, "name"),
                if taints.is_empty() { "none".into() } else { taints.join(", ") }
            )
        });
        if let others @ [_, ..] = &others.collect::<Vec<_>>()[..] {
            report.add(
                Severity::Note,
                Reason::new(format!("it has no pod on node {}", objects::abbreviated_list(others))),
            );
        }
    }
}

/// A canary has the same release, containers and ports as the workload beside it.
pub(super) fn service(pods: &[&Value], report: &mut Report) {
    let owners: BTreeMap<_, _> = pods
        .iter()
        .filter(|it| is_ready(it))
        .filter_map(|it| Some((pod::workload_of(it)?, *it)))
        .collect();
    if owners.len() > 1 {
        let shapes: BTreeSet<_> = owners
            .values()
            .map(|it| {
                let (main, labels) = (&it["spec"]["containers"][0], &it["metadata"]["labels"]);
                [
                    &main["name"],
                    &main["ports"],
                    &labels["release"],
                    &labels["app.kubernetes.io/instance"],
                ]
                .map(Value::to_string)
            })
            .collect();
        let names: Vec<_> =
            owners.keys().map(|(kind, name)| format!("{}/{name}", kind.to_lowercase())).collect();
        let text = format!(
            "its selector matches the pods of several workloads: {}",
            objects::abbreviated_list(&names)
        );
        report.add(Severity::Hint.when(shapes.len() > 1, Severity::Note), Reason::new(text));
    }
}
