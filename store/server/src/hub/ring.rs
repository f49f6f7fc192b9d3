//! The events of the most recent revisions, for watchers that are nearly up to date.

use std::collections::VecDeque;
use std::sync::Arc;

use kijabi_base::check;
use kijabi_base::limits::{EVENT_RING_BYTES_MAX, EVENT_RING_REVISIONS_MAX};
use kijabi_machine::RevisionEvents;

use super::encoded::Encoded;

/// The recent revisions.
#[derive(Debug, Default)]
pub(super) struct Ring {
    /// The last revision that was published.
    pub(super) published: i64,
    pub(super) revisions: VecDeque<Arc<Encoded>>,
    pub(super) bytes: usize,
    /// Bytes that came since delivered events were last dropped.
    pub(super) fresh_bytes: usize,
    /// The last revision when [`Ring::forget_old`] was called before.
    pub(super) old: i64,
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
        self.revisions.push_back(Arc::new(Encoded::new(Arc::clone(revision))));
    }

    /// Keeps the ring within its bounds; a single revision may exceed them while it is the last.
    pub(super) fn trim(&mut self) {
        self.drop_while(|ring, _| {
            ring.revisions.len() > EVENT_RING_REVISIONS_MAX || ring.bytes > EVENT_RING_BYTES_MAX
        });
    }

    /// Drops the oldest revision while `goes` says so of it. The last one stays.
    pub(super) fn drop_while(&mut self, goes: impl Fn(&Self, i64) -> bool) {
        while self.revisions.len() > 1 && goes(self, self.revisions[0].revision) {
            let Some(oldest) = self.revisions.pop_front() else { break };
            self.bytes -= bytes(&oldest);
        }
    }

    pub(super) fn forget_old(&mut self) -> Vec<Arc<Encoded>> {
        let count = self.revisions.partition_point(|revision| revision.revision <= self.old);
        let forgotten: Vec<_> = self.revisions.drain(..count).collect();
        self.bytes -= forgotten.iter().map(|revision| bytes(revision)).sum::<usize>();
        self.old = self.published;
        if self.revisions.is_empty() {
            self.revisions.shrink_to(0);
        }
        forgotten
    }

    /// At most `max` revisions from `from` on; `None` if the ring begins later.
    pub(super) fn recent(&self, from: i64, max: usize) -> Option<Vec<Arc<Encoded>>> {
        if from > self.published {
            return Some(Vec::new());
        }
        let first = self.revisions.front()?.revision;
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let until = skip.saturating_add(max).min(self.revisions.len());
        Some(self.revisions.range(skip.min(until)..until).cloned().collect())
    }
}

/// Bytes that a revision's events hold, about: as they are, and encoded.
pub(super) fn bytes(revision: &RevisionEvents) -> usize {
    const EVENT_OVERHEAD_BYTES: usize = 256;
    let of = |kv: &Option<kijabi_proto::mvccpb::KeyValue>| {
        kv.as_ref().map_or(0, |kv| 2 * (kv.key.len() + kv.value.len()))
    };
    revision
        .events
        .iter()
        .map(|event| EVENT_OVERHEAD_BYTES + of(&event.kv) + of(&event.prev_kv))
        .sum()
}
