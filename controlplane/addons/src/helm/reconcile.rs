//! Reconciles one HelmChart's Job and its supporting objects.

use anyhow::{Context as _, Result, anyhow, bail};
use kijabi_client::events::EventType;
use serde_json::{Value, json};

use super::plan::{self, Chart, HASH, HostSettings, LOGINS};
use super::{FINALIZER, MANAGED_BY, MANAGER, failure, get_owned, records};
use crate::api::{self, Api, items, path_of, text};
use crate::definitions::TRUST_RELEASE;

/// On a Job of an older Kijabi that has the failure policy which a new one would get.
const POLICY_CHECKED: &str = "kijabi.io/policy-checked";
/// Twice helm's default timeout.
const ATTEMPT_SECONDS_MAX: u32 = 600;

fn has(job: &Value, condition: &str) -> bool {
    items(&job["status"]["conditions"])
        .iter()
        .any(|it| it["type"] == condition && it["status"] == "True")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Running,
    Done,
}

pub(super) struct Release<'a> {
    pub(super) api: &'a Api,
    pub(super) host: &'a HostSettings,
    pub(super) chart: Chart<'a>,
    /// Whether its Job may move to kube-system.
    pub(super) is_approved: bool,
    /// Whether it has had a Job there. One in its own namespace is then a tenant's.
    pub(super) has_moved: bool,
}

