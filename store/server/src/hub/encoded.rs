//! Encodes watch events. Small events with many watchers are encoded once, and large values are
//! shared.
//!
//! `prev_kv` is an event's last field, so the encoding without it is a prefix of the encoding with
//! it.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kijabi_machine::state::{StateError, is_large as is_large_record};
use kijabi_machine::{RevisionEvents, Row};
use kijabi_proto::mvccpb::{Event, KeyValue};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int32, message};

use super::chunk::{Chunk, SHARED_BYTES_MIN};
use crate::base::read_view::Snapshot;
use crate::base::sync::AtomicUsize;

/// Events with larger values are encoded for each watcher. That costs at most a copy, which is needed
/// anyway, and it avoids holding the values twice.
const SHARED_VALUE_BYTES_MAX: usize = 512;
/// The first uses of a revision's events are not shared either: for a few watchers, sharing costs
/// more.
const UNSHARED_USES: usize = 3;
/// Protobuf field numbers of `Event`.
const TYPE_TAG: u32 = 1;
const KV_TAG: u32 = 2;
const PREV_KV_TAG: u32 = 3;
/// Protobuf field numbers of `KeyValue`.
const KEY_TAG: u32 = 1;
const VALUE_TAG: u32 = 5;

/// The events of one revision, encoded once enough watchers use them.
#[derive(Debug)]
pub(crate) struct EncodedRevision {
    events: Arc<RevisionEvents>,
    /// Counts the uses, up to [`UNSHARED_USES`].
    uses: AtomicUsize,
    shared: OnceLock<SharedEncoding>,
    deferred: Option<Box<DeferredPrevKvs>>,
}

/// Previous values too large to hold in memory together. Each is read when it is sent.
#[derive(Debug)]
pub(crate) struct DeferredPrevKvs {
    pub(crate) state: Arc<Snapshot>,
    /// The row and record size, by event index.
    pub(crate) rows: BTreeMap<usize, (Row, u64)>,
}

/// A revision's encoded events, concatenated. Large ones are left out.
#[derive(Debug)]
struct SharedEncoding {
    bytes: Vec<u8>,
    /// Where each event ends, without and with its previous value.
    ends: Box<[(usize, usize)]>,
}

/// A watcher's reference to a shared event.
#[derive(Clone, Debug)]
pub(crate) struct EventRef {
    revision: Arc<EncodedRevision>,
    /// Its encoded length.
    bytes: usize,
    index: u32,
    with_prev_kv: bool,
    is_shared: bool,
}

// === impl EncodedRevision ===

impl EncodedRevision {
    pub(crate) fn new(events: Arc<RevisionEvents>) -> Self {
        Self { events, uses: AtomicUsize::new(0), shared: OnceLock::new(), deferred: None }
    }

    /// Events whose previous values are read later.
    pub(crate) fn with_deferred(events: RevisionEvents, deferred: Option<DeferredPrevKvs>) -> Self {
        Self { deferred: deferred.map(Box::new), ..Self::new(Arc::new(events)) }
    }

    pub(super) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    fn deferred(&self, index: usize, with_prev_kv: bool) -> Option<(&DeferredPrevKvs, Row, u64)> {
        let deferred = self.deferred.as_deref().filter(|_| with_prev_kv)?;
        deferred.rows.get(&index).map(|&(row, bytes)| (deferred, row, bytes))
    }

    /// A reference to the event at `index`.
    pub(crate) fn event_ref(self: &Arc<Self>, index: usize, with_prev_kv: bool) -> EventRef {
        let (event, uses) = (&self.events.events[index], self.uses.load(Ordering::Relaxed));
        // An increment lost in a race only delays the sharing.
        if uses < UNSHARED_USES {
            self.uses.store(uses + 1, Ordering::Relaxed);
        }
        let is_shared = uses >= UNSHARED_USES && !is_large(event);
        let mut bytes = if is_shared {
            self.shared_bytes(index, with_prev_kv).len()
        } else {
            event.encoded_len() - if with_prev_kv { 0 } else { prev_kv_bytes(event) }
        };
        if let Some((.., record)) = self.deferred(index, with_prev_kv) {
            bytes += 1 + encoded_len_varint(record) + record as usize;
        }
        let index = u32::try_from(index).expect("a row numbers the events with 32 bits");
        EventRef { revision: Arc::clone(self), bytes, index, with_prev_kv, is_shared }
    }

    /// The shared encoding of a small event.
    fn shared_bytes(&self, index: usize, with_prev_kv: bool) -> &[u8] {
        let shared = self.shared.get_or_init(|| SharedEncoding::encode(&self.events.events));
        let start = index.checked_sub(1).map_or(0, |before| shared.ends[before].1);
        let (end, previous_end) = shared.ends[index];
        &shared.bytes[start..if with_prev_kv { previous_end } else { end }]
    }
}

impl Deref for EncodedRevision {
    type Target = RevisionEvents;

    fn deref(&self) -> &RevisionEvents {
        &self.events
    }
}

