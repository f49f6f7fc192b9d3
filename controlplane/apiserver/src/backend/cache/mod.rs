//! The watch cache: one resource's objects and recent events, fed by one watch on the store.
//!
//! Lists get consistent snapshots (CACHE-1). Watchers have no queues but a cursor into a shared
//! window of events, so a slow one costs nothing. It is terminated when the window drops an event
//! that it still needs.

mod demand;
mod entry;
mod feed;
mod frames;
mod historical;
mod listing;
mod node_index;
mod packed;
mod pending;
mod selection;
mod state;
mod store_list;
#[cfg(test)]
mod tests;
mod watcher;
mod watcher_index;
mod window;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use kijabi_common::clock::Instant;
use kijabi_kinds::kind::{Kind, KindRef};
use kijabi_model::codec::fold::Fold;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use entry::take_batch;
pub(crate) use entry::{Entry, SELECTABLE};
pub(crate) use frames::Form;
pub(crate) use historical::HistoricalPage;
pub(crate) use listing::{Collector, Listing, Source};
pub(crate) use pending::PendingWrite;
pub(crate) use selection::Selection;
pub(crate) use state::{Event, EventKind};
pub(crate) use store_list::StoredPage;
pub(crate) use watcher::{Start, WatchItem, WatchedEvent, Watcher};

use crate::backend::storage::{Client, KeyRange, Revision, StoreError};
use crate::base::limits::CACHE_FRESH_WAIT;
use crate::base::offload;
use crate::base::status::ApiError;
use demand::Demand;
use pending::PendingWrites;
use state::State;
use watcher_index::WatcherIndex;

/// State derived from a resource's objects. It is updated before the cache's revision advances.
pub(crate) trait View: std::fmt::Debug + Send + Sync {
    /// Replaces all objects, keyed by `<namespace>/<name>` or `<name>`.
    fn replace(&self, objects: &[(&str, Value)]);

    /// Updates one object. `None` means that it was deleted or cannot be decoded.
    fn change(&self, place: &str, object: Option<&Value>);
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Incremented by each relist; 0 before the first list.
    generation: u64,
    /// All changes up to this revision are applied.
    revision: Revision,
}

/// The cache of one resource.
#[derive(Debug)]
pub(crate) struct WatchCache {
    kind: KindRef,
    client: Client,
    range: KeyRange,
    state: RwLock<State>,
    /// Lock order: `state` first.
    watcher_index: Mutex<WatcherIndex>,
    pending: PendingWrites,
    progress: watch::Sender<Progress>,
    waiting: AtomicUsize,
    progress_wanted: Notify,
    /// When a watcher last asked for progress.
    progress_asked: Mutex<Option<Instant>>,
    /// Whether the store's progress notifications are reliable, unlike those of etcd before 3.4.31.
    supports_progress: Arc<AtomicBool>,
    view: OnceLock<Arc<dyn View>>,
    is_closed: AtomicBool,
    /// Lets the first run skip the list. A run after a panic must relist, or it would meet the
    /// cause again.
    skips_first_list: AtomicBool,
    /// Set if it is filled on demand.
    demand: OnceLock<Demand>,
    watchers: AtomicUsize,
    /// The number of stored objects while the cache is dormant.
    counted: AtomicUsize,
}

/// A consistent snapshot of the selected objects.
#[derive(Debug)]
pub(crate) struct Snapshot {
    /// The objects, in key order.
    pub(crate) entries: Vec<Arc<Entry>>,
    /// The revision of the snapshot.
    pub(crate) revision: Revision,
}

impl Snapshot {
    /// All objects at once. If they are many, the caller's scope leaves the runtime.
    pub(crate) async fn objects(&self) -> Vec<Value> {
        offload::before_read(self.entries.iter().map(|it| it.encoded.bytes().len()).sum()).await;
        self.entries.iter().map(|entry| entry.object()).collect()
    }
}

impl WatchCache {
    /// An empty cache; [`WatchCache::run`] fills it and keeps it fresh.
    pub(crate) fn new(
        kind: KindRef,
        client: Client,
        supports_progress: Arc<AtomicBool>,
    ) -> Result<Arc<Self>, StoreError> {
        let range = KeyRange::resource(kind.storage_prefix, "")?;
        Ok(Arc::new(Self {
            kind,
            client,
            range,
            state: RwLock::new(State::default()),
            watcher_index: Mutex::default(),
            pending: PendingWrites::default(),
            progress: watch::Sender::new(Progress::default()),
            waiting: AtomicUsize::new(0),
            progress_wanted: Notify::new(),
            progress_asked: Mutex::default(),
            supports_progress,
            view: OnceLock::new(),
            is_closed: AtomicBool::new(false),
            skips_first_list: AtomicBool::new(false),
            demand: OnceLock::new(),
            watchers: AtomicUsize::new(0),
            counted: AtomicUsize::new(0),
        }))
    }

    /// Keeps `view` up to date from now on; before [`WatchCache::run`], and once.
    pub(crate) fn keep(&self, view: Arc<dyn View>) {
        let first = self.view.set(view).is_ok();
        debug_assert!(first, "one view a cache");
    }

    /// The kind in whose form the objects are kept.
    pub(crate) fn kind(&self) -> &Kind {
        &self.kind
    }

    /// The keys it covers.
    pub(crate) fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Whether it was filled at least once.
    pub(crate) fn is_ready(&self) -> bool {
        self.progress.borrow().generation > 0
    }

