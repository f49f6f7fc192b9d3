//! Diagnoses a pod that is not running and ready.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::facts::{Query, pod_path};
use super::signals::logs::log_lines;
use super::status::warnings_where;
use super::{
    Diagnosis, Exemption, Facts, Reason, claim, deletion, drain, is_recent, policy, terminating,
};
use crate::limits;
use crate::objects::{self, Health, condition, ending, meta};
use crate::resources::Target;
use crate::session::core_path;

/// The reasons of events about what a pod needs before its containers.
const OBSTACLES: [&str; 7] = [
    "FailedAttachVolume",
    "FailedMount",
    "FailedMapVolume",
    "FailedPrepareDynamicResources",
    "FailedCreatePodContainer",
    "FailedCreatePodSandBox",
    "NetworkNotReady",
];

/// Kind and name of a pod's workload: a Deployment rather than its ReplicaSet.
pub(crate) fn workload_of(pod: &Value) -> Option<(&str, &str)> {
    let owner = objects::controller(pod)?;
    let hash = pod["metadata"]["labels"]["pod-template-hash"].as_str();
    let deployment = hash.and_then(|hash| owner.text("name").strip_suffix(hash)?.strip_suffix('-'));
    Some(deployment.map_or((owner.text("kind"), owner.text("name")), |name| ("Deployment", name)))
}

/// Whether its controller's kind has rules, which then cover it.
pub(super) fn has_workload(object: &Value) -> bool {
    let kinds = ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "CronJob", "Job"];
    objects::controller(object).is_some_and(|it| kinds.contains(&it.text("kind")))
}

fn loops(facts: &Facts, container: &Value) -> bool {
    let seconds = limits::STABLE_SECONDS[usize::from(facts.is_recovering)];
    objects::crash_loops_until(container, seconds).is_some_and(|end| facts.now < end)
}

/// The pod's state. A crash-looping pod is unhealthy even while it is briefly ready.
pub(super) fn state<'a>(facts: &Facts, pod: &'a Value) -> (&'a str, Health) {
    let is_looping = objects::container_statuses(&pod["status"]).any(|it| loops(facts, it));
    match objects::state_of(pod) {
        ("Running" | "NotReady", _) if is_looping => ("Restarting", Health::Bad),
        state => state,
    }
}

/// Notes the Secrets, ConfigMaps and claims of a pod or a template as dependencies.
pub(super) fn depend(diagnosis: &mut Diagnosis, namespace: &str, pod: &Value) {
    for (kind, name, _) in needs(pod) {
        diagnosis.need(&format!("{}s", kind.to_lowercase()), namespace, &name);
    }
    for name in objects::claims_of(pod) {
        diagnosis.need("persistentvolumeclaims", namespace, &name);
    }
}

pub(super) fn explain(facts: &Facts, pod: &Value) -> Diagnosis {
    let (namespace, name) = (meta(pod, "namespace"), meta(pod, "name"));
    let pod =
        if state(facts, pod).1 < Health::Good { facts.whole(pod).unwrap_or(pod) } else { pod };
    let (node, health) = (pod["spec"].text("nodeName"), state(facts, pod).1);
    let mut diagnosis = match health {
        _ if objects::is_terminating(pod) => stopping(facts, pod),
        Health::Done => return Diagnosis::healthy("has completed"),
        Health::Good => {
            let mut diagnosis = Diagnosis::healthy(format!("is running and ready on node {node}"));
            diagnosis
                .reasons
                .extend(objects::container_statuses(&pod["status"]).filter_map(restarts));
            diagnosis
        }
        _ if node.is_empty() && pod["status"]["phase"] != "Failed" => {
            Diagnosis::unhealthy("has no node", unscheduled(facts, pod))
        }
        _ => unready(facts, pod),
    };
    if let Some(trouble) = node_trouble(facts, node) {
        diagnosis.reasons.insert(0, trouble);
        (diagnosis.verdict, diagnosis.undo_is_futile) = (super::Verdict::Unhealthy, true);
    }
    if health == Health::Waiting
        && is_recent(facts, objects::time(&pod["metadata"]["creationTimestamp"]))
    {
        diagnosis.exemption = Some(Exemption::Transient);
    }
    if pod["status"].has("podIP") && !objects::is_terminating(pod) {
        policy::egress(facts, pod, &mut diagnosis);
    }
    depend(&mut diagnosis, namespace, pod);
    // The pods of one workload fail for one cause, in whichever phase of their back-off they are.
    let (kind, owner) = workload_of(pod).unwrap_or(("Pod", name));
    let label = format!("{}/{owner}", kind.to_lowercase());
    if diagnosis.health() == Health::Bad
        && diagnosis.causes().next().is_none()
        && let Some(first) = diagnosis.reasons.first()
    {
        let details = first
            .details
            .iter()
            .cloned()
            .chain(diagnosis.reasons[1..].iter().flat_map(Reason::lines));
        let (key, text) =
            (format!("{label} {}", node.is_empty()), format!("{label}: {}", first.text));
        diagnosis.reasons[0].causes =
            Reason::with("", details).root_as(namespace, key, text).causes;
    }
    diagnosis
}

