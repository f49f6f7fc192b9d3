//! Counts watch streams and watchers. Each stream's contribution is subtracted on drop, however the
//! stream ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::sync::{AtomicI64, AtomicU64};

/// The totals over all streams.
#[derive(Debug, Default)]
pub(crate) struct WatchStats {
    streams: AtomicI64,
    watchers: AtomicI64,
    unsynced: AtomicI64,
    prev_kv: AtomicI64,
    events: AtomicU64,
    pub(crate) send_loop: crate::telemetry::metrics::send_loop::SendLoop,
}

/// One stream's contribution.
#[derive(Debug)]
pub(crate) struct StreamStats {
    totals: Arc<WatchStats>,
    watchers: i64,
    unsynced: i64,
    prev_kv: i64,
}

// === impl WatchStats ===

impl WatchStats {
    /// Open streams.
    pub(crate) fn streams(&self) -> i64 {
        self.streams.load(Ordering::Relaxed)
    }

    /// Watchers on all streams.
    pub(crate) fn watchers(&self) -> i64 {
        self.watchers.load(Ordering::Relaxed)
    }

    /// Watchers that are catching up.
    pub(crate) fn unsynced(&self) -> i64 {
        self.unsynced.load(Ordering::Relaxed)
    }

    /// Events delivered since startup, counted for each watcher.
    pub(crate) fn events(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }

    /// Whether any watcher asked for `prev_kv`.
    pub(crate) fn needs_prev_kv(&self) -> bool {
        self.prev_kv.load(Ordering::Relaxed) > 0
    }
}

// === impl StreamStats ===

impl StreamStats {
    /// Counts a new stream.
    pub(crate) fn new(totals: &Arc<WatchStats>) -> Self {
        totals.streams.fetch_add(1, Ordering::Relaxed);
        Self { totals: Arc::clone(totals), watchers: 0, unsynced: 0, prev_kv: 0 }
    }

    /// Sets the stream's current numbers of watchers.
    pub(crate) fn set(&mut self, watchers: usize, unsynced: usize) {
        let (watchers, unsynced) = (watchers as i64, unsynced as i64);
        self.totals.watchers.fetch_add(watchers - self.watchers, Ordering::Relaxed);
        self.totals.unsynced.fetch_add(unsynced - self.unsynced, Ordering::Relaxed);
        (self.watchers, self.unsynced) = (watchers, unsynced);
    }

    /// Counts delivered events.
    pub(crate) fn delivered(&self, events: usize) {
        if events > 0 {
            self.totals.events.fetch_add(events as u64, Ordering::Relaxed);
        }
    }

    /// Adjusts the number of watchers with `prev_kv`.
    pub(crate) fn add_prev_kv(&mut self, change: i64) {
        self.prev_kv += change;
        self.totals.prev_kv.fetch_add(change, Ordering::Relaxed);
    }
}

impl Drop for StreamStats {
    fn drop(&mut self) {
        self.set(0, 0);
        self.add_prev_kv(-self.prev_kv);
        self.totals.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_stream_is_subtracted() {
        let totals = Arc::new(WatchStats::default());
        let mut one = StreamStats::new(&totals);
        let mut other = StreamStats::new(&totals);
        one.set(3, 1);
        other.set(2, 0);
        one.set(4, 0);
        one.add_prev_kv(1);
        assert_eq!((totals.streams(), totals.watchers(), totals.unsynced()), (2, 6, 0));
        assert!(totals.needs_prev_kv());
        one.delivered(3);
        other.delivered(1);
        drop(one);
        assert_eq!(totals.events(), 4);
        assert_eq!((totals.streams(), totals.watchers(), totals.unsynced()), (1, 2, 0));
        assert!(!totals.needs_prev_kv());
    }
}
