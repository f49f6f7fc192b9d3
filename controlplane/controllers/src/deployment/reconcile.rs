//! Reconciles one Deployment: claims its ReplicaSets and executes the plan.
//!
//! Each write uses the resource version that the previous one returned; otherwise a sync with two
//! writes would always conflict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet, ReplicaSetSpec};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key};
use kijabi_common::backoff::Backoff;
use kube::api::{Api, DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{Selector, SelectorExt as _};
use kube::{Client, Resource as _};
use serde_json::json;

use super::plan::{RolloutStep, plan};
use super::revision::Annotations;
use super::set::Set;
use super::status;
use crate::consistency::AlteredUpdates;
use crate::error::{Error, code_of, ignore_not_found, message_of};
use crate::template::{HASH_LABEL, equal_ignoring_hash, hash};
use crate::worker::Reconcile;
use crate::{claims, owner};

/// Collisions with a deployment's own sets that are resolved at once.
const FREE_COLLISIONS: u32 = 3;
/// The age that such a set must have after that. A webhook that changes templates makes each collide.
const COLLISIONS: Backoff = Backoff { min: Duration::from_secs(2), max: Duration::from_secs(300) };

pub(crate) struct Deployments {
    pub(crate) client: Client,
    pub(crate) cache: Arc<Cache<Deployment>>,
    pub(crate) replica_sets: Arc<Cache<ReplicaSet>>,
    pub(crate) pods: Arc<Cache<PodView>>,
    pub(crate) altered: AlteredUpdates<ReplicaSet>,
    pub(crate) events: Recorder,
}

impl Reconcile for Deployments {
    type Key = Key;
    const NAME: &'static str = "deployment";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(deployment) = self.cache.get(key) else { return Ok(None) };
        let selector = Selector::try_from(deployment.spec.selector.clone())
            .map_err(|error| Error::Retry(format!("invalid label selector: {error}")))?;
        if selector.selects_all() {
            let message =
                "This deployment is selecting all pods. A non-empty selector is required.";
            self.events.note(
                &*deployment,
                EventType::Warning,
                "SelectingAll",
                "",
                message.to_owned(),
            );
            return Ok(None);
        }
        let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
        let mut candidates = self.replica_sets.indexed("orphan", namespace);
        let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
        candidates.extend(self.replica_sets.indexed("owner", uid));
        let selects = |labels: &BTreeMap<String, String>| selector.matches(labels);
        let owned =
            claims::claim(&self.client, &*deployment, candidates, selects, |_| true).await?;
        // Only Recreate waits for pods, and counting them is expensive.
        let is_rolling = super::rounding::is_rolling(&deployment);
        let running = |set: &ReplicaSet| if is_rolling { 0 } else { self.running_pods(set) };
        let sets: Vec<Set> =
            owned.iter().map(|set| Set::read(set, &deployment, running(set))).collect();
        let steps = plan(&deployment, &sets, now());
        let scales = steps.iter().any(|step| matches!(step, RolloutStep::Scale { .. }));
        let mut latest = None;
        let mut again = None;
        for step in steps {
            match step {
                RolloutStep::RequeueAfter(wait) => again = Some(wait),
                step => {
                    let latest = latest.get_or_insert_with(|| (*deployment).clone());
                    self.execute(step, latest, scales).await?;
                }
            }
        }
        Ok(again)
    }
}

// === impl Deployments ===

impl Deployments {
    fn api(&self, namespace: &str) -> (Api<Deployment>, Api<ReplicaSet>) {
        let client = || self.client.clone();
        (Api::namespaced(client(), namespace), Api::namespaced(client(), namespace))
    }

    fn running_pods(&self, set: &ReplicaSet) -> usize {
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        self.pods.indexed("owner", uid).iter().filter(|pod| !crate::pods::is_finished(pod)).count()
    }

    async fn execute(
        &self,
        step: RolloutStep,
        latest: &mut Deployment,
        scales: bool,
    ) -> Result<(), Error> {
        let namespace = latest.metadata.namespace.clone().unwrap_or_default();
        let deployment_name = latest.metadata.name.clone().unwrap_or_default();
        let (deployments, sets) = self.api(&namespace);
        let params = PatchParams::default();
        match step {
            RolloutStep::Create { replicas, annotations } => {
                self.create(latest, &sets, replicas, annotations).await?;
            }
            RolloutStep::Scale { set, version, from, to, annotations } => {
                let mut patch =
                    json!({"metadata": {"annotations": annotations}, "spec": {"replicas": to}});
                if !version.is_empty() {
                    patch["metadata"]["resourceVersion"] = json!(version);
                }
                sets.patch(&set, &params, &Patch::Merge(patch)).await?;
                self.record_scaled(latest, &set, from, to);
            }
            RolloutStep::Annotate { set, version, annotations, min_ready_seconds } => {
                let patch = json!({
                    "metadata": {"resourceVersion": version, "annotations": annotations},
                    "spec": {"minReadySeconds": min_ready_seconds}});
                let mut update = ReplicaSet::default();
                let meta = &mut update.metadata;
                (meta.namespace, meta.name) = (Some(namespace), Some(set.clone()));
                (meta.resource_version, meta.annotations) = (Some(version), Some(annotations));
                update.spec.min_ready_seconds = Some(min_ready_seconds);
                // A scaling in the same sync relies on this patch's precondition.
                if scales || !self.altered.repeats(&update) {
                    let stored = sets.patch(&set, &params, &Patch::Merge(patch)).await?;
                    self.altered.record(update, &stored);
                }
            }
            RolloutStep::SetRevision(revision) => {
                // Through `/status`, so that the annotation does not raise the generation.
                let annotations = latest.metadata.annotations.get_or_insert_default();
                annotations.insert(super::revision::REVISION.to_owned(), revision.to_string());
                let params = PostParams::default();
                *latest = deployments.replace_status(&deployment_name, &params, latest).await?;
            }
            RolloutStep::Delete { set, uid } => {
                let same = Preconditions { uid: Some(uid), resource_version: None };
                let params = DeleteParams::background().preconditions(same);
                ignore_not_found(sets.delete(&set, &params).await)?;
            }
            RolloutStep::WriteStatus(status) => write_status(&deployments, latest, *status).await?,
            RolloutStep::RequeueAfter(_) => {}
        }
        Ok(())
    }

