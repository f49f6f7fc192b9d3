//! Derives a pod's lifecycle steps from its successive states and events.
//!
//! Each state repeats earlier facts, so they are deduplicated by key. Kubernetes timestamps have
//! whole seconds; the time at which the history recorded a fact supplies the fraction.

use std::collections::HashSet;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde::Serialize;
use serde_json::Value;

use crate::history_api::{Change, Operation};
use crate::objects::{self, condition, ending, time};
use crate::times;

/// In the order in which steps of the same moment are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    Request,
    Controller,
    Scheduler,
    Node,
    Pull,
    Start,
    Restart,
    Event,
    Exit,
    Ready,
    End,
    Gap,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Step {
    pub(crate) time: Timestamp,
    /// Since the step before.
    pub(crate) took_millis: i64,
    pub(crate) stage: Stage,
    pub(crate) text: String,
    pub(crate) warning: bool,
    /// The container it is about, and which of its runs.
    #[serde(skip)]
    run: (String, i64),
    /// The time that the object gives for it, in whole seconds.
    #[serde(skip)]
    stated: Option<Timestamp>,
    /// What its container did, if that explains a restart.
    #[serde(skip)]
    cause: String,
}

impl Step {
    pub(super) fn new(time: Timestamp, stage: Stage, text: String) -> Self {
        let (warning, run, cause) = (stage == Stage::Gap, (String::new(), 0), String::new());
        Self { time, took_millis: 0, stage, text, warning, run, stated: None, cause }
    }

    pub(crate) fn stage_name(&self) -> String {
        format!("{:?}", self.stage).to_lowercase()
    }
}

#[derive(Default)]
pub(super) struct Steps {
    pub(super) all: Vec<Step>,
    keys: HashSet<String>,
    /// When the state or event that is being read was written.
    seen: Option<Timestamp>,
}

impl Steps {
    /// Adds the fact unless it is known; `stated` is the time that the object gives for it.
    fn add(
        &mut self,
        key: String,
        stated: Option<Timestamp>,
        stage: Stage,
        text: String,
    ) -> Option<&mut Step> {
        let time = match (stated, self.seen) {
            (Some(stated), Some(seen)) if seen < times::shifted(stated, 2_000) => seen,
            (Some(stated), Some(_)) => times::shifted(stated, 999),
            (stated, seen) => stated.or(seen)?,
        };
        self.keys
            .insert(key)
            .then(|| self.all.push(Step { stated, ..Step::new(time, stage, text) }))?;
        self.all.last_mut()
    }

    pub(super) fn change(&mut self, change: &Change) {
        if let Some(since) = change.missing_since {
            let text = format!("changes up to {} are missing", times::show(change.time));
            self.all.push(Step::new(since, Stage::Gap, text));
        }
        if let Some(pod) = change.after.as_ref().or(change.before.as_ref()) {
            self.state(pod, Some(change));
        }
        if change.operation == Operation::Deleted {
            let verb = if self.keys.contains("deletion") { "removed" } else { "deleted" };
            self.all.push(Step::new(change.time, Stage::End, format!("{verb}{}", change.by())));
        }
    }

