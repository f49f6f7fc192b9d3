//! The graph builder: runs a metadata watch for each discovered kind. Pods come from the shared
//! cache.
//!
//! A relist removes the objects that it did not return. A kind that cannot be listed delays the
//! others only briefly, which is safe because deletions are decided on live reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kijabi_client::Cache;
use kijabi_client::cache::version_of;
use kijabi_client::pod_view::PodView;
use kijabi_client::watch::Decoded;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_model::well_known::EMPTIED;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, ObjectMeta, PartialObjectMeta};
use kube::runtime::watcher::{self, Event};
use tokio::sync::{Semaphore, watch};

use super::Shared;
use super::graph::{Identity, Work};
use crate::discovery::{ServedKind, ServedKinds};

const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// Used until discovery first succeeds, and after a change, which may reach other API servers
/// slightly later than the watched one.
const DISCOVERY_RETRY: Duration = Duration::from_secs(1);
/// While definitions keep changing, discovery pauses for this multiple of its own duration.
const DISCOVERY_PAUSE_FACTOR: u32 = 4;
/// The resources that define other kinds.
const DEFINING: [&str; 2] = ["apiservices", "customresourcedefinitions"];

/// How long startup waits for all kinds to list.
const COMPLETE_MAX: Duration = Duration::from_secs(30);

/// Concurrent initial lists. Hundreds would fill the API server's queues and delay users' requests.
const FIRST_LISTS_MAX: usize = 4;
/// How long an initial list may hold its permit.
const FIRST_LIST_HOLD: Duration = Duration::from_millis(250);

struct Watch {
    stop: Shutdown,
    listed: watch::Receiver<bool>,
}

/// Starts watching; ends with `term`. To be called before the watch of `pods` starts.
pub(super) fn start(shared: Arc<Shared>, pods: Arc<Cache<PodView>>, term: Shutdown) {
    let (to, resource) = (shared.clone(), ApiResource::erase::<PodView>(&()));
    let (progress, cache) = (shared.object_counts.progress(&resource), Arc::downgrade(&pods));
    pods.subscribe(move |change| match &change.new {
        Some(pod) => {
            to.upsert(&resource, &pod.metadata, change.old.is_none());
            progress.store(cache.upgrade().map_or(0, |it| it.version()), Ordering::Release);
        }
        None => to.remove(change.latest().metadata.uid.as_deref().unwrap_or_default()),
    });
    let watches = follow_kinds(shared, pods, term.clone());
    tasks::spawn_until("gc-discovery", term, watches);
}

async fn follow_kinds(shared: Arc<Shared>, pods: Arc<Cache<PodView>>, term: Shutdown) {
    let mut watches: BTreeMap<String, Watch> = BTreeMap::new();
    let mut follows_change = false;
    let permits = Arc::new(Semaphore::new(FIRST_LISTS_MAX));
    loop {
        let began = clock::now();
        let discovered = ServedKinds::discover(&shared.client).await;
        let pause = (clock::now() - began) * DISCOVERY_PAUSE_FACTOR;
        let wait = match discovered {
            Ok(kinds) => {
                *shared.kinds.write() = kinds;
                adjust(&shared, &pods, &permits, &term, &shared.kinds.read(), &mut watches);
                forget_undefined(&shared).await;
                complete(&shared, &mut watches).await;
                if follows_change { DISCOVERY_RETRY } else { DISCOVERY_PERIOD }
            }
            Err(error) => {
                tracing::debug!(%error, "the kinds could not be discovered");
                if watches.is_empty() { DISCOVERY_RETRY } else { DISCOVERY_PERIOD }
            }
        };
        let pause = pause.min(wait);
        tokio::time::sleep(pause).await;
        let changed = shared.kinds_changed.notified();
        follows_change = tokio::time::timeout(wait.saturating_sub(pause), changed).await.is_ok();
    }
}

