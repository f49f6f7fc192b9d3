//! JOB: a Job starts no pod beyond those that failures explain, and counts no success twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ensure;
use crate::object::{Object, number};
use crate::state::{Change, Objects};

const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// The pods that have succeeded or still may, by uid.
#[derive(Default)]
pub(super) struct Jobs(BTreeMap<String, Arc<Object>>);

impl Jobs {
    pub(super) fn check(&mut self, objects: &Objects, change: &Change) {
        let pod = change.object();
        if pod.kind == "Job" {
            let (succeeded, most) =
                (number(&pod["status"]["succeeded"]), number(&pod["spec"]["completions"]));
            ensure!(succeeded <= most, "JOB", "{pod} counts {succeeded} successes of {most}");
        }
        if pod.kind != "Pod" {
            return;
        }
        if change.old.is_some() {
            let is_given_up = change.new.is_none()
                || pod.is_deleting()
                || pod.has_ended()
                || !pod.has_finalizer("batch.kubernetes.io/job-tracking");
            if is_given_up && pod.phase() != "Succeeded" {
                self.0.remove(&pod.uid);
            }
        } else if let Some(job) =
            objects.owners(pod).find(|it| it.kind == "Job" && !it.is_deleting())
        {
            self.0.insert(pod.uid.clone(), pod.clone());
            let twins = self
                .0
                .values()
                .filter(|it| it.is_owned_by(job) && it.label(INDEX) == pod.label(INDEX));
            let names: Vec<_> = twins.map(|it| &it.name).collect();
            let most =
                if pod.label(INDEX).is_empty() { number(&job["spec"]["completions"]) } else { 1 };
            ensure!(
                names.len() as i64 <= most,
                "JOB",
                "{job} has started {names:?} for {most} completions"
            );
        }
    }
}
