//! Tracks whether a cache reflects a controller's own writes, in place of Kubernetes' expectations.
//!
//! A sync that missed them would create the same pod, or allocate the same address, again. Records
//! never expire: they end when the cache reaches the write's resource version, or after a live
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kijabi_client::cache::version_of;
use kijabi_client::outcome::{self, LATE_WRITE_MAX, READ_BACK_AFTER};
use kijabi_client::{Cache, Key};
use kijabi_common::clock::{self, Instant};
use kube::api::{ApiResource, ObjectMeta};
use kube::{Client, Resource};
use parking_lot::Mutex;

use super::barrier;
use crate::error::{Error, code_of};

/// A confirmed write that the cache still lacks after this time is compared with a live read.
const VERIFY_AFTER: Duration = Duration::from_secs(30);
/// From this many records on, those of keys that never had another sync are dropped.
const SWEEP_FROM: usize = 1024;

/// One controller's writes to objects of one kind, by a key of its choice. The objects are in the key's
/// namespace, if it has one.
pub(crate) struct OwnWrites<K> {
    client: Client,
    cache: Arc<Cache<K>>,
    pending: Mutex<BTreeMap<Key, Pending>>,
    read_back_after: Duration,
}

/// What the cache shows of a key's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    Current,
    Behind,
    /// A write may or may not have been stored.
    Unknown,
}

struct Pending {
    /// The version that the cache has to reach.
    version: u64,
    /// By uid, because the answer to a deletion need not have a version.
    deleted: Vec<(Key, String)>,
    is_unknown: bool,
    /// When the last write or live read ended.
    since: Instant,
}

/// The result of a live read.
#[derive(Default)]
struct Live {
    /// The version of the newest object, if the cache lacks it.
    newest: u64,
    /// The uids of the objects whose deletion has not happened.
    staying: BTreeSet<String>,
}

impl Pending {
    fn is_due(&self, now: Instant, read_back_after: Duration) -> bool {
        now >= self.since + if self.is_unknown { read_back_after } else { VERIFY_AFTER }
    }

    /// Whatever was written and still exists is no newer than the newest live object.
    fn settle(&mut self, live: &Live) {
        self.version = if self.is_unknown { live.newest } else { self.version.min(live.newest) };
        self.deleted.retain(|(_, uid)| !live.staying.contains(uid));
        (self.is_unknown, self.since) = (false, clock::now());
    }
}

