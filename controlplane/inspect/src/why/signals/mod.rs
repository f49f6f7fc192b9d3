//! Evidence beyond an object's current status: recurring problems, stale configuration, and
//! failures in pods that are Ready.

pub(super) mod config;
mod dependencies;
mod failures;
pub(super) mod logs;
mod recurring;
pub(super) mod releases;
mod settings;
pub(super) mod writers;

use std::collections::BTreeMap;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::diagnosis::{Cause, Diagnosis, Reason, Verdict};
use super::facts::Facts;
use super::{WORKLOADS, all_of, pod, status, webhook};
use crate::limits;
use crate::objects::{self, Health, condition, meta};
use crate::resources::{Catalog, Target};

const MINUTE: i64 = 60;
/// How long an event stays relevant, in seconds.
const RECENT_SECONDS: i64 = 15 * MINUTE;
/// The count at which a problem is considered recurring.
const REPEATS: i64 = 3;

/// Most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// A fault that makes requests fail.
    Outage,
    Fault,
    /// No fault, but the object is not called healthy.
    Hint,
    /// Also found on healthy objects. Surveys omit these.
    Note,
}

impl Severity {
    /// This severity if `holds`, and otherwise the lower one.
    fn when(self, holds: bool, otherwise: Self) -> Self {
        if holds { self } else { otherwise }
    }
}

/// The signals of one object.
#[derive(Default)]
pub(super) struct Report {
    namespace: String,
    label: String,
    /// Each with what it is about.
    signals: Vec<(Severity, String, Reason)>,
    /// Whether each source of evidence could be read.
    sources: BTreeMap<&'static str, bool>,
}

impl Report {
    fn new(target: &Target) -> Self {
        Self { namespace: target.namespace.clone(), label: target.to_string(), ..Self::default() }
    }

    fn add(&mut self, severity: Severity, reason: Reason) {
        if self.signals.iter().all(|it| it.2.text != reason.text) {
            self.signals.push((severity, self.label.clone(), reason));
        }
    }

    fn read<T, E>(&mut self, source: &'static str, result: Result<T, E>) -> Option<T> {
        *self.sources.entry(source).or_insert(true) &= result.is_ok();
        result.ok()
    }
}

/// How much to read from the sources that cost requests per object.
#[derive(Clone, Copy)]
pub(super) struct Depth {
    /// How many pods' logs, configuration and usage.
    pub(super) pods: usize,
    pub(super) history: bool,
}

pub(super) fn of(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    object: &Value,
    depth: Depth,
) -> Report {
    let mut report = Report::new(target);
    if objects::is_terminating(object) {
        return report;
    }
    match target.resource.id().as_str() {
        "pods" => of_pods(facts, catalog, target, &[object], depth, &mut report),
        id if WORKLOADS.contains(&id) => {
            let mut pods =
                report.read("pods", facts.selected_by(target, object)).unwrap_or_default();
            pods.retain(|it| {
                id == "replicasets.apps"
                    || pod::workload_of(it).is_none_or(|it| it.1 == target.name)
            });
            of_pods(facts, catalog, target, &pods, depth, &mut report);
            settings::workload(facts, object, &pods, &mut report);
        }
        "services" => {
            settings::service(&facts.selected_by(target, object).unwrap_or_default(), &mut report);
        }
        "ingresses.networking.k8s.io" => {
            failures::ingress(facts, catalog, object, None, &mut report);
        }
        "serviceaccounts" => failures::account(facts, target, &mut report),
        id if webhook::CONFIGURATIONS.contains(&id) => {
            failures::webhooks(facts, catalog, target, object, &mut report);
        }
        _ if target.resource.is_custom() => failures::controller(facts, target, &mut report),
        _ => {}
    }
    releases::check(facts, object, &mut report);
    if depth.history && !target.is("secrets") {
        writers::check(facts, target, &mut report);
    }
    report
}

