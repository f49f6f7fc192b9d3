//! The revision of one change, and its encoding as a backend key in etcd's 17- or 18-byte format.
//!
//! `main` is the revision that clients see; `sub` orders the changes within one transaction.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::mvccpb::{Event, KeyValue};

/// Identifies one change of one key, like etcd's `BucketKey`. Rows sort like their encoded keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Row {
    /// The revision clients see.
    pub main: i64,
    /// The sub revision: the change's position in its transaction.
    pub sub: u32,
    /// Whether the change deleted the key.
    pub tombstone: bool,
    /// Whether the record is probably large, which selects the column family to try first.
    pub(crate) large: Hint,
}

/// A lookup hint. It is not part of a row's identity, so all hints compare equal.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hint(pub(crate) bool);

impl PartialEq for Hint {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl Eq for Hint {}

impl PartialOrd for Hint {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Hint {
    fn cmp(&self, _other: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl Hash for Hint {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

/// Length of a row key without the tombstone marker.
const ROW_KEY_BYTES: usize = 17;

impl Row {
    /// Creates a row without a size hint.
    pub fn new(main: i64, sub: u32, tombstone: bool) -> Self {
        Self { main, sub, tombstone, large: Hint::default() }
    }

    /// The row that an event came from, and its record. `sub` is its place in its revision.
    pub fn of_event(event: &Event, sub: u32) -> (Self, KeyValue) {
        let kv = event.kv.clone().unwrap_or_default();
        let is_deletion = event.r#type() == EventType::Delete;
        let row = Self::new(kv.mod_revision, sub, is_deletion);
        (row, if is_deletion { KeyValue { key: kv.key, ..KeyValue::default() } } else { kv })
    }

    /// The row's key in the table: 8 bytes of revision, `_`, 8 bytes of sub revision, and `t` for
    /// a tombstone.
    pub fn key(self) -> Vec<u8> {
        let mut key = Vec::with_capacity(ROW_KEY_BYTES + 1);
        key.extend_from_slice(&self.main.to_be_bytes());
        key.push(b'_');
        key.extend_from_slice(&u64::from(self.sub).to_be_bytes());
        if self.tombstone {
            key.push(b't');
        }
        key
    }

    /// The length of the row's key.
    pub(crate) fn key_bytes(self) -> usize {
        ROW_KEY_BYTES + usize::from(self.tombstone)
    }

    /// Parses a row key; `None` if it is malformed.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (main, rest) = key.split_first_chunk::<8>()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
        let tombstone = match mark {
            b"" => false,
            b"t" => true,
            _ => return None,
        };
        let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
        Some(Self::new(i64::from_be_bytes(*main), sub, tombstone))
    }

    /// The smallest row key of `revision`.
    pub fn first_key_of(revision: i64) -> Vec<u8> {
        Self::new(revision, 0, false).key()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_key_round_trips_and_sorts_by_revision() {
        let rows = [(1, 0, false), (1, 1, true), (2, 0, false), (300, 7, true)]
            .map(|(main, sub, tombstone)| Row::new(main, sub, tombstone));
        for row in rows {
            assert_eq!(Row::parse(&row.key()), Some(row));
        }
        assert!(rows.windows(2).all(|pair| pair[0].key() < pair[1].key()));
        assert!(rows.is_sorted());
    }

    #[test]
    fn malformed_row_keys_are_rejected() {
        for key in [&b""[..], b"short", b"12345678-12345678", b"12345678_12345678x"] {
            assert_eq!(Row::parse(key), None);
        }
    }
}
