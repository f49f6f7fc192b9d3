//! The resources that are served, with their kinds, watch caches and store.
//!
//! Resources with the same storage, such as both groups of Events or all versions of a CRD, share
//! one cache and are converted on read. Caches of custom resources come and go with their CRDs.

mod convert;
mod level;
mod objects;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::catalogue::{self, Catalogue, KINDS};
use kijabi_kinds::kind::{Kind, KindRef};
use kijabi_model::version::Level;
use parking_lot::RwLock;
use tokio::sync::watch;

use self::convert::Conversions;
use crate::backend::cache::{View, WatchCache};
use crate::backend::storage::{Client, Key, LeasePool, Revision, StoreError};
use crate::base::limits::{EAGER_CACHES_MAX, EVENT_TTL_SECONDS};
use crate::base::status::ApiError;

/// The API server's name in logs and in the metrics of roles.
const ROLE: &str = "kube-apiserver";
/// The retry interval while waiting for the store at startup.
const PROBE_PERIOD: Duration = Duration::from_millis(200);

/// All resources.
#[derive(Debug)]
pub(crate) struct Registry {
    client: Client,
    catalogue: RwLock<Arc<Catalogue>>,
    /// Locked while the catalogue is replaced.
    disabled: RwLock<Vec<&'static Kind>>,
    level_max: OnceLock<Level>,
    reading_level: tokio::sync::Mutex<()>,
    caches: RwLock<BTreeMap<&'static str, Running>>,
    supports_progress: Arc<AtomicBool>,
    leases: LeasePool,
    conversions: Conversions,
    /// Counts updates of the custom kinds; 0 before the CRDs were read.
    served: watch::Sender<u64>,
    owner: Owner,
    shutdown: Shutdown,
}

/// A cache and the signal that stops its watch.
#[derive(Debug)]
struct Running {
    cache: Arc<WatchCache>,
    stop: Shutdown,
    /// For a custom resource, the CRD that the cache belongs to.
    identity: Option<String>,
    /// Starts a custom resource's watch lazily.
    start: Once,
}

impl Registry {
    /// The resources of [`KINDS`] on a store. Nothing is read before [`Registry::run`].
    pub(crate) fn new(client: Client, shutdown: Shutdown) -> Result<Arc<Self>, StoreError> {
        let supports_progress = Arc::new(AtomicBool::new(false));
        let mut caches = BTreeMap::new();
        for kind in KINDS.iter().filter(|kind| is_stored(kind) && kind.is_storage_form()) {
            let progress = Arc::clone(&supports_progress);
            let cache =
                WatchCache::new(kind.into(), client.for_resource(kind.storage_prefix), progress)?;
            let running =
                Running { cache, stop: shutdown.child(), identity: None, start: Once::new() };
            caches.insert(kind.storage_prefix, running);
        }
        Ok(Arc::new(Self {
            client,
            catalogue: RwLock::default(),
            disabled: RwLock::default(),
            level_max: OnceLock::new(),
            reading_level: tokio::sync::Mutex::default(),
            caches: RwLock::new(caches),
            supports_progress,
            leases: LeasePool::new(EVENT_TTL_SECONDS),
            conversions: Conversions::default(),
            served: watch::Sender::new(0),
            owner: Owner::new(ROLE),
            shutdown,
        }))
    }

    /// Takes built-in kinds out of the catalogue. Their caches stay, because admission and bootstrap
    /// use them. To be called before [`Registry::run_at`].
    pub(crate) fn disable(&self, kinds: &[&'static Kind]) {
        *self.disabled.write() = kinds.to_vec();
        *self.catalogue.write() = level::catalogue_at(Level::OLDEST, kinds, Vec::new());
    }

    /// Keeps `view` up to date with the objects of a kind. To be called before [`Registry::run`].
    pub(crate) fn keep(&self, group: &str, plural: &str, view: Arc<dyn View>) {
        if let Ok(cache) = Self::kind_named(group, plural).and_then(|kind| self.cache(kind)) {
            cache.keep(view);
        }
    }

    /// Fills all caches and keeps them fresh in the background until the shutdown.
    #[cfg(test)]
    pub(crate) fn run(&self) {
        self.run_after(|_| std::future::ready(()));
    }

    /// `prepare` comes before the caches, and is told whether the store was never written to.
    fn run_after<F: Future<Output = ()> + Send>(
        &self,
        prepare: impl Fn(bool) -> F + Clone + Send + Sync + 'static,
    ) {
        let (owner, client, asks) =
            (self.owner, self.client.clone(), self.supports_progress.clone());
        let caches = self.caches.read();
        let caches = caches.values().map(|running| (running.cache.clone(), running.stop.clone()));
        let caches: Vec<_> = caches.collect();
        owner.spawn_until("store-version", &self.shutdown, move || {
            let (probe, caches) = (probe_progress(client.clone(), asks.clone()), caches.clone());
            let (client, asks, prepare) = (client.clone(), asks.clone(), prepare.clone());
            async move {
                // How a cache is filled depends on it.
                let ((), is_new) = tokio::join!(probe, crate::backend::storage::is_new(&client));
                prepare(is_new).await;
                for (cache, stop) in caches {
                    // Only with progress can it begin in the past, where a watch after a list does.
                    if cache.kind().storage_prefix == "events" && asks.load(Ordering::Relaxed) {
                        cache.fill_on_demand();
                    } else if is_new {
                        cache.begin_empty();
                    }
                    feed(owner, cache, &stop);
                }
            }
        });
        for store in self.client.stores() {
            let compact = move |stop| crate::backend::storage::run_compactor(store.clone(), stop);
            owner.spawn("compactor", &self.shutdown, compact);
        }
    }

    /// The owner of all long-lived tasks of this server.
    pub(crate) fn owner(&self) -> Owner {
        self.owner
    }

    /// The resources whose cache is not filled yet; empty when the server is ready.
    pub(crate) fn unready(&self) -> Vec<&'static str> {
        let caches = self.caches.read();
        // A custom resource that cannot be listed must not make the server unready.
        let own = caches.iter().filter(|(_, running)| running.identity.is_none());
        own.filter(|(_, running)| !is_available(&running.cache))
            .map(|(prefix, _)| *prefix)
            .collect()
    }

