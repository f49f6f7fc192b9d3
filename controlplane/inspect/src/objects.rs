//! Accessors for JSON objects: owners, conditions, events and pod status.

use jiff::Timestamp;
use kijabi_common::ip::{self, IpNet};
use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use crate::resources::Target;
use crate::{suggested, times};

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Bad,
    Waiting,
    Good,
    Done,
}

pub(crate) fn meta<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"].text(field)
}

pub(crate) fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

pub(crate) fn is_terminating(object: &Value) -> bool {
    object["metadata"].has("deletionTimestamp")
}

/// The reference to the object's controller.
pub(crate) fn controller(object: &Value) -> Option<&Value> {
    object["metadata"].list("ownerReferences").iter().find(|owner| owner.flag("controller"))
}

/// Formats a reference as `replicaset/web-5d4f`.
pub(crate) fn referred(reference: &Value) -> String {
    format!("{}/{}", reference.text("kind").to_lowercase(), reference.text("name"))
}

/// The condition of this type in a status, if its own status is `is`.
pub(crate) fn condition<'a>(status: &'a Value, kind: &str, is: &str) -> Option<&'a Value> {
    status.list("conditions").iter().find(|it| it.text("type") == kind && it.text("status") == is)
}

/// `Reason: message` of a condition, an event or a container's state.
pub(crate) fn reason(of: &Value) -> String {
    let parts = [of.text("reason"), of.text("message").trim()];
    let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    suggested::relayed(&parts.join(": "))
}

/// The statuses of a pod's init containers, then those of the others.
pub(crate) fn container_statuses(status: &Value) -> impl Iterator<Item = &Value> {
    status.list("initContainerStatuses").iter().chain(status.list("containerStatuses"))
}

pub(crate) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["spec"].list("containers").iter().chain(pod["spec"].list("initContainers"))
}

/// How a container ended, from its `terminated` state.
pub(crate) fn ending(ended: &Value) -> String {
    let code = ended.int("exitCode");
    let how = match (ended.text("reason"), code) {
        ("OOMKilled", _) => "ran out of memory and was killed (OOMKilled)".to_owned(),
        (_, 137) => "was killed (exit code 137)".to_owned(),
        ("Completed" | "Error" | "", _) => format!("exited with code {code}"),
        (reason, _) => format!("ended with {reason} (exit code {code})"),
    };
    match ended.text("message").trim().lines().next_back() {
        Some(message) => format!("{how}: {message}"),
        None => how,
    }
}

/// A pod's state in one word, much as kubectl shows it.
pub(crate) fn pod_state(status: &Value, is_terminating: bool) -> (&str, Health) {
    let mut waits = container_statuses(status).map(|it| it["state"]["waiting"].text("reason"));
    let stuck = waits.find(|reason| !["", "ContainerCreating", "PodInitializing"].contains(reason));
    let mut ends = container_statuses(status).map(|it| &it["state"]["terminated"]);
    let failed = ends.find(|ended| ended.int("exitCode") != 0).map(|ended| ended.text("reason"));
    let unscheduled = condition(status, "PodScheduled", "False").map(|it| it.text("reason"));
    match (status.text("phase"), stuck.or(failed), unscheduled) {
        _ if is_terminating => ("Terminating", Health::Waiting),
        ("Succeeded", ..) => ("Completed", Health::Done),
        ("Failed", ..) => (status["reason"].as_str().or(failed).unwrap_or("Failed"), Health::Bad),
        _ if condition(status, "Ready", "True").is_some() => ("Running", Health::Good),
        (_, Some(reason), _) | (.., Some(reason @ ("Unschedulable" | "SchedulerError"))) => {
            (reason, Health::Bad)
        }
        (.., Some(reason)) => (reason, Health::Waiting),
        ("Running", ..) => ("NotReady", Health::Waiting),
        _ if status.has("containerStatuses") => ("Starting", Health::Waiting),
        _ => ("Pending", Health::Waiting),
    }
}

