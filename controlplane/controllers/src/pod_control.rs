//! Creates and deletes an owner's pods, with events and tracking of unobserved writes.
//!
//! Creation uses slow start (batches of 1, 2, 4, …), so that a quota or webhook that rejects every
//! pod sees one request rather than five hundred.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::outcome::LATE_WRITE_MAX;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Key, WorkQueue};
use kijabi_common::clock::{self, Instant};
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams, Preconditions};
use kube::core::Request;
use kube::{Client, Resource};
use parking_lot::Mutex;

use crate::churn::Churn;
use crate::consistency::{OwnWrites, Visibility};
use crate::error::{Error, code_of, is_namespace_terminating, message_of};
use crate::limits;
use crate::owner::reference_to;

/// Why a pod was not created or deleted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PodError {
    #[error("{}", message_of(.0))]
    Api(#[from] kube::Error),
    #[error("the owner was deleted")]
    OwnerDeleted,
}

/// The pods of one controller's objects.
pub(crate) struct PodControl {
    pub(crate) client: Client,
    pub(crate) writes: OwnWrites<PodView>,
    pub(crate) events: Recorder,
    pub(crate) event_format: EventFormat,
    /// The owners' queue.
    pub(crate) queue: Arc<WorkQueue<Key>>,
    pub(crate) owners: Mutex<BTreeMap<Key, Creations>>,
}

/// What is remembered of one owner's creations.
#[derive(Default)]
pub(crate) struct Creations {
    uid: Option<String>,
    churn: Churn,
    /// The names of pods whose creation has an unknown outcome.
    in_doubt: BTreeSet<String>,
    /// Until when such a request may still arrive, even if the name has been created since.
    late: BTreeMap<String, Instant>,
}

/// The StatefulSet controller words its events differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventFormat {
    Common,
    OfStatefulSets,
}

// === impl EventFormat ===

impl EventFormat {
    fn created(self, owner: &str, pod: &str) -> String {
        match self {
            Self::Common => format!("Created pod: {pod}"),
            Self::OfStatefulSets => format!("Create Pod {pod} in StatefulSet {owner} successful"),
        }
    }

    fn not_created(self, owner: &str, pod: &str, error: &str) -> String {
        match self {
            Self::Common => format!("Error creating: {error}"),
            Self::OfStatefulSets => {
                format!("Create Pod {pod} in StatefulSet {owner} failed error: {error}")
            }
        }
    }

    fn deleted(self, owner: &str, pod: &str) -> String {
        match self {
            Self::Common => format!("Deleted pod: {pod}"),
            Self::OfStatefulSets => format!("Delete Pod {pod} in StatefulSet {owner} successful"),
        }
    }

    fn not_deleted(self, owner: &str, pod: &str, error: &str) -> String {
        match self {
            Self::Common => format!("Error deleting: {error}"),
            Self::OfStatefulSets => {
                format!("Delete Pod {pod} in StatefulSet {owner} failed error: {error}")
            }
        }
    }
}

// === impl PodControl ===

