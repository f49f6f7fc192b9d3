//! Brings one HelmChart's Job, and what that needs, in line with it.

use kijabi_client::events::EventType;
use serde_json::{Value, json};

use super::plan::{self, Around, Chart, HASH};
use super::{FINALIZER, MANAGED_BY, MANAGER, failure};
use crate::api::{self, Api, items, path_of, text};

/// How far a Job is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Running,
    Done,
}

pub(super) struct Release<'a> {
    pub(super) api: &'a Api,
    pub(super) around: &'a Around,
    pub(super) chart: Chart<'a>,
}

impl Release<'_> {
    pub(super) async fn reconcile(&self) -> Result<Progress, String> {
        let metadata = &self.chart.object["metadata"];
        let is_claimed = items(&metadata["finalizers"]).iter().any(|it| it == FINALIZER);
        let outcome = match (self.chart.is_deleted(), is_claimed) {
            (true, false) => return Ok(Progress::Done),
            (false, false) => return self.set_finalizer(true).await.map(|()| Progress::Running),
            (true, true) if !super::is_ours(self.chart.object) => Ok(Progress::Done),
            (true, true) => self.uninstall().await,
            (false, true) => self.install().await,
        };
        match &outcome {
            Ok(Progress::Done) if self.chart.is_deleted() => self.set_finalizer(false).await?,
            Err(why) => self.report(&self.chart.object["status"]["jobName"], Some(why)).await?,
            Ok(_) => {}
        }
        outcome
    }

    async fn install(&self) -> Result<Progress, String> {
        if let Some(why) = self.chart.objection() {
            return Err(why.to_owned());
        }
        let mut secrets = Vec::new();
        for name in self.chart.followed_secrets() {
            let secret =
                self.api.get(&api::path("v1", "secrets", self.chart.namespace(), name)).await?;
            let missing = || format!("the Secret {name} of valuesSecrets does not exist");
            secrets.push(secret.ok_or_else(missing)?["data"].take());
        }
        self.run(&self.chart.job(self.around, &secrets)).await
    }

    async fn uninstall(&self) -> Result<Progress, String> {
        let chart = &self.chart;
        // Two runs of helm must not work on one release.
        if self.remove(&chart.job_named("install")).await? {
            return Ok(Progress::Running);
        }
        let namespace = self.api.get(&api::path("v1", "namespaces", "", chart.namespace())).await?;
        let takes_jobs = namespace.is_some_and(|it| it["metadata"]["deletionTimestamp"].is_null());
        // Without its account it never had a Job, and a release of its name is somebody else's.
        let has_run =
            self.api.get(&path_of(&chart.account())).await?.is_some_and(|it| chart.owns(&it));
        if takes_jobs
            && has_run
            && self.run(&chart.job(self.around, &[])).await? == Progress::Running
        {
            return Ok(Progress::Running);
        }
        let rest =
            [chart.account(), chart.binding(true), chart.binding(false), chart.job_named("delete")];
        for object in rest.into_iter().chain(chart.inputs()) {
            self.remove(&object).await?;
        }
        Ok(Progress::Done)
    }

    /// Has `job` run once, after one for other inputs has gone.
    async fn run(&self, job: &Value) -> Result<Progress, String> {
        let Some(found) = self.own(job).await? else {
            self.start(job).await?;
            return Ok(Progress::Running);
        };
        let (metadata, name) = (&found["metadata"], &job["metadata"]["name"]);
        if metadata["annotations"][HASH] != job["metadata"]["annotations"][HASH]
            || !metadata["deletionTimestamp"].is_null()
        {
            return self.remove(job).await.map(|_| Progress::Running);
        }
        let is = |kind: &str| {
            items(&found["status"]["conditions"])
                .iter()
                .any(|it| it["type"] == kind && it["status"] == "True")
        };
        if is("Failed") {
            return Err(format!("the Job {} has failed; delete it to try again", text(name)));
        }
        if !self.chart.is_deleted() {
            if is("Complete") {
                failure::check(self.api, &self.chart).await?;
            } else if plan::is_outdated(&found) {
                return self.remove(job).await.map(|_| Progress::Running);
            }
        }
        self.report(name, None).await?;
        Ok(if is("Complete") { Progress::Done } else { Progress::Running })
    }

    async fn start(&self, job: &Value) -> Result<(), String> {
        let chart = &self.chart;
        let mut needed = if chart.is_deleted() { Vec::new() } else { chart.inputs().into() };
        needed.extend([chart.account(), chart.binding(chart.is_privileged())]);
        for object in &needed {
            self.own(object).await?;
        }
        for object in &needed {
            self.api.apply(&path_of(object), "helm-controller", object).await?;
        }
        if chart.is_deleted() {
            self.api.create(job).await?;
        } else {
            let policy = failure::policy(self.api, chart).await?;
            self.api.create(&plan::with_failure_policy(job.clone(), &policy)).await?;
        }
        let (namespace, name) = (chart.namespace(), chart.name());
        let message = format!("Created the Job {}", text(&job["metadata"]["name"]));
        self.api.note(
            chart.object,
            EventType::Normal,
            if chart.is_deleted() { "RemoveJob" } else { "ApplyJob" },
            &message,
        );
        if !chart.is_privileged() {
            let message = format!(
                "Outside kube-system helm gets only the role edit in {namespace}. If the chart needs \
                 more, put the HelmChart into kube-system with a targetNamespace, or bind a role to \
                 the service account helm-{name}"
            );
            self.api.note(chart.object, EventType::Normal, "LimitedRights", &message);
        }
        self.report(&job["metadata"]["name"], None).await
    }

    /// The object of this name; an error if it is not the chart's.
    async fn own(&self, like: &Value) -> Result<Option<Value>, String> {
        let (kind, name) = (text(&like["kind"]), text(&like["metadata"]["name"]));
        match self.api.get(&path_of(like)).await? {
            Some(found) if !self.chart.owns(&found) => {
                Err(format!("the {kind} {name} exists and was not made for this HelmChart"))
            }
            found => Ok(found),
        }
    }

    /// Deletes the chart's object of this name, and returns whether there was one. A Job outlasts its pods.
    async fn remove(&self, like: &Value) -> Result<bool, String> {
        let path = path_of(like);
        let Some(found) = self.api.get(&path).await?.filter(|it| self.chart.owns(it)) else {
            return Ok(false);
        };
        let propagation = if like["kind"] == "Job" { "Foreground" } else { "Background" };
        self.api.delete(&path, text(&found["metadata"]["uid"]), propagation).await.map(|()| true)
    }

    async fn set_finalizer(&self, is_wanted: bool) -> Result<(), String> {
        let metadata = &self.chart.object["metadata"];
        let others = items(&metadata["finalizers"]).iter().map(text).filter(|it| *it != FINALIZER);
        let finalizers: Vec<_> = others.chain(is_wanted.then_some(FINALIZER)).collect();
        let patch = json!({"metadata": {
            "resourceVersion": metadata["resourceVersion"], "finalizers": finalizers,
            "annotations": {MANAGED_BY: MANAGER},
        }});
        self.api.merge(&path_of(self.chart.object), &patch).await.map(drop)
    }

    async fn report(&self, job: &Value, failure: Option<&str>) -> Result<(), String> {
        let condition =
            |kind, holds| json!({"type": kind, "status": if holds { "True" } else { "False" }});
        let mut conditions = json!([
            condition("JobCreated", !job.is_null()),
            condition("Failed", failure.is_some())
        ]);
        if let Some(why) = failure {
            conditions[1]["message"] = why.into();
        }
        let object = self.chart.object;
        if (&object["status"]["jobName"], &object["status"]["conditions"]) == (job, &conditions) {
            return Ok(());
        }
        if let Some(why) = failure {
            self.api.note(object, EventType::Warning, "Failed", why);
        }
        let patch = json!({"metadata": {"uid": object["metadata"]["uid"]},
            "status": {"jobName": job, "conditions": conditions}});
        self.api.merge(&format!("{}/status", path_of(object)), &patch).await.map(drop)
    }
}