pub(crate) fn state_of(pod: &Value) -> (&str, Health) {
    pod_state(&pod["status"], is_terminating(pod))
}

/// When an event last happened.
pub(crate) fn event_time(event: &Value) -> Option<Timestamp> {
    let places = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime"];
    let own = places.iter().find_map(|place| time(event.pointer(place)?));
    own.or_else(|| time(&event["metadata"]["creationTimestamp"]))
}

/// The selector of a workload or Service, if it has one.
pub(crate) fn pod_selector(target: &Target, object: &Value) -> Option<String> {
    let selector = match &object["spec"]["selector"] {
        labels if target.resource.group.is_empty() => LabelSelector::from_labels(Some(labels)),
        selector => {
            LabelSelector::from_object(Some(selector)).unwrap_or_else(|_| LabelSelector::nothing())
        }
    };
    (selector != LabelSelector::nothing() && !selector.is_everything())
        .then(|| selector.to_string())
}

/// A workload's pod template, or else the object itself.
pub(crate) fn pod_template(object: &Value) -> &Value {
    let places = ["/spec/template", "/spec/jobTemplate/spec/template"];
    places.iter().find_map(|place| object.pointer(place)).unwrap_or(object)
}

/// The names of the claims that a pod mounts.
pub(crate) fn claims_of(pod: &Value) -> Vec<String> {
    let claim = |volume: &Value| match volume["persistentVolumeClaim"]["claimName"].as_str() {
        Some(name) => Some(name.to_owned()),
        None => volume
            .has("ephemeral")
            .then(|| format!("{}-{}", meta(pod, "name"), volume.text("name"))),
    };
    pod["spec"].list("volumes").iter().filter_map(claim).collect()
}

fn pod_cidrs(node: &Value) -> impl Iterator<Item = IpNet> {
    node["spec"].list("podCIDRs").iter().filter_map(|it| ip::range(it.as_str()?))
}

/// The pod CIDR and name of another node whose CIDR overlaps one of this node's.
pub(crate) fn cidr_conflict<'a>(node: &Value, all: &'a [Value]) -> Option<(IpNet, &'a str)> {
    let own: Vec<_> = pod_cidrs(node).collect();
    all.iter().find_map(|other| {
        let range = pod_cidrs(other).find(|range| own.iter().any(|it| ip::overlap(*it, *range)))?;
        (meta(other, "name") != meta(node, "name")).then(|| (range, meta(other, "name")))
    })
}

/// `a, b, c and 4 more`.
pub(crate) fn abbreviated_list(names: &[impl AsRef<str>]) -> String {
    let shown = names.iter().take(3).map(AsRef::as_ref).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(3) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// The finalizers that no built-in controller removes.
pub(crate) fn foreign_finalizers(object: &Value) -> Vec<&str> {
    let own = [
        "kubernetes.io/",
        "batch.kubernetes.io/",
        "resource.kubernetes.io/",
        "kijabi",
        "customresourcecleanup.",
        "orphan",
        "foregroundDeletion",
    ];
    let all = object["metadata"].list("finalizers").iter().filter_map(Value::as_str);
    all.filter(|name| !own.iter().any(|start| name.starts_with(start))).collect()
}

/// Until when a running container still counts as crash-looping: until it has run twice as long as
/// last time, clamped to these seconds. A node reboot (`Unknown`) is not a crash.
pub(crate) fn crash_loops_until(container: &Value, (least, most): (i64, i64)) -> Option<Timestamp> {
    const LONGEST_RUN: i64 = 3 * 3_600;
    let last = container["lastState"].get("terminated").filter(|it| it["reason"] != "Unknown")?;
    let run = time(&last["finishedAt"])?.as_second() - time(&last["startedAt"])?.as_second();
    let is_repeated = container.int("restartCount") > 1 || last["reason"] == "OOMKilled";
    let started = time(&container["state"]["running"]["startedAt"])?;
    (is_repeated && run < LONGEST_RUN)
        .then(|| times::shifted(started, (2 * run).clamp(least, most) * 1_000))
}
