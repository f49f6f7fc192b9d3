//! Reconciles one Job: writes the status, then removes finalizers, then creates or deletes pods.
//! The status write is conditional, so a stale cache counts nothing twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kube::Client;
use kube::api::{Api, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;

use super::plan::{Action, PlannedEvent, plan};
use super::pod::{FINALIZER, new_pod};
use super::retry::Backoff;
use super::{finished_condition, is_managed_externally};
use crate::error::{Error, ignore_not_found};
use crate::limits;
use crate::pod_control::PodControl;
use crate::pod_owner::claim_pods;
use crate::pods::phase_of;
use crate::worker::Reconcile;

pub(crate) struct Jobs {
    pub(crate) cache: Arc<Cache<Job>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) control: PodControl,
    /// With the uid of the Job.
    pub(crate) backoffs: Mutex<BTreeMap<Key, (Option<String>, Backoff)>>,
}

impl Reconcile for Jobs {
    type Key = Key;
    const NAME: &'static str = "job";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(job) = self.cache.get(key) else {
            self.control.forget(key);
            self.backoffs.lock().remove(key);
            return Ok(None);
        };
        if is_managed_externally(&job) || finished_condition(&job).is_some() {
            return Ok(None);
        }
        // A Job runs through many pods by design, and has a backoff of its own.
        let pause = self.control.pause(&*job, usize::MAX).await?;
        let client = &self.control.client;
        // Before the pods are read: one that arrives in between must stay in doubt.
        let in_doubt = self.control.in_doubt(key, |name| self.has_pod(&job, name));
        let pods = claim_pods(client, &*job, &self.pods, |_| true).await?;
        let known = self.backoffs.lock().remove(key).filter(|(uid, _)| *uid == job.metadata.uid);
        let (_, mut backoff) = known.unwrap_or_default();
        let mut steps = plan(&job, &pods, &mut backoff, pause.is_none(), now());
        self.backoffs.lock().insert(key.clone(), (job.metadata.uid.clone(), backoff));
        // A stale status may lack pods that were counted since. The write fails then, and none is run twice.
        let creates = matches!(steps.action, Action::Create(_));
        self.write_status(&job, steps.status, creates).await?;
        for PlannedEvent(kind, reason, message) in steps.events {
            self.control.events.note(&*job, kind, reason, "", message);
        }
        // A success keeps its name while a late create could run it again.
        let held_for = |pod: &Arc<PodView>| {
            let name = pod.metadata.name.as_deref().filter(|_| phase_of(pod) == "Succeeded")?;
            self.control.may_arrive_for(key, name)
        };
        let held = steps.release.iter().filter_map(held_for).min();
        steps.release.retain(|pod| held_for(pod).is_none());
        let released = release(client, &steps.release, false).await;
        // Only the deletions at a Job's end rely on it.
        if released.is_ok() || !matches!(steps.action, Action::End(_)) {
            self.execute(&job, steps.action, in_doubt).await?;
        }
        released?;
        Ok(steps.requeue_after.into_iter().chain(pause).chain(held).min())
    }
}

// === impl Jobs ===

impl Jobs {
    fn has_pod(&self, job: &Job, name: &str) -> bool {
        self.pods.get(&Key::new(Key::of(job).namespace, name)).is_some()
    }

    async fn execute(
        &self,
        job: &Job,
        action: Action,
        in_doubt: BTreeSet<String>,
    ) -> Result<(), Error> {
        let outcome = match action {
            Action::Nothing => Ok(()),
            Action::Create(next_indexes) => {
                let is_wanted = |latest: &Arc<Job>| {
                    latest.metadata.uid == job.metadata.uid
                        && latest.metadata.deletion_timestamp.is_none()
                };
                let in_doubt = Mutex::new(in_doubt);
                let pod = |number: usize| {
                    self.cache.get(&Key::of(job)).filter(is_wanted)?;
                    let mut pod = new_pod(job, next_indexes[number]);
                    let (prefix, is_taken) =
                        (pod.metadata.generate_name.as_deref()?, |name: &str| {
                            self.has_pod(job, name)
                        });
                    pod.metadata.name =
                        Some(super::names::next(prefix, &mut in_doubt.lock(), is_taken));
                    Some(pod)
                };
                self.control.create_while(job, next_indexes.len(), pod).await
            }
            Action::Remove(pods) => {
                // A pod that has changed may have succeeded, and must be counted then.
                let (released, outcome) = release_each(&self.control.client, &pods, true).await;
                let deleted = self.control.delete(job, released).await;
                outcome?;
                deleted
            }
            Action::End(pods) => self.control.delete(job, pods).await,
        };
        outcome.map_err(Error::retry)
    }

    async fn write_status(&self, job: &Job, status: JobStatus, always: bool) -> Result<(), Error> {
        // An empty list and none are the same.
        let bare = |status: &JobStatus| {
            let mut status = status.clone();
            status.uncounted_terminated_pods.take_if(|uncounted| *uncounted == Default::default());
            status
        };
        if !always && job.status.as_ref().map(bare) == Some(bare(&status)) {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(job);
        let api: Api<Job> = Api::namespaced(self.control.client.clone(), &namespace);
        let changed = Job { status: Some(status), ..job.clone() };
        ignore_not_found(api.replace_status(&name, &PostParams::default(), &changed).await)?;
        Ok(())
    }
}

/// Removes the tracking finalizer; with `if_unchanged`, only from unchanged pods.
pub(crate) async fn release(
    client: &Client,
    pods: &[Arc<PodView>],
    if_unchanged: bool,
) -> Result<(), Error> {
    Ok(release_each(client, pods, if_unchanged).await.1?)
}

/// The same; returns the pods that were released, and the first failure.
async fn release_each(
    client: &Client,
    pods: &[Arc<PodView>],
    if_unchanged: bool,
) -> (Vec<Arc<PodView>>, kube::Result<()>) {
    let one = |pod: Arc<PodView>| async move {
        let Key { namespace, name } = Key::of(&*pod);
        let api: Api<PodView> = Api::namespaced(client.clone(), &namespace);
        let mut patch = json!({"metadata": {
            "uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [FINALIZER]}});
        if if_unchanged {
            patch["metadata"]["resourceVersion"] = json!(pod.metadata.resource_version);
        }
        match api.patch(&name, &PatchParams::default(), &Patch::Strategic(patch)).await {
            // The pod was recreated or modified, which requeues the Job.
            Err(error) if crate::error::code_of(&error) == 409 => Ok(None),
            outcome => ignore_not_found(outcome).map(|()| Some(pod)),
        }
    };
    let requests = stream::iter(pods.to_vec()).map(one);
    // A pod that is always refused must not keep the others from being released.
    let outcomes: Vec<_> = requests.buffer_unordered(limits::REQUESTS_IN_FLIGHT).collect().await;
    let released = outcomes.iter().flatten().flatten().cloned().collect();
    (released, outcomes.into_iter().try_for_each(|it| it.map(drop)))
}
