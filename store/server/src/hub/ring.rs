//! The events of the most recent revisions, for watchers that are nearly up to date.

use std::collections::VecDeque;
use std::sync::Arc;

use kijabi_machine::RevisionEvents;
use kijabi_store_base::limits::{EVENT_RING_BYTES_MAX, EVENT_RING_REVISIONS_MAX};
use kijabi_store_base::{check, holds, invariant};

use super::encoded::EncodedRevision;

/// A ring buffer of recent revisions.
#[derive(Debug, Default)]
pub(super) struct Ring {
    /// The last revision that was published.
    pub(super) published: i64,
    pub(super) revisions: VecDeque<Arc<EncodedRevision>>,
    pub(super) bytes: usize,
    /// Bytes pushed since delivered events were last evicted.
    pub(super) fresh_bytes: usize,
    /// The last revision at the previous [`Ring::evict_old`].
    pub(super) eviction_mark: i64,
}

impl Ring {
    pub(super) fn push(&mut self, revision: &Arc<RevisionEvents>) {
        check!(
            Watch1,
            revision.revision == self.published + 1,
            "published {} after {}",
            revision.revision,
            self.published
        );
        self.published = revision.revision;
        let bytes = bytes(revision);
        (self.bytes, self.fresh_bytes) = (self.bytes + bytes, self.fresh_bytes + bytes);
        self.revisions.push_back(Arc::new(EncodedRevision::new(Arc::clone(revision))));
    }

    /// Keeps the ring within its bounds; a single revision may exceed them while it is the last.
    pub(super) fn trim(&mut self) {
        self.evict_while(|ring, _| {
            ring.revisions.len() > EVENT_RING_REVISIONS_MAX || ring.bytes > EVENT_RING_BYTES_MAX
        });
        if invariant::audits() {
            let held: usize = self.revisions.iter().map(|it| bytes(it)).sum();
            holds!(held == self.bytes, "{} of {held} bytes are counted", self.bytes);
        }
    }

    /// Evicts the oldest revision while `should_evict` holds. The newest always stays.
    pub(super) fn evict_while(&mut self, should_evict: impl Fn(&Self, i64) -> bool) {
        while self.revisions.len() > 1 && should_evict(self, self.revisions[0].revision) {
            let Some(oldest) = self.revisions.pop_front() else { break };
            self.bytes -= bytes(&oldest);
        }
    }

    pub(super) fn evict_old(&mut self) -> Vec<Arc<EncodedRevision>> {
        let count =
            self.revisions.partition_point(|revision| revision.revision <= self.eviction_mark);
        let evicted: Vec<_> = self.revisions.drain(..count).collect();
        self.bytes -= evicted.iter().map(|revision| bytes(revision)).sum::<usize>();
        self.eviction_mark = self.published;
        if self.revisions.is_empty() {
            self.revisions.shrink_to(0);
        }
        evicted
    }

    /// At most `max` revisions from `from` on; `None` if the ring begins later.
    pub(super) fn recent(&self, from: i64, max: usize) -> Option<Vec<Arc<EncodedRevision>>> {
        if from > self.published {
            return Some(Vec::new());
        }
        let first = self.revisions.front()?.revision;
        let (count, published) = (self.revisions.len() as i64, self.published);
        holds!(published - first + 1 == count, "{count} revisions from {first} to {published}");
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let until = skip.saturating_add(max).min(self.revisions.len());
        Some(self.revisions.range(skip.min(until)..until).cloned().collect())
    }
}

/// Approximate memory of a revision's events, decoded plus encoded.
pub(super) fn bytes(revision: &RevisionEvents) -> usize {
    const EVENT_OVERHEAD_BYTES: usize = 256;
    let kv_bytes = |kv: &Option<kijabi_proto::mvccpb::KeyValue>| {
        kv.as_ref().map_or(0, |kv| 2 * (kv.key.len() + kv.value.len()))
    };
    revision
        .events
        .iter()
        .map(|event| EVENT_OVERHEAD_BYTES + kv_bytes(&event.kv) + kv_bytes(&event.prev_kv))
        .sum()
}