impl<K: Resource<DynamicType = ()> + Send + Sync + 'static> OwnWrites<K> {
    /// `cache` holds all objects of the kind, and `client` may list them.
    pub(crate) fn new(client: Client, cache: Arc<Cache<K>>) -> Self {
        Self { client, cache, pending: Mutex::default(), read_back_after: READ_BACK_AFTER }
    }

    /// For writes that hand out something exclusive: an unknown outcome is settled only when the write
    /// is no longer expected.
    pub(crate) fn exclusive(self) -> Self {
        Self { read_back_after: LATE_WRITE_MAX, ..self }
    }

    /// Records the answer to a create or an unconditional update, and passes it on.
    pub(crate) fn written(&self, key: &Key, answer: kube::Result<K>) -> kube::Result<K> {
        self.record(key, answer.as_ref().map(K::meta));
        answer
    }

    /// The same for an update that names a resource version. That one is safe to repeat, so an unknown
    /// outcome delays nothing.
    pub(crate) fn replaced(&self, key: &Key, answer: kube::Result<K>) -> kube::Result<K> {
        answer.inspect(|object| self.record(key, Ok(object.meta())))
    }

    /// Like [`Self::written`], where only the metadata was decoded.
    pub(crate) fn record(&self, key: &Key, answer: Result<&ObjectMeta, &kube::Error>) {
        match answer {
            Ok(meta) => self.update(key, |it| it.version = it.version.max(version_of(meta))),
            Err(error) if outcome::is_unknown(error) => self.update(key, |it| it.is_unknown = true),
            Err(_) => {}
        }
    }

    /// Records the deletion of the object with this name and uid, unless `error` is a refusal.
    pub(crate) fn deleted(&self, key: &Key, name: &str, uid: &str, error: Option<&kube::Error>) {
        let is_unknown = error.is_some_and(outcome::is_unknown);
        if is_unknown || error.is_none_or(|error| code_of(error) == 404) {
            self.update(key, |pending| {
                pending.deleted.push((Key::new(&key.namespace, name), uid.to_owned()));
                pending.is_unknown |= is_unknown;
            });
        }
    }

    /// Ends the sync unless the cache is current. Call this before reading the cache.
    pub(crate) async fn require(&self, key: &Key) -> Result<(), Error> {
        match self.check(key).await? {
            Visibility::Current => Ok(()),
            Visibility::Behind | Visibility::Unknown => Err(Error::CacheBehind),
        }
    }

    /// For a sync that can do part of its work in any case. Call this before reading the cache.
    pub(crate) async fn check(&self, key: &Key) -> Result<Visibility, Error> {
        let (visibility, now) = (self.visibility(key), clock::now());
        if !self
            .pending
            .lock()
            .get(key)
            .is_some_and(|pending| pending.is_due(now, self.read_back_after))
        {
            return Ok(visibility);
        }
        // An outage leaves many keys in doubt, and one list serves all of a namespace.
        let is_served = |other: &Key, pending: &Pending| {
            other.namespace == key.namespace && pending.is_due(now, self.read_back_after)
        };
        let mut deleted = BTreeSet::new();
        for (_, pending) in self.pending.lock().iter().filter(|it| is_served(it.0, it.1)) {
            let unseen = pending.deleted.iter().filter(|(key, uid)| self.stays(key, uid));
            deleted.extend(unseen.map(|(key, _)| key.name.clone()));
        }
        let (resource, version) = (ApiResource::erase::<K>(&()), self.cache.version());
        let live =
            Box::pin(read(&self.client, &resource, &key.namespace, version, deleted)).await?;
        for (other, pending) in &mut *self.pending.lock() {
            if is_served(other, pending) {
                pending.settle(&live);
            }
        }
        Ok(self.visibility(key))
    }

    /// Forgets a key whose object is gone.
    pub(crate) fn forget(&self, key: &Key) {
        self.pending.lock().remove(key);
    }

    fn visibility(&self, key: &Key) -> Visibility {
        let mut all = self.pending.lock();
        let visibility = all.get_mut(key).map_or(Visibility::Current, |it| self.compare(it));
        if visibility == Visibility::Current {
            all.remove(key);
        }
        visibility
    }

    fn compare(&self, pending: &mut Pending) -> Visibility {
        if pending.is_unknown {
            return Visibility::Unknown;
        }
        pending.deleted.retain(|(key, uid)| self.stays(key, uid));
        if pending.deleted.is_empty() && self.cache.has_reached(pending.version, pending.since) {
            Visibility::Current
        } else {
            Visibility::Behind
        }
    }

    fn stays(&self, key: &Key, uid: &String) -> bool {
        self.cache.get(key).is_some_and(|cached| staying_uid(cached.meta()) == Some(uid))
    }

    fn update(&self, key: &Key, change: impl FnOnce(&mut Pending)) {
        let (mut all, since) = (self.pending.lock(), clock::now());
        if all.len() >= SWEEP_FROM && all.len().is_power_of_two() {
            all.retain(|_, pending| self.compare(pending) != Visibility::Current);
        }
        let empty = Pending { version: 0, deleted: Vec::new(), is_unknown: false, since };
        let pending = all.entry(key.clone()).or_insert(empty);
        pending.since = since;
        change(pending);
    }
}

fn staying_uid(meta: &ObjectMeta) -> Option<&String> {
    meta.uid.as_ref().filter(|_| meta.deletion_timestamp.is_none())
}