impl Release<'_> {
    pub(super) async fn reconcile(&self) -> Result<Progress> {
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
            Err(why) => {
                self.report(&self.chart.object["status"]["jobName"], Some(&why.to_string()))
                    .await?;
            }
            Ok(_) => {}
        }
        outcome
    }

    async fn install(&self) -> Result<Progress> {
        if let Some(why) = self.chart.validation_error() {
            bail!(why);
        }
        let mut secrets = Vec::new();
        for name in self.chart.followed_secrets() {
            let secret =
                self.api.get(&api::path("v1", "secrets", self.chart.namespace(), name)).await?;
            let missing = || format!("the Secret {name} of valuesSecrets does not exist");
            secrets.push(secret.with_context(missing)?["data"].take());
        }
        let job = self.chart.job(self.host, &secrets);
        if let Some(other) = self.elsewhere().filter(|_| !self.has_moved) {
            let earlier = other.install_job().await?;
            // A change of permissions alone does not upgrade a release, unless more of them may fix it.
            if has(&earlier, "Complete")
                && earlier["metadata"]["annotations"][HASH] == job["metadata"]["annotations"][HASH]
            {
                let checked = failure::check(self.api, &other.chart).await;
                if checked.is_ok() || !self.chart.is_elevated {
                    checked?;
                    self.report(&earlier["metadata"]["name"], None).await?;
                    return Ok(Progress::Done);
                }
            }
            if !earlier.is_null() {
                return other.retire(&earlier).await;
            }
        }
        if self.is_approved && !self.chart.is_elevated {
            return self.run_limited(&job).await.map_err(|why| {
                anyhow!(
                    "{why}. helm has the role edit; for cluster-admin, check `helm get all` of each \
                     revision and add the annotation {TRUST_RELEASE}: \"true\""
                )
            });
        }
        self.run(&job).await
    }

    /// Runs an administrator's chart that has kept the role `edit`.
    async fn run_limited(&self, job: &Value) -> Result<Progress> {
        if self.install_job().await?.is_null()
            && failure::would_uninstall(self.api, &self.chart).await?
        {
            bail!("under failurePolicy reinstall, a lack of rights would delete the release");
        }
        self.run(job).await
    }

    /// The same chart with its Job in the other possible namespace.
    fn elsewhere(&self) -> Option<Self> {
        let chart = Chart { is_elevated: !self.chart.is_elevated, ..self.chart };
        (chart.namespace() != "kube-system").then_some(Self { chart, ..*self })
    }

    /// Null if there is none.
    async fn install_job(&self) -> Result<Value> {
        let found = self.api.get(&path_of(&self.chart.job_named("install"))).await?;
        Ok(found.filter(|it| self.chart.owns(it)).unwrap_or_default())
    }

    async fn uninstall(&self) -> Result<Progress> {
        let (chart, other, mut has_run) = (&self.chart, self.elsewhere(), false);
        let places: Vec<_> = other.iter().chain([self]).collect();
        for place in &places {
            // Two runs of helm must not work on one release.
            if place.remove(&place.chart.job_named("install")).await? {
                return Ok(Progress::Running);
            }
            // Without its account it never had a Job, and a release of its name is somebody else's.
            has_run |= self
                .api
                .get(&path_of(&place.chart.account()))
                .await?
                .is_some_and(|it| place.chart.owns(&it));
        }
        let namespace = self.api.get(&api::path("v1", "namespaces", "", chart.namespace())).await?;
        let takes_jobs = namespace.is_some_and(|it| it["metadata"]["deletionTimestamp"].is_null());
        let runs_helm = takes_jobs && has_run && !self.hand_over().await?;
        if runs_helm && self.run(&chart.job(self.host, &[])).await? == Progress::Running {
            return Ok(Progress::Running);
        }
        if runs_helm && failure::has_release(self.api, chart).await? {
            let (name, target) = (chart.name(), chart.target_namespace());
            let message =
                format!("helm has left the release behind: helm -n {target} uninstall {name}");
            self.api.note(chart.object, EventType::Warning, "UninstallFailed", &message);
        }
        for place in places {
            place.clean_up().await?;
        }
        Ok(Progress::Done)
    }

    /// Leaves the release to another HelmChart that has it, and returns whether there is one. Only
    /// those count whose authors control the release anyway. An uninstall that has begun goes on.
    async fn hand_over(&self) -> Result<bool> {
        let chart = &self.chart;
        let (name, target) = (chart.name(), chart.target_namespace());
        if get_owned(self.api, chart, &chart.job_named("delete")).await?.is_some() {
            return Ok(false);
        }
        for namespace in ["kube-system", target] {
            let path = api::path("helm.cattle.io/v1", "helmcharts", namespace, name);
            let Some(object) = self.api.get(&path).await? else { continue };
            let other = Chart { object: &object, ..*chart };
            if !other.is_deleted()
                && other.target_namespace() == target
                && other.driver() == chart.driver()
            {
                let message = format!("The release stays for the HelmChart {namespace}/{name}");
                self.api.note(chart.object, EventType::Normal, "KeptRelease", &message);
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn clean_up(&self) -> Result<()> {
        let chart = &self.chart;
        let rest =
            [chart.account(), chart.binding(true), chart.binding(false), chart.job_named("delete")];
        for object in
            rest.into_iter().chain(chart.inputs()).chain(LOGINS.map(|it| chart.login_copy(it)))
        {
            self.remove(&object).await?;
        }
        if chart.is_privileged() {
            for object in records::policy(chart) {
                self.remove(&object).await?;
            }
        }
        Ok(())
    }

    /// Deletes a Job, but lets helm finish its attempt: the image ignores SIGTERM, and a container
    /// of a terminating pod is not restarted.
    async fn retire(&self, job: &Value) -> Result<Progress> {
        if job["metadata"]["deletionTimestamp"].is_null() {
            self.api
                .merge(&path_of(job), &json!({"spec": {"podReplacementPolicy": "Failed"}}))
                .await?;
            for pod in items(&failure::pods(self.api, job).await?) {
                let path = api::path(
                    "v1",
                    "pods",
                    self.chart.job_namespace(),
                    text(&pod["metadata"]["name"]),
                );
                let path = format!("{path}?gracePeriodSeconds={ATTEMPT_SECONDS_MAX}");
                api::ignore_codes(
                    &[404],
                    api::send(&self.api.client, http::Method::DELETE, &path, None).await,
                )?;
            }
        }
        self.remove(job).await.map(|_| Progress::Running)
    }

    /// Runs `job` once, after deleting any Job with different inputs.
    async fn run(&self, job: &Value) -> Result<Progress> {
        let found = get_owned(self.api, &self.chart, job).await?;
        // Such a Job may still need the guard of another target namespace.
        if found.as_ref().map(|it| &it["metadata"]).is_some_and(|it| {
            it["annotations"][HASH] != job["metadata"]["annotations"][HASH]
                || !it["deletionTimestamp"].is_null()
        }) {
            return self.remove(job).await.map(|_| Progress::Running);
        }
        if let Some(risk) = records::guard(self.api, &self.chart).await? {
            match &found {
                Some(found) if has(found, "Complete") => {}
                Some(found) => return self.retire(found).await,
                None => bail!(risk),
            }
        }
        let Some(found) = found else {
            self.start(job).await?;
            return Ok(Progress::Running);
        };
        let (metadata, name) = (&found["metadata"], &job["metadata"]["name"]);
        let is = |kind| has(&found, kind);
        if is("Failed") {
            bail!("the Job {} has failed; delete it to try again", text(name));
        }
        if !self.chart.is_deleted() {
            if is("Complete") {
                failure::check(self.api, &self.chart).await?;
            } else if plan::is_outdated(&found) && metadata["annotations"][POLICY_CHECKED].is_null()
            {
                if failure::policy(self.api, &self.chart).await? != failure::REINSTALL {
                    return self.retire(&found).await;
                }
                self.api
                    .merge(
                        &path_of(job),
                        &json!({"metadata": {"annotations": {POLICY_CHECKED: "true"}}}),
                    )
                    .await?;
            }
        }
        if !is("Complete") {
            failure::check_attempts(self.api, &found).await?;
        }
        self.report(name, None).await?;
        Ok(if is("Complete") { Progress::Done } else { Progress::Running })
    }

    async fn start(&self, job: &Value) -> Result<()> {
        let chart = &self.chart;
        let mut needed = if chart.is_deleted() { Vec::new() } else { chart.inputs().into() };
        for field in LOGINS.into_iter().filter(|_| chart.is_elevated && !chart.is_deleted()) {
            let Some(name) = chart.object["spec"][field]["name"].as_str() else { continue };
            let secret = self.api.get(&api::path("v1", "secrets", chart.namespace(), name)).await?;
            let mut copy = chart.login_copy(field);
            let mut secret =
                secret.with_context(|| format!("the Secret {name} of {field} does not exist"))?;
            copy["data"] = plan::login_data(secret["data"].take());
            needed.push(copy);
        }
        needed.extend([chart.account(), chart.binding(chart.is_privileged())]);
        for object in &mut needed {
            // Older releases of k3s gave the Secret of values another type, which cannot be changed.
            if let Some(kind) =
                get_owned(self.api, chart, object).await?.unwrap_or_default().get("type")
            {
                object["type"] = kind.clone();
            }
        }
        for object in &needed {
            self.api.apply(&path_of(object), "helm-controller", object).await?;
        }
        if let Some(other) = self.elsewhere() {
            other.clean_up().await?;
        }
        if chart.is_deleted() {
            self.api.create(job).await?;
        } else {
            let policy = records::failure_policy(self.api, chart).await?;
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
        if chart.is_elevated && !self.has_moved {
            let job = text(&job["metadata"]["name"]);
            let message = format!("helm runs as cluster-admin, in the Job kube-system/{job}");
            self.api.note(chart.object, EventType::Normal, "MovedJob", &message);
        }
        if !chart.is_privileged() && !self.is_approved {
            let message = format!(
                "helm gets only the role edit in {namespace}: the HelmChart or its HelmChartConfig is \
                 not an administrator's, or has valuesSecrets or repoCAConfigMap. If the chart needs \
                 more, put the HelmChart into kube-system with a targetNamespace, or bind a role to \
                 the service account helm-{name}"
            );
            self.api.note(chart.object, EventType::Normal, "LimitedRights", &message);
        }
        self.report(&job["metadata"]["name"], None).await
    }

    /// Deletes the chart's object of this name, and returns whether there was one. A Job outlasts its pods.
    async fn remove(&self, like: &Value) -> Result<bool> {
        let path = path_of(like);
        let Some(found) = self.api.get(&path).await?.filter(|it| self.chart.owns(it)) else {
            return Ok(false);
        };
        let propagation = if like["kind"] == "Job" { "Foreground" } else { "Background" };
        self.api.delete(&path, text(&found["metadata"]["uid"]), propagation).await.map(|()| true)
    }

    async fn set_finalizer(&self, is_wanted: bool) -> Result<()> {
        let metadata = &self.chart.object["metadata"];
        let others = items(&metadata["finalizers"]).iter().map(text).filter(|it| *it != FINALIZER);
        let finalizers: Vec<_> = others.chain(is_wanted.then_some(FINALIZER)).collect();
        let patch = json!({"metadata": {
            "resourceVersion": metadata["resourceVersion"], "finalizers": finalizers,
            "annotations": {MANAGED_BY: MANAGER},
        }});
        self.api.merge(&path_of(self.chart.object), &patch).await.map(drop)
    }

    async fn report(&self, job: &Value, failure: Option<&str>) -> Result<()> {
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
