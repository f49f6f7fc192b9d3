//! Diagnoses a Deployment, ReplicaSet, StatefulSet, DaemonSet or Job that lacks its desired pods.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{
    Diagnosis, Exemption, Facts, Reason, Verdict, is_recent, pod, policy, webhook, written,
};
use crate::objects::{self, Health, condition, meta};
use crate::resources::Target;
use crate::session::{core_path, with_query};
use crate::suggested;

pub(super) fn explain(facts: &Facts, target: &Target, object: &Value) -> Diagnosis {
    let is_job = target.is("jobs.batch");
    let (mut diagnosis, wanted) = if is_job { job(object) } else { replicas(target, object) };
    if condition(&object["status"], "Complete", "True").is_some() {
        return diagnosis;
    }
    let mut pods = match facts.pods_of(target, object) {
        Ok(pods) => pods,
        Err(error) => {
            diagnosis.not_examined(&format!("its pods cannot be read: {error}"));
            return diagnosis;
        }
    };
    // The status stays as it was while the controller does not run.
    let ready = pods.iter().filter(|pod| objects::state_of(pod).1 == Health::Good).count() as i64;
    if diagnosis.is_healthy() && ready < wanted {
        let summary = format!("has {ready} of {wanted} pods ready, and an outdated status");
        diagnosis = Diagnosis::unhealthy(summary, Vec::new());
    }
    // Selectors may overlap, and evicted pods stay around.
    let is_own = |pod: &Value| {
        target.is("replicasets.apps") || pod::workload_of(pod).is_none_or(|it| it.1 == target.name)
    };
    pods.retain(|pod| {
        is_own(pod) && (diagnosis.is_unhealthy() || pod["status"]["phase"] != "Failed")
    });
    pod::depend(&mut diagnosis, &target.namespace, objects::pod_template(object));
    if diagnosis.is_unhealthy() {
        refusal(facts, target, object, (pods.len() as i64) < wanted, &mut diagnosis);
        pod::of_many(facts, &pods, &mut diagnosis);
        diagnosis
            .reasons
            .extend((is_job && pods.is_empty()).then(|| lost_pod(facts, object)).flatten());
        stuck(facts, target, object, &pods, &mut diagnosis);
    } else if pods.iter().any(|pod| pod::state(facts, pod).0 == "Restarting") {
        diagnosis.summary.push_str(", but they keep restarting");
        diagnosis.verdict = Verdict::Unhealthy;
        pod::of_many(facts, &pods, &mut diagnosis);
    } else if let Some(pod) = pods.first() {
        policy::egress(facts, pod, &mut diagnosis);
    }
    diagnosis
}

/// The termination reason of the pod that a failed Job deleted.
fn lost_pod(facts: &Facts, job: &Value) -> Option<Reason> {
    let failed =
        objects::time(&condition(&job["status"], "FailureTarget", "True")?["lastTransitionTime"])?;
    let [since, until] = [-5_000, 30_000].map(|it| crate::times::shifted(failed, it).to_string());
    let query = [("namespace", meta(job, "namespace")), ("since", &since), ("until", &until)];
    let path = with_query("/history/changes", &query) + "&resource=pods&omit=edits&objects=true";
    let mut pods = facts.get(&path).ok()?.list("items").iter().map(|it| &it["before"]);
    let pod = pods.rfind(|it| pod::workload_of(it) == Some(("Job", meta(job, "name"))))?;
    objects::container_statuses(&pod["status"]).find_map(|it| {
        let ends = ["state", "lastState"].map(|state| &it[state]["terminated"]);
        let how = objects::ending(ends.into_iter().find(|it| it.int("exitCode") != 0)?);
        let (name, pod) = (it.text("name"), meta(pod, "name"));
        Some(Reason::new(format!("container {name} of the deleted pod/{pod} {how}")))
    })
}

/// Adds why admission refuses its pods, if it does.
fn refusal(
    facts: &Facts,
    target: &Target,
    object: &Value,
    lacks_pods: bool,
    diagnosis: &mut Diagnosis,
) {
    let mut failure = condition(&object["status"], "ReplicaFailure", "True").cloned();
    if failure.is_none() && lacks_pods {
        let events = facts.events(object).into_iter();
        failure = events.rev().find(|event| event.text("reason").ends_with("Create"));
    }
    let Some(failure) = failure.filter(|it| it.text("reason") == "FailedCreate") else { return };
    let (message, namespace) = (failure.text("message"), target.namespace.as_str());
    let text = format!("pods cannot be created: {message}");
    let mut reason = Reason::with(&text, quotas(facts, namespace, message));
    let account = objects::pod_template(object)["spec"].text("serviceAccountName");
    for (word, [resource, namespace, name]) in [
        ("quota", ["resourcequotas", namespace, ""]),
        (" usage per ", ["limitranges", namespace, ""]),
        ("PodSecurity", ["namespaces", "", namespace]),
        ("service account", ["serviceaccounts", namespace, account]),
    ] {
        if message.contains(word) {
            diagnosis.need(resource, namespace, name);
        }
    }
    let reason = if let Some(hook) = webhook::named_in(message) {
        if let Some((resource, name)) = webhook::configuration_of(facts, hook) {
            diagnosis.need(resource, "", &name);
            let command = suggested::why(format!("{resource}/{name}"));
            reason.details.push(format!("its configuration: {command}"));
        }
        reason.root_as("", format!("webhook {hook}"), text)
    } else {
        let rule = message.split_once("forbidden: ").map_or(message, |(_, rule)| rule);
        reason.root_as(
            namespace,
            rule.split(',').next().unwrap_or_default().to_owned(),
            format!("pods cannot be created: {rule}"),
        )
    };
    diagnosis.fault(reason);
}

