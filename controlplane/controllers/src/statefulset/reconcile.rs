//! Reconciles one StatefulSet: its revisions, then its pods, then its status.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kijabi_client::events::EventType;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kube::api::{Api, Patch, PatchParams, PostParams};

use super::identity::{identity_patch, new_pod, ordinal_of, revision_of};
use super::plan::{Steps, View, plan};
use super::status::status;
use super::storage::Storage;
use crate::error::{Error, ignore_not_found};
use crate::history::{self, History, Outcome, Revisioned as _};
use crate::pod_control::PodControl;
use crate::pod_owner::claim_pods;
use crate::pods::next_available;
use crate::worker::Reconcile;

pub(crate) struct StatefulSets {
    pub(crate) cache: Arc<Cache<StatefulSet>>,
    pub(crate) revisions: Arc<Cache<ControllerRevision>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) control: PodControl,
    pub(crate) storage: Storage,
}

impl Reconcile for StatefulSets {
    type Key = Key;
    const NAME: &'static str = "statefulset";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(set) = self.cache.get(key) else {
            self.control.forget(key);
            return Ok(None);
        };
        if set.metadata.deletion_timestamp.is_some() {
            return self.count_remaining(&set).await;
        }
        let client = &self.control.client;
        let history = match history::update(client, &*set, &self.revisions).await? {
            Outcome::Known(history) => history,
            Outcome::NameTaken => return self.count_collision(&set).await,
        };
        let replicas = set.spec.replicas.unwrap_or(1).max(0) as usize;
        let pause = self.control.pause(&*set, replicas).await?;
        let is_caught_up = pause.is_none();
        let is_member = |pod: &PodView| ordinal_of(&set, pod).is_some();
        let pods = claim_pods(client, &*set, &self.pods, is_member).await?;
        let (newest, current) = (&history.newest, current_of(&set, &history));
        let view = View::new(&set, (name_of(current), name_of(newest)), &pods, now());
        let mut outcome = Ok(());
        if is_caught_up {
            let templates = (template_of(current)?, template_of(newest)?);
            outcome = self.execute(&view, templates, plan(&view)).await;
            if outcome.is_ok() {
                outcome = self.truncate_history(&set, &history, &pods).await;
            }
        }
        self.write_status(&set, status(&view, is_caught_up)).await?;
        let again = next_available(&pods, view.min_ready_seconds(), view.now);
        outcome.map(|()| again.into_iter().chain(pause).min())
    }
}

/// The revision that pods had before the present rollout.
fn current_of<'a>(set: &StatefulSet, history: &'a History) -> &'a ControllerRevision {
    let name = set.status.as_ref().and_then(|status| status.current_revision.as_deref());
    let found = history.old.iter().find(|one| Some(name_of(one)) == name);
    found.unwrap_or(&history.newest)
}

fn name_of(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

/// The template that a revision holds.
fn template_of(revision: &ControllerRevision) -> Result<PodTemplateSpec, Error> {
    let data = &revision.data.0["spec"]["template"];
    kijabi_client::json::decode(data).map_err(|error| {
        Error::Retry(format!("revision {} holds no template: {error}", name_of(revision)))
    })
}

// === impl StatefulSets ===

impl StatefulSets {
    async fn execute(
        &self,
        view: &View<'_>,
        (current, newest): (PodTemplateSpec, PodTemplateSpec),
        steps: Steps,
    ) -> Result<(), Error> {
        let set = view.set;
        for pod in &steps.label {
            let Some(patch) = identity_patch(pod) else { continue };
            let Key { namespace, name } = Key::of(&**pod);
            let api: Api<PodView> = Api::namespaced(self.control.client.clone(), &namespace);
            let patched = api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
            ignore_not_found(patched)?;
            let owner = set.metadata.name.as_deref().unwrap_or_default();
            let message = format!("Update Pod {name} in StatefulSet {owner} successful");
            self.control.events.note(set, EventType::Normal, "SuccessfulUpdate", "", message);
        }
        self.storage.prepare(view, &steps).await?;
        let pod = |number: usize| {
            let (ordinal, is_updated) = steps.create[number];
            let (template, revision) =
                if is_updated { (&newest, view.update) } else { (&current, view.current) };
            new_pod(set, template.clone(), revision, ordinal)
        };
        let made = self.control.create(set, steps.create.len(), pod).await;
        let deleted = self.control.delete(set, steps.delete.clone()).await;
        made.and(deleted).map_err(Error::retry)
    }

    /// Keeps the replica counts of a terminating set up to date.
    async fn count_remaining(&self, set: &StatefulSet) -> Result<Option<Duration>, Error> {
        let before = set.status.clone().unwrap_or_default();
        if let (Some(current), Some(update)) = (&before.current_revision, &before.update_revision) {
            let pods = claim_pods(&self.control.client, set, &self.pods, |_| false).await?;
            let view = View::new(set, (current, update), &pods, now());
            self.write_status(set, status(&view, true)).await?;
        }
        Ok(None)
    }

    /// The current revision and those that pods use do not count towards the limit.
    async fn truncate_history(
        &self,
        set: &StatefulSet,
        history: &History,
        pods: &[Arc<PodView>],
    ) -> Result<(), Error> {
        let current = name_of(current_of(set, history));
        let is_used = |one: &ControllerRevision| {
            name_of(one) == current || pods.iter().any(|pod| revision_of(pod) == name_of(one))
        };
        let unused: Vec<_> = history.old.iter().filter(|one| !is_used(one)).cloned().collect();
        let limit = set.spec.revision_history_limit;
        history::truncate_history(&self.control.client, &unused, limit, |_| false).await
    }

    /// The next name for the newest revision depends on this count.
    async fn count_collision(&self, set: &StatefulSet) -> Result<Option<Duration>, Error> {
        let mut status = set.status.clone().unwrap_or_default();
        status.collision_count = Some(set.collisions().unwrap_or(0).saturating_add(1));
        self.write_status(set, status).await?;
        Err(Error::Retry("the name of a revision is taken by another one".to_owned()))
    }

    async fn write_status(
        &self,
        set: &StatefulSet,
        status: StatefulSetStatus,
    ) -> Result<(), Error> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(set);
        let api: Api<StatefulSet> = Api::namespaced(self.control.client.clone(), &namespace);
        let changed = StatefulSet { status: Some(status), ..set.clone() };
        ignore_not_found(api.replace_status(&name, &PostParams::default(), &changed).await)?;
        Ok(())
    }
}
