//! An informer cache: API objects kept current by a watch, with indexes and change handlers.
//!
//! Handlers run in order on the watch's task, after the cache is updated. They must not block, and
//! should only enqueue keys.

mod objects;

use std::fmt;
use std::mem::take;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, pin_mut};
use kijabi_common::clock::{self, Instant};
use kijabi_common::panics;
use kijabi_common::tasks::{self, Shutdown};
use kube::api::ObjectMeta;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use self::objects::{Object, Objects};
use crate::WorkQueue;
use crate::metrics::Held;
use crate::watch::{Collection, Decoded, decoded, events_with};

/// Namespace and name of an object; the namespace is empty for cluster-scoped kinds.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The namespace, or empty.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl Key {
    /// The key of `namespace/name`.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// The key of `object`.
    pub fn of<K: Resource>(object: &K) -> Self {
        let meta = object.meta();
        Self {
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

/// An add (`old` is `None`), update, or delete (`new` is `None`).
#[derive(Debug)]
pub struct ObjectChange<K> {
    /// The previous version.
    pub old: Option<Arc<K>>,
    /// The current version.
    pub new: Option<Arc<K>>,
}

impl<K> ObjectChange<K> {
    /// The last known version of the object.
    pub fn latest(&self) -> &Arc<K> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has a before or an after")
    }
}

/// Returns the index values of an object.
pub type IndexFn<K> = fn(&K) -> Vec<String>;

type Subscriber<K> = Box<dyn Fn(&ObjectChange<K>) + Send + Sync>;

/// The local copy of all objects of one kind that a watch selects.
pub struct Cache<K> {
    objects: RwLock<Objects>,
    subscribers: RwLock<Vec<Subscriber<K>>>,
    synced: watch::Sender<bool>,
    progress: Mutex<Progress>,
}

/// How far a cache has followed its collection.
#[derive(Default)]
struct Progress {
    /// Every change up to this resource version has been applied.
    version: u64,
    /// When the last complete list was requested.
    listed: Option<Instant>,
}

/// The resource version as a number, which orders the changes of one resource; 0 if there is none.
pub fn version_of(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_ref().and_then(|version| version.parse().ok()).unwrap_or_default()
}

impl<K> fmt::Debug for Cache<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("objects", &self.objects.read().len()).finish_non_exhaustive()
    }
}

