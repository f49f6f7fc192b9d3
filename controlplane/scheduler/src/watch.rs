//! Event handlers that update the scheduler cache and queue from watches.
//!
//! A pod that is in the cache but has no `nodeName` is assumed: the watch has not seen its binding
//! yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Node, ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::serde::de::DeserializeOwned;
use kijabi_client::cache::{spawn_watch, spawn_watch_with};
use kijabi_client::{Cache, Key, ObjectChange};
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;
use kube::core::Selector;
use kube::runtime::watcher;
use kube::{Api, Client, Resource};

use crate::cluster::Cluster;
use crate::hints;
use crate::pod::PodInfo;
use crate::queue::Event;
use crate::resource_claims;
use crate::state::{Shared, State};
use crate::storage::Storage;
use crate::watched_pod::WatchedPod;

/// The API objects behind the snapshot, for events and extenders.
pub(crate) struct Objects {
    pub(crate) pods: Arc<Cache<WatchedPod>>,
    pub(crate) nodes: Arc<Cache<Node>>,
}

/// Starts all watches and waits until each has listed once.
pub(crate) async fn start(client: &Client, shared: &Arc<Shared>, term: &Shutdown) -> Objects {
    macro_rules! follow {
        ($name:literal, $handler:ident $(, $argument:ident)?) => {{
            let (cache, to) = (Cache::new(&[]), shared.clone());
            cache.subscribe(move |change| $handler(&to, change $(, $argument)?));
            let config = watcher::Config::default();
            spawn_watch($name, Api::all(client.clone()), config, cache.clone(), term.clone());
            cache
        }};
    }
    let nodes = follow!("scheduler-nodes", on_node);
    let pods = watch_pods(client, shared, term);
    let all = [
        nodes.synced(),
        pods.synced(),
        follow!("scheduler-services", on_service).synced(),
        follow!("scheduler-replicasets", on_owner, of_replica_set).synced(),
        follow!("scheduler-statefulsets", on_owner, of_stateful_set).synced(),
        follow!("scheduler-replicationcontrollers", on_owner, of_controller).synced(),
        follow!("scheduler-namespaces", on_namespace).synced(),
        follow!("scheduler-budgets", on_budget).synced(),
        watch_storage("scheduler-claims", client, shared, term, |it| &mut it.claims),
        watch_storage("scheduler-volumes", client, shared, term, |it| &mut it.volumes),
        watch_storage("scheduler-storageclasses", client, shared, term, |it| &mut it.classes),
        watch_storage("scheduler-csinodes", client, shared, term, |it| &mut it.csi_nodes),
        watch_storage("scheduler-csidrivers", client, shared, term, |it| &mut it.csi_drivers),
        watch_storage("scheduler-capacities", client, shared, term, |it| &mut it.capacities),
    ];
    let listed = async {
        resource_claims::watch(client, shared, term).await;
        for mut synced in all {
            let _ = synced.wait_for(|is_synced| *is_synced).await;
        }
    };
    tokio::select! {
        () = term.wait() => {}
        () = listed => {}
    }
    Objects { pods, nodes }
}

fn watch_pods(client: &Client, shared: &Arc<Shared>, term: &Shutdown) -> Arc<Cache<WatchedPod>> {
    let (cache, to) = (Cache::new(&[]), shared.clone());
    cache.subscribe(move |change| on_pod(&to, change));
    let unfinished =
        watcher::Config::default().fields("status.phase!=Succeeded,status.phase!=Failed");
    let (api, known, shared) = (Api::all(client.clone()), cache.clone(), shared.clone());
    let decode = move |text: &str| WatchedPod::decode(text, &known, &shared.config);
    spawn_watch_with("scheduler-pods", api, unfinished, cache.clone(), term.clone(), decode);
    cache
}

fn on_node(shared: &Shared, change: &ObjectChange<Node>) {
    let mut state = shared.state.lock();
    let State { cluster, queue } = &mut *state;
    let name = Key::of(change.latest().as_ref()).name;
    match &change.new {
        Some(node) => {
            if !cluster.upsert_node(node) {
                return;
            }
        }
        None => cluster.remove_node(&name),
    }
    queue.notice_if(Event::NodeChanged, clock::now(), |pod, by| {
        hints::node_changed(pod, by, cluster, &name)
    });
    drop(state);
    shared.wake.notify_one();
}

