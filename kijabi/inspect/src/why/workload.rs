//! Why a Deployment, ReplicaSet, StatefulSet, DaemonSet or Job does not have the pods it should.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Answer, Reason, pod};
use crate::objects::{self, Health, condition, meta};
use crate::resources::Target;
use crate::session::{Session, core_path};

pub(super) async fn explain(session: &Session, target: &Target, object: &Value) -> Answer {
    let (spec, status) = (&object["spec"], &object["status"]);
    let (mut answer, wanted) =
        if target.is("jobs.batch") { job(object) } else { replicas(target, object) };
    if answer.is_healthy() {
        return answer;
    }
    let reasons = &mut answer.reasons;
    if spec.flag("paused") {
        reasons.push(Reason::new(format!(
            "it is paused: kubectl rollout resume {}",
            target.arguments()
        )));
    }
    if spec["updateStrategy"].text("type") == "OnDelete" {
        reasons
            .push(Reason::new("its strategy is OnDelete: pods are updated when you delete them"));
    }
    let pods = match objects::pods_of(session, target, object).await {
        Ok(pods) => pods,
        Err(error) => {
            reasons.push(Reason::new(format!("its pods cannot be read: {error}")));
            return answer;
        }
    };
    let mut failure = condition(status, "ReplicaFailure", "True").cloned();
    if failure.is_none() && (pods.len() as i64) < wanted {
        let events = objects::events(session, object).await.into_iter();
        failure = events.rev().find(|event| event.text("reason").ends_with("Create"));
    }
    if let Some(failure) = failure.filter(|it| it.text("reason") == "FailedCreate") {
        let (message, text) = (failure.text("message"), "pods cannot be created");
        let quotas = quotas(session, &target.namespace, message).await;
        reasons.push(Reason::with(format!("{text}: {message}"), quotas));
    }
    reasons.extend(pod::of_many(session, &pods).await);
    if let Some(blocker) = outdated_pod(target, object, &pods) {
        reasons.push(blocker);
        answer.suspects_change = false;
    }
    let stalled = condition(status, "Progressing", "False");
    reasons.extend(stalled.map(|it| Reason::new(objects::reason(it))));
    if reasons.is_empty() {
        reasons.push(Reason::new(match spec.int("minReadySeconds") {
            _ if is_behind(object) => "its controller has not seen the last change yet".to_owned(),
            0 => "no pod has a problem: its controller has yet to take the next step".to_owned(),
            seconds => format!("new pods count after {seconds}s of readiness (minReadySeconds)"),
        }));
    }
    answer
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
    Some(Reason::new(format!(
        "pod/{name} has an earlier template, and is not replaced until it is ready: \
         kubectl delete pod/{name} -n {namespace}"
    )))
}

fn is_behind(object: &Value) -> bool {
    object["status"].int("observedGeneration") < object["metadata"].int("generation")
        && object.text("kind") != "Job"
}

/// The verdict on the counts, and how many pods there should be.
fn replicas(target: &Target, object: &Value) -> (Answer, i64) {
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
    let answer = match wanted {
        _ if is_behind(object) => Answer::waiting("has just been changed", Vec::new()),
        0 if is_daemon_set => {
            let selector = spec["template"]["spec"].entries("nodeSelector").into_iter();
            let labels = selector.map(|(key, value)| {
                format!("nodeSelector: {key}={}", value.as_str().unwrap_or_default())
            });
            let text = "no node matches its node selector, affinity and tolerations";
            Answer::waiting("has no pods", vec![Reason::with(text, labels)])
        }
        0 if all == 0 => Answer::fine("is scaled to 0"),
        _ if updated + held_back < all => {
            let counts = format!("{updated} of {wanted} pods are up to date, {ready} ready");
            Answer::waiting(format!("has not finished its rollout: {counts}"), Vec::new())
        }
        _ if ready == wanted && all == wanted => {
            Answer::fine(format!("has {ready} of {wanted} pods ready"))
        }
        _ => Answer::waiting(format!("has {ready} of {wanted} pods ready"), Vec::new()),
    };
    (answer, wanted)
}

fn job(job: &Value) -> (Answer, i64) {
    let (spec, status) = (&job["spec"], &job["status"]);
    let (active, done) = (status.int("active"), status.int("succeeded"));
    let left = spec.int_opt("completions").map_or(i64::MAX, |all| all - done);
    let running = spec.int("parallelism").min(left);
    let counts = format!("{active} active, {done} succeeded, {} failed", status.int("failed"));
    let failed = condition(status, "Failed", "True").or(condition(status, "FailureTarget", "True"));
    if condition(status, "Complete", "True").is_some() {
        (Answer::fine("has completed"), 0)
    } else if let Some(failed) = failed {
        (Answer::waiting("has failed", vec![Reason::new(objects::reason(failed))]), 0)
    } else if spec.flag("suspend") {
        (Answer::waiting("is suspended", vec![Reason::new("spec.suspend is true")]), 0)
    } else if active > 0 && status.int("ready") >= running {
        (Answer::fine(format!("is running: {counts}")), 0)
    } else {
        let wanted = running + done + status.int("failed");
        (Answer::waiting(format!("is waiting: {counts}"), Vec::new()), wanted)
    }
}

/// The use of the quotas that a refusal names.
async fn quotas(session: &Session, namespace: &str, refusal: &str) -> Vec<String> {
    let path = core_path(namespace, "resourcequotas", "");
    let mut lines = Vec::new();
    for quota in session.list(&path, &[]).await.unwrap_or_default() {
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
