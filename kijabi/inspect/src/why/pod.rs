//! Why a pod is not running and ready.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Answer, Reason, claim, nodes, terminating, warnings};
use crate::limits;
use crate::objects::{self, Health, condition, ending, meta};
use crate::session::{Session, core_path};

const LOG_LINES: usize = 3;
/// How far back a log is searched for the line above a stack trace, and how such lines begin.
const LOG_LINES_SEARCHED: usize = 100;
const CRASH_MARKS: [&str; 5] =
    ["panic:", "fatal error:", "Exception in thread", "Caused by:", "Error:"];
const LOG_LINE_CHARS: usize = 200;

pub(super) async fn explain(session: &Session, pod: &Value) -> Answer {
    let (status, node) = (&pod["status"], pod["spec"].text("nodeName"));
    let (state, health) = objects::state_of(pod);
    if objects::is_terminating(pod) {
        let mut answer = terminating(pod);
        answer.reasons.extend(node_trouble(session, node).await);
        if objects::container_statuses(status).any(|it| it["state"].has("running")) {
            let deadline = meta(pod, "deletionTimestamp");
            answer
                .reasons
                .push(Reason::new(format!("its containers have until {deadline} to stop")));
        }
        return answer;
    }
    if health == Health::Done {
        return Answer::fine("has completed");
    }
    if health == Health::Good {
        let mut answer = Answer::fine(format!("is running and ready on node {node}"));
        answer.reasons.extend(objects::container_statuses(status).filter_map(restarts));
        return answer;
    }
    if node.is_empty() && status.text("phase") != "Failed" {
        return Answer::waiting("has no node", unscheduled(session, pod).await);
    }
    let mut reasons: Vec<Reason> = node_trouble(session, node).await.into_iter().collect();
    if status.has("reason") {
        reasons.push(Reason::new(objects::reason(status)));
    }
    let waits = objects::container_statuses(status).any(|it| it["state"].has("waiting"));
    if waits || status.text("phase") == "Pending" {
        reasons.extend(missing(session, pod).await);
        reasons.extend(claims(session, pod).await);
    }
    let events = objects::events(session, pod).await;
    for container in objects::container_statuses(status) {
        reasons.extend(of_container(session, pod, container, &events).await);
    }
    let gates = pod["spec"].list("readinessGates").iter().map(|gate| gate.text("conditionType"));
    let closed = gates.filter(|gate| condition(status, gate, "True").is_none());
    reasons.extend(closed.map(|gate| Reason::new(format!("readiness gate {gate} is not True"))));
    reasons.extend(left_running(pod));
    if reasons.is_empty() {
        reasons = warnings(session, pod).await;
    }
    if reasons.is_empty() {
        let last = events.last().map(|event| format!("last event: {}", objects::reason(event)));
        let text = match status.text("phase") {
            "Pending" => format!("node {node} has not started it yet"),
            _ => "no rule found the cause".to_owned(),
        };
        reasons.push(Reason::with(text, last));
    }
    let verdict = if status.text("phase") == "Failed" { "has failed" } else { "is not ready" };
    Answer::waiting(format!("{verdict}: {state}"), reasons)
}

/// The reasons of the pods that are not ready: those of one pod for each state, worst first.
pub(super) async fn of_many(session: &Session, pods: &[Value]) -> Vec<Reason> {
    let mut groups: BTreeMap<(Health, &str), Vec<&Value>> = BTreeMap::new();
    for pod in pods {
        if let (state, health @ (Health::Bad | Health::Waiting)) = objects::state_of(pod) {
            groups.entry((health, state)).or_default().push(pod);
        }
    }
    let mut reasons = Vec::new();
    for group in groups.values().take(limits::PODS_EXPLAINED) {
        let answer = explain(session, group[0]).await;
        let others = match group.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        let details = answer.reasons.into_iter().flat_map(|reason| {
            let below = reason.details.into_iter().map(|detail| format!("  {detail}"));
            [reason.text].into_iter().chain(below)
        });
        let text = format!("pod/{}{others} {}", meta(group[0], "name"), answer.summary);
        reasons.push(Reason::with(text, details));
    }
    reasons
}

