//! The CRD controller: serves the defined kinds, sets the CRDs' conditions, and deletes a CRD's
//! objects before the CRD itself.
//!
//! Every API server runs it, with identical results. A kind is served before its CRD is marked
//! Established, so a client that waits for that can use it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::definition;
use kijabi_kinds::kind::Kind;
use kijabi_kinds::kinds::customresourcedefinition::status;
use kijabi_model::well_known::EMPTIED;
use parking_lot::Mutex;
use serde_json::Value;

use crate::backend::cache::{Selection, Start, WatchCache, WatchItem};
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::loopback::Loopback;
use crate::base::offload;
use crate::base::status::ApiError;
use crate::base::system_fields::now;

const PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const RETRY: Duration = Duration::from_millis(500);
/// The backoff while a status cannot be written.
const STATUS_BACKOFF: Backoff = Backoff { min: RETRY, max: Duration::from_secs(10) };
/// The backoff between passes over a terminating CRD.
const FINALIZE_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(250), max: Duration::from_secs(5) };

/// Keeps the registry's custom kinds in sync with the CRDs.
pub(crate) struct Definitions {
    registry: Arc<Registry>,
    client: Loopback,
    served: Arc<AtomicBool>,
    /// Each CRD's fingerprint and kinds, by name.
    compiled: BTreeMap<String, (String, Vec<Arc<Kind>>)>,
    /// For each API group that needs no more work, the revisions its definitions had then.
    settled: BTreeMap<String, Vec<Revision>>,
    /// The definitions whose objects are being deleted, by uid.
    finalizing: Arc<Mutex<BTreeSet<String>>>,
}

impl Definitions {
    /// The definitions of a registry. `client` writes their status.
    pub(crate) fn new(registry: Arc<Registry>, client: Loopback) -> Self {
        let (served, finalizing) = (Arc::default(), Arc::default());
        Self {
            registry,
            client,
            served,
            compiled: BTreeMap::new(),
            settled: BTreeMap::new(),
            finalizing,
        }
    }

    /// A new controller that shares only the readiness flag.
    pub(crate) fn afresh(&self) -> Self {
        Self { served: self.served(), ..Self::new(self.registry.clone(), self.client.clone()) }
    }

    /// Set once all that was defined when the server started is served.
    pub(crate) fn served(&self) -> Arc<AtomicBool> {
        self.served.clone()
    }

