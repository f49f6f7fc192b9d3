//! The bytes that each key takes, now and in its old revisions, from the index alone.

use std::ops::ControlFlow;

use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;
use prost::encoding::encoded_len_varint;

use super::key_index::Current;
use super::key_range::KeyRange;
use super::store::Mvcc;

/// What one key takes.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeySize {
    /// The length of the key and its value, unless it is deleted.
    pub bytes: Option<u64>,
    /// Its overwritten values and its deletions.
    pub old_revisions: u64,
    /// The length of their records, which also have revision numbers.
    pub old_bytes: u64,
}

impl Mvcc {
    /// See [`crate::Machine::visit_sizes`].
    pub(crate) fn visit_sizes(
        &self,
        from: &[u8],
        lease_of: impl Fn(&[u8]) -> i64,
        mut visit: impl FnMut(&[u8], KeySize) -> ControlFlow<()>,
    ) {
        self.index.visit_changed(KeyRange::Between { from, to: None }, 0, |entry| {
            let (mut size, mut last) = (KeySize::default(), 0);
            for bytes in entry.record_sizes() {
                (size.old_revisions, size.old_bytes) =
                    (size.old_revisions + 1, size.old_bytes + bytes);
                last = bytes;
            }
            if let Some(current) = entry.current() {
                (size.old_revisions, size.old_bytes) =
                    (size.old_revisions - 1, size.old_bytes - last);
                let lease = lease_of(&entry.key);
                size.bytes = Some(pair_bytes(entry.key.len() as u64, last, current, lease));
            }
            visit(&entry.key, size)
        });
    }
}

/// The length of the key and the value in a record of `record_bytes`.
fn pair_bytes(key_bytes: u64, record_bytes: u64, current: Current, lease: i64) -> u64 {
    let Current { row, created: create_revision, version } = current;
    let numbers =
        KeyValue { create_revision, mod_revision: row.main, version, lease, ..Default::default() };
    let field = |bytes: u64| 1 + encoded_len_varint(bytes) as u64 + bytes;
    let value_field = record_bytes.saturating_sub(numbers.encoded_len() as u64 + field(key_bytes));
    // A tag and a length of up to five bytes precede a value, and an empty one has no field.
    let mut lengths = (2..=6).filter_map(|head| value_field.checked_sub(head));
    key_bytes + lengths.find(|bytes| field(*bytes) == value_field).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Row;

    #[test]
    fn a_values_length_follows_from_its_records() {
        let current = Current { row: Row::new(1 << 40, 0, false), created: 7, version: 300 };
        for (bytes, lease) in [(0, 0), (1, -1), (127, 5), (128, 0), (16_383, 0), (16_384, i64::MAX)]
        {
            let (key, value) = ("key".into(), vec![0; bytes].into());
            let record = KeyValue {
                key,
                value,
                create_revision: 7,
                mod_revision: 1 << 40,
                version: 300,
                lease,
            };
            assert_eq!(
                pair_bytes(3, record.encoded_len() as u64, current, lease),
                3 + bytes as u64
            );
        }
    }
}
