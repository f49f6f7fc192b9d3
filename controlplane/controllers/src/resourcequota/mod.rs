//! The ResourceQuota controller: recomputes usage when objects change or are deleted.
//!
//! Admission adds the usage of new objects to the same status, so both write it conditionally.

mod plan;
mod recent;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kijabi_client::cache::version_of;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue, outcome};
use kijabi_common::clock::{self, Instant};
use kijabi_model::quota::{Amounts, Charge, Quota, Sort, extended_claim_owner};
use kube::api::{Api, ApiResource, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use self::plan::Charges;
use self::recent::Recent;
use crate::consistency::{barrier, live};
use crate::error::{Error, code_of};
use crate::gc::ObjectCounts;
use crate::worker::Reconcile;
use crate::{Context, worker};

/// `--concurrent-resource-quota-syncs`.
const WORKERS: usize = 5;
const BATCH_PERIOD: Duration = Duration::from_millis(100);
/// The wait for a watch that has not moved since an unsuccessful one began, as behind a dead
/// conversion webhook. A full wait would delay the release of all other usage.
const STALLED_WAIT_MAX: Duration = Duration::from_millis(200);
/// Writes of one count while charges keep changing the quota.
const WRITE_TRIES_MAX: usize = 16;
/// `--resource-quota-sync-period`.
const PERIOD: Duration = Duration::from_secs(5 * 60);

struct Controller {
    client: Client,
    quotas: Arc<Cache<ResourceQuota>>,
    pods: Arc<Cache<PodView>>,
    services: Arc<Cache<Service>>,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    resource_claims: Arc<Cache<ResourceClaim>>,
    object_counts: Arc<ObjectCounts>,
    /// The version of each kind's watch at the last wait for it, unless that succeeded.
    awaited: Mutex<BTreeMap<Sort, u64>>,
    /// By namespace and uid of the quota.
    recent: Mutex<BTreeMap<String, BTreeMap<String, Recent>>>,
    /// Each pod's usage by UID, with the resource version that it was computed from.
    charges: Mutex<BTreeMap<String, ByUid>>,
}

type ByUid = BTreeMap<String, (String, Arc<Charge>)>;

/// Starts the controller. `object_counts` serves plain object count quotas.
pub(crate) fn start(context: &Context, object_counts: &Arc<ObjectCounts>) {
    let queue = Arc::new(WorkQueue::<String>::new());
    let caches = context.inputs();
    let quotas = caches.of::<ResourceQuota>();
    let (pods, services) = (caches.of::<PodView>(), caches.of::<Service>());
    // Not waited for: they may not be served, and no usage falls before its cache is current.
    let claims = context.caches.of::<PersistentVolumeClaim>();
    let resource_claims = context.caches.of::<ResourceClaim>();

    let to = queue.clone();
    quotas.subscribe(move |change| {
        let key = Key::of(change.latest().as_ref());
        match change.old {
            Some(_) => to.add_after(key.namespace, BATCH_PERIOD),
            None => to.add(key.namespace),
        }
    });
    let limited = |queue: &Arc<WorkQueue<String>>| {
        let (to, quotas) = (queue.clone(), quotas.clone());
        move |namespace: &str| {
            if namespace.is_empty() {
                for quota in quotas.all() {
                    to.add(Key::of(quota.as_ref()).namespace);
                }
            } else if quotas.has_any_in(namespace) {
                to.add_after(namespace.to_owned(), BATCH_PERIOD);
            }
        }
    };
    let look = limited(&queue);
    pods.subscribe(move |change| {
        // A pod's usage changes only when it finishes, is deleted or is resized.
        let state = |pod: &PodView| {
            (
                crate::pods::is_finished(pod),
                pod.metadata.deletion_timestamp.is_some(),
                pod.metadata.generation,
            )
        };
        let (old, new) = (change.old.as_deref().map(state), change.new.as_deref().map(state));
        if old != new {
            look(&Key::of(change.latest().as_ref()).namespace);
        }
    });
    let look = limited(&queue);
    services.subscribe(move |change| look(&Key::of(change.latest().as_ref()).namespace));
    let look = limited(&queue);
    claims.subscribe(move |change| look(&Key::of(change.latest().as_ref()).namespace));
    let look = limited(&queue);
    resource_claims.subscribe(move |change| look(&Key::of(change.latest().as_ref()).namespace));
    object_counts.subscribe(limited(&queue));

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        quotas,
        pods,
        services,
        claims,
        resource_claims,
        object_counts: object_counts.clone(),
        awaited: Mutex::default(),
        recent: Mutex::default(),
        charges: Mutex::default(),
    });
    worker::spawn(context, caches, controller, queue, WORKERS);
}

impl Reconcile for Controller {
    type Key = String;
    const NAME: &'static str = "resourcequota-controller";

