//! Diagnoses a HorizontalPodAutoscaler that does not scale.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Diagnosis, Exemption, Facts, Reason, all_of, is_recent, reported, workload, written};
use crate::desired::scaled_to_zero;
use crate::objects::{self, condition};
use crate::resources::{Catalog, Target};
use crate::suggested;

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    scaler: &Value,
) -> Diagnosis {
    let (spec, status, namespace) = (&scaler["spec"], &scaler["status"], target.namespace.as_str());
    let (reference, failing) = (&spec["scaleTargetRef"], |text: String| {
        Diagnosis::unhealthy("cannot scale", vec![Reason::new(text)])
    });
    let Some(scaled) = catalog.owner(namespace, reference) else {
        let (kind, version) = (reference.text("kind"), reference.text("apiVersion"));
        let meant =
            catalog.named(kind).map(|it| format!("; is {} in {} meant?", it.kind, it.api_version));
        return failing(format!(
            "scaleTargetRef names kind {kind:?} in apiVersion {version:?}, which does not exist{}",
            meant.unwrap_or_default()
        ));
    };
    let mut diagnosis = match facts.find(&scaled.path()) {
        Err(error) => Diagnosis::unknown(&error.to_string(), Vec::new()),
        Ok(None) => failing(format!("its target {scaled} does not exist")),
        Ok(Some(it)) if it["spec"]["replicas"] == 0 && scaled_to_zero(scaler).is_none() => {
            let command = suggested::kubectl(format!(
                "scale {} --replicas={}",
                scaled.arguments(),
                spec.int("minReplicas").max(1)
            ));
            Diagnosis::unhealthy(
                "is paused",
                vec![
                    Reason::new(format!("{scaled} is scaled to 0; to start it")).advising(command),
                ],
            )
            .intended()
        }
        Ok(Some(object)) => scaling(facts, scaler, &scaled, &object),
    };
    diagnosis.need(&scaled.resource.id(), namespace, &scaled.name);
    let mut all = all_of(facts, catalog, &target.resource.id(), namespace).unwrap_or_default();
    all.retain(|(_, other)| {
        objects::referred(&other["spec"]["scaleTargetRef"]) == objects::referred(reference)
    });
    if all.len() > 1 {
        let names = objects::abbreviated_list(&all.iter().map(|it| &it.0.name).collect::<Vec<_>>());
        diagnosis
            .fault(Reason::new(format!("autoscalers {names} all scale {scaled}")).root(namespace));
    }
    let is_held = |it: &&Value| it.text("reason").ends_with("Stabilized");
    diagnosis
        .reasons
        .extend(condition(status, "AbleToScale", "True").filter(is_held).map(reported));
    diagnosis.reasons.extend(condition(status, "ScalingLimited", "True").map(reported));
    diagnosis
}

fn scaling(facts: &Facts, scaler: &Value, scaled: &Target, object: &Value) -> Diagnosis {
    let (spec, status) = (&scaler["spec"], &scaler["status"]);
    let (least, most, now) =
        (spec.int("minReplicas"), spec.int("maxReplicas"), status.int("currentReplicas"));
    let mut diagnosis =
        Diagnosis::healthy(format!("keeps {scaled} at {now} replicas, between {least} and {most}"));
    let is_active = condition(status, "ScalingActive", "True").is_some();
    let unmet: Vec<_> = ["AbleToScale", "ScalingActive"]
        .iter()
        .filter_map(|it| condition(status, it, "False"))
        .collect();
    if !unmet.is_empty() {
        diagnosis = Diagnosis::unhealthy("cannot scale", unmet.into_iter().map(reported).collect());
        // New pods have no metrics at first.
        diagnosis.exemption = is_recent(facts, written(scaler, false).max(written(object, true)))
            .then_some(Exemption::Transient);
        if scaled.resource.group == "apps" {
            diagnosis.mention(&scaled.to_string(), workload::explain(facts, scaled, object));
        }
    } else if !is_active {
        diagnosis = Diagnosis::unknown("its controller has not reported yet", Vec::new());
    } else if condition(status, "ScalingLimited", "True")
        .is_some_and(|it| it["reason"] == "TooManyReplicas")
    {
        diagnosis.fault(Reason::new(format!("the load asks for more than maxReplicas, {most}")));
    }
    if object["spec"].int_opt("replicas").is_some_and(|it| !(least..=most).contains(&it)) {
        diagnosis.not_examined(&format!(
            "why {scaled} has {} replicas, outside these bounds",
            object["spec"]["replicas"]
        ));
    }
    // Pods, because admission adds sidecars and defaults.
    let pods =
        if is_active { Vec::new() } else { facts.pods_of(scaled, object).unwrap_or_default() };
    for metric in spec
        .list("metrics")
        .iter()
        .map(|it| &it["resource"])
        .filter(|it| it["target"]["type"] == "Utilization")
    {
        let (name, requests) = (metric.text("name"), |it: &Value| {
            it["resources"]["requests"].has(metric.text("name"))
        });
        let lacking = pods.iter().filter(|pod| !requests(&pod["spec"])).find_map(|pod| {
            Some((
                objects::meta(pod, "name"),
                pod["spec"].list("containers").iter().find(|it| !requests(it))?.text("name"),
            ))
        });
        if let Some((pod, container)) = lacking {
            diagnosis.fault(Reason::new(format!("container {container} of pod/{pod} has no {name} request, of which utilization is a percentage")));
            "cannot scale".clone_into(&mut diagnosis.summary);
        }
    }
    diagnosis
}
