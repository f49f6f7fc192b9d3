//! Fills a cache only while it is in use. This is for Events, which are half of all writes and
//! seldom watched. While the cache is dormant, reads go to the store.

use std::sync::atomic::Ordering;

use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::state::State;
use super::{Progress, WatchCache};
use crate::base::limits::{CACHE_COUNT_PERIOD, CACHE_UNUSED_MAX};

/// Tracks the use of an on-demand cache.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// When it was last read or watched, or `None` while it is dormant.
    used: Mutex<Option<Instant>>,
    wanted: Notify,
}

impl WatchCache {
    /// Keeps the cache dormant until it is watched. Call before [`WatchCache::run`].
    pub(crate) fn fill_on_demand(&self) {
        self.demand.get_or_init(Demand::default);
    }

    /// Whether it is filled on demand, and is not filled now.
    pub(crate) fn is_dormant(&self) -> bool {
        self.demand.get().is_some() && !self.is_ready()
    }

    /// Whether a read may use the cache. If so, it stays filled for longer than a request takes.
    pub(crate) fn serves_reads(&self) -> bool {
        let Some(demand) = self.demand.get() else { return true };
        let mut used = demand.used.lock();
        let is_ready = self.is_ready();
        if is_ready {
            *used = Some(clock::now());
        }
        is_ready
    }

    /// Wakes a dormant cache.
    pub(super) fn want(&self) {
        if let Some(demand) = self.demand.get() {
            *demand.used.lock() = Some(clock::now());
            demand.wanted.notify_one();
        }
    }

    /// Returns once the cache is wanted. Meanwhile its objects are counted for the metrics.
    pub(super) async fn wait_for_demand(&self) {
        let Some(demand) = self.demand.get() else { return };
        while demand.used.lock().is_none() {
            if let Ok(page) = self.client.page(&self.range, self.range.start(), 1, None).await {
                self.counted.store(page.count as usize, Ordering::Relaxed);
            }
            let _ = tokio::time::timeout(CACHE_COUNT_PERIOD, demand.wanted.notified()).await;
        }
    }

    /// Empties the cache if it has been unused for too long. Returns whether it did.
    pub(super) fn retire(&self, now: Instant) -> bool {
        let Some(demand) = self.demand.get() else { return false };
        let mut used = demand.used.lock();
        if self.watchers.load(Ordering::Relaxed) > 0 {
            *used = Some(now);
        }
        if used.is_some_and(|used| now - used < CACHE_UNUSED_MAX) {
            return false;
        }
        *used = None;
        self.counted.store(self.len(), Ordering::Relaxed);
        self.progress.send_replace(Progress::default());
        self.state.write().replace(State::default());
        true
    }
}
