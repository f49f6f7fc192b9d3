//! Watches the ConfigMaps and Secrets that this node's pods use, with one shared watch per object.
//! Changes reach volumes at once, and containers can restart while the API server is down.
//!
//! The watch of an immutable object ends after its first event. A later pod reads it again, since
//! it may have been recreated.
// Differs from Kubernetes: the number of watches is bounded. Further objects are read whenever the
// volumes are refreshed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use futures::StreamExt as _;
use futures::future::select_all;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kijabi_common::backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::certificates::{Credential, Issuer};
use super::trust_bundles::{self, Bundles};
use crate::api::{ApiError, ObjectChanges, ObjectSource};
use crate::events::Recorder;
use crate::limits::{NODE_WATCHES_MAX, OBJECT_SYNC_MAX, POD_CERTIFICATES_MAX, POD_WATCHES_MAX};
use crate::pod_spec::{start_references, volume_references};

/// First wait before a watch that failed is opened again. A node may read an object only once the
/// API server knows that a pod there needs it, which can be a moment later.
const RETRY_FIRST: Duration = Duration::from_millis(100);
/// Longest wait before a watch that failed is opened again.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// What is known of an object.
enum ObjectState<K> {
    Pending,
    /// The watch failed with this message.
    Refused(String),
    /// `None` if the object does not exist.
    Known(Option<Arc<K>>),
}

/// An object that is watched for as long as anybody holds this.
struct Watched<K> {
    state: watch::Sender<ObjectState<K>>,
    task: JoinHandle<()>,
}

impl<K> Drop for Watched<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Namespace and name of an object.
type Key = (String, String);

/// Watched objects of a kind.
struct WatchCache<K>(Mutex<BTreeMap<Key, Weak<Watched<K>>>>);

impl<K> Default for WatchCache<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Send + Sync + 'static> WatchCache<K> {
    /// The object, watched from now on if it is not yet; `None` if there are too many watches.
    fn take(
        &self,
        key: Key,
        open: impl FnOnce(&str, &str) -> ObjectChanges<K>,
        is_immutable: fn(&K) -> bool,
    ) -> Option<Handle<K>> {
        let mut cache = self.0.lock();
        cache.retain(|_, watched| watched.strong_count() > 0);
        let known = cache.get(&key).and_then(Weak::upgrade);
        if known.is_none() && cache.len() >= NODE_WATCHES_MAX {
            return None;
        }
        let watched = known.filter(|it| !it.task.is_finished()).unwrap_or_else(|| {
            let state = watch::Sender::new(ObjectState::Pending);
            let following = follow(open(&key.0, &key.1), state.clone(), is_immutable);
            let task = kijabi_common::tasks::spawn("mounted-object", following);
            let watched = Arc::new(Watched { state, task });
            cache.insert(key, Arc::downgrade(&watched));
            watched
        });
        Some(Handle::of(watched))
    }
}

async fn follow<K>(
    mut changes: ObjectChanges<K>,
    state: watch::Sender<ObjectState<K>>,
    is_immutable: fn(&K) -> bool,
) {
    let mut retries = Backoff { min: RETRY_FIRST, max: RETRY_MAX }.retries();
    while let Some(change) = changes.next().await {
        match change {
            Ok(object) => {
                retries.reset();
                let is_final = object.as_ref().is_some_and(is_immutable);
                state.send_replace(ObjectState::Known(object.map(Arc::new)));
                if is_final {
                    return;
                }
            }
            Err(error) => {
                refuse(&state, error.to_string());
                tokio::time::sleep(retries.failed()).await;
            }
        }
    }
}

/// Keeps a known state: an error does not mean that the object is gone.
fn refuse<K>(state: &watch::Sender<ObjectState<K>>, why: String) {
    state.send_if_modified(|state| {
        let is_news = !matches!(state, ObjectState::Known(_));
        if is_news {
            *state = ObjectState::Refused(why);
        }
        is_news
    });
}

/// One pod's view of a watched object.
struct Handle<K> {
    state: watch::Receiver<ObjectState<K>>,
    was_read: bool,
    /// A read consumed a change, which volumes that were written before it do not have.
    is_torn: bool,
    _watched: Arc<Watched<K>>,
}