/// Reads what a cache at `version` lacks, and the objects that may have been `deleted`.
async fn read(
    client: &Client,
    resource: &ApiResource,
    namespace: &str,
    version: u64,
    deleted: BTreeSet<String>,
) -> Result<Live, Error> {
    let mut live = Live::default();
    let mut note = |meta: ObjectMeta| {
        live.newest = live.newest.max(version_of(&meta));
        live.staying.extend(staying_uid(&meta).cloned());
    };
    barrier::each_unseen(client, resource, namespace, version, &mut note).await?;
    for name in deleted {
        if let Some(meta) =
            super::live::metadata(client.clone(), resource, namespace, &name).await?
        {
            note(meta);
        }
    }
    Ok(live)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::client::Body;
    use serde_json::json;

    use super::Visibility::{Behind, Current, Unknown};
    use super::*;

    fn object(name: &str, version: u64) -> ConfigMap {
        let meta = json!({"name": name, "uid": name, "resourceVersion": version.to_string()});
        serde_json::from_value(json!({"metadata": meta})).unwrap()
    }

    fn failure(code: u16) -> kube::Error {
        kube::Error::Api(kube::core::Status::failure("", "").with_code(code).boxed())
    }

    /// The cache has `old`, and the API server has `live`.
    fn writes(live: &[ConfigMap]) -> (OwnWrites<ConfigMap>, Key) {
        let list = json!({"metadata": {}, "items": live}).to_string().into_bytes();
        let server = tower::service_fn(move |_: http::Request<Body>| {
            std::future::ready(http::Response::builder().body(Body::from(list.clone())))
        });
        let cache = Cache::new(&[]);
        cache.replace(vec![object("old", 1)]);
        (OwnWrites::new(Client::new(server, ""), cache), Key::default())
    }

    async fn after(wait: Duration, writes: &OwnWrites<ConfigMap>) -> Visibility {
        tokio::time::advance(wait).await;
        writes.check(&Key::default()).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_awaited_however_late_the_watch_is() {
        let (writes, key) = writes(&[object("new", 5), object("later", 9)]);
        writes.written(&key, Ok(object("new", 5))).unwrap();
        assert_eq!(after(VERIFY_AFTER * 100, &writes).await, Behind);
        assert!(writes.require(&Key::new("", "other")).await.is_ok());
        writes.cache.upsert(object("new", 5));
        assert_eq!(after(Duration::ZERO, &writes).await, Current);
        assert!(writes.pending.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_has_left_no_trace_is_settled_by_either_list() {
        let (writes, key) = writes(&[object("old", 1)]);
        writes.written(&key, Ok(object("new", 5))).unwrap();
        assert_eq!(after(READ_BACK_AFTER, &writes).await, Behind);
        writes.cache.replace(vec![object("old", 1)]);
        assert_eq!(after(Duration::ZERO, &writes).await, Current);
        writes.written(&key, Ok(object("new", 7))).unwrap();
        assert_eq!(after(READ_BACK_AFTER, &writes).await, Behind);
        assert_eq!(after(VERIFY_AFTER, &writes).await, Current);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_create_is_awaited_only_if_it_was_stored() {
        for (code, live, expected) in [
            (403, object("old", 1), [Current, Current]),
            (504, object("old", 1), [Unknown, Current]),
            (504, object("new", 5), [Unknown, Behind]),
        ] {
            let (writes, key) = writes(&[live]);
            writes.record(&key, Err(&failure(code)));
            let first = after(Duration::ZERO, &writes).await;
            assert_eq!([first, after(READ_BACK_AFTER, &writes).await], expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_exclusive_write_stays_in_doubt_while_it_may_arrive() {
        let (writes, key) = writes(&[object("old", 1)]);
        let writes = writes.exclusive();
        writes.record(&key, Err(&failure(504)));
        assert_eq!(after(LATE_WRITE_MAX / 2, &writes).await, Unknown);
        assert_eq!(after(LATE_WRITE_MAX / 2, &writes).await, Current);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_is_awaited_only_if_it_happened() {
        for (code, live, expected) in [
            (None, None, Behind),
            (Some(504), None, Behind),
            (Some(504), Some(object("old", 1)), Current),
            (Some(403), Some(object("old", 1)), Current),
        ] {
            let (writes, key) = writes(live.as_slice());
            writes.deleted(&key, "old", "old", code.map(failure).as_ref());
            assert_eq!(after(READ_BACK_AFTER, &writes).await, expected, "{code:?}");
            writes.cache.remove(&Key::new("", "old"));
            assert_eq!(after(Duration::ZERO, &writes).await, Current);
        }
    }
}