    pub(super) fn state(&mut self, pod: &Value, change: Option<&Change>) {
        self.seen = change.map(|change| change.time);
        let (metadata, status) = (&pod["metadata"], &pod["status"]);
        let by = change.map(Change::by).unwrap_or_default();
        let is_creation = change.is_some_and(|change| change.operation == Operation::Created);
        let creator = if is_creation { by.as_str() } else { "" };
        let (stage, text) = match objects::controller(pod).map(objects::referred) {
            Some(owner) => (Stage::Controller, format!("{owner} created the pod")),
            None => (Stage::Request, format!("created{creator}")),
        };
        self.add("created".into(), time(&metadata["creationTimestamp"]), stage, text);
        if let Some(refused) = condition(status, "PodScheduled", "False") {
            let text = objects::reason(refused);
            let stated = self.seen.or_else(|| time(&refused["lastTransitionTime"]));
            warn(self.add(text.clone(), stated, Stage::Scheduler, text), true);
        }
        if let Some(bound) = condition(status, "PodScheduled", "True") {
            let text = format!("assigned to node {}", pod["spec"].text("nodeName"));
            self.add("bound".into(), time(&bound["lastTransitionTime"]), Stage::Scheduler, text);
        }
        if let Some(started) = time(&status["startTime"]) {
            self.add("taken".into(), Some(started), Stage::Node, "taken up by the node".into());
        }
        for container in objects::container_statuses(status) {
            self.container(container);
        }
        self.readiness(status);
        if let Some(target) = condition(status, "DisruptionTarget", "True") {
            let (stated, text) = (time(&target["lastTransitionTime"]), objects::reason(target));
            warn(self.add("disruption".into(), stated, Stage::End, text), true);
        }
        if let Some(deadline) = time(&metadata["deletionTimestamp"]) {
            let grace = metadata.int("deletionGracePeriodSeconds");
            let is_eviction = change.is_some_and(|change| change.subresource == "eviction");
            let what = if is_eviction { "eviction" } else { "deletion" };
            let text = format!("{what} requested{by}, with {grace}s of grace");
            let stated = times::shifted(deadline, grace.saturating_mul(-1_000));
            self.add("deletion".into(), Some(stated), Stage::End, text);
        }
        if let phase @ ("Succeeded" | "Failed") = status.text("phase") {
            let text = format!("phase {phase} {}", objects::reason(status));
            let stated = self.seen.or_else(|| self.all.iter().map(|step| step.time).max());
            let step = self.add("phase".into(), stated, Stage::End, text.trim_end().to_owned());
            warn(step, phase == "Failed");
        }
    }

    fn readiness(&mut self, status: &Value) {
        let was_ready = self.all.iter().rfind(|step| step.stage == Stage::Ready);
        let was_ready = was_ready.is_some_and(|step| !step.warning);
        let (wanted, text) =
            if was_ready { ("False", "no longer ready") } else { ("True", "ready") };
        if let Some(ready) = condition(status, "Ready", wanted)
            && ready.text("reason") != "PodCompleted"
        {
            let (key, stated) = (self.all.len().to_string(), time(&ready["lastTransitionTime"]));
            warn(self.add(key, stated, Stage::Ready, text.into()), was_ready);
        }
    }

    fn container(&mut self, status: &Value) {
        let (name, count) = (status.text("name"), status.int("restartCount"));
        let last = &status["lastState"]["terminated"];
        let runs = [
            (last, count - i64::from(!status["state"].has("waiting"))),
            (&status["state"]["running"], count),
            (&status["state"]["terminated"], count),
        ];
        for (run, number) in runs.into_iter().filter(|(run, _)| !run.is_null()) {
            let (stage, text) = match number {
                ..=0 => (Stage::Start, format!("container {name} started")),
                _ => (Stage::Restart, format!("container {name} restarted (restart {number})")),
            };
            // A container that could not start has the epoch here.
            if let Some(started) = time(&run["startedAt"]).filter(|it| it.as_second() > 0)
                && let Some(step) =
                    self.add(format!("+{name}/{number}"), Some(started), stage, text)
            {
                step.run = (name.to_owned(), number);
            }
            let text = format!("container {name} {}", ending(run));
            if let Some(ended) = time(&run["finishedAt"])
                && let Some(step) =
                    self.add(format!("-{name}/{number}"), Some(ended), Stage::Exit, text)
            {
                (step.run, step.warning) = ((name.to_owned(), number), run.int("exitCode") != 0);
                step.cause = ending(run);
            }
        }
    }