async fn unscheduled(session: &Session, pod: &Value) -> Vec<Reason> {
    let gates = pod["spec"].list("schedulingGates");
    if !gates.is_empty() {
        let text = |gate: &Value| format!("scheduling gate {} is still set", gate.text("name"));
        return gates.iter().map(|gate| Reason::new(text(gate))).collect();
    }
    let Some(refused) = condition(&pod["status"], "PodScheduled", "False") else {
        let name = pod["spec"].text("schedulerName");
        return vec![Reason::new(format!("scheduler {name} has not looked at it: does it run?"))];
    };
    let refusals = nodes::refusals(session, pod)
        .await
        .unwrap_or_else(|error| vec![format!("each node's refusal is not known: {error}")]);
    let message = refused.text("message");
    let message = message.split_once(" preemption:").map_or(message, |(filters, _)| filters);
    let message = message.trim_end_matches(" no new claims to deallocate,");
    let mut reasons = vec![Reason::with(message, refusals)];
    if let Some(node) = pod["status"]["nominatedNodeName"].as_str() {
        reasons.push(Reason::new(format!("it waits for preempted pods to leave node {node}")));
    }
    reasons.extend(claims(session, pod).await);
    reasons
}

async fn node_trouble(session: &Session, name: &str) -> Option<Reason> {
    if name.is_empty() {
        return None;
    }
    let Some(node) = session.find(&core_path("", "nodes", name)).await.ok()? else {
        return Some(Reason::new(format!("its node {name} does not exist")));
    };
    let ready = |is: &str| condition(&node["status"], "Ready", is);
    let trouble = ready("False").or_else(|| ready("Unknown"))?;
    Some(Reason::new(format!("its node {name} is not ready: {}", objects::reason(trouble))))
}

/// The Secrets and ConfigMaps that a pod cannot start without, and what for.
pub(super) fn needs(pod: &Value) -> BTreeSet<(&'static str, String, String)> {
    let mut needs = BTreeSet::new();
    let mut add = |holder: &Value, [secret, map]: [&str; 2], user: String| {
        for (kind, source) in [("Secret", &holder[secret]), ("ConfigMap", &holder[map])] {
            if let Some(name) = source["name"].as_str().or(source["secretName"].as_str())
                && !source.flag("optional")
            {
                needs.insert((kind, name.to_owned(), user.clone()));
            }
        }
    };
    for volume in pod["spec"].list("volumes") {
        for holder in [volume].into_iter().chain(volume["projected"].list("sources")) {
            add(holder, ["secret", "configMap"], format!("volume {}", volume.text("name")));
        }
    }
    for container in objects::containers(pod) {
        for source in container.list("envFrom") {
            let user = format!("the environment of container {}", container.text("name"));
            add(source, ["secretRef", "configMapRef"], user);
        }
        for variable in container.list("env") {
            let user = format!("variable {}", variable.text("name"));
            add(&variable["valueFrom"], ["secretKeyRef", "configMapKeyRef"], user);
        }
    }
    needs
}

async fn missing(session: &Session, pod: &Value) -> Vec<Reason> {
    let mut wanted: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (kind, name, user) in needs(pod) {
        wanted.entry((kind, name)).or_default().push(user);
    }
    if objects::state_of(pod).0.contains("ImagePull") {
        for secret in pod["spec"].list("imagePullSecrets") {
            let users = wanted.entry(("Secret", secret.text("name").to_owned())).or_default();
            users.push("pulling images".to_owned());
        }
    }
    let mut reasons = Vec::new();
    for ((kind, name), users) in wanted {
        let path = core_path(meta(pod, "namespace"), &format!("{}s", kind.to_lowercase()), &name);
        if session.is_missing(&path).await {
            let users = objects::some_of(&users);
            reasons.push(Reason::new(format!("{kind} {name} does not exist; needed for {users}")));
        }
    }
    reasons
}

async fn claims(session: &Session, pod: &Value) -> Vec<Reason> {
    let mut reasons = Vec::new();
    for name in objects::claims_of(pod) {
        let path = core_path(meta(pod, "namespace"), "persistentvolumeclaims", &name);
        match session.find(&path).await {
            Ok(None) => reasons.push(Reason::new(format!("claim {name} does not exist"))),
            Ok(Some(found)) => {
                let answer = claim::explain(session, &found).await;
                let details = answer.reasons.iter().map(|reason| reason.text.clone());
                let text = format!("claim {name} {}", answer.summary);
                reasons.extend((!answer.is_healthy()).then(|| Reason::with(text, details)));
            }
            Err(_) => {}
        }
    }
    reasons
}