impl<K: Send + Sync + 'static> Handle<K> {
    fn of(watched: Arc<Watched<K>>) -> Self {
        Self {
            state: watched.state.subscribe(),
            was_read: false,
            is_torn: false,
            _watched: watched,
        }
    }

    /// The object as it is now, or `None` if there is none.
    async fn get(&mut self, kind: &str) -> Result<Option<Arc<K>>, String> {
        if !self.was_read {
            let known = self.state.wait_for(|state| matches!(state, ObjectState::Known(_)));
            self.was_read = tokio::time::timeout(OBJECT_SYNC_MAX, known).await.is_ok();
        }
        let state = self.state.borrow_and_update();
        self.is_torn |= self.was_read && state.has_changed();
        match &*state {
            ObjectState::Known(object) => Ok(object.clone()),
            ObjectState::Refused(why) => Err(why.clone()),
            ObjectState::Pending => {
                Err(format!("failed to sync {kind} cache: timed out waiting for the condition"))
            }
        }
    }

    /// The object as it was last seen, or else what `ask` gives.
    async fn last_or(
        handle: Option<&Self>,
        ask: impl Future<Output = Result<Option<K>, ApiError>>,
    ) -> Result<Option<Arc<K>>, ApiError> {
        if let Some(ObjectState::Known(object)) = handle.map(|it| it.state.borrow()).as_deref() {
            return Ok(object.clone());
        }
        Ok(ask.await?.map(Arc::new))
    }

    async fn changed(&mut self) {
        if !std::mem::take(&mut self.is_torn) && self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// All objects that pods of this node mount.
#[derive(Default)]
pub(crate) struct Objects {
    config_maps: WatchCache<ConfigMap>,
    secrets: WatchCache<Secret>,
    /// One watch of them all.
    bundles: WatchCache<Bundles>,
}

impl Objects {
    /// Watches all that a pod refers to, for a simulated node.
    pub(crate) fn all_of(&self, pod: &Pod, source: &dyn ObjectSource) -> Mounted {
        let (mounted, read) = (volume_references(pod), start_references(pod));
        self.of(pod, (&mounted.0 | &read.0, &mounted.1 | &read.1), source)
    }

    /// Watches these objects of a pod's namespace.
    pub(super) fn of(
        &self,
        pod: &Pod,
        (mut config_maps, mut secrets): (BTreeSet<String>, BTreeSet<String>),
        source: &dyn ObjectSource,
    ) -> Mounted {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        // Without a name a watch would be one of the whole namespace.
        config_maps.remove("");
        secrets.remove("");
        let key = |name: &String| (namespace.clone(), name.clone());
        let config_map = |name: String| {
            let open = |ns: &str, name: &str| source.watch_config_map(ns, name);
            let is_immutable = |it: &ConfigMap| it.immutable == Some(true);
            let handle = self.config_maps.take(key(&name), open, is_immutable)?;
            Some((name, handle))
        };
        let secret = |name: String| {
            let open = |ns: &str, name: &str| source.watch_secret(ns, name);
            let is_immutable = |it: &Secret| it.immutable == Some(true);
            let handle = self.secrets.take(key(&name), open, is_immutable)?;
            Some((name, handle))
        };
        Mounted {
            config_maps: config_maps
                .into_iter()
                .take(POD_WATCHES_MAX)
                .filter_map(config_map)
                .collect(),
            secrets: secrets.into_iter().take(POD_WATCHES_MAX).filter_map(secret).collect(),
            namespace,
            ..Mounted::default()
        }
    }

    /// Adds the trust bundles and certificates of a pod, whose directory is given.
    pub(super) fn add_certificates(
        &self,
        mounted: &mut Mounted,
        pod: &Pod,
        directory: &Path,
        client: &kube::Client,
        events: &Recorder,
    ) {
        let shared = std::cell::LazyCell::new(|| Arc::new(pod.clone()));
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let sources = volume.projected.iter().flat_map(|it| it.sources.iter().flatten());
            for (index, source) in sources.enumerate() {
                if source.cluster_trust_bundle.is_some() && mounted.bundles.is_none() {
                    let open = |_: &str, _: &str| trust_bundles::watch_all(client.clone());
                    mounted.bundles = self.bundles.take(Key::default(), open, |_| false);
                }
                if let Some(projection) = source.pod_certificate.clone()
                    && mounted.certificates.len() < POD_CERTIFICATES_MAX
                {
                    let place =
                        directory.join("volumes/kubernetes.io~projected").join(&volume.name);
                    let (client, events, pod) =
                        (client.clone(), events.clone(), Arc::clone(&shared));
                    let handle = issue(Issuer { client, events, pod, projection }, &place);
                    mounted.certificates.insert((volume.name.clone(), index), handle);
                }
            }
        }
    }
}