/// Adds what the controller waits for, and whether that is a fault.
fn stuck(
    facts: &Facts,
    target: &Target,
    object: &Value,
    pods: &[Value],
    diagnosis: &mut Diagnosis,
) {
    let (spec, status) = (&object["spec"], &object["status"]);
    let has_failed =
        ["Failed", "FailureTarget"].iter().any(|it| condition(status, it, "True").is_some());
    let is_moving = !diagnosis.reasons.is_empty()
        || is_recent(facts, written(object, true))
        || spec.int("minReadySeconds") > 0;
    diagnosis.exemption =
        diagnosis.exemption.or((is_moving && !has_failed).then_some(Exemption::Transient));
    if spec.flag("paused") {
        diagnosis.reasons.push(
            Reason::new("it is paused")
                .advising(suggested::kubectl(format!("rollout resume {}", target.arguments()))),
        );
        diagnosis.exemption = Some(Exemption::Intended);
    }
    if spec["updateStrategy"].text("type") == "OnDelete" {
        diagnosis
            .reasons
            .push(Reason::new("its strategy is OnDelete: pods are updated when you delete them"));
        diagnosis.exemption = Some(Exemption::Intended);
    }
    if let Some(blocker) =
        outdated_pod(target, object, pods).or_else(|| rollout_deadlock(target, object, pods))
    {
        diagnosis
            .reasons
            .iter_mut()
            .flat_map(|it| &mut it.causes)
            .for_each(|it| it.reason.details.push(blocker.text.clone()));
        diagnosis.reasons.push(blocker);
        diagnosis.undo_is_futile = true;
    }
    diagnosis.reasons.extend(shared_claim(object, pods));
    if let Some(stalled) = condition(status, "Progressing", "False") {
        diagnosis.fault(Reason::new(objects::reason(stalled)));
    }
    if diagnosis.reasons.is_empty() {
        diagnosis.reasons.push(Reason::new(match spec.int("minReadySeconds") {
            _ if is_behind(object) => "its controller has not seen the last change yet".to_owned(),
            0 => "no pod has a problem: its controller has yet to take the next step".to_owned(),
            seconds => format!("new pods count after {seconds}s of readiness (minReadySeconds)"),
        }));
    }
}

/// Detects a rollout deadlock: the new pod cannot be scheduled until an old one is gone.
fn rollout_deadlock(target: &Target, deployment: &Value, pods: &[Value]) -> Option<Reason> {
    let (spec, status) = (&deployment["spec"], &deployment["status"]);
    let refused = pods.iter().find_map(|pod| condition(&pod["status"], "PodScheduled", "False"))?;
    let is_taken = ["anti-affinity", "free ports", "ReadWriteOncePod"]
        .iter()
        .any(|it| refused.text("message").contains(it));
    let is_waiting = spec["strategy"].has("rollingUpdate")
        && status.int("readyReplicas") >= spec.int("replicas");
    let text = "its old pods may hold the place that a new one needs, and go only when that is \
                ready; to stop one first";
    let patch = r#"{"spec":{"strategy":{"rollingUpdate":{"maxUnavailable":1}}}}"#;
    (is_taken && is_waiting)
        .then(|| Reason::new(text).advising(suggested::patch(target.arguments(), patch)))
}

/// A rolling update runs the new pod on the data that the only old one still has open.
fn shared_claim(deployment: &Value, pods: &[Value]) -> Option<Reason> {
    let (spec, status) = (&deployment["spec"], &deployment["status"]);
    let is_overlap = spec["strategy"].has("rollingUpdate")
        && spec["replicas"] == 1
        && status.int("updatedReplicas") < status.int("replicas");
    let (old, new): (Vec<_>, Vec<_>) =
        pods.iter().partition(|it| objects::state_of(it).1 == Health::Good);
    let wanted = objects::claims_of(new.iter().find(|it| it["status"]["phase"] == "Running")?);
    let claim = objects::claims_of(old.first()?).into_iter().find(|it| wanted.contains(it))?;
    is_overlap.then(|| {
        Reason::new(format!(
            "its old pod still uses claim {claim}: if that locks the data, it needs strategy \
             Recreate"
        ))
    })
}

