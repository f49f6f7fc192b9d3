//! Detects recurring problems of pods that look healthy now: evictions, restarts, readiness flaps
//! and warnings.

use std::collections::{BTreeMap, HashMap};

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{
    Depth, Facts, MINUTE, RECENT_SECONDS, REPEATS, Reason, Report, Severity, how_often, is_ready,
    logs, pod, ready_since, writers,
};
use crate::objects::{self, Health, meta};
use crate::resources::Target;
use crate::session::core_path;

const HOUR: i64 = 60 * MINUTE;

/// `live` are those of `all` pods that have not ended; there is at least one.
pub(super) fn check(
    facts: &Facts,
    target: &Target,
    all: &[&Value],
    live: &[&Value],
    depth: Depth,
    report: &mut Report,
) {
    let path = core_path(&target.namespace, "events", "");
    let mut events = report.read("events", facts.select(&path, &[])).unwrap_or_default();
    events.retain(|it| it["involvedObject"]["kind"] == "Pod");
    evictions(facts, all, live, &events, report);
    let well: HashMap<_, _> = live
        .iter()
        .filter(|it| pod::state(facts, it).1 == Health::Good)
        .map(|it| (meta(it, "uid"), *it))
        .collect();
    if !target.is("pods") {
        restarts(
            facts,
            live.iter().copied().filter(|it| well.contains_key(meta(it, "uid"))),
            depth,
            report,
        );
    }
    let mut latest = BTreeMap::new();
    events.retain(|it| {
        it["type"] == "Warning" && well.contains_key(it["involvedObject"].text("uid"))
    });
    events.sort_by_cached_key(|it| objects::event_time(it));
    for event in events.into_iter().filter(|it| facts.age(objects::event_time(it)) < RECENT_SECONDS)
    {
        latest.insert(event.text("reason"), event);
    }
    for event in latest.into_values() {
        warning(facts, well[event["involvedObject"].text("uid")], event, depth, report);
    }
    if depth.history && !target.is("jobs.batch") {
        deletions(facts, live, report);
    }
}

/// Whether a pod of this name comes from the same ReplicaSet, or other owner, as `pod`.
fn is_sibling(name: &str, pod: &Value) -> bool {
    let owner = objects::controller(pod).map(|it| it.text("name"));
    owner.is_some() && name.rsplit_once('-').map(|it| it.0) == owner
}

/// Some controllers delete evicted pods, so events count as well.
fn evictions(
    facts: &Facts,
    all: &[&Value],
    live: &[&Value],
    events: &[&Value],
    report: &mut Report,
) {
    let (newest, mut found) = (live[live.len() - 1], BTreeMap::new());
    for pod in all.iter().filter(|it| {
        it["status"]["reason"] == "Evicted"
            && objects::controller(it) == objects::controller(newest)
    }) {
        let times = pod["status"].list("conditions").iter().map(|it| &it["lastTransitionTime"]);
        let time =
            times.chain([&pod["metadata"]["creationTimestamp"]]).filter_map(objects::time).max();
        found.insert(meta(pod, "uid"), (facts.age(time), objects::reason(&pod["status"])));
    }
    for event in events
        .iter()
        .filter(|it| ["Evicted", "Preempted", "EvictedByVPA"].contains(&it.text("reason")))
    {
        if is_sibling(event["involvedObject"].text("name"), newest) {
            found.insert(
                event["involvedObject"].text("uid"),
                (facts.age(objects::event_time(event)), objects::reason(event)),
            );
        }
    }
    found.retain(|_, it| it.0 < 24 * HOUR);
    let (Some((last, why)), Some((first, _))) = (found.values().min(), found.values().max()) else {
        return;
    };
    // Pods evicted together count as one incident. The series is over once the next is long overdue.
    let recurs = (found.len() > live.len() || first - last > MINUTE)
        && *last < RECENT_SECONDS.max(first - last);
    let severity =
        Severity::Fault.when(recurs, Severity::Hint.when(*last < RECENT_SECONDS, Severity::Note));
    report.add(
        severity,
        Reason::new(format!(
            "its pods were evicted {}: {}",
            how_often(found.len() as i64, *last),
            why.trim_start_matches("Evicted: ")
        )),
    );
}