fn on_pod(shared: &Shared, change: &ObjectChange<WatchedPod>) {
    let (pod, old) = (change.latest(), change.old.as_deref());
    let info = &pod.info;
    if let (Some(old), Some(new)) = (old, &change.new)
        && new.is_status_update_of(old)
    {
        if !Arc::ptr_eq(&old.info, info) {
            shared.state.lock().cluster.refresh(&old.info, info);
        }
        return;
    }
    let (uid, now) = (info.uid.as_str(), clock::now());
    let matters = old.is_none_or(|old| pod.matters_since(old));
    let mut state = shared.state.lock();
    let state = &mut *state;
    if change.new.is_none() || pod.is_over {
        state.queue.remove(uid);
        let released = state.cluster.release(uid);
        if state.cluster.remove(uid) || released {
            notice_removed(state, info);
        }
    } else if let Some(node) = &info.node_name {
        state.queue.remove(uid);
        state.cluster.place(info.clone(), node);
        state.queue.notice_if(Event::PodPlaced, now, |pod, by| {
            hints::pod_placed(pod, by, &state.cluster, info)
        });
        // A resize or relabelling counts as removal of the old pod.
        if let Some(old) = old.filter(|old| matters && old.info.node_name.is_some()) {
            notice_removed(state, &old.info);
        }
    } else if info.terminating {
        state.queue.remove(uid);
        if state.cluster.release(uid) {
            // The resources reserved for it are free again.
            state.queue.notice(Event::PodRemoved, now);
        }
    } else if pod.is_ours && !state.cluster.holds(uid) {
        sync_nomination(
            &mut state.cluster,
            old.and_then(|old| old.info.nominated.as_deref()),
            info,
        );
        state.queue.upsert(info.clone(), matters);
    }
    shared.wake.notify_one();
}

fn notice_removed(State { cluster, queue }: &mut State, gone: &PodInfo) {
    queue.notice_if(Event::PodRemoved, clock::now(), |pod, by| {
        hints::pod_removed(pod, by, cluster, gone)
    });
}

/// Applies `nominatedNodeName` only when it changes, since our own nominations are ahead of the
/// watch.
fn sync_nomination(cluster: &mut Cluster, before: Option<&str>, info: &Arc<PodInfo>) {
    match &info.nominated {
        Some(node) if before != Some(node) => cluster.promise(info.clone(), node),
        None if before.is_some() => drop(cluster.release(&info.uid)),
        _ => {}
    }
}

fn on_service(shared: &Shared, change: &ObjectChange<Service>) {
    let key = Key::of(change.latest().as_ref());
    let spec = change.new.as_ref().and_then(|service| service.spec.as_ref());
    let selector = spec.and_then(|spec| spec.selector.clone()).filter(|labels| !labels.is_empty());
    let mut state = shared.state.lock();
    match selector {
        Some(selector) => state.cluster.services.insert(key, selector),
        None => state.cluster.services.remove(&key),
    }
}

fn on_owner<K: Resource<DynamicType = ()>>(
    shared: &Shared,
    change: &ObjectChange<K>,
    selector: fn(&K) -> Option<Selector>,
) {
    let key = Key::of(change.latest().as_ref());
    let kind = K::kind(&());
    let selector = change.new.as_ref().and_then(|owner| selector(owner));
    let mut state = shared.state.lock();
    match selector {
        Some(selector) => state.cluster.owners.insert(&kind, key, selector),
        None => state.cluster.owners.remove(&kind, &key),
    }
}

fn of_replica_set(set: &ReplicaSet) -> Option<Selector> {
    Selector::try_from(set.spec.selector.clone()).ok()
}

fn of_stateful_set(set: &StatefulSet) -> Option<Selector> {
    Selector::try_from(set.spec.selector.clone()).ok()
}

