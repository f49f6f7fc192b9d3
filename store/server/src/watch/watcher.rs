//! One watcher of a stream: its range, filters and position.
//!
//! `next_revision` is the only position. No event below it is delivered, whether it comes from the
//! ring or from history.

use std::sync::Arc;

use kijabi_machine::{KeyRange, RevisionEvents};
use kijabi_proto::etcdserverpb::WatchCreateRequest;
use kijabi_proto::etcdserverpb::watch_create_request::FilterType;
use kijabi_proto::mvccpb::{Event, event::EventType};
use kijabi_store_base::check;

use crate::hub::encoded::{EncodedRevision, EventRef};

/// A watcher.
#[derive(Debug)]
pub(super) struct Watcher {
    key: Box<[u8]>,
    range_end: Box<[u8]>,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    /// Whether large responses may be fragmented.
    pub(super) fragment: bool,
    /// Whether it gets periodic progress notifications.
    pub(super) progress_notify: bool,
    /// Whether nothing was sent since the last tick.
    pub(super) quiet: bool,
    /// The first revision not delivered yet.
    ///
    /// Invariant (WATCH-1): it only grows.
    pub(super) next_revision: i64,
    /// The requested start revision, which may be in the future; 0 for none.
    start_revision: i64,
    /// Whether it is catching up from history.
    pub(super) unsynced: bool,
    /// While unsynced: the first revision for which the hub is certain to notify the stream.
    pub(super) live_from: i64,
    /// Whether the running catch-up read includes it.
    pub(super) in_catch_up: bool,
    /// The revisions of its last event and of its last progress notification.
    last_sent: i64,
    pub(super) progress: i64,
}

impl Watcher {
    /// An empty key in the request means the smallest key.
    pub(super) fn new(request: &WatchCreateRequest) -> Self {
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        let filters = |filter: FilterType| request.filters.contains(&filter.into());
        Self {
            key: key.into(),
            range_end: request.range_end[..].into(),
            no_put: filters(FilterType::Noput),
            no_delete: filters(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            quiet: true,
            next_revision: request.start_revision,
            start_revision: request.start_revision,
            unsynced: false,
            live_from: 0,
            in_catch_up: false,
            last_sent: 0,
            progress: 0,
        }
    }

    /// The keys it watches.
    pub(super) fn range(&self) -> KeyRange<'_> {
        KeyRange::of(&self.key, &self.range_end)
    }

    /// The key and range end in their wire form.
    pub(super) fn raw_range(&self) -> (&[u8], &[u8]) {
        (&self.key, &self.range_end)
    }

    /// Whether progress at `revision` may be reported: all events up to it were delivered
    /// (WATCH-3), and it is not before the start revision (etcd#20221).
    pub(super) fn is_synced_at(&self, revision: i64) -> bool {
        !self.unsynced && self.start_revision <= revision
    }

    /// Whether it needs previous values that were omitted from `revision`.
    pub(super) fn lacks_prev_kv(&self, revision: &RevisionEvents) -> bool {
        self.prev_kv
            && revision.previous_left_out
            && revision.revision >= self.next_revision
            && revision.events.iter().any(|event| {
                event.prev_kv.is_none()
                    && event.kv.as_ref().is_some_and(|kv| self.range().contains(&kv.key))
            })
    }

    /// Whether it asked for `prev_kv`.
    pub(super) fn needs_prev_kv(&self) -> bool {
        self.prev_kv
    }

    /// Appends the events of one revision that match this watcher.
    pub(super) fn collect_events(
        &mut self,
        revision: &Arc<EncodedRevision>,
        events: &mut Vec<EventRef>,
    ) {
        if revision.revision < self.next_revision {
            return;
        }
        let before = events.len();
        for (index, event) in revision.events.iter().enumerate() {
            let Some(kv) = &event.kv else { continue };
            if self.range().contains(&kv.key) && !self.filters_out(event) {
                events.push(revision.event_ref(index, self.prev_kv));
            }
        }
        if events.len() > before {
            let (current, last_sent, progress) = (revision.revision, self.last_sent, self.progress);
            check!(Watch1, current >= last_sent, "revision {current} after revision {last_sent}");
            check!(Watch2, current != last_sent, "revision {current} in a second response");
            check!(Watch3, current > progress, "revision {current} after progress at {progress}");
            self.last_sent = current;
        }
    }

    fn filters_out(&self, event: &Event) -> bool {
        match event.r#type() {
            EventType::Put => self.no_put,
            EventType::Delete => self.no_delete,
        }
    }
}
