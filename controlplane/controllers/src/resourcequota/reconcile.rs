//! Writes the sums of one namespace to its quotas.
//!
//! A release needs no other request. Only a first count and a charge without an object rest on the
//! absence of objects, and wait for a barrier.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kijabi_client::cache::version_of;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::{millis_between, now};
use kijabi_client::{Cache, Key, outcome};
use kijabi_common::clock;
use kijabi_model::quota::{Quota, Sort, to_map};
use kube::api::{Api, ApiResource, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use serde_json::json;

use super::charged::{Charged, record_resource_claims, refresh, value_of};
use super::ledger::{Account, CHARGED, Ledger, resource_of};
use crate::consistency::barrier::{self, Unseen};
use crate::consistency::live;
use crate::error::{Error, code_of};
use crate::gc::ObjectCounts;
use crate::worker::Reconcile;

/// The wait for a watch that has not moved since an unsuccessful one began, as behind a dead
/// conversion webhook. A full wait would delay the release of all other usage.
const STALLED_WAIT_MAX: Duration = Duration::from_millis(200);
/// Writes of one sync while charges keep changing the quota.
const WRITE_TRIES_MAX: usize = 16;

/// Of the namespaces that have quotas.
pub(super) type Ledgers = Mutex<BTreeMap<String, Arc<Mutex<Ledger>>>>;

/// The names whose watches were proven current, with the resource version of the proof.
type Current = BTreeMap<String, u64>;

pub(super) struct Controller {
    pub(super) client: Client,
    pub(super) quotas: Arc<Cache<ResourceQuota>>,
    pub(super) pods: Arc<Cache<PodView>>,
    pub(super) services: Arc<Cache<Service>>,
    pub(super) claims: Arc<Cache<PersistentVolumeClaim>>,
    pub(super) resource_claims: Arc<Cache<ResourceClaim>>,
    pub(super) object_counts: Arc<ObjectCounts>,
    pub(super) ledgers: Arc<Ledgers>,
    /// The version of each kind's watch when the last wait for it began, if that failed.
    pub(super) stalled: Mutex<BTreeMap<(String, String), u64>>,
}

/// The sync of one quota.
struct Update<'a> {
    controller: &'a Controller,
    ledger: &'a Mutex<Ledger>,
    namespace: &'a str,
    name: String,
    uid: String,
}

impl Reconcile for Controller {
    type Key = String;
    const NAME: &'static str = "resourcequota-controller";

    async fn reconcile(&self, namespace: &String) -> Result<Option<Duration>, Error> {
        let quotas = self.quotas.in_namespace(namespace);
        if quotas.is_empty() {
            self.ledgers.lock().remove(namespace);
            return Ok(None);
        }
        let ledger = self.ledgers.lock().entry(namespace.clone()).or_default().clone();
        let exists = |uid: &String| quotas.iter().any(|it| it.metadata.uid.as_ref() == Some(uid));
        ledger.lock().accounts.retain(|uid, _| exists(uid));
        self.release_overdue_pods(&ledger, namespace);
        let mut outcome: Result<Option<Duration>, Error> = Ok(None);
        for quota in &quotas {
            let (name, uid) = (quota.name_any(), quota.uid().unwrap_or_default());
            let next =
                Update { controller: self, ledger: &ledger, namespace, name, uid }.run(quota).await;
            outcome = outcome.and_then(|again| Ok(again.into_iter().chain(next?).min()));
        }
        let until = ledger.lock().terminating.values().map(|(_, until)| *until).min();
        let left = until.map(|until| millis_between(now(), until).max(0).unsigned_abs() + 1);
        Ok(outcome?.into_iter().chain(left.map(Duration::from_millis)).min())
    }
}

// === impl Controller ===

impl Controller {
    /// No event says that a pod of a silent node should be gone by now.
    fn release_overdue_pods(&self, ledger: &Mutex<Ledger>, namespace: &str) {
        let (now, mut overdue) = (now(), Vec::new());
        ledger.lock().terminating.retain(|_, (name, until)| {
            if now > *until {
                overdue.push(Key::new(namespace, name.as_str()));
            }
            now <= *until
        });
        for key in &overdue {
            refresh(ledger, &self.pods, key);
        }
    }
}

// === impl Update ===

