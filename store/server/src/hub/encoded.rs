//! The form events have in responses, made once for all watches if they are small and many want them.
//!
//! Owns: encoding. Must not know: who watches. A newcomer's trap: a previous value is the last field
//! of an event, so an event for a watch that wants it is the one for all others and a piece more.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use kijabi_machine::state::{StateError, is_large as is_large_record};
use kijabi_machine::{RevisionEvents, Row};
use kijabi_proto::mvccpb::Event;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int32, message};

use crate::view::Snapshot;

/// An event whose values have more bytes is encoded for each watch: that is mostly copying them,
/// which has to be done anyway, and they are not held twice.
const SHARED_VALUE_BYTES_MAX: usize = 512;
/// So are the first events that watches take of a revision: for a few, a shared form costs more.
const UNSHARED_PARTS: usize = 3;
/// The fields of an event.
const TYPE_TAG: u32 = 1;
const KV_TAG: u32 = 2;
const PREVIOUS_TAG: u32 = 3;

/// The events of one revision, encoded when enough watches want them.
#[derive(Debug)]
pub(crate) struct Encoded {
    events: Arc<RevisionEvents>,
    /// How many parts were made, up to [`UNSHARED_PARTS`].
    parts: AtomicUsize,
    wire: OnceLock<Wire>,
    unread: Option<Box<Unread>>,
}

/// Previous values that are too large to hold together. Each is read when it is sent.
#[derive(Debug)]
pub(crate) struct Unread {
    pub(crate) state: Arc<Snapshot>,
    /// The row and the bytes of its record, by the event's number.
    pub(crate) rows: BTreeMap<usize, (Row, u64)>,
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
pub(crate) struct Part {
    revision: Arc<Encoded>,
    /// Its length when it is encoded.
    bytes: usize,
    number: u32,
    with_previous: bool,
    is_shared: bool,
}

// === impl Encoded ===

impl Encoded {
    pub(crate) fn new(events: Arc<RevisionEvents>) -> Self {
        Self { events, parts: AtomicUsize::new(0), wire: OnceLock::new(), unread: None }
    }

    /// Events without previous values, and where those are.
    pub(crate) fn with_unread(events: RevisionEvents, unread: Option<Unread>) -> Self {
        Self { unread: unread.map(Box::new), ..Self::new(Arc::new(events)) }
    }

    pub(super) fn has_unread(&self) -> bool {
        self.unread.is_some()
    }

    fn unread(&self, number: usize, with_previous: bool) -> Option<(&Unread, Row, u64)> {
        let unread = self.unread.as_deref().filter(|_| with_previous)?;
        unread.rows.get(&number).map(|&(row, bytes)| (unread, row, bytes))
    }

    /// One of the events, by its number.
    pub(crate) fn part(self: &Arc<Self>, number: usize, with_previous: bool) -> Part {
        let (event, parts) = (&self.events.events[number], self.parts.load(Ordering::Relaxed));
        // A count that is lost between threads only puts the sharing off.
        if parts < UNSHARED_PARTS {
            self.parts.store(parts + 1, Ordering::Relaxed);
        }
        let is_shared = parts >= UNSHARED_PARTS && !is_large(event);
        let mut bytes = if is_shared {
            self.bytes(number, with_previous).len()
        } else {
            event.encoded_len() - if with_previous { 0 } else { previous_bytes(event) }
        };
        if let Some((.., record)) = self.unread(number, with_previous) {
            bytes += 1 + encoded_len_varint(record) + record as usize;
        }
        let number = u32::try_from(number).expect("a row numbers the events with 32 bits");
        Part { revision: Arc::clone(self), bytes, number, with_previous, is_shared }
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
            event.encode_raw(&mut bytes);
            (bytes.len() - previous_bytes(event), bytes.len())
        });
        let ends = ends.collect();
        Self { bytes, ends }
    }
}

fn is_large(event: &Event) -> bool {
    let values = event.kv.iter().chain(&event.prev_kv).map(|kv| kv.value.len());
    values.sum::<usize>() > SHARED_VALUE_BYTES_MAX
}

/// What the previous value takes at the end of an encoded event.
fn previous_bytes(event: &Event) -> usize {
    event.prev_kv.as_ref().map_or(0, |kv| message::encoded_len(PREVIOUS_TAG, kv))
}

// === impl Part ===

impl Part {
    /// Bytes of the event when it is encoded.
    pub(crate) fn encoded_len(&self) -> usize {
        self.bytes
    }

    /// Adds the event, encoded, behind its length.
    pub(crate) fn put(&self, wire: &mut Vec<u8>) -> Result<(), StateError> {
        encode_varint(self.bytes as u64, wire);
        self.put_event(wire);
        if let Some((unread, row, bytes)) =
            self.revision.unread(self.number as usize, self.with_previous)
        {
            let gone = || StateError("a previous value is missing".into());
            let record = unread.state.view().get_record(&row.key(), is_large_record(bytes))?;
            let record = record.filter(|record| record.len() as u64 == bytes).ok_or_else(gone)?;
            encode_key(PREVIOUS_TAG, WireType::LengthDelimited, wire);
            encode_varint(bytes, wire);
            wire.extend_from_slice(&record);
        }
        Ok(())
    }

    fn put_event(&self, wire: &mut Vec<u8>) {
        let number = self.number as usize;
        if self.is_shared {
            return wire.extend_from_slice(self.revision.bytes(number, self.with_previous));
        }
        let Event { r#type, kv, prev_kv } = &self.revision.events.events[number];
        if *r#type != 0 {
            int32::encode(TYPE_TAG, r#type, wire);
        }
        if let Some(kv) = kv {
            message::encode(KV_TAG, kv, wire);
        }
        if let Some(kv) = prev_kv.as_ref().filter(|_| self.with_previous) {
            message::encode(PREVIOUS_TAG, kv, wire);
        }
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
        let revision = Arc::new(RevisionEvents { revision: 2, events, previous_left_out: false });
        for (number, event) in revision.events.iter().enumerate() {
            for (with_previous, prev_kv) in [(true, event.prev_kv.clone()), (false, None)] {
                let expected = Event { prev_kv, ..event.clone() };
                let encoded = Arc::new(Encoded::new(Arc::clone(&revision)));
                for earlier in 0..=UNSHARED_PARTS {
                    let (part, mut wire) = (encoded.part(number, with_previous), Vec::new());
                    part.put(&mut wire).unwrap();
                    assert_eq!(wire, expected.encode_length_delimited_to_vec());
                    assert_eq!(part.encoded_len(), expected.encoded_len());
                    let is_shared = earlier == UNSHARED_PARTS && !is_large(event);
                    assert_eq!(encoded.wire.get().is_some(), is_shared);
                }
            }
        }
    }
}
