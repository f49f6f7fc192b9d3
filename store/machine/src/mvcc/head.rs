//! Record heads: an MVCC record without its value. The key table stores a head in place of a large
//! record, which is all that rebuilding the index needs.
//!
//! ```text
//! 0 record_bytes:varint mvccpb.KeyValue without its value
//! ```
//!
//! A full record starts with the protobuf tag of its key, never with zero, so the two cannot be
//! confused.

use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};

use super::load::Change;
use super::row::Row;

/// The first byte of a head.
const HEAD_TAG: u8 = 0;
/// The field number of `mvccpb.KeyValue.value`.
const VALUE_FIELD: u64 = 5;

/// Strips the value from an encoded `KeyValue`; `None` if the input is malformed.
pub fn record_head(record: &[u8]) -> Option<Vec<u8>> {
    let mut head = vec![HEAD_TAG];
    encode_varint(record.len() as u64, &mut head);
    let mut rest = record;
    while !rest.is_empty() {
        let (field, after) = Field::read(rest)?;
        if field.number != VALUE_FIELD {
            head.extend_from_slice(&rest[..rest.len() - after.len()]);
        }
        rest = after;
    }
    (record.first() != Some(&HEAD_TAG)).then_some(head)
}

/// Whether `bytes` is a head rather than a full record.
pub fn is_record_head(bytes: &[u8]) -> bool {
    bytes.first() == Some(&HEAD_TAG)
}

/// The length of the record that a head stands for; `None` if `head` is not one.
pub fn record_bytes_of_head(head: &[u8]) -> Option<usize> {
    let bytes = decode_varint(&mut head.strip_prefix(&[HEAD_TAG])?).ok()?;
    u32::try_from(bytes).ok().map(|bytes| bytes as usize)
}

/// Builds a full record from a head and a value; `None` if `head` is malformed.
pub fn record_of_head(head: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let mut rest = head.strip_prefix(&[HEAD_TAG])?;
    decode_varint(&mut rest).ok()?;
    let pair = KeyValue::decode(rest).ok()?;
    Some(KeyValue { value: value.to_vec().into(), ..pair }.encode_to_vec())
}

/// Extracts the key, which is the first field, from a record or head without decoding the rest.
pub(super) fn record_key(record: &[u8]) -> Option<&[u8]> {
    let mut rest = record;
    if is_record_head(record) {
        rest = &rest[1..];
        decode_varint(&mut rest).ok()?;
    }
    match Field::read(rest)?.0 {
        Field { number: 1, content: WireValue::Bytes(key) } => Some(key),
        _ => None,
    }
}

/// Parses the index metadata of a record or head; `None` if it is malformed.
pub(super) fn parse_change(row: Row, record: &[u8]) -> Option<Change<'_>> {
    let (mut record_bytes, mut rest) = (record.len(), record);
    if is_record_head(record) {
        rest = &rest[1..];
        record_bytes = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    }
    let mut change = Change { key: &[], row, record_bytes, created: 0, version: 0, lease: 0 };
    while !rest.is_empty() {
        let (field, after) = Field::read(rest)?;
        match (field.number, field.content) {
            (1, WireValue::Bytes(key)) => change.key = key,
            (2, WireValue::Varint(number)) => change.created = number,
            (4, WireValue::Varint(number)) => change.version = number,
            (6, WireValue::Varint(number)) if !row.tombstone => change.lease = number,
            _ => {}
        }
        rest = after;
    }
    Some(change)
}

/// A protobuf field.
struct Field<'a> {
    number: u64,
    content: WireValue<'a>,
}

enum WireValue<'a> {
    Varint(i64),
    Bytes(&'a [u8]),
}

// === impl Field ===

impl<'a> Field<'a> {
    /// Reads a varint or length-delimited field, the only wire types in a `KeyValue`. Also returns
    /// the remaining bytes.
    fn read(mut bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let tag = decode_varint(&mut bytes).ok()?;
        let content = decode_varint(&mut bytes).ok()?;
        let number = tag >> 3;
        match tag & 7 {
            0 => Some((Self { number, content: WireValue::Varint(content.cast_signed()) }, bytes)),
            2 => {
                let (field, after) = bytes.split_at_checked(usize::try_from(content).ok()?)?;
                Some((Self { number, content: WireValue::Bytes(field) }, after))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kijabi_proto::mvccpb::KeyValue;

    use super::*;

    fn record() -> Vec<u8> {
        let kv = KeyValue {
            key: "key".into(),
            create_revision: 7,
            mod_revision: 1 << 40,
            version: 300,
            value: vec![0xff; 1000].into(),
            lease: -5,
        };
        kv.encode_to_vec()
    }

    #[test]
    fn head_has_the_same_metadata_as_its_record() {
        let record = record();
        let head = record_head(&record).unwrap();
        assert!(head.len() < 64, "{}", head.len());
        assert_eq!((is_record_head(&record), is_record_head(&head)), (false, true));
        let row = Row::new(1 << 40, 0, false);
        for bytes in [&record, &head] {
            let read = parse_change(row, bytes).unwrap();
            assert_eq!((read.key, read.created, read.version), (&b"key"[..], 7, 300));
            assert_eq!((read.lease, read.record_bytes), (-5, record.len()));
            assert_eq!(record_key(bytes), Some(&b"key"[..]));
            let deleted = parse_change(Row { tombstone: true, ..row }, bytes).unwrap();
            assert_eq!(deleted.lease, 0);
        }
    }

    /// Truncated or malformed input is accepted only if it still decodes as a `KeyValue`.
    #[test]
    fn malformed_records_are_rejected() {
        let (record, row) = (record(), Row::new(1, 0, false));
        for cut in 0..record.len() {
            let is_valid = KeyValue::decode(Bytes::copy_from_slice(&record[..cut])).is_ok();
            assert_eq!(parse_change(row, &record[..cut]).is_some(), is_valid, "{cut}");
            assert_eq!(record_head(&record[..cut]).is_some(), is_valid, "{cut}");
        }
        for malformed in [&b"\x0b"[..], b"\x00\x00", b"\x00"] {
            assert!(record_head(malformed).is_none());
        }
        assert!(parse_change(row, b"\x00").is_none());
        assert!(parse_change(row, b"\x00\x05\x0b").is_none());
    }
}