impl<K: Resource + Send + Sync + 'static> Cache<K> {
    /// An empty cache with these indexes.
    pub fn new(indexes: &[(&'static str, IndexFn<K>)]) -> Arc<Self> {
        let mut objects = Objects::default();
        for &(name, values_of) in indexes {
            let of =
                move |object: &Object| object.downcast_ref().map(values_of).unwrap_or_default();
            objects.index(name, Box::new(of));
        }
        Arc::new(Self {
            objects: RwLock::new(objects),
            subscribers: RwLock::default(),
            synced: watch::Sender::new(false),
            progress: Mutex::default(),
        })
    }

    /// Registers a handler for all future changes. It runs on the watch's task and must not block.
    pub fn subscribe(&self, subscriber: impl Fn(&ObjectChange<K>) + Send + Sync + 'static) {
        self.subscribers.write().push(Box::new(subscriber));
    }

    /// Drops the handlers. One that holds this cache, even through another's handlers, keeps it alive.
    pub fn unsubscribe_all(&self) {
        self.subscribers.write().clear();
    }

    /// Adds the key of every object that changes from now on to a queue.
    pub fn feed(&self, queue: &Arc<WorkQueue<Key>>) {
        let queue = Arc::clone(queue);
        self.subscribe(move |change| queue.add(Key::of(change.latest().as_ref())));
    }

    /// The object at `key`.
    pub fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.objects.read().get(key).map(typed)
    }

    /// All objects, ordered by key.
    pub fn all(&self) -> Vec<Arc<K>> {
        all_typed(self.objects.read().all())
    }

    /// The objects of one namespace, ordered by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(self.objects.read().in_namespace(namespace, usize::MAX))
    }

    /// Whether the namespace has any cached object.
    pub fn has_any_in(&self, namespace: &str) -> bool {
        !self.objects.read().in_namespace(namespace, 1).is_empty()
    }

    /// The objects under `value` of the index `name`, ordered by key.
    pub fn indexed(&self, name: &str, value: &str) -> Vec<Arc<K>> {
        all_typed(self.objects.read().indexed(name, value))
    }

    /// How many objects [`Self::indexed`] would return.
    pub fn count_indexed(&self, name: &str, value: &str) -> usize {
        self.objects.read().count(name, value)
    }

    /// Whether the index `name` has a value that starts with `prefix`.
    pub fn has_index_prefix(&self, name: &str, prefix: &str) -> bool {
        self.objects.read().has_index_prefix(name, prefix)
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.objects.read().len()
    }

    /// Whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the initial list has completed.
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// The cache has every object whose last write is at or before this resource version.
    pub fn version(&self) -> u64 {
        self.progress.lock().version
    }

    /// Whether the cache reflects a write of its kind that was `answered` with `version`. A consistent
    /// list requested after that counts too: the object may be gone, or the store restored.
    pub fn has_reached(&self, version: u64, answered: Instant) -> bool {
        let progress = self.progress.lock();
        progress.version >= version || progress.listed.is_some_and(|listed| listed > answered)
    }

    /// Becomes true after the initial list, and is marked as changed by each relist.
    pub fn synced(&self) -> watch::Receiver<bool> {
        self.synced.subscribe()
    }

    /// Resolves when the initial list has completed.
    pub async fn wait_synced(&self) {
        let mut synced = self.synced.subscribe();
        // The sender lives in self, so it cannot have been dropped.
        let _ = synced.wait_for(|synced| *synced).await;
    }

    /// Inserts or replaces an object.
    pub fn upsert(&self, object: K) {
        self.put(shared(object));
    }

    fn put(&self, new: Arc<K>) {
        let old = self.insert(&new);
        // Set before the handlers run, because the workers that they wake read it.
        self.progress.lock().version = version_of(new.meta());
        self.notify_update(old, new);
    }

    fn insert(&self, new: &Arc<K>) -> Option<Arc<K>> {
        let object: Object = new.clone();
        self.objects.write().insert(Key::of(&**new), &object).map(typed)
    }

    fn notify_update(&self, old: Option<Arc<K>>, new: Arc<K>) {
        match old {
            Some(old) if old.meta().resource_version == new.meta().resource_version => {}
            // The same name with a new UID: the watch missed the old object's deletion.
            Some(old) if old.meta().uid != new.meta().uid => {
                self.notify(&ObjectChange { old: Some(old), new: None });
                self.notify(&ObjectChange { old: None, new: Some(new) });
            }
            old => self.notify(&ObjectChange { old, new: Some(new) }),
        }
    }

    /// Removes the object at `key`.
    pub fn remove(&self, key: &Key) {
        let old = self.objects.write().remove(key).map(typed);
        if let Some(old) = old {
            self.notify(&ObjectChange { old: Some(old), new: None });
        }
    }

    /// Makes the cache hold exactly `objects`, as after a fresh list.
    pub fn replace(&self, objects: Vec<K>) {
        self.replace_except(objects.into_iter().map(shared).collect(), Vec::new(), clock::now());
    }

    /// Like `replace`, but keeps the objects cached under `kept`.
    fn replace_except(&self, objects: Vec<Arc<K>>, kept: Vec<Key>, requested: Instant) {
        let listed = objects.iter().map(|object| Key::of(&**object)).collect();
        let gone = self.objects.read().keys_except(listed, kept);
        for key in &gone {
            self.remove(key);
        }
        let mut version = 0;
        for object in objects {
            version = version.max(version_of(object.meta()));
            self.notify_update(self.insert(&object), object);
        }
        // Set last, because a list is not ordered by resource version.
        *self.progress.lock() = Progress { version, listed: Some(requested) };
        self.synced.send_replace(true);
    }

    fn notify(&self, change: &ObjectChange<K>) {
        for subscriber in self.subscribers.read().iter() {
            // One object must not end the watch of all the others.
            if panics::catch("cache-subscriber", || subscriber(change)).is_err() {
                log_skipped(&Key::of(change.latest().as_ref()));
            }
        }
    }
}

/// Kept out of the generic code, which is compiled for each kind.
fn log_skipped(object: &Key) {
    tracing::error!(%object, "change skipped");
}

fn shared<K: Resource>(mut object: K) -> Arc<K> {
    object.meta_mut().managed_fields = None;
    Arc::new(object)
}

fn typed<K: Send + Sync + 'static>(object: Object) -> Arc<K> {
    object.downcast().expect("a cache holds one kind")
}

fn all_typed<K: Send + Sync + 'static>(objects: Vec<Object>) -> Vec<Arc<K>> {
    objects.into_iter().map(typed).collect()
}

/// Keeps `cache` up to date from `api` until `shutdown`.
pub fn spawn_watch<K>(
    name: &'static str,
    api: Api<K>,
    config: watcher::Config,
    cache: Arc<Cache<K>>,
    shutdown: Shutdown,
) -> tokio::task::JoinHandle<()>
where
    K: Resource + Clone + DeserializeOwned + fmt::Debug + Send + Sync + 'static,
{
    let decode = |text: &str| kijabi_codec::decode(text).map(compact);
    spawn_watch_with(name, api, config, cache, shutdown, decode)
}

/// Like `spawn_watch`, with a custom decoder.
pub fn spawn_watch_with<K: Resource + Send + Sync + 'static>(
    name: &'static str,
    api: Api<K>,
    config: watcher::Config,
    cache: Arc<Cache<K>>,
    shutdown: Shutdown,
    decode: impl Fn(&str) -> serde_json::Result<K> + Send + 'static,
) -> tokio::task::JoinHandle<()> {
    let events = events_with(name, api, config, move |text| decode(text).map(shared));
    tasks::spawn_until(name, shutdown, fill(name, events, cache))
}