    async fn reconcile(&self, namespace: &String) -> Result<Option<Duration>, Error> {
        let quotas = self.quotas.in_namespace(namespace);
        let mut known = self.recent.lock().remove(namespace).unwrap_or_default();
        if quotas.is_empty() {
            self.charges.lock().remove(namespace);
            return Ok(None);
        }
        let (mut outcome, mut kept) = (Ok(PERIOD), BTreeMap::new());
        for quota in &quotas {
            let uid = quota.uid().unwrap_or_default();
            let mut recent = known.remove(&uid).unwrap_or_default();
            let next = self.update(quota, &mut recent).await;
            outcome = outcome.and_then(|again| Ok(again.min(next?)));
            kept.insert(uid, recent);
        }
        self.recent.lock().insert(namespace.to_owned(), kept);
        outcome.map(Some)
    }
}

fn charge_of(pod: &PodView) -> Arc<Charge> {
    Arc::new(Charge::of("", "pods", &charged_parts(pod), now()))
}

fn charged_parts(pod: &PodView) -> Value {
    let status = json!({"phase": crate::pods::phase_of(pod)});
    json!({"metadata": pod.metadata, "spec": pod.spec, "status": status})
}

fn value_of(object: &impl Serialize) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

/// A quota's usage according to the caches.
struct Count {
    began: Instant,
    amounts: Amounts,
    /// The names whose caches were current. Only their usage may fall.
    current: Vec<String>,
}

impl Controller {
    /// Returns the requeue delay.
    async fn update(&self, object: &ResourceQuota, recent: &mut Recent) -> Result<Duration, Error> {
        let (namespace, began) = (Key::of(object).namespace, clock::now());
        let (quota, version) = (Quota::of(&value_of(object)), version_of(&object.metadata));
        if version > recent.version {
            recent.observe(version, &quota.used, began);
        }
        let mut amounts = self.count(&namespace, &quota).await?;
        let mut freed = plan::freed(&quota, &amounts, &recent.total(began));
        let mut caught_up = Ok(());
        // A stale cache may lack admitted objects, so only a current one can lower usage.
        if !freed.is_empty() {
            caught_up = self.catch_up(&namespace, &mut freed).await;
            amounts = self.count(&namespace, &quota).await?;
        }
        let again = self.write(object, &Count { began, amounts, current: freed }, recent).await?;
        // The backoff for one kind must not delay the release of the others.
        if again < PERIOD { Ok(again) } else { caught_up.map(|()| again) }
    }

    /// Waits for the caches that count `names`, and removes the names for which that fails.
    async fn catch_up(&self, namespace: &str, names: &mut Vec<String>) -> Result<(), Error> {
        let client = &self.client;
        let mut resources = BTreeMap::from(
            [Sort::Pod, Sort::Service, Sort::Claim, Sort::ResourceClaim].map(|sort| (sort, None)),
        );
        for (group, plural) in names.iter().map(String::as_str).map(plan::resource_of) {
            resources.insert(Sort::of(group, plural), self.object_counts.resource(group, plural));
        }
        let mut outcome = Ok(());
        for (sort, resource) in resources {
            let waited = match (&sort, &resource) {
                _ if !names.iter().any(|name| sort.counts(name)) => continue,
                (Sort::Pod, _) => barrier::wait(client, &self.pods, namespace).await,
                (Sort::Service, _) => barrier::wait(client, &self.services, namespace).await,
                (Sort::Claim, _) => barrier::wait(client, &self.claims, namespace).await,
                (Sort::ResourceClaim, _) => {
                    barrier::wait(client, &self.resource_claims, namespace).await
                }
                (Sort::Other(..), Some(resource)) => {
                    self.wait_for_count(&sort, resource, namespace).await
                }
                (Sort::Other(..), None) => continue,
            };
            if waited.is_err() {
                names.retain(|name| !sort.counts(name));
                outcome = waited;
            }
        }
        outcome
    }

    async fn wait_for_count(
        &self,
        sort: &Sort,
        resource: &ApiResource,
        namespace: &str,
    ) -> Result<(), Error> {
        let version = || self.object_counts.version(resource);
        let (now, wait) =
            (version(), barrier::wait_for(&self.client, resource, namespace, &version));
        if self.awaited.lock().insert(sort.clone(), now) == Some(now) {
            let stalled = |_| Error::Retry(format!("the watch of {} is stalled", resource.plural));
            tokio::time::timeout(STALLED_WAIT_MAX, wait).await.map_err(stalled)??;
        } else {
            wait.await?;
        }
        self.awaited.lock().remove(sort);
        Ok(())
    }