/// Starts watches for new kinds and stops those of removed ones.
fn adjust(
    shared: &Arc<Shared>,
    pods: &Arc<Cache<PodView>>,
    permits: &Arc<Semaphore>,
    term: &Shutdown,
    kinds: &ServedKinds,
    watches: &mut BTreeMap<String, Watch>,
) {
    let id = |kind: &ServedKind| format!("{}/{}", kind.resource.api_version, kind.resource.plural);
    let served: BTreeSet<String> = kinds.collectable().map(id).collect();
    watches.retain(|id, watch| {
        let stays = served.contains(id);
        if !stays {
            watch.stop.trigger();
        }
        stays
    });
    for kind in kinds.collectable() {
        watches.entry(id(kind)).or_insert_with(|| {
            let (listed, receiver) = watch::channel(false);
            let stop = term.child();
            let (shared, kind, pods) = (shared.clone(), kind.clone(), pods.clone());
            let (permits, first) = (permits.clone(), receiver.clone());
            tasks::spawn_until("gc-watch", stop.clone(), async move {
                if id(&kind) == "v1/pods" {
                    pods.wait_synced().await;
                    shared.listed(&kind, &listed);
                } else {
                    with_permit(&permits, first, follow(shared, kind, listed)).await;
                }
            });
            Watch { stop, listed: receiver }
        });
    }
}

/// A kind's watch may end before it has shown the deletions that preceded its definition's. A kind
/// that is merely not served, or whose definition was removed by force, keeps its objects.
async fn forget_undefined(shared: &Shared) {
    let definitions: Api<CustomResourceDefinition> = Api::all(shared.client.clone());
    let names = std::mem::take(&mut *shared.undefined.lock());
    for name in names {
        let (plural, group) = name.split_once('.').unwrap_or_default();
        let Some(resource) = shared.object_counts.resource(group, plural) else { continue };
        // Before the read: what comes later is of a new definition.
        let left = shared.graph.lock().of_kind(&resource);
        let is_served = shared.kinds.read().find(&resource.api_version, &resource.kind).is_some();
        match definitions.get_metadata_opt(&name).await {
            Ok(None) if !is_served => left.iter().for_each(|uid| shared.remove(uid)),
            Ok(Some(_)) => {}
            _ => drop(shared.undefined.lock().insert(name)),
        }
    }
}

/// Runs `following` once a permit is free, and releases that when `listed` or after a timeout.
async fn with_permit(
    permits: &Semaphore,
    mut listed: watch::Receiver<bool>,
    following: impl Future<Output = ()>,
) {
    let turn = permits.acquire().await;
    let holding = async {
        let _ = tokio::time::timeout(FIRST_LIST_HOLD, listed.wait_for(|listed| *listed)).await;
        drop(turn);
    };
    tokio::join!(following, holding);
}

/// Waits for the initial lists, then marks the graph complete.
async fn complete(shared: &Shared, watches: &mut BTreeMap<String, Watch>) {
    if shared.graph.lock().is_complete {
        return;
    }
    let all_listed = async {
        for watch in watches.values_mut() {
            // An error means that the watch ended, with the term.
            let _ = watch.listed.wait_for(|listed| *listed).await;
        }
    };
    if tokio::time::timeout(COMPLETE_MAX, all_listed).await.is_err() {
        let missing = watches.iter().filter(|(_, watch)| !*watch.listed.borrow());
        let missing: Vec<&str> = missing.map(|(id, _)| id.as_str()).collect();
        tracing::warn!(
            ?missing,
            "starting garbage collection without the resources that cannot be listed"
        );
    }
    let work = shared.graph.lock().complete();
    shared.add(work);
}

impl Shared {
    pub(super) fn add(&self, work: Vec<Work>) {
        for one in work {
            self.queue.add(one);
        }
    }

    fn listed(&self, kind: &ServedKind, listed: &watch::Sender<bool>) {
        self.object_counts.listed(kind);
        let work = self.graph.lock().listed(&kind.resource.kind);
        self.add(work);
        listed.send_replace(true);
    }

    /// `is_first` is false for an object that its watch has shown before. If the watch is late, a live
    /// read may have removed it meanwhile.
    fn upsert(&self, resource: &ApiResource, meta: &ObjectMeta, is_first: bool) -> Option<String> {
        let uid = meta.uid.clone()?;
        let unchanged = self.graph.lock().if_unchanged(&resource.api_version, &resource.kind, meta);
        if let Some(work) = unchanged {
            self.add(work);
            return Some(uid);
        }
        let identity = Identity::of(resource, meta)?;
        let (work, new) = {
            let mut graph = self.graph.lock();
            let new = graph.get(&uid).is_none().then(|| identity.clone());
            let work = graph.upsert(identity, meta);
            self.held.set(graph.len());
            (work, new)
        };
        if let Some(new) = new {
            self.object_counts.add(&new, if is_first { version_of(meta) } else { 0 });
        }
        self.add(work);
        Some(uid)
    }