impl SharedEncoding {
    fn encode(events: &[Event]) -> Self {
        let shared = events.iter().filter(|event| !is_large(event));
        let mut bytes = Vec::with_capacity(shared.map(Event::encoded_len).sum());
        let ends = events.iter().map(|event| {
            if is_large(event) {
                return (bytes.len(), bytes.len());
            }
            event.encode_raw(&mut bytes);
            (bytes.len() - prev_kv_bytes(event), bytes.len())
        });
        let ends = ends.collect();
        Self { bytes, ends }
    }
}

fn is_large(event: &Event) -> bool {
    let values = event.kv.iter().chain(&event.prev_kv).map(|kv| kv.value.len());
    values.sum::<usize>() > SHARED_VALUE_BYTES_MAX
}

/// The encoded size of `prev_kv`.
fn prev_kv_bytes(event: &Event) -> usize {
    event.prev_kv.as_ref().map_or(0, |kv| message::encoded_len(PREV_KV_TAG, kv))
}

// === impl EventRef ===

impl EventRef {
    pub(crate) fn encoded_len(&self) -> usize {
        self.bytes
    }

    /// Appends the length-delimited event.
    pub(crate) fn encode(&self, chunk: &mut Chunk) -> Result<(), StateError> {
        encode_varint(self.bytes as u64, &mut chunk.buffer);
        self.encode_event(chunk);
        if let Some((deferred, row, bytes)) =
            self.revision.deferred(self.index as usize, self.with_prev_kv)
        {
            let missing = || StateError("a previous value is missing".into());
            let record = deferred.state.view().get_record(&row.key(), is_large_record(bytes))?;
            let record =
                record.filter(|record| record.len() as u64 == bytes).ok_or_else(missing)?;
            encode_field_head(PREV_KV_TAG, record.len(), &mut chunk.buffer);
            chunk.buffer.extend_from_slice(&record);
        }
        Ok(())
    }

    fn encode_event(&self, chunk: &mut Chunk) {
        let index = self.index as usize;
        if self.is_shared {
            let encoded = self.revision.shared_bytes(index, self.with_prev_kv);
            return chunk.buffer.extend_from_slice(encoded);
        }
        let Event { r#type, kv, prev_kv } = &self.revision.events.events[index];
        if *r#type != 0 {
            int32::encode(TYPE_TAG, r#type, &mut chunk.buffer);
        }
        if let Some(kv) = kv {
            encode_kv(KV_TAG, kv, chunk);
        }
        if let Some(kv) = prev_kv.as_ref().filter(|_| self.with_prev_kv) {
            encode_kv(PREV_KV_TAG, kv, chunk);
        }
    }
}

/// Gives the same bytes as prost, without copying a large key or value.
fn encode_kv(tag: u32, kv: &KeyValue, chunk: &mut Chunk) {
    let KeyValue { ref key, create_revision, mod_revision, version, ref value, lease } = *kv;
    if key.len().max(value.len()) < SHARED_BYTES_MIN {
        return message::encode(tag, kv, &mut chunk.buffer);
    }
    encode_field_head(tag, kv.encoded_len(), &mut chunk.buffer);
    encode_bytes(KEY_TAG, key, chunk);
    let revisions = KeyValue { create_revision, mod_revision, version, ..KeyValue::default() };
    revisions.encode_raw(&mut chunk.buffer);
    encode_bytes(VALUE_TAG, value, chunk);
    KeyValue { lease, ..KeyValue::default() }.encode_raw(&mut chunk.buffer);
}

fn encode_bytes(tag: u32, field: &Bytes, chunk: &mut Chunk) {
    if !field.is_empty() {
        encode_field_head(tag, field.len(), &mut chunk.buffer);
        chunk.append(field);
    }
}

fn encode_field_head(tag: u32, length: usize, buffer: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, buffer);
    encode_varint(length as u64, buffer);
}

#[cfg(test)]
mod tests {
    use kijabi_proto::mvccpb::event::EventType;

    use super::*;

    #[test]
    fn events_encode_with_and_without_prev_kv() {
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
        let long = Bytes::from(vec![8; SHARED_BYTES_MIN]);
        let long_value = KeyValue { value: long.clone(), lease: -3, mod_revision: 2, ..kv("a", 2) };
        let long_key = KeyValue { key: long, create_revision: 1, ..Default::default() };
        let shared = Event { r#type: 0, kv: Some(long_value), prev_kv: Some(long_key) };
        let events = vec![put, large, new, shared, delete];
        let revision = Arc::new(RevisionEvents { revision: 2, events, previous_left_out: false });
        for (index, event) in revision.events.iter().enumerate() {
            for (with_prev_kv, prev_kv) in [(true, event.prev_kv.clone()), (false, None)] {
                let expected = Event { prev_kv, ..event.clone() };
                let encoded = Arc::new(EncodedRevision::new(Arc::clone(&revision)));
                for earlier in 0..=UNSHARED_USES {
                    let (event_ref, mut chunk) =
                        (encoded.event_ref(index, with_prev_kv), Chunk::default());
                    event_ref.encode(&mut chunk).unwrap();
                    assert_eq!(chunk.into_vec(), expected.encode_length_delimited_to_vec());
                    assert_eq!(event_ref.encoded_len(), expected.encoded_len());
                    let is_shared = earlier == UNSHARED_USES && !is_large(event);
                    assert_eq!(encoded.shared.get().is_some(), is_shared);
                }
            }
        }
    }
}
