//! Checks that a watch's events have no gap, and cuts them into batches of bounded size.

use std::collections::VecDeque;

use kijabi_proto::etcdserverpb::WatchResponse;
use kijabi_proto::mvccpb::Event;
use kijabi_store_base::limits::BATCH_BYTES_MAX;
use prost::Message as _;

use crate::error::Discontinuity;

/// Consecutive events of about [`BATCH_BYTES_MAX`] at most.
pub struct Batch {
    /// Never empty.
    pub events: Vec<Event>,
    /// Whether the last event ends its revision. If not, all are of one revision.
    pub is_whole: bool,
}

/// What a copy knows of the first event of its last revision. A store that repeats that event has
/// the copy's history, and one that was restored and has overtaken the copy does not.
pub enum FirstEvent {
    /// The copy no longer has it.
    Unknown,
    /// The revision has no events, like the first one or one that a restore has raised.
    Absent,
    /// This recognises it.
    Known(Box<dyn Fn(&Event) -> bool + Send + Sync>),
}

/// The revision that an event belongs to.
pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The events after a copy's last revision that have been received and not yet taken.
pub(super) struct Events {
    queue: VecDeque<Event>,
    bytes: usize,
    /// Events up to this revision are known already.
    known: i64,
    /// What the first event of `known` must be, until the watch has got there.
    pub(super) first: FirstEvent,
    /// The revision of the last event received, and whether more of it may follow.
    last: i64,
    is_open: bool,
}

impl Events {
    pub(super) fn after(known: i64, first: FirstEvent) -> Self {
        Self { queue: VecDeque::new(), bytes: 0, known, first, last: known, is_open: false }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES_MAX
    }

    /// Whether the last revision is incomplete, so that no other watch can continue it.
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Whether a member at `revision` has more to send.
    pub(super) fn lacks(&self, revision: i64) -> bool {
        self.is_open || revision > self.last
    }

    /// Returns the revision at which a new watch has to begin, and ignores its repetition. It is the
    /// last one, not the next: etcd before 3.6 drops the deletions of the compacted revision, so a
    /// watch that began there would miss them (etcd#18089).
    pub(super) fn resume(&mut self) -> i64 {
        assert!(!self.is_open, "a watch resumes inside revision {}", self.last);
        self.known = self.last;
        self.last
    }

    pub(super) fn receive(&mut self, response: WatchResponse) -> Result<(), Discontinuity> {
        if response.events.is_empty() {
            return Ok(());
        }
        for event in response.events {
            let next = revision_of(&event);
            if next >= self.known {
                self.check_first(&event)?;
            }
            if next <= self.known {
                continue;
            }
            if next != self.last.saturating_add(1) && !(next == self.last && self.is_open) {
                return Err(Discontinuity::Gap { after: self.last, next });
            }
            self.last = next;
            self.is_open = true;
            self.bytes += event.encoded_len();
            self.queue.push_back(event);
        }
        self.is_open &= response.fragment;
        Ok(())
    }

    fn check_first(&mut self, event: &Event) -> Result<(), Discontinuity> {
        let is_repeated = revision_of(event) == self.known;
        let agrees = match std::mem::replace(&mut self.first, FirstEvent::Unknown) {
            FirstEvent::Unknown => true,
            FirstEvent::Absent => !is_repeated,
            FirstEvent::Known(is_same) => is_repeated && is_same(event),
        };
        agrees.then_some(()).ok_or(Discontinuity::Event(self.known))
    }

    /// The whole revisions that fit into a batch, or else a full batch of the first revision.
    pub(super) fn take(&mut self) -> Option<Batch> {
        // Only the next event tells whether the last one of a fragment ends its revision.
        let settled = self.queue.len().saturating_sub(self.is_open.into());
        let mut count = 0;
        let mut bytes = 0;
        let mut whole = 0;
        while count < settled && bytes < BATCH_BYTES_MAX {
            let event = &self.queue[count];
            bytes += event.encoded_len();
            count += 1;
            if self.queue.get(count).map(revision_of) != Some(revision_of(event)) {
                whole = count;
            }
        }
        if whole == 0 && bytes < BATCH_BYTES_MAX {
            return None;
        }
        let events: Vec<Event> =
            self.queue.drain(..if whole > 0 { whole } else { count }).collect();
        self.bytes -= events.iter().map(Event::encoded_len).sum::<usize>();
        if self.queue.is_empty() {
            self.queue.shrink_to(0);
        }
        Some(Batch { events, is_whole: whole > 0 })
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::mvccpb::KeyValue;

    use super::*;

    fn response(revisions: &[i64], fragment: bool) -> WatchResponse {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
            ..Event::default()
        };
        WatchResponse {
            events: revisions.iter().map(event).collect(),
            fragment,
            ..Default::default()
        }
    }

    fn taken(events: &mut Events) -> Vec<i64> {
        events.take().iter().flat_map(|batch| &batch.events).map(revision_of).collect()
    }

    #[test]
    fn only_new_and_whole_revisions_are_taken() {
        let mut events = Events::after(5, FirstEvent::Unknown);
        events.receive(response(&[3, 4], false)).unwrap();
        events.receive(response(&[5, 5, 6, 7], true)).unwrap();
        assert_eq!(taken(&mut events), [6]);
        events.receive(response(&[], false)).unwrap();
        assert_eq!(taken(&mut events), [], "a notice of progress does not end a revision");
        events.receive(response(&[7], false)).unwrap();
        assert_eq!(taken(&mut events), [7, 7]);
        assert_eq!(events.resume(), 7);
        events.receive(response(&[7, 7, 8], false)).unwrap();
        assert_eq!(taken(&mut events), [8]);
    }

    #[test]
    fn another_history_is_noticed() {
        use Discontinuity::{Event, Gap};
        let known = |is_same| FirstEvent::Known(Box::new(move |_| is_same));
        for (first, revisions, expected) in [
            (known(true), [5, 6], Ok(())),
            (known(false), [5, 6], Err(Event(5))),
            (known(true), [6, 7], Err(Event(5))),
            (FirstEvent::Absent, [6, 7], Ok(())),
            (FirstEvent::Absent, [5, 6], Err(Event(5))),
            (FirstEvent::Unknown, [7, 8], Err(Gap { after: 5, next: 7 })),
            (FirstEvent::Unknown, [6, 8], Err(Gap { after: 6, next: 8 })),
        ] {
            let received = Events::after(5, first).receive(response(&revisions, false));
            assert_eq!(received, expected, "{revisions:?}");
        }
    }
}