    async fn count(&self, namespace: &str, quota: &Quota) -> kube::Result<Amounts> {
        let is_limited = |sort: &Sort| quota.wanted.keys().any(|name| sort.counts(name));
        let mut charges = Charges::new();
        if is_limited(&Sort::Pod) {
            charges.insert(Sort::Pod, self.pods_in(namespace));
        }
        let charge = |plural: &str, object: Value| Arc::new(Charge::of("", plural, &object, now()));
        if is_limited(&Sort::Service) {
            let services = self.services.in_namespace(namespace);
            let all = services.iter().map(|one| charge("services", value_of(one.as_ref())));
            charges.insert(Sort::Service, all.collect());
        }
        if is_limited(&Sort::Claim) {
            let claims = self.claims.in_namespace(namespace);
            let all = claims.iter().map(|one| charge("persistentvolumeclaims", value_of(&**one)));
            charges.insert(Sort::Claim, all.collect());
        }
        if is_limited(&Sort::ResourceClaim) {
            charges.insert(Sort::ResourceClaim, self.resource_claims_in(namespace).await?);
        }
        let objects =
            |group: &str, plural: &str| self.object_counts.count(group, plural, namespace);
        Ok(plan::count(quota, &charges, objects, now()))
    }

    /// As in admission, their devices also count as the extended resources of their classes.
    async fn resource_claims_in(&self, namespace: &str) -> kube::Result<Vec<Arc<Charge>>> {
        let claims = self.resource_claims.in_namespace(namespace);
        let claims: Vec<_> = claims.iter().map(|claim| value_of(claim.as_ref())).collect();
        let mut classes = Vec::new();
        if !claims.is_empty() {
            let api = Api::all(self.client.clone());
            live::each(api, |it: DeviceClass| classes.push(value_of(&it))).await?;
        }
        let charges = claims.iter().map(|claim| {
            let owner = extended_claim_owner(claim).and_then(|it| it["name"].as_str());
            let pod = owner.and_then(|name| self.pods.get(&Key::new(namespace, name)));
            let pod = pod.as_deref().map(charged_parts);
            Arc::new(Charge::of_resource_claim(claim, &classes, &claims, pod.as_ref(), now()))
        });
        Ok(charges.collect())
    }

    /// The usage of a namespace's pods, computed once per resource version.
    fn pods_in(&self, namespace: &str) -> Vec<Arc<Charge>> {
        // Not locked while pods are looked at: each namespace has one worker at a time.
        let mut known = self.charges.lock().remove(namespace).unwrap_or_default();
        let mut fresh = ByUid::new();
        for pod in self.pods.in_namespace(namespace) {
            let meta = &pod.metadata;
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            let (uid, version) = (text(&meta.uid), text(&meta.resource_version));
            // A terminating pod's usage depends on the time.
            let same =
                |(seen, _): &(String, _)| *seen == version && meta.deletion_timestamp.is_none();
            let charge = known.remove(&uid).filter(same).map(|(_, charge)| charge);
            let charge = charge.unwrap_or_else(|| charge_of(&pod));
            fresh.insert(uid, (version, charge));
        }
        let charges = fresh.values().map(|(_, charge)| charge.clone()).collect();
        self.charges.lock().insert(namespace.to_owned(), fresh);
        charges
    }

    /// Writes a count plus what was charged meanwhile, so that a conflict needs no new count.
    async fn write(
        &self,
        counted: &ResourceQuota,
        count: &Count,
        recent: &mut Recent,
    ) -> Result<Duration, Error> {
        let key = Key::of(counted);
        let api: Api<ResourceQuota> = Api::namespaced(self.client.clone(), &key.namespace);
        // The controller may list quotas, but not get them.
        let named = ListParams::default().fields(&format!("metadata.name={}", key.name));
        let is_same = |it: &ResourceQuota| it.uid() == counted.uid() && it.spec == counted.spec;
        let mut cached =
            self.quotas.get(&key).filter(|it| version_of(&it.metadata) >= recent.version);
        for _ in 0..WRITE_TRIES_MAX {
            let present = match cached.take() {
                Some(object) => Some(Arc::unwrap_or_clone(object)),
                None => api.list(&named).await?.items.pop(),
            };
            // The watch requeues it.
            let Some(mut object) = present.filter(is_same) else { return Ok(PERIOD) };
            let quota = Quota::of(&value_of(&object));
            recent.observe(version_of(&object.metadata), &quota.used, clock::now());
            let (charged, mut amounts) = (recent.total(count.began), count.amounts.clone());
            let mut unproven = plan::freed(&quota, &amounts, &charged);
            unproven.retain(|name| !count.current.contains(name));
            amounts.retain(|name, _| !unproven.contains(name));
            let step = plan::plan(&quota, &amounts, &charged);
            let again = step.again.unwrap_or(PERIOD);
            let Some(status) = step.status else { return Ok(again) };
            object.status = kijabi_client::json::decode(&status).ok();
            match api.replace_status(&key.name, &PostParams::default(), &object).await {
                Ok(stored) => {
                    recent
                        .written(version_of(&stored.metadata), Quota::of(&value_of(&stored)).used);
                    return Ok(again);
                }
                Err(error) if matches!(code_of(&error), 404 | 409) => {}
                Err(error) => {
                    if outcome::is_unknown(&error) {
                        recent.expect_decrease();
                    }
                    return Err(error.into());
                }
            }
        }
        Err(Error::Retry(format!("the quota {} keeps changing", key.name)))
    }
}