fn of_pods(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    all: &[&Value],
    depth: Depth,
    report: &mut Report,
) {
    let mut live = all.to_vec();
    live.retain(|it| {
        !objects::is_terminating(it) && matches!(it["status"].text("phase"), "Pending" | "Running")
    });
    live.sort_by_key(|it| (it["status"]["phase"] != "Running", meta(it, "creationTimestamp")));
    if live.is_empty() {
        // A script may hide its errors behind exit code 0.
        let done = all.iter().filter(|it| it["status"]["phase"] == "Succeeded" && !facts.is_brief);
        if let Some(last) = done.max_by_key(|it| meta(it, "creationTimestamp")) {
            logs::check(facts, last, report);
        }
        return;
    }
    recurring::check(facts, target, all, &live, depth, report);
    let (mut mentions, mut logged) = (dependencies::Mentions::default(), Report::new(target));
    let running = live.iter().filter(|it| it["status"]["phase"] == "Running");
    for pod in running.take(depth.pods).filter_map(|it| facts.whole(it)) {
        mentions.add(pod, logs::check(facts, pod, &mut logged));
        config::check(facts, pod, None, report);
        settings::pod(facts, pod, &mentions, report);
    }
    dependencies::check(facts, catalog, live[0], &mentions, report);
    report.sources.extend(logged.sources);
    failures::pods(facts, &live, &mentions, report);
    // Symptoms come after causes.
    report.signals.extend(logged.signals);
}

/// Whether an object inherits the signals of its dependencies.
pub(super) fn inherits(target: &Target) -> bool {
    !["nodes", "poddisruptionbudgets.policy", "namespaces"].iter().any(|it| target.is(it))
}

/// The reports for an object and its dependencies.
pub(super) fn around(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    object: &Value,
    diagnosis: &Diagnosis,
) -> Vec<Report> {
    let depth = Depth { pods: limits::PODS_EXPLAINED, history: true };
    let mut reports = vec![of(facts, catalog, target, object, depth)];
    if target.is("configmaps") || target.is("secrets") {
        config::readers(facts, target, &mut reports[0]);
    }
    if !diagnosis.is_unhealthy() {
        reports.extend(in_front(facts, catalog, target, object));
    }
    let needs = diagnosis
        .needs
        .iter()
        .filter(|it| inherits(target) && it[0] != "secrets" && !it[2].is_empty());
    for [resource, namespace, name] in needs.take(limits::DEPENDENCIES) {
        if let Ok(part) = catalog.named(resource).map(|it| it.target(namespace, name))
            && part.path() != target.path()
            && let Ok(Some(object)) = facts.find(&part.path())
        {
            reports.push(of(facts, catalog, &part, &object, depth));
        }
    }
    reports
}

/// What fails on the way to a Service or a workload, and its autoscaler.
/// The fault is another object's, so these are hints.
fn in_front(facts: &Facts, catalog: &Catalog, target: &Target, object: &Value) -> Vec<Report> {
    let all = |resource| all_of(facts, catalog, resource, &target.namespace).unwrap_or_default();
    let (mut names, mut reports) = (Vec::new(), Vec::new());
    if target.is("services") {
        names.push(target.name.clone());
    } else if target.is("pods") || target.resource.group == "apps" {
        let selects = |spec: &Value| {
            spec.size("selector") > 0
                && LabelSelector::from_labels(spec.get("selector"))
                    .matches_object(objects::pod_template(object))
        };
        let mut others = all("horizontalpodautoscalers.autoscaling");
        others
            .retain(|it| objects::referred(&it.1["spec"]["scaleTargetRef"]) == target.to_string());
        others.extend(all("services").into_iter().filter(|it| selects(&it.1["spec"])));
        for (other, found) in others {
            let (diagnosis, mut report) =
                (status::verdict(facts, catalog, &other, &found), Report::new(&other));
            if diagnosis.health() == Health::Bad
                && let Some(last) = diagnosis.reasons.last()
            {
                report.add(Severity::Hint, Reason::with(&last.text, last.details.clone()));
            }
            reports.push(report);
            names.extend(other.is("services").then_some(other.name));
        }
    }
    if !names.is_empty() {
        for (ingress, found) in all("ingresses.networking.k8s.io") {
            let mut report = Report::new(&ingress);
            failures::ingress(facts, catalog, &found, Some(&names), &mut report);
            report.signals.iter_mut().for_each(|it| it.0 = it.0.max(Severity::Hint));
            reports.push(report);
        }
    }
    reports
}