/// Like `spawn_watch`, for a collection that no `Api` can name.
pub fn spawn_watch_of<K: Resource + Clone + DeserializeOwned + Send + Sync + 'static>(
    name: &'static str,
    client: kube::Client,
    collection: Collection,
    cache: Arc<Cache<K>>,
    shutdown: Shutdown,
) -> tokio::task::JoinHandle<()> {
    let decode = |text: &str| kijabi_codec::decode(text).map(compact).map(Arc::new);
    tasks::spawn_until(name, shutdown, fill(name, decoded(name, client, collection, decode), cache))
}

/// A relist is applied only once it is complete. If an object cannot be decoded, its last good
/// version stays in the cache.
async fn fill<K: Resource + Send + Sync + 'static>(
    name: &'static str,
    events: impl Stream<Item = Event<Decoded<Arc<K>>>>,
    cache: Arc<Cache<K>>,
) {
    pin_mut!(events);
    let (mut listed, mut undecodable) = (Vec::new(), Vec::new());
    let key = |meta: Box<ObjectMeta>| {
        Key::new(meta.namespace.unwrap_or_default(), meta.name.unwrap_or_default())
    };
    let (held, mut requested) = (Held::by(name), clock::now());
    while let Some(event) = events.next().await {
        match event {
            Event::Init => {
                (listed, undecodable, requested) = (Vec::new(), Vec::new(), clock::now());
            }
            Event::InitApply(Ok(object)) => listed.push(object),
            Event::InitApply(Err(meta)) => undecodable.push(key(meta)),
            Event::InitDone => {
                cache.replace_except(take(&mut listed), take(&mut undecodable), requested);
            }
            Event::Apply(Ok(object)) => cache.put(object),
            Event::Apply(Err(meta)) => cache.progress.lock().version = version_of(&meta),
            Event::Delete(Ok(object)) => cache.remove(&Key::of(&*object)),
            Event::Delete(Err(meta)) => cache.remove(&key(meta)),
        }
        held.set(cache.len());
    }
}

/// The object without managed fields and spare capacity, for keeping.
///
/// A decoded list has room for four items at least, and a Volume or Container takes kilobytes. The
/// lists of a clone have no spare room.
pub fn compact<K: Resource + Clone>(mut object: K) -> K {
    object.meta_mut().managed_fields = None;
    kijabi_codec::copy(&object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Pod;

    fn pod(name: &str, uid: &str, version: u32, node: &str) -> Pod {
        serde_json::from_value(serde_json::json!({
            "metadata": {"namespace": "a", "name": name, "uid": uid, "resourceVersion": version.to_string()},
            "spec": {"nodeName": node, "containers": []},
        }))
        .unwrap()
    }

    fn watched() -> (Arc<Cache<Pod>>, Arc<Mutex<Vec<String>>>) {
        let cache = Cache::<Pod>::new(&[("node", |pod| {
            pod.spec.iter().filter_map(|spec| spec.node_name.clone()).collect()
        })]);
        let log = Arc::new(Mutex::new(Vec::new()));
        let sink = log.clone();
        cache.subscribe(move |change| {
            let version = |pod: &Option<Arc<Pod>>| {
                pod.as_ref()
                    .map_or("-".to_owned(), |pod| pod.metadata.resource_version.clone().unwrap())
            };
            sink.lock().push(format!(
                "{} {}>{}",
                change.latest().metadata.name.as_ref().unwrap(),
                version(&change.old),
                version(&change.new)
            ));
        });
        (cache, log)
    }

    #[test]
    fn a_relist_reports_only_what_differs() {
        let (cache, log) = watched();
        cache.replace(vec![pod("p", "1", 1, "n"), pod("q", "2", 2, "n")]);
        cache.replace(vec![pod("q", "2", 2, "n"), pod("r", "3", 5, "m")]);
        assert_eq!(*log.lock(), ["p ->1", "q ->2", "p 1>-", "r ->5"]);
        assert!(cache.is_synced());
    }

    #[test]
    fn a_reused_name_is_a_deletion_and_a_creation() {
        let (cache, log) = watched();
        cache.upsert(pod("p", "1", 1, "n"));
        cache.upsert(pod("p", "9", 7, "n"));
        assert_eq!(*log.lock(), ["p ->1", "p 1>-", "p ->7"]);
    }

    #[test]
    fn a_subscriber_that_panics_at_one_object_sees_the_next() {
        let (cache, log) = watched();
        let sink = log.clone();
        cache.subscribe(move |change| {
            assert_ne!(Key::of(change.latest().as_ref()).name, "p", "as the test wants");
            sink.lock().push("seen".to_owned());
        });
        cache.replace(vec![pod("p", "1", 1, "n"), pod("q", "2", 2, "n")]);
        assert_eq!(*log.lock(), ["p ->1", "q ->2", "seen"]);
    }

    #[test]
    fn indexes_follow_moves_and_removals() {
        let (cache, _) = watched();
        cache.upsert(pod("p", "1", 1, "n"));
        cache.upsert(pod("p", "1", 2, "m"));
        assert!(cache.indexed("node", "n").is_empty());
        assert_eq!(cache.indexed("node", "m").len(), 1);
        cache.remove(&Key::new("a", "p"));
        assert!(cache.indexed("node", "m").is_empty() && cache.is_empty());
    }
}
