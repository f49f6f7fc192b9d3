//! Keeps deleted Jobs and other tasks from running a second time, unless the user names them.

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

    /// Whether a Job was deleted halfway. It is then left to the user, who knows if it may start over.
    pub(super) fn leave_interrupted(
        &mut self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<bool> {
        if !target.is("jobs.batch") {
            return Ok(false);
        }
        let Some((time, last)) = self.deletion_of(target, object, begins_deletion)? else {
            return Ok(false);
        };
        if !self.had_started(object, self.time) && !self.had_started(last, shifted(time, -1)) {
            return Ok(false);
        }
        if self.view.find(&target.path())?.as_ref().is_none_or(is_terminating) {
            self.plan.advise(target, "was deleted while it ran; to run it from the beginning");
        } else {
            self.plan.leave(format!("left out, so that it does not run again: {target}"));
        }
        Ok(true)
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
                && objects::container_statuses(&pod["status"])
                    .any(|it| it["state"].has("running") || it["state"].has("terminated"))
        };
        let pods = || self.view.at(time).list(&core_path(meta(job, "namespace"), "pods", ""));
        ["ready", "succeeded", "failed"].iter().any(|count| job["status"].int(count) > 0)
            || job["status"].int("active") > 0
                && pods().ok().is_none_or(|it| it.iter().any(has_run))
    }
}