/// The containers that keep a pod from completing after others have.
fn left_running(pod: &Value) -> Option<Reason> {
    let names = |holds: fn(&Value) -> bool| {
        let statuses = pod["status"].list("containerStatuses").iter();
        let names: Vec<_> =
            statuses.filter(|it| holds(&it["state"])).map(|it| it.text("name")).collect();
        (!names.is_empty()).then(|| objects::some_of(&names))
    };
    let (done, running) =
        (names(|it| it["terminated"]["exitCode"] == 0)?, names(|it| it.has("running"))?);
    let text = format!("container {done} has completed, but {running} still runs");
    let hint = "a sidecar ends with the pod if it is an init container with restartPolicy: Always";
    (pod["spec"].text("restartPolicy") != "Always").then(|| Reason::with(text, [hint.to_owned()]))
}

/// The last lines of a log, after the message of a crash further up.
fn telling_lines(log: &str) -> Vec<&str> {
    let lines: Vec<&str> = log.lines().collect();
    let (above, last) = lines.split_at(lines.len().saturating_sub(LOG_LINES));
    let crash = above.iter().rfind(|line| CRASH_MARKS.iter().any(|mark| line.starts_with(mark)));
    crash.into_iter().chain(last).copied().collect()
}

fn restarts(status: &Value) -> Option<Reason> {
    let (name, count) = (status.text("name"), status.int("restartCount"));
    let last = status["lastState"].get("terminated")?;
    let (at, how) = (last.text("finishedAt"), ending(last));
    Some(Reason::new(format!("container {name} has restart count {count}; at {at} it {how}")))
}

async fn of_container(
    session: &Session,
    pod: &Value,
    status: &Value,
    events: &[Value],
) -> Option<Reason> {
    let (name, state) = (status.text("name"), &status["state"]);
    let spec = objects::containers(pod).find(|spec| spec.text("name") == name)?;
    let event = |reason: &str, about: &str| {
        let is_own =
            |it: &Value| it["involvedObject"].text("fieldPath").ends_with(&format!("{{{name}}}"));
        let is_it = |it: &&Value| it.text("reason") == reason && it.text("message").contains(about);
        events
            .iter()
            .filter(is_it)
            .rfind(|it| is_own(it))
            .map(|it| it.text("message").trim().to_owned())
    };
    let is_init = pod["spec"].list("initContainers").contains(spec) && !spec.has("restartPolicy");
    let waiting = state["waiting"].text("reason");
    let ended = match waiting {
        "CrashLoopBackOff" => Some(&status["lastState"]["terminated"]),
        _ => state.get("terminated"),
    };
    if let Some(ended) = ended {
        let restarts = pod["spec"].text("restartPolicy") == "Always" && !is_init;
        if ended.int("exitCode") == 0 && !restarts {
            return None;
        }
        let mut details = Vec::new();
        if ended.text("reason") == "OOMKilled" {
            let limit = spec["resources"]["limits"]["memory"].as_str().unwrap_or("not set");
            details.push(format!("its memory limit is {limit}"));
        }
        details.extend(event("Killing", "will be restarted").and(event("Unhealthy", "")));
        let log = session.log(pod, name, false, LOG_LINES_SEARCHED).await.unwrap_or_default();
        details.extend(
            telling_lines(&log).into_iter().map(|line| format!("log: {line:.LOG_LINE_CHARS$}")),
        );
        let count = status.int("restartCount");
        let text = format!("container {name} {} (restart count {count})", ending(ended));
        return Some(Reason::with(text, details));
    }
    match waiting {
        "ImagePullBackOff" | "ErrImagePull" => {
            let cause = event("Failed", "Failed to pull");
            let cause = cause.unwrap_or_else(|| objects::reason(&state["waiting"]));
            let text = format!("container {name} cannot get image {}", spec.text("image"));
            Some(Reason::with(text, [cause]))
        }
        "ContainerCreating" | "PodInitializing" => None,
        "" if status.flag("ready") => None,
        "" if is_init => Some(Reason::new(format!("init container {name} has not finished"))),
        "" => {
            let probe = if status.flag("started") { "readiness" } else { "startup" };
            let text = format!("container {name} runs, but its {probe} probe has not succeeded");
            spec.has(&format!("{probe}Probe")).then(|| Reason::with(text, event("Unhealthy", "")))
        }
        _ => Some(Reason::new(format!("container {name}: {}", objects::reason(&state["waiting"])))),
    }
}