/// Restarts that are too far apart to count as a loop.
fn restarts<'a>(
    facts: &Facts,
    pods: impl Iterator<Item = &'a Value>,
    depth: Depth,
    report: &mut Report,
) {
    let all = pods.flat_map(|pod| {
        objects::container_statuses(&pod["status"])
            .map(move |it| (pod, it, &it["lastState"]["terminated"]))
    });
    let all = all.filter(|(_, it, ended)| {
        it["state"].has("running") && ended.is_object() && ended["reason"] != "Unknown"
    });
    let Some((pod, status, ended)) = all.max_by_key(|it| it.2.text("finishedAt")) else { return };
    let (name, count, age) = (
        status.text("name"),
        status.int("restartCount"),
        facts.age(objects::time(&ended["finishedAt"])),
    );
    if age < 24 * HOUR {
        let run = facts.age(objects::time(&ended["startedAt"])).saturating_sub(age);
        let is_telling = ended["reason"] == "OOMKilled" || count >= REPEATS && age / 2 < run;
        let log = if depth.pods > 0 { logs::log_lines(facts, pod, name, true) } else { Vec::new() };
        let text = format!(
            "container {name} of pod/{} restarted {}: it {}",
            meta(pod, "name"),
            how_often(count, age),
            objects::ending(ended)
        );
        report.add(Severity::Hint.when(is_telling, Severity::Note), Reason::with(text, log));
    }
}

/// Warnings from before a pod became ready belong to its start, unless it had been ready earlier.
fn warning(facts: &Facts, pod: &Value, event: &Value, depth: Depth, report: &mut Report) {
    let (name, time) = (meta(pod, "name"), objects::event_time(event));
    if event["reason"] == "Unhealthy" && depth.pods > 0 {
        let mut lost =
            writers::changes(facts, ["pods", meta(pod, "namespace"), name], "").unwrap_or_default();
        lost.retain(|it| {
            it.before.as_ref().is_some_and(is_ready)
                && it
                    .after
                    .as_ref()
                    .is_some_and(|it| meta(it, "uid") == meta(pod, "uid") && !is_ready(it))
        });
        if let Some(age) = lost.last().map(|it| facts.age(Some(it.time))) {
            let text = format!(
                "pod/{name} lost its readiness {}: {}",
                how_often(lost.len() as i64, age),
                crate::suggested::relayed(event.text("message").trim())
            );
            let severity = Severity::Hint.when(lost.len() > 1 || age < 5 * MINUTE, Severity::Note);
            return report.add(
                Severity::Fault.when(lost.len() > 1 && age < 5 * MINUTE, severity),
                Reason::new(text),
            );
        }
    }
    if time > ready_since(pod) {
        let count = event.int("count").max(event["series"].int("count")).max(1);
        let recurs = count >= REPEATS
            && facts.age(time) < 6 * MINUTE
            && event["reason"] != "DNSConfigForming";
        let text = format!(
            "pod/{name} got a warning {}: {}",
            how_often(count, facts.age(time)),
            objects::reason(event)
        );
        report.add(Severity::Hint.when(recurs, Severity::Note), Reason::new(text));
    }
}

/// Pods that something other than their controller keeps deleting.
fn deletions(facts: &Facts, live: &[&Value], report: &mut Report) {
    let mut all =
        writers::changes(facts, ["pods", meta(live[0], "namespace"), ""], "edits,automatic")
            .unwrap_or_default();
    all.retain(|it| !it.automatic && it.asks_deletion() && is_sibling(&it.name, live[0]));
    // More than a drain or a restart by hand takes.
    if let Some(last) = all.last().filter(|_| all.len() > 2 * live.len()) {
        let often = how_often(all.len() as i64, facts.age(Some(last.time)));
        report.add(
            Severity::Hint,
            Reason::new(format!(
                "its pods were deleted or evicted {often}{} ({})",
                last.by(),
                last.verb_and_agent()
            )),
        );
    }
}
