//! The WAL's in-memory index: the disk location of each entry, and a bounded cache of recent
//! entries.
//!
//! An entry is readable as soon as it is appended. Until it is written, the cache has the only copy
//! and must not evict it.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kijabi_store_base::limits::LOG_CACHE_APPLIED_SHARE;
use kijabi_store_base::{holds, invariant};

use super::error::WalError;
use super::frame::{ENTRY_PREFIX_BYTES, frame_bytes};
use super::segment::{HardState, Segment};
use super::{LogEntry, LogId};

/// The location of an entry's frame on disk.
#[derive(Clone)]
pub(crate) struct EntryLocation {
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u32,
    /// Length of the entry's data, without header and prefix.
    pub(crate) data_bytes: u32,
}

struct Slot {
    term: u64,
    kind: u8,
    /// Distinguishes this entry from one that had the same index before a truncation.
    serial: u64,
    /// [`LogIndex::appended_bytes`] before this entry was appended.
    start: u64,
    location: Option<EntryLocation>,
    data: Option<Bytes>,
}

/// One result of [`LogIndex::read`]: a cache hit or a location to read.
pub(crate) enum Lookup {
    Cached(LogEntry),
    OnDisk(LogId, u8, EntryLocation),
}

/// The hard state, the index of live entries and the entry cache.
#[derive(Default)]
pub(crate) struct LogIndex {
    pub(crate) hard_state: HardState,
    /// The index of the first slot.
    first: u64,
    slots: VecDeque<Slot>,
    /// Slots from this position on are cached.
    cached_from: usize,
    cached_bytes: usize,
    cache_bytes_max: usize,
    last_serial: u64,
    /// Frame bytes appended since opening. Includes truncated entries, which stay on disk.
    appended_bytes: u64,
    /// The highest index in any segment, including truncated entries.
    pub(crate) max_index: u64,
    /// The latest serial at the previous call of [`LogIndex::forget_old`].
    stale_serial: u64,
    /// Holds the last purged entry while replay allows the log to start at any index.
    replaying_purged: Option<LogId>,
}

// === impl LogIndex ===

impl LogIndex {
    pub(crate) fn new(hard_state: HardState, cache_bytes_max: usize) -> Self {
        Self { hard_state, cache_bytes_max, ..Self::default() }
    }

