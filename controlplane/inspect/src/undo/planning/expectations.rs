//! The postconditions of an undo: what was ready is ready, and no pod runs with an undone value.

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use super::plan::{Plan, is_custom};
use crate::history_api::{Filter, Operation};
use crate::objects::{self, meta};
use crate::resources::Target;
use crate::why::{reads_once, requires};

/// A pod that has read a value of `source` which is being reverted.
pub(crate) struct StaleReader {
    pub(crate) target: Target,
    pub(crate) pod: Value,
    /// Empty if a restart of a container does not help.
    pub(crate) container: String,
    pub(crate) source: Target,
}

impl StaleReader {
    /// Whether `pod` still runs the same container instance.
    pub(crate) fn runs_in(&self, pod: &Value) -> bool {
        meta(pod, "uid") == meta(&self.pod, "uid")
            && !objects::is_terminating(pod)
            && started(pod, &self.container) == started(&self.pod, &self.container)
    }
}

fn started(pod: &Value, container: &str) -> Option<Timestamp> {
    let status = objects::container_statuses(&pod["status"]).find(|it| it["name"] == container)?;
    objects::time(&status["state"]["running"]["startedAt"])
}

/// The readiness condition of a pod or a custom resource.
pub(crate) fn readiness(object: &Value) -> Option<&Value> {
    let all = object["status"].list("conditions");
    ["Ready", "Available"].iter().find_map(|kind| all.iter().find(|it| it["type"] == *kind))
}

/// Whether it is ready, and would come back under its name.
pub(crate) fn is_ready(target: &Target, object: &Value) -> bool {
    let (status, is_generated) = (&object["status"], objects::controller(object).is_some());
    if target.is("daemonsets.apps") {
        (1..=status.int("numberReady")).contains(&status.int("desiredNumberScheduled"))
    } else if target.resource.group == "apps" {
        !(is_generated && target.is("replicasets.apps"))
            && (1..=status.int("readyReplicas")).contains(&object["spec"].int("replicas"))
    } else {
        (is_custom(target) || target.is("pods") && object["spec"]["restartPolicy"] == "Always")
            && !is_generated
            && !object["spec"].flag("suspend")
            && readiness(object).is_some_and(|it| it["status"] == "True")
    }
}

impl Plan {
    pub(super) fn expect_ready(&mut self, target: &Target, earlier: &Value) {
        self.had_status.extend(earlier.has("status").then(|| meta(earlier, "uid").to_owned()));
        self.workloads.extend(is_ready(target, earlier).then(|| target.clone()));
    }
}

impl Planner<'_> {
    /// Finds the pods that started since `time` with other values of a Secret or ConfigMap than
    /// `wanted`, which is null if it is not to exist.
    pub(super) fn stale_readers(
        &mut self,
        source: &Target,
        time: Timestamp,
        wanted: &Value,
    ) -> anyhow::Result<()> {
        if !source.is("secrets") && !source.is("configmaps") {
            return Ok(());
        }
        let (Ok(pods), mut names) = (self.catalog.named("pods"), Vec::new()) else { return Ok(()) };
        for pod in self.view.list(&pods.target(&source.namespace, "").path()).unwrap_or_default() {
            for container in
                objects::containers(pod).filter(|it| reads_once(pod, it, source, |_| true))
            {
                let reader = StaleReader {
                    target: pods.locate(pod),
                    pod: pod.clone(),
                    container: container.text("name").into(),
                    source: source.clone(),
                };
                if let Some(read) = self.read_by(&reader, time)?
                    && read["data"] != wanted["data"]
                    && reads_once(pod, container, source, |key| {
                        read["data"][key] != wanted["data"][key]
                    })
                    && !(requires(pod, source) && (read.is_null() || wanted.is_null()))
                    && (!wanted.is_null() || self.has_old_controller(pod))
                {
                    names.push(meta(pod, "name"));
                    self.plan.stale_readers.push(reader);
                    break;
                }
            }
        }
        if !names.is_empty() {
            self.plan.notes.push(format!(
                "pods that started since keep the values of {source} until they are restarted: {}",
                objects::abbreviated_list(&names)
            ));
        }
        Ok(())
    }

    /// If not, the pod is deleted along with what is undone.
    fn has_old_controller(&self, pod: &Value) -> bool {
        let owner =
            objects::controller(pod).and_then(|it| self.catalog.owner(meta(pod, "namespace"), it));
        owner.is_some_and(|it| self.view.at(self.time).get(&it.path()).is_ok())
    }

    /// The source as it was when the container started, if that state is known and newer than `time`.
    fn read_by(&mut self, reader: &StaleReader, time: Timestamp) -> anyhow::Result<Option<Value>> {
        let StaleReader { target, pod, container, source } = reader;
        let Some(start) = started(pod, container).filter(|_| reader.runs_in(pod)) else {
            return Ok(None);
        };
        let changes = &self.view.history(Filter::of(source).after(time))?.changes;
        // Start times have whole seconds only.
        let ran = |time: Timestamp| {
            start.as_second() < time.as_second()
                || self.view.at(time).get(&target.path()).is_ok_and(|it| reader.runs_in(&it))
        };
        let older = changes.partition_point(|it| !ran(it.time));
        match changes.get(older) {
            _ if older == 0 => Ok(None),
            None => Ok(Some(self.view.find(&source.path())?.unwrap_or_default())),
            Some(next) if next.operation == Operation::Created => Ok(Some(Value::Null)),
            Some(next) if source.is("secrets") => self.secret(source, next.revision()),
            Some(next) => Ok(next.before.clone()),
        }
    }
}