impl Update<'_> {
    /// Returns the requeue delay.
    async fn run(&self, cached: &ResourceQuota) -> Result<Option<Duration>, Error> {
        let version = version_of(&cached.metadata);
        let lacks_charges = self.account(|it| it.note_debts() || version < it.version);
        let present = if lacks_charges == Some(true) {
            self.read().await?
        } else {
            self.observe(cached).await?;
            Some(cached.clone())
        };
        let Some(object) = present else { return Ok(None) };
        let began = clock::now();
        let due = self.account(|account| {
            let due = account.due(began).filter(|(.., due)| *due <= began);
            due.map(|(name, ..)| name.clone()).collect::<Vec<_>>()
        });
        let due = due.unwrap_or_default();
        let (current, caught_up) = self.catch_up(&due).await;
        self.account(|account| {
            for (name, usage) in &mut account.usages {
                if let Some(version) = current.get(name) {
                    usage.settle(began, *version);
                }
            }
        });
        if !self.write(object, &current).await? {
            return Ok(None);
        }
        let (now, has_failed) =
            (clock::now(), |name: &String| due.contains(name) && !current.contains_key(name));
        let next = self.account(|account| {
            let next = account.due(now).filter(|it| it.1.is_counted() && !has_failed(it.0));
            next.map(|(.., due)| due.saturating_duration_since(now)).min()
        });
        // The backoff for one kind must not delay the release of the others.
        next.flatten().map_or(caught_up.map(|()| None), |again| Ok(Some(again)))
    }

    fn account<T>(&self, work: impl FnOnce(&mut Account) -> T) -> Option<T> {
        self.ledger.lock().accounts.get_mut(&self.uid).map(work)
    }

    fn api(&self) -> Api<ResourceQuota> {
        Api::namespaced(self.controller.client.clone(), self.namespace)
    }

    /// Observes the stored quota. If it is gone, the watch will say so.
    async fn read(&self) -> Result<Option<ResourceQuota>, Error> {
        // The controller may list quotas, but not get them.
        let named = ListParams::default().fields(&format!("metadata.name={}", self.name));
        let stored = self.api().list(&named).await?.items.pop();
        let stored = stored.filter(|it| it.metadata.uid.as_ref() == Some(&self.uid));
        if let Some(object) = &stored {
            self.observe(object).await?;
            self.account(Account::forgive_debts);
        }
        Ok(stored)
    }

    async fn observe(&self, object: &ResourceQuota) -> Result<(), Error> {
        let (controller, quota) = (self.controller, Quota::of(&value_of(object)));
        self.follow(&controller.pods, &quota).await;
        self.follow(&controller.services, &quota).await;
        self.follow(&controller.claims, &quota).await;
        if quota.wanted.keys().any(|name| Sort::ResourceClaim.counts(name)) {
            self.record_resource_claims().await?;
        }
        let (state, counts) = (
            (self.uid.as_str(), version_of(&object.metadata)),
            (&*controller.object_counts, self.namespace),
        );
        self.ledger.lock().observe(state, quota, counts, clock::now());
        Ok(())
    }

    /// Records the objects of a kind when a quota first limits it. From then on its handler does.
    async fn follow<K: Charged>(&self, cache: &Cache<K>, quota: &Quota) {
        let is_limited = quota.wanted.keys().any(|name| K::SORT.counts(name));
        if !is_limited || self.ledger.lock().complete.contains(&K::SORT) {
            return;
        }
        self.ledger.lock().charges.entry(K::SORT).or_default();
        for object in cache.in_namespace(self.namespace) {
            refresh(self.ledger, cache, &Key::of(&*object));
            tokio::task::coop::consume_budget().await;
        }
        self.ledger.lock().complete.insert(K::SORT);
    }

    /// Their charges depend on each other, on pods and on classes, so no single event gives them.
    async fn record_resource_claims(&self) -> Result<(), Error> {
        let (cache, mut classes) = (&self.controller.resource_claims, Vec::new());
        // Before the cache is read, so that its handler queues any later change.
        self.ledger.lock().charges.entry(Sort::ResourceClaim).or_default();
        let mut claims = cache.in_namespace(self.namespace);
        if !claims.is_empty() {
            let api = Api::all(self.controller.client.clone());
            live::each(api, |it: DeviceClass| classes.push(value_of(&it))).await?;
            claims = cache.in_namespace(self.namespace);
        }
        record_resource_claims(self.ledger, &claims, &classes, &self.controller.pods);
        Ok(())
    }

    /// Waits until the ledger has all stored objects that `names` count. Returns the names for which
    /// that succeeded, and a failure.
    async fn catch_up(&self, names: &[String]) -> (Current, Result<(), Error>) {
        let controller = self.controller;
        let mut resources = BTreeMap::from(CHARGED.map(|sort| (sort, None)));
        for (group, plural) in names.iter().map(String::as_str).map(resource_of) {
            let resource = controller.object_counts.resource(group, plural);
            resources.insert(Sort::of(group, plural), resource);
        }
        let mut current: Current = names.iter().map(|name| (name.clone(), 0)).collect();
        let mut outcome = Ok(());
        for (sort, resource) in resources {
            let waited = match (&sort, &resource) {
                _ if !current.keys().any(|name| sort.counts(name)) => continue,
                (Sort::Pod, _) => self.wait_for_cache(&controller.pods).await,
                (Sort::Service, _) => self.wait_for_cache(&controller.services).await,
                (Sort::Claim, _) => self.wait_for_cache(&controller.claims).await,
                (Sort::ResourceClaim, _) => self.wait_for_resource_claims().await,
                (Sort::Other(..), Some(resource)) => {
                    let version = || controller.object_counts.version(resource);
                    self.wait(resource, &version).await.map(|unseen| unseen.listed)
                }
                (Sort::Other(..), None) => continue,
            };
            match waited {
                Ok(listed) => {
                    for (_, version) in current.iter_mut().filter(|(name, _)| sort.counts(name)) {
                        *version = listed.max(*version);
                    }
                }
                Err(error) => {
                    current.retain(|name, _| !sort.counts(name));
                    outcome = Err(error);
                }
            }
        }
        (current, outcome)
    }

    async fn wait_for_cache<K: Charged>(&self, cache: &Cache<K>) -> Result<u64, Error> {
        let unseen = self.wait(&ApiResource::erase::<K>(&()), &|| cache.version()).await?;
        // A cache has the version of its last change before the handlers have run.
        refresh(self.ledger, cache, &Key::new(self.namespace, unseen.newest_name));
        Ok(unseen.listed)
    }

    async fn wait_for_resource_claims(&self) -> Result<u64, Error> {
        let version = || self.controller.resource_claims.version();
        let unseen = self.wait(&ApiResource::erase::<ResourceClaim>(&()), &version).await?;
        self.record_resource_claims().await?;
        Ok(unseen.listed)
    }

    async fn wait(
        &self,
        resource: &ApiResource,
        version: &(dyn Fn() -> u64 + Sync),
    ) -> Result<Unseen, Error> {
        let (Controller { client, stalled, .. }, before) = (self.controller, version());
        let kind = (resource.group.clone(), resource.plural.clone());
        // The list includes the last change, whose handlers may be running.
        let unseen =
            barrier::unseen(client, resource, self.namespace, before.saturating_sub(1)).await?;
        let is_stalled = stalled.lock().get(&kind) == Some(&before);
        let most = if is_stalled { STALLED_WAIT_MAX } else { barrier::WAIT_MAX };
        if let Err(error) = unseen.wait(resource, version, most).await {
            stalled.lock().insert(kind, before);
            return Err(error);
        }
        Ok(unseen)
    }

    /// Writes the status if it differs. A conflict shows the charges that were made meanwhile.
    /// Returns whether the quota is still there, with the same limits.
    async fn write(&self, mut object: ResourceQuota, current: &Current) -> Result<bool, Error> {
        let spec = object.spec.clone();
        for _ in 0..WRITE_TRIES_MAX {
            let planned = self.account(|account| {
                account.note_debts();
                let (quota, used) = (&account.quota, account.used(current));
                let differs = quota.hard != quota.wanted || quota.used != used;
                differs.then(|| (to_map(&quota.wanted), used))
            });
            let Some((hard, used)) = planned.flatten() else { return Ok(true) };
            let status = json!({"hard": hard, "used": to_map(&used)});
            object.status = kijabi_client::json::decode(&status).ok();
            match self.api().replace_status(&self.name, &PostParams::default(), &object).await {
                Ok(stored) => {
                    let quota = Quota::of(&value_of(&stored));
                    self.account(|account| account.written(quota, version_of(&stored.metadata)));
                    return Ok(true);
                }
                Err(error) if matches!(code_of(&error), 404 | 409) => {}
                Err(error) => {
                    if outcome::is_unknown(&error) {
                        self.account(|account| account.maybe_written(&used));
                    }
                    return Err(error.into());
                }
            }
            // Otherwise the watch requeues it.
            match self.read().await?.filter(|stored| stored.spec == spec) {
                Some(stored) => object = stored,
                None => return Ok(false),
            }
        }
        Err(Error::Retry(format!("the quota {} keeps changing", self.name)))
    }
}