/// Adds the signals to the status-based diagnosis. A root cause found there remains the only one.
pub(super) fn apply<'a>(
    diagnosis: &mut Diagnosis,
    target: &Target,
    reports: impl Iterator<Item = &'a Report>,
) {
    let (before, has_cause, own) =
        (diagnosis.verdict, diagnosis.causes().next().is_some(), target.to_string());
    let mut signals = Vec::new();
    for report in reports {
        diagnosis.note_sources(&report.sources);
        signals.extend(report.signals.iter().map(|it| (&report.namespace, it)));
    }
    signals.sort_by_key(|it| it.1.0);
    let (mut seen, mut at) =
        (std::collections::BTreeSet::new(), if has_cause { diagnosis.reasons.len() } else { 0 });
    for (namespace, (severity, label, reason)) in signals {
        let full = format!("{label}: {}", reason.text);
        if seen.len() == limits::DETAILS || !seen.insert(full.clone()) {
            continue;
        }
        let text = if *label == own { &reason.text } else { &full };
        let (mut shown, listed) = (
            Reason { text: text.clone(), ..reason.clone() },
            Reason { text: full, ..reason.clone() },
        );
        // Without the counts, which grow.
        let key = format!("{label} {}", reason.text.replace(|it: char| it.is_ascii_digit(), ""));
        let cause = Cause { namespace: namespace.clone(), key, reason: listed };
        let first = diagnosis.reasons.iter_mut().flat_map(|it| &mut it.causes).next();
        match (severity, first) {
            (Severity::Note, _) => {}
            (_, Some(first)) if has_cause || *severity == Severity::Hint => {
                first.reason.details.push(cause.reason.text);
            }
            (Severity::Hint, _) => match diagnosis.hints.iter_mut().find(|it| it.key == *label) {
                Some(first) => first.reason.details.extend(reason.lines()),
                None => diagnosis.hints.push(Cause { key: label.clone(), ..cause }),
            },
            _ if shown.causes.is_empty() => shown.causes.push(cause),
            _ => {}
        }
        match severity {
            Severity::Note => shown.text.insert_str(0, "note: "),
            Severity::Hint => {
                shown.text.insert_str(0, "hint: ");
                diagnosis.verdict = diagnosis.verdict.min(Verdict::NotExamined);
            }
            _ => (diagnosis.verdict, diagnosis.exemption) = (Verdict::Unhealthy, None),
        }
        diagnosis.is_outage |= *severity == Severity::Outage;
        diagnosis
            .reasons
            .insert(if *severity <= Severity::Fault { at } else { diagnosis.reasons.len() }, shown);
        at += 1;
    }
    if before != Verdict::Unhealthy && (diagnosis.is_unhealthy() || !diagnosis.hints.is_empty()) {
        let end = if diagnosis.is_unhealthy() { "has a fault" } else { "may have a problem" };
        diagnosis.summary = if std::mem::take(&mut diagnosis.is_placeholder) {
            end.into()
        } else {
            format!("{}, but {end}", diagnosis.summary)
        };
    }
}

fn is_ready(pod: &Value) -> bool {
    objects::state_of(pod).1 == Health::Good
}

fn ready_since(pod: &Value) -> Option<Timestamp> {
    objects::time(&condition(&pod["status"], "Ready", "True")?["lastTransitionTime"])
}

/// `5 times, last 12s ago`.
fn how_often(count: i64, age: i64) -> String {
    let age = crate::times::length(jiff::SignedDuration::from_secs(age.max(1))).replace(".0s", "s");
    if count == 1 { format!("once, {age} ago") } else { format!("{count} times, last {age} ago") }
}