    /// Follows the definitions until `shutdown`.
    pub(crate) async fn run(mut self, shutdown: Shutdown) {
        let stop = shutdown.clone();
        let follow = async move {
            loop {
                if let Err(error) = self.follow(&shutdown).await {
                    tracing::debug!(%error, "cannot watch CustomResourceDefinitions, retrying");
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = stop.wait() => {}
            () = follow => {}
        }
    }

    /// Acts on every change until the watch ends.
    async fn follow(&mut self, shutdown: &Shutdown) -> Result<(), ApiError> {
        let kind = Registry::kind("apiextensions.k8s.io", "v1", "customresourcedefinitions")
            .ok_or_else(ApiError::unknown_resource)?;
        let cache = self.registry.cache(kind)?;
        cache.wait_fresh(Revision(0)).await?;
        let mut pause = STATUS_BACKOFF.min;
        loop {
            // Each pass reads all definitions, so it only has to be repeated for later changes.
            let mut watcher = cache.watch(Start::Now, Selection::default())?;
            let is_settled = offload::scope(Box::pin(self.settle(&cache, shutdown))).await?;
            tokio::select! {
                step = watcher.next() => match step {
                    WatchItem::Events(_) | WatchItem::InitialEnd => pause = STATUS_BACKOFF.min,
                    WatchItem::Failed(error) => return Err(error),
                    WatchItem::Ended => return Ok(()),
                },
                () = tokio::time::sleep(pause), if !is_settled => pause = STATUS_BACKOFF.after(pause),
            }
        }
    }

    /// Serves the CRDs and updates their status. Returns false if it must be retried.
    async fn settle(&mut self, cache: &WatchCache, shutdown: &Shutdown) -> Result<bool, ApiError> {
        let snapshot = cache.snapshot(&Selection::default())?;
        // Names conflict only within a group, so only groups with a change are parsed.
        let mut groups: BTreeMap<String, Vec<Revision>> = BTreeMap::new();
        for entry in &snapshot.entries {
            groups.entry(group_of(entry.name()).to_owned()).or_default().push(entry.revision);
        }
        let settled = std::mem::take(&mut self.settled);
        let is_due = |group: &str| settled.get(group) != groups.get(group);
        let due: BTreeSet<&str> =
            groups.keys().map(String::as_str).filter(|one| is_due(one)).collect();
        let entries = snapshot.entries.iter().filter(|entry| due.contains(group_of(entry.name())));
        let entries: Vec<_> = entries.collect();
        offload::before_write(entries.iter().map(|it| it.encoded.bytes().len()).sum()).await;
        let mut all: Vec<Value> = entries.iter().map(|entry| entry.object()).collect();
        let changed = status::settle(&mut all, now());
        self.serve(&all, &snapshot.entries.iter().map(|entry| entry.name()).collect())?;
        if !self.served.swap(true, Ordering::Relaxed) && self.compiled.is_empty() {
            self.registry.nothing_defined();
        }
        let mut is_settled = true;
        for at in changed {
            let path = format!("{PATH}/{}/status", name(&all[at]));
            if let Err(refused) = self.client.update(&path, &all[at]).await {
                // After a conflict or a deletion, the watch triggers another pass.
                is_settled &= matches!(refused.code, 404 | 409);
                tracing::debug!(%refused, definition = name(&all[at]), "the status stays as it was");
            }
        }
        for definition in all.iter().filter(|one| status::is_held(one)) {
            self.finalize(definition, shutdown);
        }
        if is_settled {
            self.settled = groups;
        }
        Ok(is_settled)
    }

    /// Gives the registry the kinds of all definitions, if one of `due` changed or one is gone.
    fn serve(&mut self, due: &[Value], present: &BTreeSet<&str>) -> Result<(), ApiError> {
        let before = self.compiled.len();
        self.compiled.retain(|known, _| present.contains(known.as_str()));
        let mut is_new = self.compiled.len() != before;
        for one in due {
            let fingerprint = fingerprint(one);
            if self.compiled.get(name(one)).is_some_and(|(known, _)| *known == fingerprint) {
                continue;
            }
            let kinds = definition::kinds(one).unwrap_or_else(|why| {
                tracing::warn!(
                    definition = name(one),
                    why,
                    "cannot serve a CustomResourceDefinition"
                );
                Vec::new()
            });
            self.compiled.insert(name(one).to_owned(), (fingerprint, kinds));
            is_new = true;
        }
        if is_new {
            let kinds = self.compiled.values().flat_map(|(_, kinds)| kinds).cloned();
            if let Err(error) = self.registry.serve(kinds.collect()) {
                // Nothing was installed, so the next pass must rebuild everything.
                self.compiled.clear();
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Deletes a CRD's objects in the background, then removes its finalizer.
    fn finalize(&self, definition: &Value, shutdown: &Shutdown) {
        let uid = definition["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
        if !self.finalizing.lock().insert(uid.clone()) {
            return;
        }
        let finalizing = Finalizer {
            registry: self.registry.clone(),
            client: self.client.clone(),
            path: format!("{PATH}/{}", name(definition)),
            uid,
        };
        let under_way = self.finalizing.clone();
        self.registry.owner().spawn_until("definition-deletion", shutdown, move || {
            let (finalizing, under_way) = (finalizing.clone(), under_way.clone());
            async move {
                finalizing.run().await;
                under_way.lock().remove(&finalizing.uid);
            }
        });
    }
}

/// The deletion of one definition.
#[derive(Clone)]
struct Finalizer {
    registry: Arc<Registry>,
    client: Loopback,
    path: String,
    uid: String,
}

impl Finalizer {
    async fn run(&self) {
        let (mut waits, mut failures) = (FINALIZE_BACKOFF.retries(), 0_u64);
        loop {
            match self.step().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    failures += 1;
                    // The first few may be conflicts with other API servers.
                    if failures >= 4 && failures.is_power_of_two() {
                        let error = error.to_string();
                        tracing::warn!(error, path = self.path, "cannot delete a definition");
                    }
                }
            }
            tokio::time::sleep(waits.failed()).await;
        }
    }

    /// One pass. Returns true when the CRD is finalized.
    async fn step(&self) -> anyhow::Result<bool> {
        let Some(mut definition) = self.client.get(&self.path).await? else {
            return Ok(true);
        };
        if definition["metadata"]["uid"] != *self.uid || !status::is_held(&definition) {
            return Ok(true);
        }
        let last = if definition::overlaps(&definition) {
            status::OVERLAPPING
        } else if status::is_true(&definition, "Established") {
            let before = definition["status"].clone();
            status::set(&mut definition, &status::IN_PROGRESS, now());
            if definition["status"] != before {
                definition = self.write(&definition).await?;
            }
            if !self.delete_objects(&definition).await? {
                return Ok(false);
            }
            // A write of its own, because watchers never see the one that removes the definition.
            definition["metadata"]["annotations"][EMPTIED] = self.uid.as_str().into();
            definition = self.write(&definition).await?;
            status::COMPLETED
        } else {
            status::NEVER_ESTABLISHED
        };
        status::release(&mut definition, &last, now());
        self.write(&definition).await?;
        Ok(true)
    }

    async fn write(&self, definition: &Value) -> anyhow::Result<Value> {
        Ok(self.client.update(&format!("{}/status", self.path), definition).await?)
    }

    /// Deletes all objects; `true` if none is left.
    async fn delete_objects(&self, definition: &Value) -> anyhow::Result<bool> {
        let group = definition["spec"]["group"].as_str().unwrap_or_default();
        let plural = definition["status"]["acceptedNames"]["plural"].as_str().unwrap_or_default();
        let all = self.registry.catalogue();
        // Use the storage version, because the conversion webhook may already be gone.
        let is_stored = |kind: &Kind| {
            let custom = kind.custom.as_ref();
            custom.is_some_and(|custom| custom.stored_api_version() == kind.api_version())
        };
        let mut kinds = all.in_group(group);
        let Some(kind) = kinds.find(|kind| kind.plural == plural && is_stored(kind)) else {
            // A kube-apiserver stored this CRD, and has to finalize it.
            anyhow::bail!("{plural}.{group} is not served");
        };
        let cache = self.registry.cache(kind)?;
        cache.wait_latest().await?;
        let objects = cache.snapshot(&Selection::default())?.entries;
        let bytes = objects.iter().map(|entry| entry.encoded.bytes().len()).sum();
        let namespaces = pin!(async {
            let due = objects.iter().filter(|entry| !waits_for_finalizers(&entry.object()));
            due.map(|entry| entry.namespace()).collect::<BTreeSet<&str>>()
        });
        let namespaces = offload::run(bytes, namespaces).await;
        for namespace in &namespaces {
            let base = format!("/apis/{group}/{}", kind.version);
            let path = match *namespace {
                "" => format!("{base}/{plural}"),
                namespace => format!("{base}/namespaces/{namespace}/{plural}"),
            };
            self.client.delete_without_admission(&path).await?;
        }
        Ok(objects.is_empty() && !cache.is_closed())
    }
}

fn waits_for_finalizers(object: &Value) -> bool {
    let metadata = &object["metadata"];
    metadata["deletionTimestamp"].is_string() && metadata["finalizers"][0].is_string()
}

fn name(definition: &Value) -> &str {
    definition["metadata"]["name"].as_str().unwrap_or_default()
}

/// The fields that determine a CRD's kinds.
fn fingerprint(definition: &Value) -> String {
    let (metadata, status_of) = (&definition["metadata"], &definition["status"]);
    let conditions = ["NamesAccepted", "Established", "Terminating"];
    let conditions = conditions.map(|condition| status::is_true(definition, condition));
    format!(
        "{} {} {} {} {conditions:?}",
        metadata["uid"],
        metadata["generation"],
        metadata["deletionTimestamp"],
        status_of["acceptedNames"]
    )
}

/// A definition is named `PLURAL.GROUP`.
fn group_of(name: &str) -> &str {
    name.split_once('.').map_or("", |(_, group)| group)
}