/// A StatefulSet waits for a broken pod even after the template that broke it was replaced.
fn outdated_pod(target: &Target, set: &Value, pods: &[Value]) -> Option<Reason> {
    let spec = &set["spec"];
    let is_ordered = spec.text("podManagementPolicy") == "OrderedReady"
        && spec["updateStrategy"]["rollingUpdate"].int("partition") == 0;
    if !is_ordered || is_behind(set) {
        return None;
    }
    let pod = pods.iter().find(|pod| {
        pod["metadata"]["labels"]["controller-revision-hash"] != set["status"]["updateRevision"]
            && matches!(objects::state_of(pod), (_, Health::Bad) | ("NotReady", _))
    })?;
    let (name, namespace) = (meta(pod, "name"), &target.namespace);
    let text = format!("pod/{name} has an earlier template, and is not replaced until it is ready");
    Some(Reason::new(text).advising(suggested::delete(format!("pod/{name} -n {namespace}"))))
}

fn is_behind(object: &Value) -> bool {
    object["status"].int("observedGeneration") < object["metadata"].int("generation")
        && !object["spec"].has("parallelism")
}

/// The verdict on the counts, and how many pods there should be.
fn replicas(target: &Target, object: &Value) -> (Diagnosis, i64) {
    let (spec, status) = (&object["spec"], &object["status"]);
    let is_daemon_set = target.is("daemonsets.apps");
    let [wanted, ready, mut updated, all] = if is_daemon_set {
        [
            "desiredNumberScheduled",
            "numberReady",
            "updatedNumberScheduled",
            "currentNumberScheduled",
        ]
        .map(|field| status.int(field))
    } else {
        let ready = status.int("readyReplicas");
        [spec.int("replicas"), ready, status.int("updatedReplicas"), status.int("replicas")]
    };
    if target.is("replicasets.apps") {
        updated = all;
    }
    let held_back = spec["updateStrategy"]["rollingUpdate"].int("partition");
    let diagnosis = match wanted {
        _ if is_behind(object) => Diagnosis::unhealthy("has just been changed", Vec::new()),
        0 if is_daemon_set => {
            let selector = spec["template"]["spec"].entries("nodeSelector").into_iter();
            let labels = selector.map(|(key, value)| {
                format!("nodeSelector: {key}={}", value.as_str().unwrap_or_default())
            });
            let text = "no node matches its node selector, affinity and tolerations";
            Diagnosis::unhealthy("has no pods", vec![Reason::with(text, labels)]).intended()
        }
        0 if all == 0 => Diagnosis::healthy("is scaled to 0"),
        _ if updated + held_back < all => {
            let counts = format!("{updated} of {all} pods are up to date, {ready} ready");
            Diagnosis::unhealthy(format!("has not finished its rollout: {counts}"), Vec::new())
        }
        _ if ready == wanted && all == wanted && updated < all => Diagnosis::healthy(format!(
            "has {ready} of {wanted} pods ready; partition {held_back} keeps {} at an earlier \
             template",
            all - updated
        )),
        _ if ready == wanted && all == wanted => {
            Diagnosis::healthy(format!("has {ready} of {wanted} pods ready"))
        }
        _ => Diagnosis::unhealthy(format!("has {ready} of {wanted} pods ready"), Vec::new()),
    };
    (diagnosis, wanted)
}

fn job(job: &Value) -> (Diagnosis, i64) {
    let (spec, status) = (&job["spec"], &job["status"]);
    let (active, done) = (status.int("active"), status.int("succeeded"));
    let left = spec.int_opt("completions").map_or(i64::MAX, |all| all - done);
    let running = spec.int("parallelism").min(left);
    let counts = format!("{active} active, {done} succeeded, {} failed", status.int("failed"));
    let failed = condition(status, "Failed", "True").or(condition(status, "FailureTarget", "True"));
    if condition(status, "Complete", "True").is_some() {
        (Diagnosis::healthy("has completed"), 0)
    } else if let Some(failed) = failed {
        (Diagnosis::unhealthy("has failed", vec![Reason::new(objects::reason(failed))]), 0)
    } else if spec.flag("suspend") {
        (
            Diagnosis::unhealthy("is suspended", vec![Reason::new("spec.suspend is true")])
                .intended(),
            0,
        )
    } else if active > 0 && status.int("ready") >= running {
        (Diagnosis::healthy(format!("is running: {counts}")), 0)
    } else {
        let wanted = running + done + status.int("failed");
        (Diagnosis::unhealthy(format!("is waiting: {counts}"), Vec::new()), wanted)
    }
}

/// The usage of the quotas that an admission error names.
fn quotas(facts: &Facts, namespace: &str, refusal: &str) -> Vec<String> {
    let path = core_path(namespace, "resourcequotas", "");
    let mut lines = Vec::new();
    for quota in facts.list(&path, &[]).unwrap_or_default() {
        let (name, status) = (meta(&quota, "name"), &quota["status"]);
        if [',', ':'].iter().any(|end| refusal.contains(&format!("quota: {name}{end}"))) {
            lines.extend(status.entries("hard").into_iter().map(|(resource, hard)| {
                let (used, hard) = (status["used"].text(resource), hard.as_str().unwrap_or(""));
                format!("quota {name}: {used} of {hard} {resource} used")
            }));
        }
    }
    lines
}
