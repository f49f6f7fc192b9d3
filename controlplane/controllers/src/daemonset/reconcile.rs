//! Reconciles one DaemonSet: its revisions, then its pods, then its status.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::Node;
use kijabi_client::events::EventType;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kijabi_common::clock;
use kube::api::{Api, PostParams};

use super::plan::{Steps, View, plan};
use super::pod::new_pod;
use super::retries::FailedPodsBackoff;
use super::status::status;
use crate::error::{Error, ignore_not_found};
use crate::history::{self, History, Outcome, POD_LABEL};
use crate::pod_control::PodControl;
use crate::pod_owner::{claim_pods, selector_of};
use crate::pods::{next_available, phase_of};
use crate::worker::Reconcile;

pub(crate) struct DaemonSets {
    pub(crate) cache: Arc<Cache<DaemonSet>>,
    pub(crate) revisions: Arc<Cache<ControllerRevision>>,
    pub(crate) nodes: Arc<Cache<Node>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) retries: FailedPodsBackoff,
    pub(crate) control: PodControl,
}

impl Reconcile for DaemonSets {
    type Key = Key;
    const NAME: &'static str = "daemonset";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(set) = self.cache.get(key) else {
            self.control.forget(key);
            return Ok(None);
        };
        if set.metadata.deletion_timestamp.is_some() {
            return Ok(None);
        }
        if selector_of(&*set)?.selects_all() {
            let message =
                "This daemon set is selecting all pods. A non-empty selector is required.";
            let (kind, reason) = (EventType::Warning, "SelectingAll");
            self.control.events.note(&*set, kind, reason, "", message.to_owned());
            return Ok(None);
        }
        let client = &self.control.client;
        let history = match history::update(client, &*set, &self.revisions).await? {
            Outcome::Known(history) => history,
            Outcome::NameTaken => return self.count_collision(&set).await,
        };
        let hash = history::label(&history.newest, POD_LABEL);
        let replicas =
            set.status.as_ref().map_or(0, |status| status.desired_number_scheduled.max(0) as usize);
        let pause = self.control.pause(&*set, replicas).await?;
        let is_caught_up = pause.is_none();
        let pods = claim_pods(client, &*set, &self.pods, |_| true).await?;
        let view = View::new(&set, hash, &self.nodes.all(), &pods, now());
        let mut again = next_available(&pods, view.min_ready_seconds(), view.now);
        let mut outcome = Ok(());
        if is_caught_up {
            let place = |node: &str| {
                let meta = &set.metadata;
                let uid = meta.uid.clone().unwrap_or_default();
                (uid, meta.generation.unwrap_or(0), node.to_owned())
            };
            let steps = plan(&view, |node| self.retries.wait(&place(node), clock::now()));
            again = again.into_iter().chain(steps.requeue_after).min();
            for (node, pod) in &steps.ended {
                if phase_of(pod) == "Failed" {
                    self.retries.replaced(place(node), clock::now());
                }
                self.record_finished(&set, node, pod);
            }
            outcome = self.execute(&set, hash, steps).await;
            if outcome.is_ok() {
                outcome = self.truncate_history(&set, &history, &pods).await;
            }
        }
        self.write_status(&set, status(&view, is_caught_up)).await?;
        outcome.map(|()| again.into_iter().chain(pause).min())
    }
}

// === impl DaemonSets ===

impl DaemonSets {
    async fn execute(&self, set: &DaemonSet, hash: &str, steps: Steps) -> Result<(), Error> {
        let nodes = steps.create;
        let made =
            self.control.create(set, nodes.len(), |number| new_pod(set, hash, &nodes[number]));
        let made = made.await;
        // Delete even if creation failed.
        let deleted = self.control.delete(set, steps.delete).await;
        made.and(deleted).map_err(Error::retry)
    }

    async fn truncate_history(
        &self,
        set: &DaemonSet,
        history: &History,
        pods: &[Arc<PodView>],
    ) -> Result<(), Error> {
        let limit = set.spec.revision_history_limit;
        let is_used = |revision: &ControllerRevision| {
            let hash = history::label(revision, POD_LABEL);
            let of = |pod: &Arc<PodView>| pod.metadata.labels.as_ref()?.get(POD_LABEL).cloned();
            pods.iter().any(|pod| of(pod).is_some_and(|label| label == hash))
        };
        history::truncate_history(&self.control.client, &history.old, limit, is_used).await
    }

    fn record_finished(&self, set: &DaemonSet, node: &str, pod: &PodView) {
        let key = Key::of(pod);
        let (kind, reason, message) = if phase_of(pod) == "Failed" {
            let message =
                format!("Found failed daemon pod {key} on node {node}, will try to kill it");
            (EventType::Warning, "FailedDaemonPod", message)
        } else {
            let message =
                format!("Found succeeded daemon pod {key} on node {node}, will try to delete it");
            (EventType::Normal, "SucceededDaemonPod", message)
        };
        self.control.events.note(set, kind, reason, "", message);
    }

    /// The next name for the newest revision depends on this count.
    async fn count_collision(&self, set: &DaemonSet) -> Result<Option<Duration>, Error> {
        let mut status = set.status.clone().unwrap_or_default();
        status.collision_count = Some(status.collision_count.unwrap_or(0).saturating_add(1));
        self.write_status(set, status).await?;
        Err(Error::Retry("the name of a revision is taken by another one".to_owned()))
    }

    async fn write_status(&self, set: &DaemonSet, status: DaemonSetStatus) -> Result<(), Error> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(set);
        let api: Api<DaemonSet> = Api::namespaced(self.control.client.clone(), &namespace);
        let changed = DaemonSet { status: Some(status), ..set.clone() };
        ignore_not_found(api.replace_status(&name, &PostParams::default(), &changed).await)?;
        Ok(())
    }
}