/// Keeps a certificate fresh for as long as the handle lives.
fn issue(issuer: Issuer, volume: &Path) -> Handle<Credential> {
    let state =
        watch::Sender::new(ObjectState::Refused("credential bundle is not issued yet".to_owned()));
    let to = state.clone();
    let issuing = issuer.run(volume.to_owned(), move |outcome| match outcome {
        Ok(credential) => drop(to.send_replace(ObjectState::Known(Some(Arc::new(credential))))),
        Err(why) => refuse(&to, why),
    });
    let task = kijabi_common::tasks::spawn("pod-certificate", issuing);
    Handle::of(Arc::new(Watched { state, task }))
}

/// Objects of one pod, watched for as long as this lives.
#[derive(Default)]
pub(crate) struct Mounted {
    namespace: String,
    config_maps: BTreeMap<String, Handle<ConfigMap>>,
    secrets: BTreeMap<String, Handle<Secret>>,
    bundles: Option<Handle<Bundles>>,
    /// By volume and index of the source.
    certificates: BTreeMap<(String, usize), Handle<Credential>>,
}

impl Mounted {
    /// A ConfigMap, if it exists.
    pub(super) async fn config_map(
        &mut self,
        name: &str,
        source: &dyn ObjectSource,
    ) -> Result<Option<Arc<ConfigMap>>, String> {
        match self.config_maps.get_mut(name) {
            Some(handle) => handle.get("configmap").await,
            None if name.is_empty() => Ok(None),
            None => unwatched(source.config_map(&self.namespace, name).await),
        }
    }

    /// A Secret, if it exists.
    pub(super) async fn secret(
        &mut self,
        name: &str,
        source: &dyn ObjectSource,
    ) -> Result<Option<Arc<Secret>>, String> {
        match self.secrets.get_mut(name) {
            Some(handle) => handle.get("secret").await,
            None if name.is_empty() => Ok(None),
            None => unwatched(source.secret(&self.namespace, name).await),
        }
    }

    /// A ConfigMap as it was last seen. Only one that never was is asked for.
    pub(crate) async fn last_config_map(
        &self,
        (namespace, name): (&str, &str),
        source: &dyn ObjectSource,
    ) -> Result<Option<Arc<ConfigMap>>, ApiError> {
        Handle::last_or(self.config_maps.get(name), source.config_map(namespace, name)).await
    }

    /// A Secret as it was last seen. Only one that never was is asked for.
    pub(crate) async fn last_secret(
        &self,
        (namespace, name): (&str, &str),
        source: &dyn ObjectSource,
    ) -> Result<Option<Arc<Secret>>, ApiError> {
        Handle::last_or(self.secrets.get(name), source.secret(namespace, name)).await
    }

    /// All ClusterTrustBundles.
    pub(super) async fn bundles(&mut self) -> Result<Arc<Bundles>, String> {
        let handle = self.bundles.as_mut().ok_or("a static pod cannot have ClusterTrustBundles")?;
        Ok(handle.get("ClusterTrustBundle").await?.unwrap_or_default())
    }

    /// The files of a `podCertificate` source.
    pub(super) async fn certificate(
        &mut self,
        volume: &str,
        index: usize,
    ) -> Result<Arc<Credential>, String> {
        let handle = self.certificates.get_mut(&(volume.to_owned(), index)).ok_or_else(|| {
            format!("a pod can have {POD_CERTIFICATES_MAX} certificates, and a static pod none")
        })?;
        Ok(handle.get("PodCertificateRequest").await?.unwrap_or_default())
    }

    /// Resolves once any of them has changed since it was last read.
    pub(crate) async fn changed(&mut self) {
        let config_maps = self.config_maps.values_mut().map(|it| it.changed().boxed());
        let secrets = self.secrets.values_mut().map(|it| it.changed().boxed());
        let bundles = self.bundles.iter_mut().map(|it| it.changed().boxed());
        let certificates = self.certificates.values_mut().map(|it| it.changed().boxed());
        let all: Vec<_> = config_maps.chain(secrets).chain(bundles).chain(certificates).collect();
        if all.is_empty() {
            return std::future::pending().await;
        }
        select_all(all).await;
    }
}

