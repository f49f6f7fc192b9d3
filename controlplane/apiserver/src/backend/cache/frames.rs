//! Caches the serialized frames of recent events, so that watchers with the same encoding share
//! them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kijabi_common::clock::Instant;
use kijabi_kinds::kind::KindRef;
use parking_lot::Mutex;

use super::{Event, EventKind};
use crate::base::limits::{CACHE_FRAMED_AGE_MAX, CACHE_FRAMED_BYTES_MAX, CACHE_FRAMED_EVENTS_MAX};

/// An encoding of watch events.
#[derive(Clone, Debug)]
pub(crate) struct Form {
    /// The kind that objects are converted to.
    pub(crate) kind: KindRef,
    /// Media type and transformation. Together with the kind, this determines the bytes.
    pub(crate) words: Arc<str>,
}

/// The frames of one event, `None` once no more are kept.
#[derive(Debug)]
pub(super) struct Frames(Mutex<Option<Vec<Frame>>>);

#[derive(Debug)]
struct Frame {
    /// The event type, which depends on the watcher's selectors.
    event: EventKind,
    form: Form,
    bytes: Bytes,
}

/// The recent events whose frames are cached. Watchers that lag further are too few to share any.
#[derive(Debug, Default)]
pub(super) struct FrameCache {
    events: VecDeque<Arc<Event>>,
    /// The size of their objects, which approximates that of the frames.
    bytes: usize,
}

impl Form {
    fn is(&self, other: &Self) -> bool {
        self.kind.is(&other.kind) && self.words == other.words
    }
}

impl Default for Frames {
    fn default() -> Self {
        Self(Mutex::new(Some(Vec::new())))
    }
}

impl Frames {
    /// The cached frame in this encoding, serialized by `write` on a miss.
    pub(super) fn get(
        &self,
        event: EventKind,
        form: &Form,
        write: impl FnOnce() -> Bytes,
    ) -> Bytes {
        // Held while serializing, so that concurrent watchers do not repeat the work.
        let mut frames = self.0.lock();
        let Some(frames) = frames.as_mut() else { return write() };
        if let Some(frame) = frames.iter().find(|one| one.event == event && one.form.is(form)) {
            return frame.bytes.clone();
        }
        let bytes = write();
        frames.push(Frame { event, form: form.clone(), bytes: bytes.clone() });
        bytes
    }

    /// Forgets the frames and keeps no more.
    pub(super) fn close(&self) {
        *self.0.lock() = None;
    }
}

impl FrameCache {
    /// Adds an event and evicts the oldest ones over the limits.
    pub(super) fn push(&mut self, event: &Arc<Event>) {
        self.bytes += event.object_bytes();
        self.events.push_back(Arc::clone(event));
        while self.events.len() > CACHE_FRAMED_EVENTS_MAX
            || (self.bytes > CACHE_FRAMED_BYTES_MAX && self.events.len() > 1)
        {
            self.pop();
        }
    }

    /// Evicts an event that has left the window.
    pub(super) fn forget(&mut self, event: &Arc<Event>) {
        if self.events.front().is_some_and(|oldest| Arc::ptr_eq(oldest, event)) {
            self.pop();
        }
    }

    /// Drops frames that are too old for any current watcher to need.
    pub(super) fn expire(&mut self, now: Instant) {
        while self.events.front().is_some_and(|oldest| now - oldest.at > CACHE_FRAMED_AGE_MAX) {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(event) = self.events.pop_front() {
            self.bytes -= event.object_bytes();
            event.frames.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use kijabi_kinds::catalogue;

    use super::*;
    use crate::backend::storage::Revision;

    #[test]
    fn frames_are_kept_for_a_time() {
        let (mut frame_cache, event) =
            (FrameCache::default(), Arc::new(Event::new(Revision(1), None, None)));
        frame_cache.push(&event);
        for (age, is_kept) in [(CACHE_FRAMED_AGE_MAX, true), (CACHE_FRAMED_AGE_MAX * 2, false)] {
            frame_cache.expire(event.at + age);
            assert_eq!(event.frames.0.lock().is_some(), is_kept);
        }
    }

    #[test]
    fn a_frame_is_written_once_for_each_form() {
        let form = |plural: &str, words: &str| Form {
            kind: catalogue::lookup("", "v1", plural).unwrap().into(),
            words: words.into(),
        };
        let frames = Frames::default();
        let text = |event, form: &Form, written: &'static str| {
            frames.get(event, form, || Bytes::from_static(written.as_bytes()))
        };
        let json = form("pods", "json");
        assert_eq!(text(EventKind::Added, &json, "a"), "a");
        assert_eq!(text(EventKind::Added, &form("pods", "json"), "b"), "a");
        assert_eq!(text(EventKind::Deleted, &json, "c"), "c");
        assert_eq!(text(EventKind::Added, &form("pods", "table"), "d"), "d");
        assert_eq!(text(EventKind::Added, &form("nodes", "json"), "e"), "e");
        frames.close();
        assert_eq!(text(EventKind::Added, &json, "f"), "f");
        assert_eq!(text(EventKind::Added, &json, "g"), "g");
    }
}
