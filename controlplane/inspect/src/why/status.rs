//! Diagnoses an object from its current status, and has the helpers that the rules share.

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{
    Diagnosis, Exemption, Facts, Reason, addon, autoscaler, claim, cron, deletion, drain, ingress,
    pod, service, webhook, workload,
};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Target, VOLUMES};
use crate::{limits, objects};

pub(super) const WORKLOADS: [&str; 5] =
    ["deployments.apps", "replicasets.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"];

pub(super) fn verdict(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    object: &Value,
) -> Diagnosis {
    let id = target.resource.id();
    let diagnosis = match id.as_str() {
        "pods" => pod::explain(facts, object),
        _ if objects::is_terminating(object) => deletion::explain(facts, catalog, target, object),
        CLAIMS => claim::explain(facts, object),
        VOLUMES => claim::volume(object),
        "services" => service::explain(facts, catalog, target, object),
        id if WORKLOADS.contains(&id) => workload::explain(facts, target, object),
        "cronjobs.batch" => cron::explain(facts, catalog, target, object),
        "ingresses.networking.k8s.io" => ingress::explain(facts, catalog, target, object),
        "horizontalpodautoscalers.autoscaling" => {
            autoscaler::explain(facts, catalog, target, object)
        }
        "poddisruptionbudgets.policy" => drain::budget(facts, object),
        "addons.k3s.cattle.io" => addon::manifest(object),
        "helmcharts.helm.cattle.io" => addon::chart(facts, object),
        "helmchartconfigs.helm.cattle.io" => addon::chart_config(facts, target, object),
        "nodes" => drain::node(facts, object),
        webhook::API_SERVICES => webhook::api_service(facts, catalog, object),
        DEFINITIONS => webhook::definition(facts, catalog, object),
        id if webhook::CONFIGURATIONS.contains(&id) => {
            webhook::explain(facts, catalog, target, object)
        }
        _ => any(facts, object),
    };
    let mut diagnosis = diagnosis.or_root_cause(&target.namespace, &target.to_string());
    diagnosis.is_outage = diagnosis.health() == objects::Health::Bad && is_down(&id, object);
    diagnosis.need(&id, &target.namespace, &target.name);
    diagnosis
}

/// Whether an object with a fault serves nothing, unlike a stalled rollout or a failed Job.
fn is_down(resource: &str, object: &Value) -> bool {
    let status = &object["status"];
    match resource {
        _ if objects::is_terminating(object) => false,
        "jobs.batch" => false,
        "nodes" => drain::lost(object).is_some(),
        "services" | "ingresses.networking.k8s.io" | webhook::API_SERVICES => true,
        _ if WORKLOADS.contains(&resource) => {
            status.int("readyReplicas") + status.int("numberReady") == 0
        }
        _ => object.list("webhooks").iter().any(|it| it["failurePolicy"] == "Fail"),
    }
}

/// Whether `time` is too recent to report a fault.
pub(super) fn is_recent(facts: &Facts, time: Option<Timestamp>) -> bool {
    facts.age(time) < limits::SETTLING_SECONDS
}

/// When an object was created or last written; writes of its status count if `with_status`.
pub(super) fn written(object: &Value, with_status: bool) -> Option<Timestamp> {
    let managers = object["metadata"].list("managedFields").iter();
    let times =
        managers.filter(|it| with_status || it["subresource"] != "status").map(|it| &it["time"]);
    times.chain([&object["metadata"]["creationTimestamp"]]).filter_map(objects::time).max()
}

/// All objects of a resource in a namespace, each with its name.
pub(super) fn all_of(
    facts: &Facts,
    catalog: &Catalog,
    resource: &str,
    namespace: &str,
) -> anyhow::Result<Vec<(Target, Value)>> {
    let resource = catalog.named(resource)?;
    let all = facts.list(&resource.target(namespace, "").path(), &[])?;
    Ok(all
        .into_iter()
        .map(|it| (resource.target(namespace, objects::meta(&it, "name")), it))
        .collect())
}

/// The newest warning of each reason, oldest first.
pub(super) fn warnings(facts: &Facts, object: &Value) -> Vec<Reason> {
    warnings_where(facts, object, |_| true)
}

/// The same, of the events whose `reason` field is wanted.
pub(super) fn warnings_where(
    facts: &Facts,
    object: &Value,
    is_wanted: fn(&str) -> bool,
) -> Vec<Reason> {
    let mut events = facts.events(object);
    events.retain(|it| is_wanted(it.text("reason")));
    let mut seen = std::collections::HashSet::new();
    events.reverse();
    events.retain(|it| it.text("type") == "Warning" && seen.insert(it.text("reason").to_owned()));
    events.iter().rev().map(|event| Reason::new(objects::reason(event))).collect()
}

pub(super) fn reported(condition: &Value) -> Reason {
    let (kind, status) = (condition.text("type"), condition.text("status"));
    Reason::new(
        format!("{kind} is {status}: {}", objects::reason(condition)).trim_end_matches(": "),
    )
}

/// A kind without rules of its own is never called healthy. Warnings may be old, so they decide nothing.
pub(super) fn any(facts: &Facts, object: &Value) -> Diagnosis {
    let kinds = ["Ready", "Available", "Established", "Accepted", "Programmed"];
    let conditions = object["status"].list("conditions");
    let is_unmet = |it: &&Value| match it.text("type") {
        "Degraded" | "Stalled" | "Failed" => it["status"] == "True",
        "Synced" | "Reconciled" | "ResolvedRefs" => it["status"] == "False",
        kind => kinds.contains(&kind) && it["status"] != "True",
    };
    let unmet: Vec<_> = conditions.iter().filter(is_unmet).map(reported).collect();
    let mut diagnosis = if unmet.is_empty() {
        let all = conditions.iter().take(limits::DETAILS).map(reported);
        Diagnosis::unknown("there is no rule for its kind", all.collect())
    } else {
        Diagnosis::unhealthy("is not ready", unmet)
    };
    diagnosis.reasons.extend(warnings(facts, object));
    if object["status"]
        .int_opt("observedGeneration")
        .is_some_and(|it| it < object["metadata"].int("generation"))
    {
        diagnosis
            .reasons
            .push(Reason::new("its controller has not seen the last change: does it run?"));
    }
    diagnosis.exemption = is_recent(facts, written(object, false)).then_some(Exemption::Transient);
    diagnosis
}