    /// The last entry, or the purged one if there is none.
    pub(crate) fn last(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => {
                Some(LogId { term: slot.term, index: self.first + self.slots.len() as u64 - 1 })
            }
            None => self.hard_state.purged,
        }
    }

    /// Whether `id` is in the log or is the last purged entry.
    pub(crate) fn has(&self, id: LogId) -> bool {
        let slot = id.index.checked_sub(self.first).and_then(|at| self.slots.get(at as usize));
        slot.is_some_and(|slot| slot.term == id.term) || self.hard_state.purged == Some(id)
    }

    /// The first index, unless the log is empty.
    pub(crate) fn first(&self) -> Option<u64> {
        (!self.slots.is_empty()).then_some(self.first)
    }

    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let next = self.slots.get(index.saturating_add(1).saturating_sub(self.first) as usize);
        next.map_or(0, |slot| self.appended_bytes - slot.start)
    }

    pub(crate) fn last_beyond(&self, bytes: u64) -> Option<u64> {
        let beyond = self.slots.partition_point(|slot| self.appended_bytes - slot.start > bytes);
        Some(self.first + beyond.checked_sub(1)? as u64)
    }

    fn next_index(&self) -> Option<u64> {
        self.last().map(|id| id.index + 1)
    }

    /// Checks that `entries` continue the log with consecutive indexes.
    pub(crate) fn check_order(&self, entries: &[LogEntry]) -> Result<(), WalError> {
        let mut next = self.next_index();
        for entry in entries {
            match next {
                Some(next) if next != entry.id.index => {
                    let what = format!("entry {} does not follow {}", entry.id.index, next - 1);
                    return Err(WalError::Order(what));
                }
                _ => next = Some(entry.id.index + 1),
            }
        }
        Ok(())
    }

    /// Appends an entry and returns its serial. Without a location, it is pinned in the cache.
    pub(crate) fn push(
        &mut self,
        entry: &LogEntry,
        location: Option<EntryLocation>,
    ) -> Result<u64, WalError> {
        self.check_order(std::slice::from_ref(entry))?;
        if self.slots.is_empty() {
            self.first = entry.id.index;
        }
        self.last_serial += 1;
        self.cached_bytes += entry.data.len();
        self.slots.push_back(Slot {
            term: entry.id.term,
            kind: entry.kind,
            serial: self.last_serial,
            start: self.appended_bytes,
            location,
            data: Some(entry.data.clone()),
        });
        self.appended_bytes += frame_bytes(ENTRY_PREFIX_BYTES + entry.data.len()) as u64;
        self.max_index = self.max_index.max(entry.id.index);
        self.evict();
        Ok(self.last_serial)
    }

    /// Checks what reads, searches by term and the cache's bound rely on.
    pub(crate) fn check(&self) {
        let (first, purged) = (self.first(), self.hard_state.purged);
        holds!(first.zip(purged).is_none_or(|it| it.0 == it.1.index + 1), "{first:?}, {purged:?}");
        if !invariant::audits() {
            return;
        }
        holds!(self.slots.iter().is_sorted_by_key(|slot| slot.term), "a term falls");
        let mut bytes = 0;
        for (at, Slot { data, location, .. }) in self.slots.iter().enumerate() {
            holds!(data.is_some() == (at >= self.cached_from), "slot {at}");
            holds!(data.is_some() || location.is_some(), "slot {at}");
            bytes += data.as_ref().map_or(0, Bytes::len);
        }
        holds!(bytes == self.cached_bytes, "{} of {bytes} bytes are counted", self.cached_bytes);
    }

    /// Records where the entry was written, which makes it evictable.
    pub(crate) fn set_location(&mut self, index: u64, serial: u64, location: EntryLocation) {
        let Some(at) = index.checked_sub(self.first) else { return };
        if let Some(slot) = self.slots.get_mut(at as usize)
            && slot.serial == serial
        {
            slot.location = Some(location);
        }
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        while !self.slots.is_empty() && self.first + self.slots.len() as u64 > from {
            let slot = self.slots.pop_back().expect("it is not empty");
            self.cached_bytes -= slot.data.map_or(0, |data| data.len());
        }
        self.cached_from = self.cached_from.min(self.slots.len());
    }

    /// Removes the entries up to `upto`, inclusive. It may be beyond the last one.
    pub(crate) fn purge(&mut self, upto: LogId) {
        if self.hard_state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        self.hard_state.purged = Some(upto);
        while !self.slots.is_empty() && self.first <= upto.index {
            let slot = self.slots.pop_front().expect("it is not empty");
            self.cached_bytes -= slot.data.map_or(0, |data| data.len());
            self.first += 1;
            self.cached_from = self.cached_from.saturating_sub(1);
        }
    }

    /// Evicts the oldest entries until the cache is within its limit.
    pub(crate) fn evict(&mut self) {
        self.evict_down_to(self.cache_bytes_max, u64::MAX);
    }

    /// Applies a lower cache limit to entries before `index`, which are rarely read again.
    pub(crate) fn evict_before(&mut self, index: u64) {
        self.evict_down_to(self.cache_bytes_max / LOG_CACHE_APPLIED_SHARE, index);
    }

    fn evict_down_to(&mut self, bytes: usize, before: u64) {
        while self.cached_bytes > bytes && self.first + (self.cached_from as u64) < before {
            match self.slots.get_mut(self.cached_from) {
                Some(slot) if slot.location.is_some() => {
                    self.cached_bytes -= slot.data.take().map_or(0, |data| data.len());
                    self.cached_from += 1;
                }
                _ => return,
            }
        }
    }

    /// Evicts the entries that were already cached at the previous call, and returns their data to
    /// be dropped outside the lock. Followers that need them are served from disk.
    pub(crate) fn forget_old(&mut self) -> Vec<Bytes> {
        let mut forgotten = Vec::new();
        while let Some(slot) = self.slots.get_mut(self.cached_from)
            && slot.serial <= self.stale_serial
            && slot.location.is_some()
        {
            forgotten.extend(slot.data.take());
            self.cached_from += 1;
        }
        self.cached_bytes -= forgotten.iter().map(Bytes::len).sum::<usize>();
        self.stale_serial = self.last_serial;
        forgotten
    }

    /// The entries with `from <= index < to`, at most `bytes_max` of data but at least one.
    pub(crate) fn read(&self, from: u64, to: u64, bytes_max: usize) -> Vec<Lookup> {
        let end = self.first + self.slots.len() as u64;
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in from.max(self.first)..to.min(end) {
            let slot = &self.slots[(index - self.first) as usize];
            let id = LogId { term: slot.term, index };
            let (size, item) = match (&slot.data, &slot.location) {
                (Some(data), _) => {
                    let entry = LogEntry { id, kind: slot.kind, data: data.clone() };
                    (data.len(), Lookup::Cached(entry))
                }
                (None, Some(location)) => {
                    (location.data_bytes as usize, Lookup::OnDisk(id, slot.kind, location.clone()))
                }
                (None, None) => unreachable!("data without a place is never evicted"),
            };
            bytes += size;
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(item);
        }
        found
    }
}