fn of_controller(controller: &ReplicationController) -> Option<Selector> {
    Some(controller.spec.as_ref()?.selector.clone()?.into_iter().collect())
}

fn on_budget(shared: &Shared, change: &ObjectChange<PodDisruptionBudget>) {
    let key = Key::of(change.latest().as_ref());
    let budgets = &mut shared.state.lock().cluster.budgets;
    match &change.new {
        Some(budget) => budgets.insert(key, budget),
        None => budgets.remove(&key),
    }
}

/// Mirrors one storage kind into the cache. The result reports whether it has synced.
fn watch_storage<K>(
    name: &'static str,
    client: &Client,
    shared: &Arc<Shared>,
    term: &Shutdown,
    of: fn(&mut Storage) -> &mut BTreeMap<Key, Arc<K>>,
) -> tokio::sync::watch::Receiver<bool>
where
    K: Resource<DynamicType = ()>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug
        + Send
        + Sync
        + 'static,
{
    let cache = Cache::<K>::new(&[]);
    let shared = shared.clone();
    cache.subscribe(move |change| {
        let key = Key::of(change.latest().as_ref());
        let mut state = shared.state.lock();
        let all = of(&mut state.cluster.storage);
        match &change.new {
            Some(object) => drop(all.insert(key, object.clone())),
            None => drop(all.remove(&key)),
        }
        state.queue.notice(Event::StorageChanged, clock::now());
        drop(state);
        shared.wake.notify_one();
        shared.storage_changed.notify_waiters();
    });
    spawn_watch(
        name,
        Api::all(client.clone()),
        watcher::Config::default(),
        cache.clone(),
        term.clone(),
    );
    cache.synced()
}