    fn definition_removed(&self, meta: &ObjectMeta) {
        let name = meta.name.clone().unwrap_or_default();
        if meta.annotations.as_ref().and_then(|all| all.get(EMPTIED)) == meta.uid.as_ref() {
            self.undefined.lock().insert(name);
        } else {
            self.undefined.lock().remove(&name);
        }
    }

    pub(super) fn remove(&self, uid: &str) {
        let (work, gone) = {
            let mut graph = self.graph.lock();
            let gone = graph.get(uid).map(|node| node.identity.clone());
            let work = graph.remove(uid);
            self.held.set(graph.len());
            (work, gone)
        };
        if let Some(gone) = gone {
            self.object_counts.remove(&gone);
        }
        self.add(work);
    }
}

async fn follow(shared: Arc<Shared>, kind: ServedKind, listed: watch::Sender<bool>) {
    let api: Api<PartialObjectMeta<DynamicObject>> =
        Api::all_with(shared.client.clone(), &kind.resource);
    let mut events = kijabi_client::watch::events("gc", api, watcher::Config::default());
    // An earlier watch of the kind may have left objects that are gone by now.
    let earlier = shared.object_counts.resource(&kind.resource.group, &kind.resource.plural);
    let mut known = earlier.map(|it| shared.graph.lock().of_kind(&it)).unwrap_or_default();
    let mut seen: BTreeSet<String> = BTreeSet::new();
    let is_defining = DEFINING.contains(&kind.resource.plural.as_str());
    let is_definition = kind.resource == ApiResource::erase::<CustomResourceDefinition>(&());
    let (progress, mut newest) = (shared.object_counts.progress(&kind.resource), 0);
    while let Some(event) = events.next().await {
        if is_defining && matches!(event, Event::InitDone | Event::Apply(_) | Event::Delete(_)) {
            shared.kinds_changed.notify_one();
        }
        match event {
            Event::Init => (seen, newest) = (BTreeSet::new(), 0),
            Event::InitApply(object) => {
                let meta = meta_of(object);
                newest = newest.max(version_of(&meta));
                seen.extend(shared.upsert(&kind.resource, &meta, is_first(&known, &meta)));
            }
            Event::InitDone => {
                for uid in known.difference(&seen) {
                    shared.remove(uid);
                }
                known = std::mem::take(&mut seen);
                progress.store(newest, Ordering::Release);
                shared.listed(&kind, &listed);
            }
            Event::Apply(object) => {
                let meta = meta_of(object);
                let uid = shared.upsert(&kind.resource, &meta, is_first(&known, &meta));
                known.extend(uid);
                progress.store(version_of(&meta), Ordering::Release);
            }
            Event::Delete(object) => {
                let meta = meta_of(object);
                if is_definition {
                    shared.definition_removed(&meta);
                }
                let uid = meta.uid.unwrap_or_default();
                known.remove(&uid);
                shared.remove(&uid);
            }
        }
    }
}

fn is_first(known: &BTreeSet<String>, meta: &ObjectMeta) -> bool {
    meta.uid.as_ref().is_some_and(|uid| !known.contains(uid))
}

/// An object that cannot be decoded still exists, so its dependents stay.
fn meta_of(object: Decoded<PartialObjectMeta<DynamicObject>>) -> ObjectMeta {
    object.map_or_else(|identity| *identity, |object| object.metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_kind_waits_for_the_list_before_it_but_not_for_one_that_hangs() {
        let (permits, began, short) = (Semaphore::new(1), clock::now(), FIRST_LIST_HOLD / 5);
        let kind = async |takes: Duration| {
            let ((listed, receiver), mut started) = (watch::channel(false), None);
            let following = async {
                started = Some(began.elapsed());
                tokio::time::sleep(takes).await;
                listed.send_replace(true);
            };
            with_permit(&permits, receiver, following).await;
            started.unwrap()
        };
        let starts = tokio::join!(kind(short), kind(COMPLETE_MAX), kind(short));
        assert_eq!(starts, (Duration::ZERO, short, short + FIRST_LIST_HOLD));
    }
}