fn stopping(facts: &Facts, pod: &Value) -> Diagnosis {
    let mut diagnosis = terminating(facts, pod);
    if objects::container_statuses(&pod["status"]).any(|it| it["state"].has("running")) {
        let (deadline, grace) =
            (meta(pod, "deletionTimestamp"), pod["metadata"].int("deletionGracePeriodSeconds"));
        let hooked = objects::containers(pod).filter(|it| it["lifecycle"].has("preStop"));
        let hooks =
            hooked.map(|it| format!("container {} first runs a preStop hook", it.text("name")));
        diagnosis.reasons.push(Reason::with(
            format!("its containers have until {deadline} to stop (a grace period of {grace}s)"),
            hooks,
        ));
    }
    diagnosis.reasons.extend(deletion::release("it", "pod", pod));
    let is_of_stopping = |it: &str| it.starts_with("FailedKill") || it.starts_with("FailedPreStop");
    diagnosis.reasons.extend(warnings_where(facts, pod, is_of_stopping));
    diagnosis
}

fn unready(facts: &Facts, pod: &Value) -> Diagnosis {
    let (status, node) = (&pod["status"], pod["spec"].text("nodeName"));
    let mut reasons = Vec::new();
    if status.has("reason") {
        reasons.push(Reason::new(objects::reason(status)));
    }
    let waits = objects::container_statuses(status).any(|it| it["state"].has("waiting"));
    if waits || status.text("phase") == "Pending" {
        reasons.extend(missing(facts, pod));
        reasons.extend(claims(facts, pod));
    }
    let is_explained = !reasons.is_empty();
    let events = facts.events(pod);
    for container in objects::container_statuses(status) {
        reasons.extend(of_container(facts, pod, container, &events));
    }
    let gates = pod["spec"].list("readinessGates").iter().map(|gate| gate.text("conditionType"));
    let closed = gates.filter(|gate| condition(status, gate, "True").is_none());
    reasons.extend(closed.map(|gate| Reason::new(format!("readiness gate {gate} is not True"))));
    reasons.extend(left_running(pod));
    if reasons.is_empty() {
        reasons = warnings_where(facts, pod, |reason| reason != "FailedScheduling");
    } else if !is_explained {
        // How a container ended is not why it does not start again.
        reasons = obstacle(status, &events).into_iter().chain(reasons).collect();
    }
    if reasons.is_empty() {
        let last = events.last().map(|event| format!("last event: {}", objects::reason(event)));
        let text = match status.text("phase") {
            "Pending" => format!("node {node} has not started it yet"),
            _ => "no rule found the cause".to_owned(),
        };
        reasons.push(Reason::with(text, last));
    }
    let summary = match state(facts, pod).0 {
        "Restarting" => "keeps restarting".to_owned(),
        state if status["phase"] == "Failed" => format!("has failed: {state}"),
        state => format!("is not ready: {state}"),
    };
    Diagnosis::unhealthy(summary, reasons)
}

/// What keeps the node from starting any container, such as a volume whose data is gone. An event about
/// a container shows that the node has got past it.
fn obstacle(status: &Value, events: &[Value]) -> Option<Reason> {
    if objects::container_statuses(status).any(|it| it["state"].has("running")) {
        return None;
    }
    let last = events.iter().rfind(|it| OBSTACLES.contains(&it.text("reason")))?;
    let progress = events.iter().rfind(|it| !it["involvedObject"].text("fieldPath").is_empty());
    let is_current = progress.is_none_or(|it| objects::event_time(it) < objects::event_time(last));
    is_current.then(|| Reason::new(objects::reason(last)))
}