fn unwatched<K>(read: Result<Option<K>, ApiError>) -> Result<Option<Arc<K>>, String> {
    read.map(|object| object.map(Arc::new)).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::channel::mpsc;
    use serde_json::json;

    use super::*;

    type WatchResult = Result<Option<ConfigMap>, ApiError>;

    /// Watches that the test feeds, counted.
    #[derive(Default)]
    struct Api {
        opened: AtomicUsize,
        feeds: Mutex<Vec<mpsc::UnboundedSender<WatchResult>>>,
    }

    impl Api {
        fn mount(&self, cache: &WatchCache<ConfigMap>) -> Handle<ConfigMap> {
            let open = |_: &str, _: &str| {
                self.opened.fetch_add(1, Ordering::Relaxed);
                let (feed, changes) = mpsc::unbounded();
                self.feeds.lock().push(feed);
                changes.boxed()
            };
            cache
                .take(("n".to_owned(), "m".to_owned()), open, |it| it.immutable == Some(true))
                .unwrap()
        }

        fn tell(&self, change: WatchResult) {
            self.feeds.lock().last().unwrap().unbounded_send(change).unwrap();
        }

        fn opened(&self) -> usize {
            self.opened.load(Ordering::Relaxed)
        }
    }

    fn map(value: &str, immutable: bool) -> ConfigMap {
        let map = json!({"data": {"key": value}, "immutable": immutable});
        serde_json::from_value(map).unwrap()
    }

    async fn value(handle: &mut Handle<ConfigMap>) -> Result<Option<String>, String> {
        let map = handle.get("configmap").await?;
        Ok(map.and_then(|map| map.data.as_ref()?.get("key").cloned()))
    }

    #[tokio::test(start_paused = true)]
    async fn pods_share_the_watch_of_an_object_until_the_last_is_gone() {
        let (api, cache) = (Api::default(), WatchCache::default());
        let (mut one, mut two) = (api.mount(&cache), api.mount(&cache));
        assert_eq!(api.opened(), 1);
        api.tell(Ok(None));
        assert_eq!(value(&mut one).await, Ok(None), "it does not exist yet");
        for text in ["made", "changed"] {
            api.tell(Ok(Some(map(text, false))));
            one.changed().await;
            assert_eq!(value(&mut one).await, Ok(Some(text.to_owned())));
        }
        assert_eq!(value(&mut two).await, Ok(Some("changed".to_owned())));
        assert!(one.changed().now_or_never().is_none());
        assert!(two.changed().now_or_never().is_none());
        // An API error keeps the cached object; a deletion removes it.
        api.tell(Err(ApiError::Other("down".to_owned())));
        api.tell(Ok(None));
        two.changed().await;
        assert_eq!(value(&mut two).await, Ok(None));
        drop((one, two));
        let _later = api.mount(&cache);
        assert_eq!(api.opened(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_between_two_reads_is_still_reported() {
        let (api, cache) = (Api::default(), WatchCache::default());
        let (mut pod, mut other) = (api.mount(&cache), api.mount(&cache));
        for text in ["old", "new"] {
            api.tell(Ok(Some(map(text, false))));
            other.changed().await;
            assert_eq!(value(&mut pod).await, Ok(Some(text.to_owned())));
        }
        assert!(pod.changed().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_immutable_object_is_watched_until_it_is_seen() {
        let (api, cache) = (Api::default(), WatchCache::default());
        let mut first = api.mount(&cache);
        api.tell(Ok(Some(map("old", true))));
        assert_eq!(value(&mut first).await, Ok(Some("old".to_owned())));
        while !api.feeds.lock()[0].is_closed() {
            tokio::task::yield_now().await;
        }
        // After a recreation, a new pod sees the new object and the first keeps the old one.
        let mut second = api.mount(&cache);
        api.tell(Ok(Some(map("new", true))));
        assert_eq!(value(&mut second).await, Ok(Some("new".to_owned())));
        assert_eq!(value(&mut first).await, Ok(Some("old".to_owned())));
    }

    #[tokio::test(start_paused = true)]
    async fn an_api_error_is_reported_until_the_watch_recovers() {
        let (api, cache) = (Api::default(), WatchCache::default());
        let mut handle = api.mount(&cache);
        assert!(
            value(&mut handle).await.unwrap_err().starts_with("failed to sync configmap cache")
        );
        api.tell(Err(ApiError::Other("no relationship found".to_owned())));
        assert_eq!(value(&mut handle).await, Err("no relationship found".to_owned()));
        api.tell(Ok(Some(map("now", false))));
        assert_eq!(value(&mut handle).await, Ok(Some("now".to_owned())));
    }

    #[tokio::test]
    async fn a_node_has_a_bounded_number_of_watches() {
        let cache = WatchCache::<ConfigMap>::default();
        let take = |n: usize| {
            let open = |_: &str, _: &str| futures::stream::pending().boxed();
            cache.take(("n".to_owned(), n.to_string()), open, |_| false)
        };
        let mut held: Vec<_> = (0..2 * NODE_WATCHES_MAX).filter_map(take).collect();
        assert_eq!(held.len(), NODE_WATCHES_MAX);
        assert!(take(0).is_some(), "an open watch is still shared");
        held.pop();
        assert!(take(NODE_WATCHES_MAX).is_some());
    }
}
