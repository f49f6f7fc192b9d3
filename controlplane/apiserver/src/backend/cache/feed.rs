//! Lists and watches the store to keep a cache current.
//!
//! A broken watch resumes from its last revision. The cache relists if that revision is compacted
//! or a member was corrupt, which terminates its watchers because they may have missed events.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::kind::Kind;

use super::state::{Delta, State};
use super::{Entry, Progress, WatchCache, watcher_index};
use crate::backend::storage::{
    self, Feed, FeedItem, KeyEvent, Pages, Record, Revision, StoreError,
};
use crate::base::limits::{
    CACHE_FILL_PROGRESS_PERIOD, CACHE_FILL_PROGRESS_PERIOD_MAX, CACHE_IDLE_PROGRESS_PERIOD,
    CACHE_PAST_REVISIONS_MAX, CACHE_PAST_REVISIONS_OF_NODES_MAX, CACHE_PROGRESS_PERIOD,
    FEED_RETRY_MAX,
};
use crate::base::offload;

const RETRY: Backoff = Backoff { min: Duration::from_millis(50), max: FEED_RETRY_MAX };
const FILL_PROGRESS: Backoff =
    Backoff { min: CACHE_FILL_PROGRESS_PERIOD, max: CACHE_FILL_PROGRESS_PERIOD_MAX };

fn bytes(item: &FeedItem) -> usize {
    item.changes.iter().filter_map(|it| it.now.as_ref()).map(|it| it.value.len()).sum()
}

impl WatchCache {
    /// Fills the cache and follows the store until `shutdown`.
    pub(crate) async fn run(self: Arc<Self>, shutdown: Shutdown) {
        let mut level = self.client.known_level.subscribe();
        let has_new_defaults = Kind::WITH_NEW_DEFAULTS.contains(&self.kind.storage_prefix);
        while !shutdown.is_triggered() {
            tokio::select! {
                () = shutdown.wait() => {}
                () = self.list_and_watch() => {}
                // The cache is filled again, with that level's defaults.
                _ = level.changed(), if has_new_defaults => {}
            }
        }
    }

    /// Fills the cache of a store to which nothing was ever written, without asking it.
    pub(crate) fn begin_empty(&self) {
        self.replace(State::listed(Vec::new(), storage::FIRST));
        self.skips_first_list.store(true, Ordering::Relaxed);
    }

    async fn list_and_watch(&self) {
        let mut retries = RETRY.retries();
        let mut filled = self.skips_first_list.swap(false, Ordering::Relaxed);
        // An outage is logged once, not for each try.
        let mut failed_at = None;
        let mut corruptions = self.client.corruptions();
        loop {
            self.wait_for_demand().await;
            let before = self.revision();
            let outcome = if filled {
                self.follow().await
            } else {
                offload::scope(Box::pin(self.fill())).await
            };
            match outcome {
                Ok(()) => {
                    filled = !filled;
                    retries.reset();
                    continue;
                }
                Err(StoreError::Compacted) => filled = false,
                Err(error) if failed_at == Some(self.revision()) => {
                    tracing::debug!(resource = self.kind.plural, %error, "watching the store still fails");
                }
                Err(error) => {
                    failed_at = Some(self.revision());
                    tracing::warn!(resource = self.kind.plural, %error, "watching the store failed");
                }
            }
            if self.revision() > before {
                retries.reset();
            }
            tokio::time::sleep(retries.failed()).await;
            // Events that a member sent before it detected its corruption may be wrong.
            let known = std::mem::replace(&mut corruptions, self.client.corruptions());
            filled &= known == corruptions;
        }
    }

    /// Reads everything and replaces the cache in one step.
    async fn fill(&self) -> Result<(), StoreError> {
        let state = match self.list_and_replay().await {
            // Another process may have compacted the store.
            Err(StoreError::Compacted) => self.list(None).await?,
            state => state?,
        };
        self.replace(state);
        Ok(())
    }

    /// Lists at an earlier revision and replays the changes since, so that clients of a failed
    /// server can resume watches from before this one started.
    // Differs from Kubernetes: there a newly started server ends such watches, and all clients
    // relist.
    async fn list_and_replay(&self) -> Result<State, StoreError> {
        if !self.supports_progress() {
            return self.list(None).await;
        }
        let (history, now) = storage::history(&self.client).await?;
        let revisions = match (self.kind.group, self.kind.plural) {
            ("", "pods" | "nodes" | "services" | "namespaces")
            | ("discovery.k8s.io", "endpointslices")
            | ("networking.k8s.io", "networkpolicies") => CACHE_PAST_REVISIONS_OF_NODES_MAX,
            _ => CACHE_PAST_REVISIONS_MAX,
        };
        let past = history.max(Revision(now.0 - revisions)).min(now);
        let replayed = async { self.catch_up(self.list(Some(past)).await?, now).await };
        match replayed.await {
            // Earlier states may be encrypted with a key that the KMS has retired since.
            Err(StoreError::Unavailable(_)) if self.client.encryption().is_some() => {
                self.list(None).await
            }
            state => state,
        }
    }

    /// The objects at one revision: the present one if none is given.
    async fn list(&self, at: Option<Revision>) -> Result<State, StoreError> {
        let mut deltas = Vec::new();
        let mut revision = Revision::default();
        let mut pages = Pages::new(&self.client, &self.range).at(at);
        while let Some(page) = pages.next().await? {
            revision = page.revision;
            offload::before_read(page.records.iter().map(|it| it.value.len()).sum()).await;
            deltas.extend(page.records.iter().filter_map(|record| {
                let place = self.range.rest_of(&record.key)?.into();
                Some(Delta { revision: record.revision, place, now: self.read(record).map(Some) })
            }));
        }
        Ok(State::listed(deltas, revision))
    }

