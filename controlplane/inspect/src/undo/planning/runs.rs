//! Keeps deleted or suspended Jobs and other tasks from running a second time, unless the user names them.

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use super::plan::is_custom;
use crate::desired::{begins_deletion, has_ended};
use crate::history_api::{Change, Filter};
use crate::objects::{self, is_terminating, meta};
use crate::resources::Target;
use crate::session::core_path;
use crate::times::shifted;

impl<'a> Planner<'a> {
    /// Whether it had ended, or is a task that ended by itself in the time that it had left. A custom
    /// resource that an undo has released does not count: it comes back with its status.
    pub(super) fn has_finished(&self, target: &Target, object: &Value) -> anyhow::Result<bool> {
        let is_pod = target.is("pods");
        if has_ended(object) || !is_pod && !target.is("jobs.batch") {
            return Ok(
                has_ended(object) && !(is_custom(target) && self.was_released(target, object)?)
            );
        }
        // A pod may also succeed because it is stopped.
        let end = self.deletion_of(target, object, |it| !is_pod || begins_deletion(it))?;
        let status = &end.map_or(object, |it| it.1)["status"];
        let has = |condition| objects::condition(status, condition, "True").is_some();
        if has("Complete") || has("SuccessCriteriaMet") || status["phase"] == "Succeeded" {
            return Ok(true);
        }
        let start = self.deletion_of(target, object, begins_deletion)?;
        Ok(start.is_some_and(|(time, last)| {
            has_ended(last)
                && last["spec"]["restartPolicy"] != "Always"
                && !self.failed_with_namespace(last, time)
        }))
    }

    /// Whether a task was deleted halfway. It is then left to the user, who knows if it may start over.
    pub(super) fn leave_interrupted(
        &mut self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<bool> {
        let is_job = target.is("jobs.batch");
        let is_task = is_job || target.is("pods") && object["spec"]["restartPolicy"] != "Always";
        if !is_task {
            return Ok(false);
        }
        let Some((time, last)) = self.deletion_of(target, object, begins_deletion)? else {
            return Ok(false);
        };
        let has_run = if is_job {
            // The deletion of a namespace may count a pending pod as failed before the Job goes.
            let is_settled = !self.plan.rewinds && !object["spec"].flag("suspend");
            self.had_started(object, self.time)
                || !is_settled
                    && (self.had_started(last, shifted(time, -1))
                        || self.ran_earlier(target, object)?)
        } else {
            has_started(object) || has_started(last)
        };
        let successor = self.view.find(&target.path())?.filter(|it| !is_terminating(it));
        let containers =
            if is_job { "/spec/template/spec/containers" } else { "/spec/containers/0/image" };
        match successor {
            None if has_run => {
                self.plan.advise(target, "was deleted while it ran; to run it from the beginning");
            }
            Some(it)
                if it.pointer(containers) != object.pointer(containers)
                    && (has_run || is_job && self.plan.rewinds) =>
            {
                self.plan.unresolved(format!(
                    "{target} was replaced, and stays; to run the earlier one from the beginning, delete it and run: {}",
                    target.command_for(self.time)
                ));
            }
            Some(_) if has_run => {
                self.plan.leave(format!("left out, so that it does not run again: {target}"));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Keeps a Job suspended that was stopped halfway, because its new pods would start over.
    pub(super) fn keep_suspended(
        &mut self,
        target: &Target,
        current: &Value,
        wanted: &mut Value,
    ) -> anyhow::Result<()> {
        let resumes = current["spec"].flag("suspend") && !wanted["spec"].flag("suspend");
        if target.is("jobs.batch")
            && resumes
            && !self.plan.is_of_object
            && !has_ended(current)
            && (has_counted(current) || self.ran_earlier(target, current)?)
        {
            wanted["spec"]["suspend"] = true.into();
            self.plan.unresolved(format!(
                "{target} was suspended while it ran; to start its pods again: {}",
                target.command_for(self.time)
            ));
        }
        Ok(())
    }

    /// Whether the history shows that a Job has run. A suspension removes that from its status.
    fn ran_earlier(&self, target: &Target, job: &Value) -> anyhow::Result<bool> {
        let was = |change: &Change, holds: fn(&Value) -> bool| {
            change
                .before
                .as_ref()
                .is_some_and(|it| meta(it, "uid") == meta(job, "uid") && holds(it))
        };
        if self.view.last_of(target, |it| was(it, has_counted))?.is_some() {
            return Ok(true);
        }
        let is_active = |it: &Value| it["status"].int("active") > 0 && !it["spec"].flag("suspend");
        let stop = self.view.last_of(target, |it| was(it, is_active))?;
        let stop = stop.and_then(|it| Some((it.before.as_ref()?, shifted(it.time, -1))));
        Ok(stop.is_some_and(|(job, time)| self.had_started(job, time)))
    }

    /// The time of the last matching step of an object's deletion, and its state before that.
    fn deletion_of(
        &self,
        target: &Target,
        object: &Value,
        holds: impl Fn(&Change) -> bool,
    ) -> anyhow::Result<Option<(Timestamp, &'a Value)>> {
        let is_it = |it: &Value| meta(it, "uid") == meta(object, "uid");
        let matches = |it: &Change| holds(it) && it.before.as_ref().is_some_and(is_it);
        let found = self.view.last(Filter::of(target).omitting("edits"), matches)?;
        Ok(found.and_then(|it| Some((it.time, it.before.as_ref()?))))
    }

    /// Whether a Job failed only after the deletion of its namespace had begun to stop its pods.
    fn failed_with_namespace(&self, job: &Value, time: Timestamp) -> bool {
        let path = core_path("", "namespaces", meta(job, "namespace"));
        let namespace = self.view.at(time).get(&path).unwrap_or_default();
        let failure = objects::condition(&job["status"], "FailureTarget", "True");
        let failed = failure.and_then(|it| objects::time(&it["lastTransitionTime"]));
        objects::time(&namespace["metadata"]["deletionTimestamp"])
            .is_some_and(|it| Some(it) <= failed)
    }

    /// Whether a container of the Job had run by `time`.
    fn had_started(&self, job: &Value, time: Timestamp) -> bool {
        let has_run = |pod: &Value| {
            objects::controller(pod).is_some_and(|it| it["uid"] == job["metadata"]["uid"])
                && has_started(pod)
        };
        let pods = || self.view.at(time).list(&core_path(meta(job, "namespace"), "pods", ""));
        has_counted(job)
            || job["status"].int("active") > 0
                && pods().ok().is_none_or(|it| it.iter().any(has_run))
    }
}

/// Whether a Job's status counts a pod that has run.
fn has_counted(job: &Value) -> bool {
    ["ready", "succeeded", "failed"].iter().any(|count| job["status"].int(count) > 0)
}

fn has_started(pod: &Value) -> bool {
    objects::container_statuses(&pod["status"])
        .any(|it| it["state"].has("running") || it["state"].has("terminated"))
}