/// For replay only.
impl LogIndex {
    /// Lets the next entry have any index, because replay starts in the middle of the log.
    pub(crate) fn allow_any_start(&mut self) {
        self.replaying_purged = self.hard_state.purged.take().or(self.replaying_purged);
    }

    /// Checks that there is no gap after the last purged entry and that no committed entry is
    /// missing.
    pub(crate) fn finish_replay(&mut self, dir: &std::path::Path) -> Result<(), WalError> {
        if let Some(purged) = self.replaying_purged.take()
            && self.hard_state.purged.is_none_or(|later| later.index < purged.index)
        {
            self.hard_state.purged = None;
            self.purge(purged);
        }
        let expected = self.hard_state.purged.map_or(0, |purged| purged.index + 1);
        match self.first() {
            Some(first) if first > expected => {
                let what = format!("entries {expected} to {} are missing", first - 1);
                return Err(WalError::corrupt(dir, 0, what));
            }
            _ => {}
        }
        let last = self.last();
        match self.hard_state.committed {
            // A commit is only recorded once the entry is durable.
            Some(id) if last.is_none_or(|last| last.index < id.index) => {
                let what = format!("entry {} was committed, but is missing", id.index);
                Err(WalError::corrupt(dir, 0, what))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::segment;
    use super::super::tests::{DIR, entry, id};
    use super::*;
    use crate::vfs::sim::SimVfs;

    #[test]
    fn a_late_write_of_a_truncated_entry_does_not_place_its_successor() {
        let created =
            segment::create(&SimVfs::default(), DIR.as_ref(), 1, &HardState::default(), 4096);
        let segment = Arc::new(created.unwrap().0);
        let mut index = LogIndex::new(HardState::default(), 0);
        let truncated = index.push(&entry(1, 0, "old"), None).unwrap();
        index.truncate(0);
        index.push(&entry(2, 0, "new"), None).unwrap();
        index.set_location(0, truncated, EntryLocation { segment, offset: 0, data_bytes: 3 });
        index.evict();
        assert!(matches!(&index.read(0, 1, 3)[..], [Lookup::Cached(it)] if it.data == "new"));
        index.purge(id(2, 0));
        assert_eq!(index.cached_bytes, 0);
    }
}