    /// The kinds that are served now.
    pub(crate) fn catalogue(&self) -> Arc<Catalogue> {
        self.catalogue.read().clone()
    }

    /// Replaces the served custom kinds, and terminates the watches of removed ones.
    pub(crate) fn serve(&self, custom: Vec<Arc<Kind>>) -> Result<(), StoreError> {
        let mut wanted = BTreeMap::new();
        for kind in &custom {
            let identity = kind.custom.as_ref().map(|custom| custom.cache_identity());
            wanted.entry(kind.storage_prefix).or_insert((kind.clone(), identity));
        }
        // The fallible steps come first, so that an error changes nothing.
        let mut fresh = BTreeMap::new();
        for (prefix, (kind, identity)) in &wanted {
            if self.caches.read().get(prefix).is_some_and(|running| running.identity == *identity) {
                continue;
            }
            let progress = Arc::clone(&self.supports_progress);
            let kind = KindRef::Custom(kind.clone());
            let cache = WatchCache::new(kind, self.client.clone(), progress)?;
            let identity = identity.clone();
            fresh.insert(
                *prefix,
                Running { cache, stop: self.shutdown.child(), identity, start: Once::new() },
            );
        }
        let disabled = self.disabled.read();
        let catalogue = level::catalogue_at(self.client.level(), &disabled, custom);
        let mut gone = Vec::new();
        {
            let mut caches = self.caches.write();
            caches.retain(|prefix, running| {
                let same =
                    wanted.get(prefix).is_some_and(|(_, identity)| *identity == running.identity);
                let stays = running.identity.is_none() || same;
                if !stays {
                    gone.push((running.cache.clone(), running.stop.clone()));
                }
                stays
            });
            // As in Kubernetes, a server that starts does not read all custom resources.
            let is_start = *self.served.borrow() == 0;
            for (prefix, running) in fresh {
                let is_eager = !is_start && caches.len() < EAGER_CACHES_MAX;
                let running = caches.entry(prefix).or_insert(running);
                if is_eager {
                    running.start_custom(self.owner);
                }
            }
            *self.catalogue.write() = catalogue;
        }
        self.served.send_modify(|times| *times += 1);
        for (cache, stop) in gone {
            stop.trigger();
            cache.close();
        }
        Ok(())
    }

    /// The store.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Notifies when the custom kinds change. The value is 0 before the CRDs were read.
    pub(crate) fn served(&self) -> watch::Receiver<u64> {
        self.served.subscribe()
    }

    /// Signals that the CRDs were read and define no kind.
    pub(crate) fn nothing_defined(&self) {
        self.served.send_modify(|times| *times += 1);
    }

    /// The server's shutdown signal.
    pub(crate) fn shutdown(&self) -> &Shutdown {
        &self.shutdown
    }

    /// Looks up a built-in kind.
    pub(crate) fn kind(group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
        catalogue::lookup(group, version, plural)
    }

    /// The cache of a kind; only stored kinds have one.
    pub(crate) fn cache(&self, kind: &Kind) -> Result<Arc<WatchCache>, ApiError> {
        let caches = self.caches.read();
        let running = caches.get(kind.storage_prefix).ok_or_else(ApiError::unknown_resource)?;
        running.start_custom(self.owner);
        Ok(running.cache.clone())
    }

    /// Waits until the kind's view reflects a write, so that a new policy applies to its author's
    /// next request.
    pub(crate) async fn settle(&self, kind: &Kind, written: Revision) {
        if let Ok(cache) = self.cache(kind) {
            cache.settle(written).await;
        }
    }

