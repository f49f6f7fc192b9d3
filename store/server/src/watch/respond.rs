//! Builds and fragments watch responses.
//!
//! An event response's header revision promises that all events up to it have been delivered to
//! that watcher. So a partial batch has the last revision that it contains.

use kijabi_machine::state::StateError;
use kijabi_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message as _;
use prost::encoding::encoded_len_varint;

use crate::base::framing::{PREFIX_BYTES, prefix};
use crate::hub::chunk::Chunk;
use crate::hub::encoded::EventRef;

/// The watch id of responses for the whole stream.
pub(super) const NO_WATCH: i64 = -1;
/// The tag of `WatchResponse.events`.
const EVENTS_TAG: u8 = 11 << 3 | 2;

/// A watch was created.
pub(super) fn created(header: ResponseHeader, watch_id: i64) -> WatchResponse {
    WatchResponse { header: Some(header), watch_id, created: true, ..Default::default() }
}

/// A watch could not be created.
pub(super) fn rejected(header: ResponseHeader, reason: &str) -> WatchResponse {
    WatchResponse { canceled: true, cancel_reason: reason.to_owned(), ..created(header, NO_WATCH) }
}

/// A watch was cancelled on request.
pub(super) fn canceled(header: ResponseHeader, watch_id: i64) -> WatchResponse {
    WatchResponse { header: Some(header), watch_id, canceled: true, ..Default::default() }
}

/// A watch was cancelled because its next revision is compacted.
pub(super) fn compacted(header: ResponseHeader, watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse { compact_revision: revision, ..canceled(header, watch_id) }
}

/// A progress notification: there are no more events up to the header's revision.
pub(super) fn progress(header: ResponseHeader, watch_id: i64) -> WatchResponse {
    WatchResponse { header: Some(header), watch_id, ..Default::default() }
}

/// A response that is not encoded yet, and shares its events with other watchers.
#[derive(Debug)]
pub(super) struct PendingResponse {
    head: WatchResponse,
    events: Vec<EventRef>,
    /// Its encoded size.
    bytes: usize,
    /// The number of events encoded so far.
    sent: usize,
}

impl PendingResponse {
    /// A response with no events.
    pub(super) fn new(head: WatchResponse) -> Self {
        Self { bytes: head.encoded_len(), head, events: Vec::new(), sent: 0 }
    }

    fn with_events(head: WatchResponse, events: Vec<EventRef>, fields: usize) -> Self {
        Self { bytes: head.encoded_len() + fields, head, events, sent: 0 }
    }

    /// Bytes on the wire, gRPC's prefix included.
    pub(super) fn wire_bytes(&self) -> usize {
        PREFIX_BYTES + self.bytes
    }

    /// Continues encoding until `chunk` has `bytes_max` bytes. Returns whether the message is
    /// complete.
    pub(super) fn encode(
        &mut self,
        chunk: &mut Chunk,
        bytes_max: usize,
    ) -> Result<bool, StateError> {
        if self.sent == 0 {
            let too_large = |_| StateError("the events of a revision exceed 4 GiB".into());
            chunk.buffer.extend_from_slice(&prefix(u32::try_from(self.bytes).map_err(too_large)?));
            self.head.encode_raw(&mut chunk.buffer);
        }
        for event in &self.events[self.sent..] {
            chunk.buffer.push(EVENTS_TAG);
            event.encode(chunk)?;
            self.sent += 1;
            if chunk.wire_bytes() >= bytes_max {
                break;
            }
        }
        Ok(self.sent == self.events.len())
    }
}

/// Sends a watcher's events, in fragments below `bytes_max` as far as single events allow.
pub(super) fn events(
    header: ResponseHeader,
    watch_id: i64,
    events: Vec<EventRef>,
    bytes_max: usize,
    mut send: impl FnMut(PendingResponse),
) {
    let mut head = progress(header, watch_id);
    let fields: usize = events.iter().map(field_bytes).sum();
    if events.len() < 2 || head.encoded_len() + fields < bytes_max {
        return send(PendingResponse::with_events(head, events, fields));
    }
    head.fragment = true;
    let overhead = head.encoded_len();
    let (mut fragment, mut bytes) = (Vec::new(), 0);
    for event in events {
        let more = field_bytes(&event);
        if !fragment.is_empty() && overhead + bytes + more >= bytes_max {
            let full = std::mem::take(&mut fragment);
            send(PendingResponse::with_events(head.clone(), full, bytes));
            bytes = 0;
        }
        bytes += more;
        fragment.push(event);
    }
    head.fragment = false;
    send(PendingResponse::with_events(head, fragment, bytes));
}

/// Bytes of an event as a field: its tag, its length and itself.
fn field_bytes(event: &EventRef) -> usize {
    let length = event.encoded_len();
    1 + encoded_len_varint(length as u64) + length
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kijabi_machine::RevisionEvents;
    use kijabi_proto::mvccpb::{Event, KeyValue};

    use super::*;
    use crate::hub::encoded::EncodedRevision;

    fn sent(values: &[usize], bytes_max: usize) -> Vec<WatchResponse> {
        let event = |bytes: &usize| Event {
            kv: Some(KeyValue { value: vec![0; *bytes].into(), ..Default::default() }),
            ..Default::default()
        };
        let events: Vec<Event> = values.iter().map(event).collect();
        let count = events.len();
        let revision = RevisionEvents { revision: 7, events, previous_left_out: false };
        let encoded = Arc::new(EncodedRevision::new(Arc::new(revision)));
        let parts: Vec<_> = (0..count).map(|number| encoded.event_ref(number, true)).collect();
        let header = ResponseHeader { revision: 7, ..Default::default() };
        let mut sent = Vec::new();
        super::events(header, 1, parts, bytes_max, |mut message| {
            let mut chunk = Chunk::default();
            while !message.encode(&mut chunk, 0).unwrap() {}
            let frame = chunk.into_vec();
            assert_eq!(frame.len(), message.wire_bytes());
            assert_eq!(frame[1..5], u32::try_from(frame.len() - 5).unwrap().to_be_bytes());
            sent.push(WatchResponse::decode(&frame[5..]).unwrap());
        });
        let all = sent.iter().flat_map(|response| &response.events).cloned();
        assert_eq!(all.collect::<Vec<_>>(), encoded.events);
        assert!(sent.iter().all(|response| response.header == Some(header)));
        sent
    }

    #[test]
    fn only_a_large_response_is_split_and_only_between_events() {
        let sizes = |values: &[usize]| -> Vec<usize> {
            let fragments = sent(values, 1000);
            let flags: Vec<bool> = fragments.iter().map(|f| f.fragment).collect();
            let (last, others) = flags.split_last().unwrap();
            assert!(!last && others.iter().all(|mark| *mark), "{flags:?}");
            fragments.iter().map(|f| f.events.len()).collect()
        };
        assert_eq!(sizes(&[100, 100]), [2]);
        assert_eq!(sizes(&[5000]), [1]);
        assert_eq!(sizes(&[400, 400, 400, 5000, 1]), [2, 1, 1, 1]);
        assert_eq!(sent(&[400, 400, 400, 5000, 1], usize::MAX).len(), 1);
    }
}