    /// Each kill is a step; other events count once, however often they repeat.
    pub(super) fn event(&mut self, event: &Value, seen: Option<Timestamp>) {
        self.seen = seen;
        let (reason, message) = (event.text("reason"), event.text("message"));
        let is_warning = event.text("type") == "Warning";
        let last = objects::event_time(event);
        let first = time(&event["firstTimestamp"]).or(last);
        let (stage, stated, count) = match reason {
            "FailedScheduling" | "OOMKilled" => return,
            // The time until then went into the sandbox and the volumes.
            "Pulled" if message.contains("already present") => return,
            "Pulling" | "Pulled" => (Stage::Pull, first, 0),
            "Killing" => (Stage::Event, last, event.int("count")),
            _ if is_warning => (Stage::Event, first, 0),
            _ => return,
        };
        let part = event["involvedObject"].text("fieldPath");
        let name = part.split(['{', '}']).nth(1).unwrap_or_default();
        // Events may be written after their effect: a pull's start, or the exit that follows a kill.
        let is_effect = |it: &&Step| match reason {
            _ if it.run.0 != name || it.stated < stated => false,
            "Pulling" | "Pulled" => matches!(it.stage, Stage::Start | Stage::Restart),
            "Killing" | "Unhealthy" => it.stage == Stage::Exit,
            _ => false,
        };
        let latest = self.all.iter().find(is_effect).map_or(Timestamp::MAX, |it| it.time);
        let key = format!("{part}/{reason}/{count}/{message}");
        if let Some(step) = self.add(key, stated, stage, crate::suggested::relayed(message)) {
            step.time = step.time.min(latest);
            step.warning = is_warning;
            // The kubelet gives the cause of a kill only in its message.
            if message.ends_with("will be restarted") {
                let rest = message.split_once(&format!(" {name} ")).map_or("", |(_, rest)| rest);
                step.cause = rest.trim_end_matches(", will be restarted").into();
                step.run.0 = name.into();
            }
        }
    }

    /// A node does nothing before it has the pod, and reports having it only some time later.
    fn align(&mut self) {
        let on_node = |step: &Step| (Stage::Node..=Stage::Ready).contains(&step.stage);
        let bound = self.all.iter().find(|it| it.stage == Stage::Scheduler && !it.warning);
        let bound = bound.map(|step| step.time).unwrap_or_default();
        let first = self.all.iter().filter(|step| on_node(step)).map(|step| step.time).min();
        for step in self.all.iter_mut().filter(|step| on_node(step)) {
            let time = first.filter(|_| step.stage == Stage::Node).unwrap_or(step.time);
            step.time = time.max(bound);
        }
    }

    /// In order, with durations, and each restart with its cause.
    pub(super) fn finish(mut self) -> Vec<Step> {
        self.align();
        self.all.sort_by_key(|step| {
            // A run ends before the next begins.
            let is_later = step.stage >= Stage::Ready;
            (step.time, if is_later { i64::MAX } else { step.run.1 }, step.stage)
        });
        let mut causes = std::collections::HashMap::<String, String>::new();
        let mut before = self.all.first().map(|step| step.time).unwrap_or_default();
        for step in &mut self.all {
            step.took_millis = step.time.as_millisecond() - before.as_millisecond();
            before = step.time;
            let (name, cause) = (step.run.0.clone(), step.cause.clone());
            match step.stage {
                Stage::Event if !name.is_empty() => _ = causes.insert(name, cause),
                Stage::Exit => _ = causes.entry(name).or_insert(cause),
                Stage::Restart => {
                    if let Some(cause) = causes.remove(&name) {
                        step.text = format!("{}: it {cause}", step.text);
                    }
                }
                _ => {}
            }
        }
        self.all
    }
}

fn warn(step: Option<&mut Step>, is_warning: bool) {
    if let Some(step) = step {
        step.warning = is_warning;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_kill_that_is_recorded_after_the_restart_is_its_cause() {
        let at = |second: u8| format!("2026-01-01T00:00:{second}Z");
        let ended = json!({"startedAt": at(10), "finishedAt": at(20), "exitCode": 0});
        let mut steps = Steps::default();
        steps.container(&json!({"name": "main", "restartCount": 1,
            "lastState": {"terminated": ended}, "state": {"running": {"startedAt": at(20)}}}));
        let kill = json!({"reason": "Killing", "lastTimestamp": at(20),
            "message": "Container main failed liveness probe, will be restarted",
            "involvedObject": {"fieldPath": "spec.containers{main}"}});
        steps.event(&kill, at(21).parse().ok());
        let last = steps.finish().pop().unwrap();
        assert_eq!(last.text, "container main restarted (restart 1): it failed liveness probe");
    }
}