impl PodControl {
    /// For how long `owner` must not create or delete pods: its last changes are not in the
    /// cache yet, or it replaces its `replicas` pods too fast. Call this before reading the cache.
    pub(crate) async fn pause<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        replicas: usize,
    ) -> Result<Option<Duration>, Error> {
        match self.writes.check(&Key::of(owner)).await? {
            Visibility::Current => Ok(self.throttle(owner, replicas)),
            Visibility::Behind => Ok(Some(limits::CACHE_POLL)),
            // The failure stays in the owner's status and in its backoff.
            Visibility::Unknown => Err(Error::CacheBehind),
        }
    }

    fn throttle<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        replicas: usize,
    ) -> Option<Duration> {
        let (key, meta) = (Key::of(owner), owner.meta());
        let mut owners = self.owners.lock();
        let known = owners.entry(key).or_default();
        if known.uid != meta.uid {
            *known = Creations { uid: meta.uid.clone(), ..Creations::default() };
        }
        let delay = known.churn.delay(meta.generation, replicas, clock::now())?;
        let message = "Pods keep failing or being removed; replacing them more slowly";
        self.events.note(owner, EventType::Warning, "ReplacementThrottled", "", message.to_owned());
        Some(delay)
    }

    /// The names of pods that may still be stored for `owner`, besides those that were `seen`.
    pub(crate) fn in_doubt(&self, owner: &Key, is_seen: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let mut owners = self.owners.lock();
        let Some(known) = owners.get_mut(owner) else { return BTreeSet::new() };
        known.in_doubt.retain(|name| !is_seen(name));
        known.in_doubt.clone()
    }

    /// For how long an unconfirmed request may still create a pod of this name.
    pub(crate) fn may_arrive_for(&self, owner: &Key, name: &str) -> Option<Duration> {
        let until = *self.owners.lock().get(owner)?.late.get(name)?;
        until.checked_duration_since(clock::now()).filter(|it| !it.is_zero())
    }

    /// Forgets an owner that is gone.
    pub(crate) fn forget(&self, owner: &Key) {
        self.writes.forget(owner);
        self.owners.lock().remove(owner);
    }

    /// Creates `count` pods, calling `pod` with the number of each. Returns the first failure.
    pub(crate) async fn create<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        count: usize,
        pod: impl Fn(usize) -> Pod,
    ) -> Result<(), PodError> {
        self.create_while(owner, count, |number| Some(pod(number))).await
    }

    /// Like [`Self::create`], but ends early once `pod` returns none because the owner was deleted.
    pub(crate) async fn create_while<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        count: usize,
        pod: impl Fn(usize) -> Option<Pod>,
    ) -> Result<(), PodError> {
        slow_start(count, |number| self.create_one(owner, pod(number))).await
    }

    async fn create_one<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        pod: Option<Pod>,
    ) -> Result<(), PodError> {
        let pod = pod.ok_or(PodError::OwnerDeleted)?;
        let owner_name = owner.meta().name.as_deref().unwrap_or_default();
        let answer = self.post(owner, &pod).await;
        self.writes.record(&Key::of(owner), answer.as_ref());
        match answer {
            Ok(made) => {
                // After progress, a failure is the first again.
                self.queue.forget(&Key::of(owner));
                let name = made.name.unwrap_or_default();
                if let Some(known) = self.owners.lock().get_mut(&Key::of(owner)) {
                    known.churn.created();
                    known.in_doubt.remove(&name);
                }
                let message = self.event_format.created(owner_name, &name);
                self.events.note(owner, EventType::Normal, "SuccessfulCreate", "", message);
                Ok(())
            }
            Err(error) => {
                if kijabi_client::outcome::is_unknown(&error)
                    && let Some(known) = self.owners.lock().get_mut(&Key::of(owner))
                {
                    known.in_doubt.extend(pod.metadata.name.clone());
                    let until = clock::now() + LATE_WRITE_MAX;
                    known.late.retain(|_, it| *it > clock::now());
                    known.late.extend(pod.metadata.name.clone().map(|name| (name, until)));
                }
                let text = message_of(&error);
                if !is_namespace_terminating(&error) {
                    let name = pod.metadata.name.as_deref().unwrap_or_default();
                    let message = self.event_format.not_created(owner_name, name, &text);
                    self.events.note(owner, EventType::Warning, "FailedCreate", "", message);
                }
                Err(error.into())
            }
        }
    }

    /// Deletes pods of `owner`. Returns the first failure.
    pub(crate) async fn delete<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        pods: Vec<Arc<PodView>>,
    ) -> Result<(), PodError> {
        let outcomes: Vec<Result<(), PodError>> = stream::iter(pods)
            .map(|pod| async move { self.delete_one(owner, &pod).await })
            .buffer_unordered(limits::REQUESTS_IN_FLIGHT)
            .collect()
            .await;
        outcomes.into_iter().collect()
    }

    async fn delete_one<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        pod: &PodView,
    ) -> Result<(), PodError> {
        let owner_name = owner.meta().name.as_deref().unwrap_or_default();
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let same = Preconditions { uid: Some(uid.clone()), resource_version: None };
        let params = DeleteParams::default().preconditions(same);
        let answer = kijabi_client::requests::delete(self.api(owner), name, &params).await;
        self.writes.deleted(&Key::of(owner), name, &uid, answer.as_ref().err());
        match answer {
            Ok(()) => {
                let message = self.event_format.deleted(owner_name, name);
                self.events.note(owner, EventType::Normal, "SuccessfulDelete", "", message);
                Ok(())
            }
            Err(error) => {
                // Already deleted, or recreated.
                if matches!(code_of(&error), 404 | 409) {
                    return Ok(());
                }
                let text = message_of(&error);
                let message = self.event_format.not_deleted(owner_name, name, &text);
                self.events.note(owner, EventType::Warning, "FailedDelete", "", message);
                Err(error.into())
            }
        }
    }

    /// Returns the new pod's metadata; the rest is not decoded.
    async fn post<O: Resource<DynamicType = ()>>(
        &self,
        owner: &O,
        pod: &Pod,
    ) -> kube::Result<ObjectMeta> {
        let body = serde_json::to_vec(pod).map_err(kube::Error::SerdeError)?;
        let request =
            Request::new(self.api(owner).resource_url()).create(&PostParams::default(), body);
        let made = self.client.request_text(request.map_err(kube::Error::BuildRequest)?).await?;
        kijabi_client::json::metadata(&made).map_err(kube::Error::SerdeError)
    }

    fn api<O: Resource<DynamicType = ()>>(&self, owner: &O) -> Api<PodView> {
        let namespace = owner.meta().namespace.as_deref().unwrap_or_default();
        Api::namespaced(self.client.clone(), namespace)
    }
}

/// A pod for `owner` from a template, with a `generateName`.
pub(crate) fn pod_of<O: Resource<DynamicType = ()>>(owner: &O, template: PodTemplateSpec) -> Pod {
    let meta = template.metadata.unwrap_or_default();
    let name = owner.meta().name.as_deref().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: owner.meta().namespace.clone(),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![reference_to(owner)]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// Calls `act` `count` times, in batches that double until one fails.
async fn slow_start<F, Fut>(count: usize, act: F) -> Result<(), PodError>
where
    F: Fn(usize) -> Fut,
    Fut: Future<Output = Result<(), PodError>>,
{
    let mut left = count;
    let mut batch = limits::SLOW_START.min(left);
    while batch > 0 {
        let first = count - left;
        let outcomes: Vec<Result<(), PodError>> = stream::iter(first..first + batch)
            .map(&act)
            .buffer_unordered(limits::REQUESTS_IN_FLIGHT)
            .collect()
            .await;
        left -= batch;
        outcomes.into_iter().collect::<Result<(), PodError>>()?;
        batch = (batch * 2).min(left);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn slow_start_stops_after_the_first_failing_batch() {
        for (works_until, asked, outcome) in [(0, 1, false), (3, 7, false), (usize::MAX, 500, true)]
        {
            let calls = Cell::new(0);
            let act = |_| {
                calls.set(calls.get() + 1);
                let works = calls.get() <= works_until;
                async move { if works { Ok(()) } else { Err(PodError::OwnerDeleted) } }
            };
            let done = slow_start(500, act).await.is_ok();
            assert_eq!((calls.get(), done), (asked, outcome));
        }
    }
}