    /// All caches that have been filled, or need not be.
    pub(crate) fn caches(&self) -> Vec<Arc<WatchCache>> {
        let caches = self.caches.read();
        caches
            .values()
            .map(|running| &running.cache)
            .filter(|cache| is_available(cache))
            .cloned()
            .collect()
    }

    /// The key of an object.
    pub(crate) fn key(kind: &Kind, namespace: &str, name: &str) -> Result<Key, ApiError> {
        Ok(Key::object(kind.storage_prefix, namespace, name)?)
    }

    /// The lease to attach to a new object of `kind`, or 0 for none.
    pub(crate) async fn lease(&self, kind: &Kind) -> Result<i64, ApiError> {
        if kind.storage_prefix != "events" {
            return Ok(0);
        }
        Ok(self.leases.lease(&self.client.for_resource(kind.storage_prefix)).await?)
    }

    /// The kind of a resource in some version, built in or custom.
    fn any_kind(&self, group: &str, plural: &str) -> Result<KindRef, ApiError> {
        if let Ok(kind) = Self::kind_named(group, plural) {
            return Ok(KindRef::BuiltIn(kind));
        }
        let catalogue = self.catalogue();
        let found = catalogue.in_group(group).find(|one| one.plural == plural);
        found.cloned().ok_or_else(ApiError::unknown_resource)
    }

    /// Readiness does not cover custom resources, so their cache is awaited: an admission policy must not
    /// take its parameters for absent.
    async fn cache_named(&self, group: &str, plural: &str) -> Result<Arc<WatchCache>, ApiError> {
        let kind = self.any_kind(group, plural)?;
        let cache = self.cache(&kind)?;
        if kind.custom.is_some() || !cache.serves_reads() {
            cache.wait_fresh(Revision(0)).await?;
        }
        Ok(cache)
    }

    fn kind_named(group: &str, plural: &str) -> Result<&'static Kind, ApiError> {
        KINDS
            .iter()
            .find(|kind| kind.plural == plural && kind.group == group && is_stored(kind))
            .ok_or_else(ApiError::unknown_resource)
    }
}

impl Running {
    fn start_custom(&self, owner: Owner) {
        if self.identity.is_some() {
            self.start.call_once(|| feed(owner, self.cache.clone(), &self.stop));
        }
    }
}

fn is_available(cache: &WatchCache) -> bool {
    cache.is_dormant() || cache.is_ready()
}

/// After a panic the cache is filled again, and its watchers start over.
fn feed(owner: Owner, cache: Arc<WatchCache>, stop: &Shutdown) {
    owner.spawn("watch-cache", stop, move |stop| cache.clone().run(stop));
}

/// Whether objects of the kind are kept at all (a Binding is not).
fn is_stored(kind: &Kind) -> bool {
    !kind.storage_prefix.is_empty()
}

/// Detects whether progress requests are reliable, as they are from etcd 3.4.31 and 3.5.13.
async fn probe_progress(client: Client, supports_progress: Arc<AtomicBool>) {
    let mut is_reliable = true;
    for store in client.stores() {
        is_reliable &= progress_is_reliable(&version_of(&store).await);
    }
    supports_progress.store(is_reliable, Ordering::Relaxed);
}

/// Waits for the store. A wrong address or certificate shows here first, so it is logged.
async fn version_of(store: &Client) -> String {
    let mut failures = 0_u64;
    loop {
        match store.version().await {
            Ok(version) => return version,
            Err(error) if failures % 50 == 10 => tracing::warn!(%error, "waiting for the store"),
            Err(_) => {}
        }
        failures += 1;
        tokio::time::sleep(PROBE_PERIOD).await;
    }
}

fn progress_is_reliable(version: &str) -> bool {
    let mut parts = version.split(['.', '-', '+']).map(|part| part.parse::<u32>().unwrap_or(0));
    let mut next = || parts.next().unwrap_or(0);
    match (next(), next(), next()) {
        (major, minor, _) if major < 3 || (major == 3 && minor < 4) => false,
        (3, 4, patch) => patch >= 31,
        (3, 5, patch) => patch >= 13,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_requests_are_trusted_only_on_fixed_etcd_versions() {
        for (version, want) in [
            ("3.3.27", false),
            ("3.4.23", false),
            ("3.4.31", true),
            ("3.5.12", false),
            ("3.5.13", true),
            ("3.6.8", true),
            ("3.7.0-beta.1", true),
        ] {
            assert_eq!(progress_is_reliable(version), want, "{version}");
        }
    }

    #[test]
    fn every_stored_kind_has_one_storage_form() {
        for kind in KINDS.iter().filter(|kind| is_stored(kind)) {
            assert_eq!(kind.storage().storage_prefix, kind.storage_prefix);
            assert!(kind.storage().is_storage_form());
        }
    }
}