/// Adds the reasons of unhealthy pods: one pod per state, worst first.
pub(super) fn of_many(facts: &Facts, pods: &[Value], diagnosis: &mut Diagnosis) {
    let mut groups: BTreeMap<(Health, &str), Vec<&Value>> = BTreeMap::new();
    let mut owners = BTreeSet::new();
    for pod in pods {
        owners.extend(workload_of(pod).map(|it| (it, meta(pod, "namespace"))));
        if let (state, health @ (Health::Bad | Health::Waiting)) = state(facts, pod) {
            groups.entry((health, state)).or_default().push(pod);
        }
    }
    for ((kind, name), namespace) in owners.into_iter().filter(|it| it.0.0 != "Job") {
        diagnosis.need(&format!("{}s.apps", kind.to_lowercase()), namespace, name);
    }
    for pod in pods.iter().filter(|it| !has_workload(it)).take(limits::PODS_EXPLAINED) {
        diagnosis.need("pods", meta(pod, "namespace"), meta(pod, "name"));
    }
    for group in groups.values_mut().take(limits::PODS_EXPLAINED) {
        group.sort_by_key(|pod| meta(pod, "creationTimestamp"));
        let others = match group.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        let label = format!("pod/{}{others}", meta(group[0], "name"));
        diagnosis.mention(&label, explain(facts, group[0]));
    }
}

fn unscheduled(facts: &Facts, pod: &Value) -> Vec<Reason> {
    let gates = pod["spec"].list("schedulingGates");
    if !gates.is_empty() {
        let text = |gate: &Value| format!("scheduling gate {} is still set", gate.text("name"));
        return gates.iter().map(|gate| Reason::new(text(gate))).collect();
    }
    // The scheduler also nominates a node while it waits for volumes, and reports nothing meanwhile.
    let (claims, nominated) = (claims(facts, pod), pod["status"]["nominatedNodeName"].as_str());
    let Some(refused) = condition(&pod["status"], "PodScheduled", "False") else {
        let name = pod["spec"].text("schedulerName");
        let silence = Reason::new(format!("scheduler {name} has not looked at it: does it run?"));
        let is_explained = nominated.is_some() && !claims.is_empty()
            || claims.iter().any(|it| !it.causes.is_empty());
        return claims.into_iter().chain((!is_explained).then_some(silence)).collect();
    };
    let refusals = if facts.is_brief {
        Ok(Vec::new())
    } else {
        facts.ask(Query::Refusals(pod_path(pod))).map(|it| {
            it.list("items").iter().filter_map(Value::as_str).map(str::to_owned).collect()
        })
    };
    let refusals =
        refusals.unwrap_or_else(|error| vec![format!("each node's refusal is not known: {error}")]);
    let message = refused.text("message");
    let message = message.split_once(" preemption:").map_or(message, |(filters, _)| filters);
    let message = message.trim_end_matches(" no new claims to deallocate,");
    let mut reasons = vec![Reason::with(message, refusals)];
    if let Some(node) = nominated.filter(|_| refused["reason"] == "Unschedulable") {
        reasons.push(Reason::new(format!("it waits for preempted pods to leave node {node}")));
    }
    reasons.extend(claims);
    reasons
}

fn node_trouble(facts: &Facts, name: &str) -> Option<Reason> {
    if name.is_empty() {
        return None;
    }
    let Some(node) = facts.find(&core_path("", "nodes", name)).ok()? else {
        return Some(Reason::new(format!("node {name} does not exist")).root(""));
    };
    drain::lost(&node).map(|it| Reason { text: format!("its {}", it.text), ..it })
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

/// Whether the pods of a workload cannot start without this Secret or ConfigMap.
pub(crate) fn requires(workload: &Value, source: &Target) -> bool {
    let all = needs(objects::pod_template(workload));
    all.iter().any(|it| it.0 == source.resource.kind && it.1 == source.name)
}

fn missing(facts: &Facts, pod: &Value) -> Vec<Reason> {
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
        if facts.is_missing(&path) {
            let users = objects::abbreviated_list(&users);
            let cause = format!("{kind} {name} does not exist");
            let reason = Reason::new(format!("{cause}; needed for {users}"));
            reasons.push(reason.root_as(meta(pod, "namespace"), cause.clone(), cause));
        }
    }
    reasons
}

