//! Reconciles one CronJob: sends the requests and events of its plan.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::tz::TimeZone;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kube::Client;
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams, Preconditions};

use super::plan::{PlannedEvent, job_name, plan, record_started};
use crate::error::{Error, code_of, ignore_not_found, message_of};
use crate::owner::{controller_of, reference_to};
use crate::worker::Reconcile;

const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
const CLEANUP_RETRY: Duration = Duration::from_secs(60);

pub(crate) struct CronJobs {
    pub(crate) client: Client,
    pub(crate) cache: Arc<Cache<CronJob>>,
    pub(crate) jobs: Arc<Cache<Job>>,
    pub(crate) events: Recorder,
}

impl Reconcile for CronJobs {
    type Key = Key;
    const NAME: &'static str = "cronjob";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(cron) = self.cache.get(key) else { return Ok(None) };
        let api: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        let jobs = self.jobs.indexed("owner", cron.metadata.uid.as_deref().unwrap_or_default());
        let gone = self.gone(&cron, &jobs, &api).await?;
        let is_gone = |one: &k8s_openapi::api::core::v1::ObjectReference| {
            one.uid.as_ref().is_some_and(|uid| gone.contains(uid))
        };
        let steps = plan(&cron, &jobs, is_gone, now());
        for PlannedEvent(kind, reason, message) in steps.events {
            self.events.note(&*cron, kind, reason, "", message);
        }
        for running in &steps.replace {
            let name = running.name.as_deref().unwrap_or_default();
            self.delete(&cron, &api, name, running.uid.clone()).await?;
        }
        // An old Job that cannot be deleted neither stops nor delays the schedule.
        let mut again = steps.requeue_after;
        for old in &steps.drop {
            let name = old.metadata.name.as_deref().unwrap_or_default();
            if self.delete(&cron, &api, name, old.metadata.uid.clone()).await.is_err() {
                again = again.into_iter().chain([CLEANUP_RETRY]).min();
            }
        }
        let mut status = steps.status;
        if let Some(due) = steps.start
            && let Some(job) = self.create(&cron, &api, due).await?
        {
            record_started(&mut status, &job, due);
        }
        self.write_status(&cron, status).await?;
        Ok(again)
    }
}

// === impl CronJobs ===

impl CronJobs {
    /// Of the active jobs that the cache does not show, those that the API does not know either.
    async fn gone(
        &self,
        cron: &CronJob,
        jobs: &[Arc<Job>],
        api: &Api<Job>,
    ) -> Result<BTreeSet<String>, Error> {
        let mut gone = BTreeSet::new();
        let active = cron.status.iter().flat_map(|status| status.active.iter().flatten());
        for one in active.filter(|one| jobs.iter().all(|job| job.metadata.uid != one.uid)) {
            let live = api.get_opt(one.name.as_deref().unwrap_or_default()).await?;
            if live.is_none_or(|live| live.metadata.uid != one.uid) {
                gone.extend(one.uid.clone());
            }
        }
        Ok(gone)
    }

    async fn delete(
        &self,
        cron: &CronJob,
        api: &Api<Job>,
        name: &str,
        uid: Option<String>,
    ) -> Result<(), Error> {
        let same = Preconditions { uid, resource_version: None };
        let params = DeleteParams::background().preconditions(same);
        if let Err(error) = ignore_not_found(api.delete(name, &params).await) {
            let message = format!("Deleted job: {}", message_of(&error));
            self.events.note(cron, EventType::Warning, "FailedDelete", "", message);
            return Err(error.into());
        }
        let message = format!("Deleted job {name}");
        self.events.note(cron, EventType::Normal, "SuccessfulDelete", "", message);
        Ok(())
    }

    /// Creates or finds the Job for `due`. `None` if an unrelated Job has its name.
    async fn create(
        &self,
        cron: &CronJob,
        api: &Api<Job>,
        due: Timestamp,
    ) -> Result<Option<Job>, Error> {
        let job = new_job(cron, due);
        match api.create(&PostParams::default(), &job).await {
            Ok(made) => {
                let message =
                    format!("Created job {}", made.metadata.name.as_deref().unwrap_or(""));
                self.events.note(cron, EventType::Normal, "SuccessfulCreate", "", message);
                Ok(Some(made))
            }
            Err(error) if code_of(&error) == 409 => {
                let there = api.get(job.metadata.name.as_deref().unwrap_or_default()).await?;
                let owner = controller_of(&there.metadata).map(|owner| &owner.uid);
                Ok((owner == cron.metadata.uid.as_ref()).then_some(there))
            }
            Err(error) => {
                let message = format!("Error creating job: {}", message_of(&error));
                self.events.note(cron, EventType::Warning, "FailedCreate", "", message);
                Err(error.into())
            }
        }
    }

    async fn write_status(&self, cron: &CronJob, status: CronJobStatus) -> Result<(), Error> {
        if cron.status.clone().unwrap_or_default() == status {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(cron);
        let api: Api<CronJob> = Api::namespaced(self.client.clone(), &namespace);
        let changed = CronJob { status: Some(status), ..cron.clone() };
        ignore_not_found(api.replace_status(&name, &PostParams::default(), &changed).await)?;
        Ok(())
    }
}

/// The Job for a scheduled time.
fn new_job(cron: &CronJob, due: Timestamp) -> Job {
    let spec = cron.spec.clone();
    let meta = spec.job_template.metadata.unwrap_or_default();
    let zone = spec.time_zone.and_then(|name| TimeZone::get(&name).ok());
    let zone = zone.unwrap_or_else(TimeZone::system);
    let local = due.to_zoned(zone);
    let offset = if local.offset().is_zero() { "Z" } else { "%:z" };
    let mut annotations = meta.annotations.unwrap_or_default();
    let scheduled_at = local.strftime(&format!("%Y-%m-%dT%H:%M:%S{offset}")).to_string();
    annotations.insert(SCHEDULED_AT.to_owned(), scheduled_at);
    Job {
        metadata: ObjectMeta {
            name: Some(job_name(cron, due)),
            namespace: cron.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![reference_to(cron)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec,
        status: None,
    }
}