fn on_namespace(shared: &Shared, change: &ObjectChange<Namespace>) {
    let name = Key::of(change.latest().as_ref()).name;
    let mut state = shared.state.lock();
    let labels = change.new.as_ref().map(|one| one.metadata.labels.clone().unwrap_or_default());
    if state.cluster.pod_counts.set_namespace(&name, labels) {
        state.queue.notice(Event::NamespaceChanged, clock::now());
    }
    shared.wake.notify_one();
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(version: u32, extra: Value) -> Value {
        let get = |key: &str| extra.get(key).cloned();
        json!({
                        "metadata": {"namespace": "default", "name": "p", "uid": "u",
                            "resourceVersion": version.to_string(), "deletionTimestamp": get("deleted"),
                            "labels": get("labels")},
                        "spec": {"containers": [], "nodeName": get("node"), "schedulerName": get("scheduler")},
                        "status": {"phase": get("phase")},
        })
    }

    /// Feeds in each version of a pod, and returns its state after each: queued, placed or neither.
    fn states_after(versions: &[Value]) -> Vec<&'static str> {
        let (shared, cache) = (Arc::new(Shared::default()), Cache::new(&[]));
        let to = shared.clone();
        cache.subscribe(move |change| on_pod(&to, change));
        let mut places = Vec::new();
        for (number, version) in versions.iter().enumerate() {
            if version.is_null() {
                cache.remove(&Key::new("default", "p"));
            } else {
                let text = pod(number as u32, version.clone()).to_string();
                cache.upsert(WatchedPod::decode(&text, &cache, &shared.config).unwrap());
            }
            let state = shared.state.lock();
            places.push(match (state.queue.lengths().0, state.cluster.holds("u")) {
                (0, false) => "nowhere",
                (_, false) => "queued",
                (0, true) => "placed",
                (_, true) => "both",
            });
        }
        places
    }

    #[test]
    fn a_pod_is_queued_placed_and_dropped_over_its_lifecycle() {
        let deleted = "2026-01-01T00:00:00Z";
        let on = |phase: &str| json!({"node": "n", "phase": phase});
        for (versions, places) in [
            (
                vec![json!({}), on("Pending"), on("Running"), on("Succeeded")],
                vec!["queued", "placed", "placed", "nowhere"],
            ),
            (vec![json!({}), Value::Null], vec!["queued", "nowhere"]),
            (vec![on("Running"), Value::Null], vec!["placed", "nowhere"]),
            (vec![json!({}), json!({"deleted": deleted})], vec!["queued", "nowhere"]),
            (vec![json!({"scheduler": "other"})], vec!["nowhere"]),
            (vec![json!({"scheduler": "default-scheduler"})], vec!["queued"]),
        ] {
            assert_eq!(states_after(&versions), places, "{versions:?}");
        }
    }

    fn watched(version: u32, extra: Value) -> Arc<WatchedPod> {
        let (text, config) = (pod(version, extra).to_string(), crate::Config::default());
        Arc::new(WatchedPod::decode(&text, &Cache::new(&[]), &config).unwrap())
    }

    #[test]
    fn a_pod_we_assumed_is_not_queued_again_by_a_watch_that_lags() {
        let shared = Shared::default();
        let first = watched(1, json!({}));
        on_pod(&shared, &ObjectChange { old: None, new: Some(first.clone()) });
        let mut state = shared.state.lock();
        let taken = state.queue.pop(clock::now()).unwrap();
        state.cluster.assume(taken, "n");
        state.queue.remove("u");
        drop(state);
        on_pod(
            &shared,
            &ObjectChange {
                old: Some(first),
                new: Some(watched(2, json!({"labels": {"a": "b"}}))),
            },
        );
        let state = shared.state.lock();
        assert_eq!((state.queue.lengths(), state.cluster.holds("u")), ((0, 0, 0), true));
    }

    #[test]
    fn deleting_a_nominated_pod_frees_its_reservation() {
        for end in [Value::Null, json!({"deleted": "2026-01-01T00:00:00Z"})] {
            let shared = Shared::default();
            let first = watched(1, json!({}));
            on_pod(&shared, &ObjectChange { old: None, new: Some(first.clone()) });
            let other = crate::testing::pod("other", json!({}));
            let mut state = shared.state.lock();
            let taken = state.queue.pop(clock::now()).unwrap();
            state.queue.upsert(other.clone(), true);
            state.queue.pop(clock::now()).unwrap();
            let mut by = crate::framework::PluginSet::default();
            by.insert(crate::framework::Plugin::NodeResourcesFit);
            state.queue.refused(&other.uid, by, clock::now());
            state.cluster.promise(taken, "n");
            assert_eq!(state.queue.lengths(), (0, 0, 1));
            drop(state);
            let new = (!end.is_null()).then(|| watched(2, end));
            on_pod(&shared, &ObjectChange { old: Some(first), new });
            let state = shared.state.lock();
            assert_eq!((state.cluster.promised("u"), state.queue.lengths()), (None, (0, 1, 0)));
            assert!(!state.queue.has("u"), "and nothing more is decided for it");
        }
    }

    #[test]
    fn the_selectors_of_services_and_owners_are_followed() {
        let shared = Shared::default();
        let service = |selector: Value| -> Option<Arc<Service>> {
            serde_json::from_value(json!({"metadata": {"namespace": "a", "name": "s"},
                "spec": {"selector": selector}}))
            .ok()
        };
        let count = || shared.state.lock().cluster.services.in_namespace("a").count();
        on_service(&shared, &ObjectChange { old: None, new: service(json!({"app": "web"})) });
        assert_eq!(count(), 1);
        on_service(&shared, &ObjectChange { old: None, new: service(json!(null)) });
        assert_eq!(count(), 0, "a Service without a selector groups nothing");
        let set: Arc<ReplicaSet> = serde_json::from_value(json!({
            "metadata": {"namespace": "a", "name": "r"},
            "spec": {"selector": {"matchLabels": {"app": "web"}}}}))
        .unwrap();
        on_owner(&shared, &ObjectChange { old: None, new: Some(set.clone()) }, of_replica_set);
        assert!(shared.state.lock().cluster.owners.get("ReplicaSet", "a", "r").is_some());
        on_owner(&shared, &ObjectChange { old: Some(set), new: None }, of_replica_set);
        assert!(shared.state.lock().cluster.owners.get("ReplicaSet", "a", "r").is_none());
    }
}