    /// Applies the changes up to `now`.
    async fn catch_up(&self, mut state: State, now: Revision) -> Result<State, StoreError> {
        if state.revision() >= now {
            return Ok(state);
        }
        let mut feed = Feed::open(&self.client, &self.range, state.revision()).await?;
        let (mut ask_at, mut pause) = (clock::now(), CACHE_FILL_PROGRESS_PERIOD);
        let (from, mut replayed) = (state.revision(), 0);
        while state.revision() < now {
            // Once the window overflows, replay only as many revisions as fitted into it.
            let fitted = (state.revision().0 - from.0).max(CACHE_PAST_REVISIONS_MAX);
            if state.floor() > from && now.0 - state.revision().0 > 2 * fitted + state.len() as i64
            {
                drop((feed, state));
                let later = self.list(Some(Revision(now.0 - fitted))).await?;
                return Box::pin(self.catch_up(later, now)).await;
            }
            tokio::select! {
                item = feed.next() => {
                    let item = item?;
                    replayed += bytes(&item);
                    offload::before_read(replayed).await;
                    state.apply(self.deltas(&item), item.revision);
                }
                // Hundreds of caches fill at once. At a fixed rate, their requests would pile up at a
                // slow store until it closed the connection that all requests share.
                () = tokio::time::sleep_until(ask_at) => {
                    feed.request_progress();
                    ask_at = clock::now() + pause;
                    pause = FILL_PROGRESS.after(pause);
                }
            }
        }
        Ok(state)
    }

    pub(super) fn replace(&self, fresh: State) {
        if let Some(view) = self.view.get() {
            let there = fresh.readable().map(|(place, entry)| (place, entry.object()));
            view.replace(&there.collect::<Vec<_>>());
        }
        let mut to_wake = Vec::new();
        {
            let mut state = self.state.write();
            state.replace(fresh);
            // The new generation makes them terminate.
            self.watcher_index.lock().restart(&mut to_wake);
            let (generation, revision) = (state.generation(), state.revision());
            self.progress.send_replace(Progress { generation, revision });
        }
        watcher_index::wake(&to_wake);
    }

    /// Applies changes until the watch fails or the cache becomes dormant.
    async fn follow(&self) -> Result<(), StoreError> {
        let feed = Feed::open(&self.client, &self.range, self.revision()).await?;
        let mut feed = feed.without_copies();
        let mut unyielded = 0;
        while !self.retire(clock::now()) {
            // A backlog of small responses is always ready.
            if unyielded > offload::READ_BYTES_MAX {
                unyielded = 0;
                tokio::task::yield_now().await;
            }
            tokio::select! {
                item = feed.next() => {
                    let item = item?;
                    let bytes = bytes(&item);
                    unyielded += bytes;
                    offload::run(bytes, pin!(async { self.take(item) })).await;
                }
                // Support for progress requests may be detected during this wait, so a guard on
                // this branch could leave a quiet cache without progress for ever.
                () = self.progress_is_due() => {
                    if self.supports_progress() {
                        feed.request_progress();
                    }
                }
            }
        }
        Ok(())
    }

    /// Resolves when a reader starts to wait, and periodically: more often while one is waiting.
    async fn progress_is_due(&self) {
        if self.waiting.load(Ordering::Relaxed) == 0 {
            tokio::select! {
                () = tokio::time::sleep(CACHE_IDLE_PROGRESS_PERIOD) => {}
                () = self.progress_wanted.notified() => {}
            }
        } else {
            tokio::select! {
                () = tokio::time::sleep(CACHE_PROGRESS_PERIOD) => {}
                () = self.progress_wanted.notified() => {}
            }
        }
    }

    fn deltas(&self, item: &FeedItem) -> Vec<Delta> {
        item.changes.iter().filter_map(|change| self.delta(change)).collect()
    }

    fn take(&self, item: FeedItem) {
        let deltas = self.deltas(&item);
        if let Some(view) = self.view.get() {
            for one in &deltas {
                let object =
                    one.now.as_ref().ok().and_then(|now| now.as_deref().map(Entry::object));
                view.change(&one.place, object.as_ref());
            }
        }
        let mut to_wake = Vec::new();
        {
            let mut state = self.state.write();
            let before = state.revision();
            // A progress notification may be stale. The revision never decreases.
            state.apply(deltas, item.revision);
            self.watcher_index.lock().notify(&state, before, &mut to_wake);
            let revision = state.revision();
            self.progress.send_if_modified(|progress| {
                let grew = progress.revision < revision;
                progress.revision = revision;
                grew
            });
        }
        self.pending.prune(item.revision);
        // After unlocking, because woken watchers take the lock first.
        watcher_index::wake(&to_wake);
    }

    fn delta(&self, change: &KeyEvent) -> Option<Delta> {
        let place = self.range.rest_of(&change.key)?.into();
        let now = change.now.as_ref().map(|record| self.read(record)).transpose();
        Some(Delta { revision: change.revision, place, now })
    }

    fn read(&self, record: &Record) -> Result<Arc<Entry>, StoreError> {
        let place = self.range.rest_of(&record.key).unwrap_or_default();
        if let Some(write) = self.pending.find(place, &record.value) {
            return Ok(write.commit(record.revision));
        }
        // A get or list that includes the object fails with the same error.
        Entry::read(&self.kind, place, record)
            .map(Arc::new)
            .inspect_err(|error| tracing::error!(%error, "cannot decode a stored object"))
    }
}