    /// The revision up to which it is complete.
    pub(crate) fn revision(&self) -> Revision {
        self.progress.borrow().revision
    }

    /// The object as the cache has it.
    pub(crate) fn get(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, StoreError> {
        self.state.read().get(namespace, name)
    }

    /// Like `get`, but includes this server's writes that the watch has not delivered yet.
    pub(crate) fn get_own(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, StoreError> {
        match self.pending.latest(&place(namespace, name)) {
            Some(written) if written.revision > self.revision() => Ok(Some(written)),
            _ => self.get(namespace, name),
        }
    }

    /// The best guess at the stored object, for a compare-and-swap. It may be ahead of the cache.
    pub(crate) fn latest(&self, namespace: &str, name: &str) -> Option<Arc<Entry>> {
        // An undecodable object may have been repaired in the store since.
        self.get_own(namespace, name).ok().flatten()
    }

    /// Encodes an object that the caller is about to write. It is in its storage version, and was
    /// read with `fold`.
    pub(crate) fn begin_folded_write(
        &self,
        namespace: &str,
        name: &str,
        object: &Value,
        fold: Fold,
    ) -> Arc<PendingWrite> {
        let place = place(namespace, name);
        if self.is_dormant() {
            return PendingWrite::new(Entry::unselectable(&place, object, fold));
        }
        self.pending.add(Entry::of_folded(&self.kind, &place, Revision(0), object, fold))
    }

    /// The selected objects as the cache has them; an error if one of them cannot be read.
    pub(crate) fn snapshot(&self, selection: &Selection) -> Result<Snapshot, StoreError> {
        self.state.read().snapshot(selection)
    }

    /// Number of objects.
    pub(crate) fn len(&self) -> usize {
        if self.is_dormant() {
            self.counted.load(Ordering::Relaxed)
        } else {
            self.state.read().len()
        }
    }

    /// Number of events in the window.
    pub(crate) fn window_len(&self) -> usize {
        self.state.read().window_len()
    }

    /// Empties the cache and terminates current and future watches, because the resource is no
    /// longer served.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.replace(State::listed(Vec::new(), self.revision()));
    }

    /// If so, a snapshot that was just taken may lack stored objects.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    fn supports_progress(&self) -> bool {
        self.supports_progress.load(Ordering::Relaxed)
    }

    /// Requests a progress notification from the store.
    pub(crate) fn request_progress(&self) {
        self.progress_wanted.notify_one();
    }

    /// Waits until the cache has everything that was written before this call; `false` if the
    /// store cannot be asked and the caller must read from it directly.
    pub(crate) async fn wait_consistent(&self) -> Result<bool, ApiError> {
        let current = self.client.current_revision(&self.range).await?;
        if self.is_ready() && self.revision() >= current {
            return Ok(true);
        }
        if !self.supports_progress() {
            return Ok(false);
        }
        self.wait_fresh(current).await?;
        Ok(true)
    }

    /// Like `wait_consistent`, with a fallback for stores without progress requests. The fallback
    /// may miss recent deletions.
    pub(crate) async fn wait_latest(&self) -> Result<(), ApiError> {
        self.want();
        if self.wait_consistent().await? {
            return Ok(());
        }
        let latest = self.client.latest_write(&self.range).await?;
        self.wait_fresh(latest).await
    }

    /// Waits until the cache is complete up to `at_least`.
    pub(crate) async fn wait_fresh(&self, at_least: Revision) -> Result<(), ApiError> {
        self.want();
        let reached = |p: &Progress| p.generation > 0 && p.revision >= at_least;
        let mut progress = self.progress.subscribe();
        if reached(&progress.borrow()) {
            return Ok(());
        }
        let _waiting = Waiting::new(self);
        match tokio::time::timeout(CACHE_FRESH_WAIT, progress.wait_for(reached)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ApiError::service_unavailable("the server is shutting down")),
            Err(_) if !self.is_ready() => {
                Err(ApiError::too_many_requests("storage is (re)initializing", 1))
            }
            Err(_) => Err(ApiError::resource_version_too_large(at_least.0, self.revision().0)),
        }
    }

    /// Waits until the view, if there is one, has a change that has just been written. The change is
    /// in the store either way, so this never fails.
    pub(crate) async fn settle(&self, written: Revision) {
        if self.view.get().is_none() || !self.is_ready() {
            return;
        }
        let mut progress = self.progress.subscribe();
        // The change itself is on its way: the store need not be asked for progress.
        let reached = progress.wait_for(|progress| progress.revision >= written);
        if tokio::time::timeout(CACHE_FRESH_WAIT, reached).await.is_err() {
            tracing::warn!(resource = self.kind.plural, "the cache is behind the store");
        }
    }

    /// Opens a watch. The caller has waited for the freshness it wants.
    pub(crate) fn watch(
        self: &Arc<Self>,
        start: Start,
        selection: Selection,
    ) -> Result<Watcher, StoreError> {
        Watcher::open(Arc::clone(self), start, selection)
    }
}

/// See [`Entry::place`].
fn place(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { [namespace, name].join("/") }
}

/// Counts one waiting reader for as long as it lives.
struct Waiting<'a>(&'a WatchCache);

impl<'a> Waiting<'a> {
    fn new(cache: &'a WatchCache) -> Self {
        cache.waiting.fetch_add(1, Ordering::Relaxed);
        cache.progress_wanted.notify_one();
        Self(cache)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