    async fn create(
        &self,
        latest: &mut Deployment,
        sets: &Api<ReplicaSet>,
        replicas: i32,
        annotations: Annotations,
    ) -> Result<(), Error> {
        let set = new_set(latest, replicas, annotations);
        let name = set.metadata.name.clone().unwrap_or_default();
        match sets.create(&PostParams::default(), &set).await {
            Ok(_) => {
                if replicas > 0 {
                    self.record_scaled(latest, &name, 0, replicas);
                }
                Ok(())
            }
            Err(error) if code_of(&error) == 409 => {
                self.resolve_collision(latest, sets, &name).await
            }
            Err(error) => {
                let message =
                    format!("Failed to create new replica set {name:?}: {}", message_of(&error));
                let reason = "ReplicaSetCreateError";
                self.events.note(latest, EventType::Warning, reason, "", message.clone());
                if status::progress_deadline(latest).is_some() {
                    let mut noted = latest.status.clone().unwrap_or_default();
                    let failed =
                        status::condition(status::PROGRESSING, false, reason, message, now());
                    status::set(&mut noted, failed);
                    if latest.status.as_ref() != Some(&noted) {
                        let api = self.api(&Key::of(&*latest).namespace).0;
                        write_status(&api, latest, noted).await?;
                    }
                }
                Err(error.into())
            }
        }
    }

    /// Handles AlreadyExists: either our own set, which is not cached yet, or a hash collision.
    async fn resolve_collision(
        &self,
        latest: &mut Deployment,
        sets: &Api<ReplicaSet>,
        name: &str,
    ) -> Result<(), Error> {
        let taken = sets.get(name).await?;
        let ours = owner::controller_of(&taken.metadata)
            .is_some_and(|owner| Some(&owner.uid) == latest.metadata.uid.as_ref());
        let has = taken.spec.template.as_ref();
        let same = has.is_some_and(|has| equal_ignoring_hash(has, &latest.spec.template));
        if ours && same {
            return Ok(());
        }
        let mut status = latest.status.clone().unwrap_or_default();
        let collisions = status.collision_count.unwrap_or(0).unsigned_abs();
        if ours
            && let Some(earlier) = collisions.checked_sub(FREE_COLLISIONS)
            && let Some(created) = &taken.metadata.creation_timestamp
            && now().duration_since(created.0).unsigned_abs() < COLLISIONS.exact(earlier)
        {
            let message = format!(
                "The pod template of replica set {name} was changed, perhaps by a mutating webhook"
            );
            self.events.note(latest, EventType::Warning, "ReplicaSetChanged", "", message.clone());
            return Err(Error::Retry(message));
        }
        status.collision_count = Some(status.collision_count.unwrap_or(0).saturating_add(1));
        let namespace = latest.metadata.namespace.clone().unwrap_or_default();
        write_status(&self.api(&namespace).0, latest, status).await?;
        Err(Error::Retry(format!("the name {name} is taken by another ReplicaSet")))
    }

    fn record_scaled(&self, deployment: &Deployment, set: &str, from: i32, to: i32) {
        if from == to {
            return;
        }
        let direction = if to > from { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {set} from {from} to {to}");
        self.events.note(deployment, EventType::Normal, "ScalingReplicaSet", "", message);
    }
}

async fn write_status(
    api: &Api<Deployment>,
    latest: &mut Deployment,
    status: DeploymentStatus,
) -> Result<(), Error> {
    latest.status = Some(status);
    let name = latest.metadata.name.clone().unwrap_or_default();
    *latest = api.replace_status(&name, &PostParams::default(), latest).await?;
    Ok(())
}

/// The set for the deployment's present template.
fn new_set(deployment: &Deployment, replicas: i32, annotations: Annotations) -> ReplicaSet {
    let spec = deployment.spec.clone();
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
    let hash = hash(&spec.template, collisions);
    let mut template = spec.template;
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector = spec.selector;
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.to_owned(), hash);
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(super::set_name(deployment)),
            namespace: deployment.meta().namespace.clone(),
            labels: Some(labels),
            annotations: Some(annotations),
            owner_references: Some(vec![owner::reference_to(deployment)]),
            ..ObjectMeta::default()
        },
        spec: ReplicaSetSpec {
            replicas: Some(replicas),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(template),
        },
        status: None,
    }
}
