//! The form events have in responses, made once for all watches unless they are large.
//!
//! Owns: encoding. Must not know: who watches. A newcomer's trap: a previous value is the last field
//! of an event, so an event for a watch that wants it is the one for all others and a piece more.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use kijabi_machine::RevisionEvents;
use kijabi_proto::mvccpb::Event;
use prost::Message as _;
use prost::encoding::encode_varint;

/// An event whose values have more bytes is encoded for each watch: that is mostly copying them,
/// which has to be done anyway, and they are not held twice.
const SHARED_VALUE_BYTES_MAX: usize = 512;

/// The events of one revision, encoded when the first watch wants one of them.
#[derive(Debug)]
pub(crate) struct Encoded {
    events: Arc<RevisionEvents>,
    wire: OnceLock<Wire>,
}

/// The events of a revision behind each other; the large ones take no room here.
#[derive(Debug)]
struct Wire {
    bytes: Vec<u8>,
    /// Where each event ends, without and with its previous value.
    ends: Box<[(usize, usize)]>,
}

/// An event for a watch. It shares what it says with all other watches.
#[derive(Clone, Debug)]
pub(super) struct Part {
    revision: Arc<Encoded>,
    number: usize,
    with_previous: bool,
}

// === impl Encoded ===

impl Encoded {
    pub(crate) fn new(events: Arc<RevisionEvents>) -> Self {
        Self { events, wire: OnceLock::new() }
    }

    /// One of the events, by its number.
    pub(super) fn part(self: &Arc<Self>, number: usize, with_previous: bool) -> Part {
        Part { revision: Arc::clone(self), number, with_previous }
    }

    /// The bytes of an event that is not large.
    fn bytes(&self, number: usize, with_previous: bool) -> &[u8] {
        let wire = self.wire.get_or_init(|| Wire::of(&self.events.events));
        let start = number.checked_sub(1).map_or(0, |before| wire.ends[before].1);
        let (end, previous_end) = wire.ends[number];
        &wire.bytes[start..if with_previous { previous_end } else { end }]
    }
}

impl Deref for Encoded {
    type Target = RevisionEvents;

    fn deref(&self) -> &RevisionEvents {
        &self.events
    }
}

impl Wire {
    fn of(events: &[Event]) -> Self {
        let shared = events.iter().filter(|event| !is_large(event));
        let mut bytes = Vec::with_capacity(shared.map(Event::encoded_len).sum());
        let ends = events.iter().map(|event| {
            if is_large(event) {
                return (bytes.len(), bytes.len());
            }
            let Event { r#type, kv, prev_kv } = event;
            let plain = Event { r#type: *r#type, kv: kv.clone(), prev_kv: None };
            plain.encode_raw(&mut bytes);
            let end = bytes.len();
            let previous = Event { r#type: 0, kv: None, prev_kv: prev_kv.clone() };
            previous.encode_raw(&mut bytes);
            (end, bytes.len())
        });
        let ends = ends.collect();
        Self { bytes, ends }
    }
}

fn is_large(event: &Event) -> bool {
    let values = event.kv.iter().chain(&event.prev_kv).map(|kv| kv.value.len());
    values.sum::<usize>() > SHARED_VALUE_BYTES_MAX
}

// === impl Part ===

impl Part {
    /// Bytes of the event when it is encoded.
    pub(super) fn encoded_len(&self) -> usize {
        match self.large() {
            Some(event) => event.encoded_len(),
            None => self.revision.bytes(self.number, self.with_previous).len(),
        }
    }

    /// Adds the event, encoded, behind its length.
    pub(super) fn put(&self, wire: &mut Vec<u8>) {
        if let Some(event) = self.large() {
            encode_varint(event.encoded_len() as u64, wire);
            return event.encode_raw(wire);
        }
        let bytes = self.revision.bytes(self.number, self.with_previous);
        encode_varint(bytes.len() as u64, wire);
        wire.extend_from_slice(bytes);
    }

    /// The event as this watch gets it, if it is a large one.
    fn large(&self) -> Option<Cow<'_, Event>> {
        let event = Some(&self.revision.events.events[self.number]).filter(|it| is_large(it))?;
        if self.with_previous || event.prev_kv.is_none() {
            return Some(Cow::Borrowed(event));
        }
        Some(Cow::Owned(Event { r#type: event.r#type, kv: event.kv.clone(), prev_kv: None }))
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::mvccpb::KeyValue;
    use kijabi_proto::mvccpb::event::EventType;

    use super::*;

    #[test]
    fn parts_are_the_events_with_and_without_their_previous_values() {
        let kv = |key: &str, version| KeyValue {
            key: key.to_owned().into(),
            value: "v".into(),
            version,
            ..Default::default()
        };
        let put = Event { r#type: 0, kv: Some(kv("a", 2)), prev_kv: Some(kv("a", 1)) };
        let new = Event { prev_kv: None, ..put.clone() };
        let delete = Event { r#type: EventType::Delete.into(), ..put.clone() };
        let value = vec![7; SHARED_VALUE_BYTES_MAX].into();
        let large = Event { kv: Some(KeyValue { value, ..kv("a", 2) }), ..put.clone() };
        let events = vec![put, large, new, delete];
        let encoded = Arc::new(Encoded::new(Arc::new(RevisionEvents {
            revision: 2,
            events: events.clone(),
            previous_left_out: false,
        })));
        for (number, event) in events.iter().enumerate() {
            let read = |with_previous| {
                let (part, mut wire) = (encoded.part(number, with_previous), Vec::new());
                part.put(&mut wire);
                let read = Event::decode_length_delimited(&wire[..]).unwrap();
                assert_eq!(part.encoded_len(), read.encoded_len());
                read
            };
            assert_eq!(read(true), *event);
            assert_eq!(read(false), Event { prev_kv: None, ..event.clone() });
        }
    }
}
