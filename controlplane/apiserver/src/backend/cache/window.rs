//! The bounded window of a resource's recent events, oldest first.
//!
//! The newest events are shared by watchers. Older ones keep their superseded versions compressed,
//! but count against the limits at full size.

use std::collections::VecDeque;
use std::sync::Arc;

use kijabi_common::clock::Instant;

use super::frames::FrameCache;
use super::packed::{Packer, Version};
use super::{Event, Selection};
use crate::backend::storage::Revision;
use crate::base::limits::{
    CACHE_UNPACKED_BYTES_MAX, CACHE_WINDOW_AGE_MAX, CACHE_WINDOW_BYTES_MAX, CACHE_WINDOW_EVENTS_MAX,
};

#[derive(Debug, Default)]
pub(super) struct Window {
    old: VecDeque<PackedEvent>,
    recent: VecDeque<Arc<Event>>,
    old_bytes: usize,
    recent_bytes: usize,
    frame_cache: FrameCache,
    packer: Packer,
}

#[derive(Debug)]
struct PackedEvent {
    revision: Revision,
    now: Option<Version>,
    before: Option<Version>,
    at: Instant,
    bytes: usize,
}

impl PackedEvent {
    fn event_for(&self, selection: &Selection) -> Option<Arc<Event>> {
        let mut states = self.now.iter().chain(&self.before);
        states.any(|state| selection.matches(state.outline())).then(|| {
            let [now, before] = [&self.now, &self.before].map(|it| it.as_ref().map(Version::entry));
            Arc::new(Event::new(self.revision, now, before))
        })
    }
}

impl Window {
    pub(super) fn len(&self) -> usize {
        self.old.len() + self.recent.len()
    }

    pub(super) fn push(&mut self, event: Event) {
        let event = Arc::new(event);
        self.recent_bytes += event.bytes();
        self.frame_cache.push(&event);
        self.recent.push_back(event);
    }

    fn pop_recent(&mut self) -> Option<Arc<Event>> {
        let event = self.recent.pop_front()?;
        self.recent_bytes -= event.bytes();
        self.frame_cache.forget(&event);
        Some(event)
    }

    /// Compresses the oldest uncompressed events.
    pub(super) fn pack(&mut self) {
        while self.recent_bytes > CACHE_UNPACKED_BYTES_MAX
            && let Some(event) = self.pop_recent()
        {
            let before = event.before.as_ref().map(|it| self.packer.pack(it, event.now.as_ref()));
            if let Some(before) = &before {
                self.share(before);
            }
            let (revision, at, bytes) = (event.revision, event.at, event.bytes());
            let now = event.now.clone().map(Version::Whole);
            self.old_bytes += bytes;
            self.old.push_back(PackedEvent { revision, now, before, at, bytes });
        }
    }

    /// Makes the event that produced this version use the compressed copy too.
    fn share(&mut self, packed: &Version) {
        let state = packed.outline();
        let first = self.old.partition_point(|old| old.revision < state.revision);
        let together = self.old.range_mut(first..).take_while(|old| old.revision == state.revision);
        let mut results = together.filter_map(|old| old.now.as_mut());
        if let Some(result) = results.find(|result| result.outline().place == state.place) {
            *result = packed.clone();
        }
    }

    /// Evicts events over the size or age limit. Returns the last evicted revision.
    pub(super) fn shrink(&mut self, now: Instant) -> Option<Revision> {
        self.frame_cache.expire(now);
        let mut dropped = None;
        while let Some(at) =
            self.old.front().map(|old| old.at).or_else(|| self.recent.front().map(|it| it.at))
        {
            let too_many = self.len() > CACHE_WINDOW_EVENTS_MAX
                || (self.old_bytes + self.recent_bytes > CACHE_WINDOW_BYTES_MAX && self.len() > 1);
            if !too_many && now.duration_since(at) <= CACHE_WINDOW_AGE_MAX {
                return dropped;
            }
            dropped = match self.old.pop_front() {
                Some(old) => {
                    self.old_bytes -= old.bytes;
                    Some(old.revision)
                }
                None => self.pop_recent().map(|event| event.revision),
            };
        }
        *self = Self::default();
        dropped
    }

    fn old_after(&self, cursor: Revision) -> impl Iterator<Item = &PackedEvent> {
        self.old.range(self.old.partition_point(|old| old.revision <= cursor)..)
    }