fn claims(facts: &Facts, pod: &Value) -> Vec<Reason> {
    let (mut all, namespace) = (Diagnosis::default(), meta(pod, "namespace"));
    for name in objects::claims_of(pod) {
        match facts.find(&core_path(namespace, "persistentvolumeclaims", &name)) {
            Ok(None) => {
                all.fault(Reason::new(format!("claim {name} does not exist")).root(namespace));
            }
            Ok(Some(found)) => {
                let part = claim::explain(facts, &found);
                all.mention(
                    &format!("claim {name}"),
                    part.or_root_cause(namespace, &format!("persistentvolumeclaim/{name}")),
                );
            }
            Err(_) => {}
        }
    }
    all.reasons
}

/// The Service whose variable, such as `WEB_PORT=tcp://10.96.0.9:80`, shows in these lines.
fn service_link(facts: &Facts, pod: &Value, lines: &[String]) -> Option<String> {
    let address = lines.iter().find_map(|it| it.split_once("tcp://")?.1.split(':').next())?;
    let all = facts.select(&core_path(meta(pod, "namespace"), "services", ""), &[]).ok()?;
    let name = meta(all.into_iter().find(|it| it["spec"]["clusterIP"] == address)?, "name");
    let variable = name.to_uppercase().replace('-', "_");
    pod["spec"].flag("enableServiceLinks").then(|| format!("service/{name} sets {variable}_PORT to that address, unless enableServiceLinks is false"))
}

/// The containers that keep a pod from completing after others have.
fn left_running(pod: &Value) -> Option<Reason> {
    let names = |holds: fn(&Value) -> bool| {
        let statuses = pod["status"].list("containerStatuses").iter();
        let names: Vec<_> =
            statuses.filter(|it| holds(&it["state"])).map(|it| it.text("name")).collect();
        (!names.is_empty()).then(|| objects::abbreviated_list(&names))
    };
    let (done, running) =
        (names(|it| it["terminated"]["exitCode"] == 0)?, names(|it| it.has("running"))?);
    let text = format!("container {done} has completed, but {running} still runs");
    let hint = "a sidecar ends with the pod if it is an init container with restartPolicy: Always";
    (pod["spec"].text("restartPolicy") != "Always").then(|| Reason::with(text, [hint.to_owned()]))
}

fn restarts(status: &Value) -> Option<Reason> {
    let (name, count) = (status.text("name"), status.int("restartCount"));
    let last = status["lastState"].get("terminated")?;
    let (at, how) = (last.text("finishedAt"), ending(last));
    Some(Reason::new(format!("container {name} has restart count {count}; at {at} it {how}")))
}

fn of_container(facts: &Facts, pod: &Value, status: &Value, events: &[Value]) -> Option<Reason> {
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
        _ if loops(facts, status) => Some(&status["lastState"]["terminated"]),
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
        details.extend(
            event("Killing", "will be restarted")
                .and(event("Unhealthy", "Liveness").or(event("Unhealthy", "Startup"))),
        );
        details.extend(event("FailedPostStartHook", ""));
        if ended.int("exitCode") == 0 && details.is_empty() {
            details.push("its command ends, and restartPolicy Always starts it again".to_owned());
        }
        details.extend(log_lines(facts, pod, name, state.has("running")));
        details.extend(service_link(facts, pod, &details));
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
        "" if is_init => Some(Reason::with(
            format!("init container {name} has not finished"),
            log_lines(facts, pod, name, false),
        )),
        "" => {
            let probe = if status.flag("started") { "readiness" } else { "startup" };
            let text = format!("container {name} runs, but its {probe} probe has not succeeded");
            spec.has(&format!("{probe}Probe")).then(|| {
                Reason::with(
                    text,
                    event("Unhealthy", "").into_iter().chain(log_lines(facts, pod, name, false)),
                )
            })
        }
        _ => Some(Reason::new(format!("container {name}: {}", objects::reason(&state["waiting"])))),
    }
}
