//! Reconciles one ReplicaSet: claims its pods, scales, then writes its status.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kube::api::{Api, PostParams};

use super::Replicated;
use super::plan::{self, Failure, ScaleStep};
use crate::error::{Error, ignore_not_found};
use crate::owner;
use crate::pod_control::{PodControl, pod_of};
use crate::pod_owner::claim_pods;
use crate::worker::Reconcile;

/// The controller of ReplicaSets, or of a kind like them.
pub(crate) struct ReplicaSets<O> {
    pub(crate) cache: Arc<Cache<O>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) control: PodControl,
}

impl<O: Replicated> Reconcile for ReplicaSets<O> {
    type Key = Key;
    const NAME: &'static str = O::NAMES.0;

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(owner) = self.cache.get(key) else {
            self.control.forget(key);
            return Ok(None);
        };
        let set = &*owner.as_set();
        let replicas = plan::replicas_of(set).max(0) as usize;
        let pause = self.control.pause(&*owner, replicas).await?;
        let is_caught_up = pause.is_none();
        let owned = claim_pods(&self.control.client, &*owner, &self.pods, |_| true).await?;
        let mut failure = None;
        let related = if owned.len() > replicas { self.related(set) } else { Vec::new() };
        if is_caught_up && let Some(step) = plan::plan(set, &owned, &related, now()) {
            failure = self.execute(step, &owner, set).await;
        }
        let status = plan::status(set, &owned, failure.as_ref(), now());
        self.write_status(&owner, status).await?;
        match failure {
            Some(Failure::Create(message) | Failure::Delete(message)) => Err(Error::Retry(message)),
            None => Ok(plan::requeue_after(set, &owned, now()).into_iter().chain(pause).min()),
        }
    }
}

// === impl ReplicaSets ===

impl<O: Replicated> ReplicaSets<O> {
    /// The pods of all sets of the same owner.
    fn related(&self, set: &ReplicaSet) -> Vec<Arc<PodView>> {
        let mut uids = vec![set.metadata.uid.clone().unwrap_or_default()];
        if let Some(owner) = owner::controller_of(&set.metadata) {
            let others = self.cache.indexed("owner", &owner.uid);
            uids.extend(others.iter().filter_map(|one| one.meta().uid.clone()));
        }
        uids.sort();
        uids.dedup();
        uids.iter().flat_map(|uid| self.pods.indexed("owner", uid)).collect()
    }

    async fn execute(&self, step: ScaleStep, owner: &O, set: &ReplicaSet) -> Option<Failure> {
        match step {
            ScaleStep::Create(count) => {
                let template = set.spec.template.clone();
                let pod = pod_of(owner, template.unwrap_or_default());
                let next = |_| {
                    let current = self.cache.get(&Key::of(owner))?;
                    let meta = current.meta();
                    let is_alive =
                        meta.uid == owner.meta().uid && meta.deletion_timestamp.is_none();
                    is_alive.then(|| pod.clone())
                };
                let made = self.control.create_while(owner, count, next).await;
                made.err().map(|error| Failure::Create(error.to_string()))
            }
            ScaleStep::Delete(pods) => self
                .control
                .delete(owner, pods)
                .await
                .err()
                .map(|error| Failure::Delete(error.to_string())),
        }
    }

    async fn write_status(&self, owner: &O, status: ReplicaSetStatus) -> Result<(), Error> {
        let changed = owner.with_status(status);
        if changed.as_set().status == owner.as_set().status {
            return Ok(());
        }
        let Key { namespace, name } = Key::of(owner);
        let api: Api<O> = Api::namespaced(self.control.client.clone(), &namespace);
        ignore_not_found(api.replace_status(&name, &PostParams::default(), &changed).await)?;
        Ok(())
    }
}