    /// The uncompressed events after `cursor`. These include all since the last call of `pack`.
    pub(super) fn recent_after(&self, cursor: Revision) -> impl Iterator<Item = &Arc<Event>> {
        self.recent.range(self.recent.partition_point(|event| event.revision <= cursor)..)
    }

    /// The key and previous version of each change after `cursor`.
    pub(super) fn undone(&self, cursor: Revision) -> impl Iterator<Item = (&str, Option<Version>)> {
        let old = self.old_after(cursor).filter_map(|old| {
            let place = &old.now.as_ref().or(old.before.as_ref())?.outline().place;
            Some((&**place, old.before.clone()))
        });
        old.chain(self.recent_after(cursor).filter_map(|event| {
            let place = &event.now.as_ref().or(event.before.as_ref())?.place;
            Some((&**place, event.before.clone().map(Version::Whole)))
        }))
    }

    /// Scans about `limit` events after `cursor`, never splitting a revision. Returns those that
    /// `selection` may match, and the last revision scanned if more follow.
    pub(super) fn since(
        &self,
        cursor: Revision,
        limit: usize,
        selection: &Selection,
    ) -> (Vec<Arc<Event>>, Option<Revision>) {
        let (mut events, mut passed, mut last) = (Vec::new(), 0, cursor);
        let mut goes_on = |revision: Revision| {
            let goes_on = passed < limit.max(1) || revision == last;
            if goes_on {
                (passed, last) = (passed + 1, revision);
            }
            goes_on
        };
        for old in self.old_after(cursor) {
            if !goes_on(old.revision) {
                return (events, Some(last));
            }
            events.extend(old.event_for(selection));
        }
        for event in self.recent_after(cursor) {
            if !goes_on(event.revision) {
                return (events, Some(last));
            }
            events.push(event.clone());
        }
        (events, None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kijabi_model::selector::LabelSelector;

    use super::super::{Entry, EventKind};
    use super::*;

    /// What a watcher sees, in batches of five.
    fn seen(window: &Window, selection: &Selection) -> Vec<(EventKind, Arc<Entry>)> {
        let (mut all, mut cursor) = (Vec::new(), Some(Revision(0)));
        while let Some(from) = cursor {
            let events;
            (events, cursor) = window.since(from, 5, selection);
            all.extend(events.iter().filter_map(|event| event.seen_by(selection)));
        }
        all
    }

    #[test]
    fn a_packed_window_yields_the_same_events_and_frees_replaced_states() {
        let kind = kijabi_kinds::catalogue::lookup("", "v1", "configmaps").unwrap();
        let (mut whole, mut packed) = (Window::default(), Window::default());
        let (mut objects, mut made) = (BTreeMap::new(), Vec::new());
        for step in 0..400_i64 {
            let (place, revision) = (format!("n/{}", step % 7), Revision(step / 2 + 1));
            let object = serde_json::json!({
                "metadata": {"labels": {"l": (step % 3).to_string()}},
                "data": {"a": step.to_string().repeat(7_000)},
            });
            let now =
                (step % 11 > 0).then(|| Arc::new(Entry::new(kind, &place, revision, &object)));
            made.extend(now.iter().map(Arc::downgrade));
            let before = objects.insert(place, now.clone()).flatten();
            if now.is_some() || before.is_some() {
                whole.push(Event::new(revision, now.clone(), before.clone()));
                packed.push(Event::new(revision, now, before));
                packed.pack();
            }
        }
        for labels in ["", "l=1"] {
            let labels = LabelSelector::parse(labels).unwrap();
            let selection = Selection { labels, ..Selection::default() };
            assert!(seen(&packed, &selection) == seen(&whole, &selection));
        }
        let undone = |window: &Window| {
            let states = window.undone(Revision(9));
            states.map(|(place, was)| (place.to_owned(), was.map(|it| it.entry()))).collect()
        };
        let (of_packed, of_whole): (Vec<_>, Vec<_>) = (undone(&packed), undone(&whole));
        assert!(of_packed == of_whole && of_whole.len() > 300);
        drop((whole, of_packed, of_whole));
        let kept = made.iter().filter(|entry| entry.strong_count() > 0).count();
        assert!(kept < made.len() / 3, "{kept} of {} are whole", made.len());
    }
}
